//! Hosts that are cloned, renumbered, reinstalled, behind NAT or evicted, and agents that panic.

mod addresses;
mod disks;
mod eviction;
mod fixture;
mod invitations;
mod nat;
mod panics;
mod partitions;
mod quorum;
mod replacement;
mod restores;
mod startup;
mod turnover;
mod unsupported_release;
mod voters;
