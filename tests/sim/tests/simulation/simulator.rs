//! Tests of the simulator itself: its faults take effect, and its checks catch bugs.

use std::process::Command;

use weft_sim::nodes::schedule::{Faults, Knobs, run};
use weft_sim::nodes::{Invariant, Mutation, Tally};

/// Number of seeds within which a deliberate bug must be caught.
const SEEDS: u64 = 40;

/// Sums the counters over a few seeds.
fn sum(knobs: &Knobs) -> Tally {
    let mut sum = Tally::default();
    for seed in 0..8 {
        match run(seed, knobs) {
            Ok(report) => sum.add(&report.tally),
            Err(failure) => panic!("{failure}"),
        }
    }
    sum
}

/// Fault-free settings, except for the given knobs.
fn with(knobs: &[(&str, &str)]) -> Knobs {
    let mut calm = Knobs { actions: 60, ..Knobs::CALM };
    for (name, value) in knobs {
        calm.set(name, value).unwrap_or_else(|error| panic!("{error}"));
    }
    calm
}

/// A test case: fault settings as (name, value), the name of the counter that those faults must
/// increase, and a function that reads that counter.
type Row = (&'static [(&'static str, &'static str)], &'static str, fn(&Tally) -> u64);

const CRASHES: (&str, &str) = ("crashes", "always");
/// A setting for longer schedules, because short schedules rarely run `weft forget`.
const LONG: (&str, &str) = ("actions", "150");

/// Returns the seed and the violation of each run that fails with this deliberate bug enabled.
fn reports(mutation: Mutation) -> impl Iterator<Item = (u64, Invariant, String)> {
    let knobs = match mutation {
        // Enable no other faults, so that only the mutation can cause the failure.
        Mutation::UnseenSplit => with(&[("splits", "always"), ("concurrent", "always"), LONG]),
        Mutation::SkipsQuorum | Mutation::ForwardsToDuplicates => {
            with(&[("replacements", "4"), ("splits", "always")])
        }
        Mutation::KeepsRecordsFromOutside => with(&[("evictions", "always")]),
        Mutation::NeverArchives | Mutation::LosesArchive => with(&[("networks", "400")]),
        Mutation::HidesUpgrade => {
            with(&[("group_failures", "always"), ("hosts", "12"), ("actions", "5")])
        }
        Mutation::KeepsHistory => with(&[("old_disks", "always"), ("hosts", "3..5"), LONG]),
        Mutation::ReportsSwitchEarly
        | Mutation::LosesEncryption
        | Mutation::CreatesFromOldDefinition => with(&[("encryptions", "2"), CRASHES]),
        Mutation::ForgetsBookings => with(&[("odd_engines", "always")]),
        Mutation::LeavesWithoutHandOver => with(&[("leaves", "always")]),
        Mutation::DamagesRecord | Mutation::LosesCatalog | Mutation::SkipsStoredEntries => {
            with(&[("power_cuts", "always")])
        }
        Mutation::HandsOutTwice
        | Mutation::SkipsRest
        | Mutation::RefusesNamed
        | Mutation::NeverMakes
        | Mutation::NeverJoins
        | Mutation::NeverLeaves
        | Mutation::NeverEnds
        | Mutation::KeepsRecord
        | Mutation::RepeatsWork
        | Mutation::TellsVniTwice
        | Mutation::KeepsWhatItGave
        | Mutation::WritesOldRecord
        | Mutation::ReplaysRecord
        | Mutation::LosesAcceptance
        | Mutation::MixesNetworks
        | Mutation::SendsPlain
        | Mutation::ForgetsEntry
        | Mutation::ForgetsFdbDelete
        | Mutation::ForgetsGone
        | Mutation::Floods
        | Mutation::AcknowledgesRefused => with(&[("concurrent", "always")]),
    };
    let knobs = Knobs { mutation: Some(mutation), ..knobs };
    (0..SEEDS).filter_map(move |seed| {
        let failure = run(seed, &knobs).err()?;
        Some((seed, failure.violation.invariant, failure.violation.what))
    })
}

fn sim(arguments: &[&str]) -> (Option<i32>, String, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_sim")).args(arguments).output();
    let output = output.expect("the simulator starts");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (output.status.code(), text(&output.stdout), text(&output.stderr))
}

#[test]
fn the_same_seed_gives_the_same_bytes_in_two_processes() {
    let replay = |seed: &str| {
        let (code, out, err) = sim(&["--seed", seed]);
        assert_eq!(code, Some(0), "{out}{err}");
        out
    };
    let (one, again, other) = (replay("3"), replay("3"), replay("4"));
    assert_eq!(one, again);
    let trace = |line: &str| line.split("trace ").nth(1).map(|rest| rest[..16].to_owned());
    assert!(trace(&one).is_some() && trace(&one) != trace(&other));
}

