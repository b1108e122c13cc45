//! Simulated clusters in virtual time. Part of `make check`.

mod catalog;
mod encryption;
mod eviction;
mod generations;
mod hostile;
mod key_rotation;
mod lifetime;
mod networkdb;
mod paths;
mod policies;
mod projects;
mod quorum;
mod ranking;
mod reachability;
mod restores;
mod simulator;
mod single;
mod swarm;
mod tables;
mod targets;
mod unsupported_release;
mod voters;
mod whole_cluster;
