//! Runs the production decisions on real `Node`s against model engines, in virtual time.
//!
//! `agent` and `api` stand in for the daemon's I/O. `engine`, `containers` and `swarm` are the
//! model, which `recorded` compares with real engines. `check` has the invariants.

mod actions;
mod agent;
mod api;
mod check;
mod containers;
mod down_nodes;
mod engine;
mod rebuild;
mod recorded;
mod swarm;
mod world;

use std::ops::Range;

use world::{Mutation, World};

/// The seeds in which a planted bug must be found.
const SEARCHED: Range<u64> = 0..300;

fn seeds() -> Range<u64> {
    let Ok(text) = std::env::var("WEFT_SEEDS") else { return 0..40 };
    let (first, end) = text.split_once("..").expect("WEFT_SEEDS is A..B");
    first.parse().expect("a number")..end.parse().expect("a number")
}

fn assert_found(mutation: Mutation, expected: &str) {
    let find = |seed| Some((seed, World::simulate(seed, Some(mutation)).err()?));
    let (seed, failure) = SEARCHED.into_iter().find_map(find).expect("no seed finds the bug");
    assert!(failure.lines().next().is_some_and(|line| line.contains(expected)), "{failure}");
    assert!(World::simulate(seed, None).is_ok(), "seed {seed} also fails without the bug");
}

#[test]
fn every_seed_settles_without_a_violation() {
    let failures: Vec<_> = seeds().filter_map(|seed| World::simulate(seed, None).err()).collect();
    let summary: Vec<_> = failures.iter().filter_map(|failure| failure.lines().next()).collect();
    assert!(failures.is_empty(), "{}\n\n{}", failures[0], summary.join("\n"));
}

/// In these seeds, one manager receives another's record before it has listed the network.
#[test]
fn a_manager_keeps_a_record_that_is_newer_than_its_lists() {
    assert_eq!([1117, 1739].map(|seed| World::simulate(seed, None).err()), [None, None]);
}

#[test]
fn an_engine_that_stops_before_the_first_connection_is_not_activated() {
    assert_eq!([6058, 7708].map(|seed| World::simulate(seed, None).err()), [None, None]);
}

#[test]
fn an_unlisted_task_that_starts_with_the_agent_serves_without_its_start_event() {
    assert_eq!(World::simulate(13005, None).err(), None);
}

#[test]
fn one_seed_has_one_history() {
    assert_eq!(World::simulate(1, None), World::simulate(1, None));
}

#[test]
fn an_agent_that_waits_for_a_call_of_an_idle_engine_is_found() {
    assert_found(Mutation::WaitsForCall, "has not joined");
}

#[test]
fn a_call_that_is_lost_while_the_agent_starts_is_found() {
    assert_found(Mutation::LosesEarlyCall, "has not joined");
}

#[test]
fn a_reader_that_keeps_a_closed_connection_is_found() {
    assert_found(Mutation::KeepsClosedConnection, "service records");
}

#[test]
fn an_inspection_that_outlives_its_container_is_found() {
    assert_found(Mutation::AppliesLateInspection, "reappears");
}