#[test]
fn invalid_arguments_print_the_usage() {
    for wrong in [&["--sed"][..], &["--seeds", "4"], &["--seed", "1", "--knob", "lost=1"], &[]] {
        let (code, _, err) = sim(wrong);
        assert_eq!(code, Some(2), "{wrong:?}");
        assert!(err.contains("--seeds A..B"), "{err}");
    }
}

#[test]
fn failure_prints_seed_history_and_diagram() {
    let (code, out, _) =
        sim(&["--seed", "1", "--calm", "--knob", "hosts=4", "--mutation", "ForgetsEntry"]);
    assert_eq!(code, Some(1));
    assert!(out.starts_with("seed 1: EntriesWhole: "), "{out}");
    assert!(out.contains("replay: cargo run -p weft-sim --bin sim -- --seed 1"), "{out}");
    assert!(out.contains("preceding actions:"), "{out}");
    let diagram = out.split("the last events:\n").nth(1).expect("a diagram");
    assert!(diagram.lines().count() > 10, "{diagram}");
    assert!(diagram.contains("->|") && diagram.contains("datagram, "), "{diagram}");
}

#[test]
fn a_sweep_sums_up_as_a_table_and_as_json() {
    let (code, out, _) = sim(&["--seeds", "0..4"]);
    assert_eq!(code, Some(0), "{out}");
    assert!(out.lines().any(|line| line.starts_with("runs ") && line.ends_with(" 4")), "{out}");
    let (code, out, _) = sim(&["--seeds", "0..4", "--json", "--threads", "1"]);
    assert_eq!(code, Some(0), "{out}");
    let json: serde_json::Value = serde_json::from_str(&out).expect("one object");
    assert_eq!(json["runs"], 4);
    assert_eq!(json["failed"], 0);
    assert!(json["virtual_s"].as_f64().is_some_and(|seconds| seconds > 60.0), "{json}");
}

/// With these seeds, a node is still leaving when the faults end. The eviction and the group
/// failure that follow must not rely on it.
#[test]
fn a_cluster_converges_only_after_a_leaving_node_has_left() {
    for seed in [322, 654] {
        assert_eq!(run(seed, &Knobs::default()).err(), None);
    }
}

#[test]
fn a_schedule_starts_an_eviction_only_after_all_proposals_have_ended() {
    assert_eq!(run(924, &Knobs::default()).err(), None);
}

#[test]
fn a_simulated_host_deletes_its_unrestored_devices_when_it_is_removed() {
    assert_eq!(run(1186, &Knobs::default()).err(), None);
}

#[test]
fn knobs_are_listed_and_refused_by_name() {
    let (code, out, _) = sim(&["--knobs"]);
    assert_eq!(code, Some(0));
    let mut knobs = Knobs::default();
    for line in out.lines().filter(|line| !line.starts_with("--")) {
        let (name, value) = line.split_once('=').expect("NAME=VALUE");
        assert_eq!(knobs.set(name, value), Ok(()), "{line}");
    }
    assert!(out.contains("--mutation ForgetsFdbDelete breaks KernelAsPlanned"), "{out}");
    assert_eq!(knobs.flaps, Faults::Sometimes);
    for (name, value) in [("loss", "2"), ("hosts", "5..3"), ("flaps", "often"), ("flips", "never")]
    {
        assert!(knobs.set(name, value).is_err(), "{name}={value}");
    }
}

/// Two attaches on one host request the same address. The second is refused before the first has
/// stored its endpoint.
#[test]
fn an_unfinished_attach_may_hold_a_requested_address() {
    let mut knobs = Knobs::default();
    knobs.set("replacements", "4").expect("a knob");
    assert_eq!(run(1815, &knobs).err(), None);
}

/// A host that missed an eviction restores an unencrypted network, whose VNI the cluster has since
/// given to an encrypted one.
#[test]
fn an_outside_hosts_network_may_have_an_encrypted_networks_vni() {
    assert_eq!(run(8570, &Knobs::default()).err(), None);
}

/// With seed 7094, a node is restored from a backup while it leaves. With seed 6258, a node joins
/// behind a partition, and both nodes that it knows lose their disks.
#[test]
fn the_operator_resets_a_node_that_cannot_return() {
    for seed in [7094, 6258] {
        assert_eq!(run(seed, &Knobs::default()).err(), None);
    }
}

