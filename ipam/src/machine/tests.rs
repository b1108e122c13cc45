//! Tests of whole clusters of allocators, with fixed and random schedules.

mod addresses;
mod cluster;
mod departures;
mod leaders;
mod networks;
mod schedules;
mod shares;
mod simulation;
mod successors;
mod swarm;
