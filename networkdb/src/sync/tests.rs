//! Tests of a cluster of `Sync`s in virtual time.

mod cluster;
mod deleted;
mod entries;
mod facts;
mod faults;
mod owners;
mod properties;
mod removed_nodes;
mod spread;