mod tier_ci {
    use super::*;

    #[test]
    fn each_knob_shows_effect_and_none_without_it() {
        let calm = sum(&with(&[]));
        assert!(
            calm.endpoints > 10 && calm.networks > 5 && calm.joined > 5 && calm.frames_arrived > 5
        );
        let rows: &[Row] = &[
            (&[("loss", "0.3")], "lost", |t| t.lost),
            (&[("duplicate", "0.2")], "duplicated", |t| t.duplicated),
            (&[("jitter_ms", "40")], "overtaken", |t| t.overtaken),
            (&[("delay_ms", "60")], "delayed", |t| t.delayed),
            (&[("drift_ppm", "20000")], "drift_ms_max", |t| t.drift_ms_max),
            (&[CRASHES], "crashes", |t| t.crashes),
            (&[CRASHES], "crashes_between", |t| t.crashes_between),
            (&[CRASHES], "commits_unwritten", |t| t.commits_unwritten),
            (&[CRASHES], "commits_torn", |t| t.commits_torn),
            (&[CRASHES], "commits_untold", |t| t.commits_untold),
            (&[CRASHES], "commits_half_told", |t| t.commits_half_told),
            (&[("splits", "always")], "splits", |t| t.splits),
            (&[("splits", "always")], "cut", |t| t.cut),
            (&[("one_way", "always")], "one_way_cuts", |t| t.one_way_cuts),
            (&[("flaps", "always")], "flaps", |t| t.flaps),
            (&[("stalls", "always")], "stalled", |t| t.stalled),
            (&[("leaves", "always")], "left", |t| t.left),
            (&[("forgets", "always"), CRASHES, LONG], "forgotten", |t| t.forgotten),
            (&[("forgets", "always"), ("force", "always"), CRASHES, LONG], "forced", |t| t.forced),
            (&[("evictions", "always")], "readmissions", |t| t.readmissions),
            (&[("lost_disks", "always")], "disks_lost", |t| t.disks_lost),
            (&[("old_disks", "always")], "disks_rolled_back", |t| t.disks_rolled_back),
            (&[("cloned_disks", "always"), ("leaves", "always")], "disks_cloned", |t| {
                t.disks_cloned
            }),
            (&[("power_cuts", "always")], "full_restarts", |t| t.full_restarts),
            (&[("group_failures", "always")], "group_failures", |t| t.group_failures),
            (&[("joins_in_splits", "always"), ("splits", "always")], "joins_in_splits", |t| {
                t.joins_in_splits
            }),
            (&[("concurrent", "always")], "concurrent_creates", |t| t.concurrent_creates),
            (&[("concurrent", "always")], "concurrent_deletes", |t| t.concurrent_deletes),
            (&[("odd_drivers", "always")], "works_late", |t| t.works_late),
            (&[("odd_drivers", "always")], "works_refused", |t| t.works_refused),
            (&[("odd_engines", "always")], "calls_repeated", |t| t.calls_repeated),
            (&[("odd_engines", "always")], "forgotten_calls", |t| t.forgotten_calls),
            (&[("vanishing", "always")], "vanished", |t| t.vanished),
        ];
        for (knobs, name, count) in rows {
            assert!(count(&sum(&with(knobs))) > 0, "{name} shows no effect of {knobs:?}");
            if *name != "overtaken" {
                assert_eq!(count(&calm), 0, "{name} happens by itself");
            }
        }
        // Check that `rows` has a case for every kind of fault.
        for (name, _) in Knobs::default().faults() {
            assert!(
                rows.iter().any(|(knobs, ..)| knobs.iter().any(|(of, _)| *of == name)),
                "{name}"
            );
        }
    }

    #[test]
    fn each_invariant_catches_the_bug_planted_for_it() {
        let (mut caught, mut missed): (Vec<Invariant>, Vec<String>) = Default::default();
        for mutation in Mutation::ALL {
            // A bug can violate several invariants. The schedule determines which reports first.
            let (invariant, mut others) = (mutation.breaks(), Vec::new());
            let is_caught = reports(mutation).any(|report| {
                let is_expected = report.1 == invariant;
                others.push(report);
                is_expected
            });
            if !is_caught {
                missed.push(format!(
                    "{invariant:?} misses {mutation:?} in {SEEDS} seeds: {others:?}"
                ));
            }
            caught.push(invariant);
        }
        assert!(missed.is_empty(), "{}", missed.join("\n"));
        caught.sort();
        caught.dedup();
        assert_eq!(caught, Invariant::ALL, "a mutation for each invariant");
    }
}
