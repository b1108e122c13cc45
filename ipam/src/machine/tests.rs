//! Tests of whole clusters of allocators, with fixed and random schedules.

mod addresses;
mod cluster;
mod farewells;
mod heirs;
mod leaders;
mod networks;
mod schedules;
mod shares;
mod simulation;
mod swarm;
