//! Tests of a cluster of `Sync`s in virtual time.

mod cluster;
mod deleted;
mod entries;
mod faults;
mod owners;
mod properties;
mod records;
mod removed_nodes;
mod spread;
