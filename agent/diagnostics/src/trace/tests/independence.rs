//! A trace's results depend neither on the wording of its findings, nor on unknown codes.

use weft_agent_client::views::{Destination, Outcome, Protocol, Trace, TraceStatus};

use super::*;
use crate::probe::capture::Sighting;
use crate::probe::connection::SocketResult;
use crate::trace::locate::{Evidence, Party};
use crate::trace::report::without_agent;
use crate::trace::summary::{Owner, Parts, Tested};

/// Changes a finding between two stages of a trace.
type Change = fn(&mut TraceFinding);

/// What a stage did with a finding's hint.
#[derive(Debug, PartialEq)]
enum Hint {
    Absent,
    Kept,
    Chosen(String),
}

/// Everything that a trace decides, without the text that it only passes on.
#[derive(Debug, PartialEq)]
struct Decisions {
    hops: Vec<(TraceFinding, Hint)>,
    verdicts: Vec<(TraceStatus, Option<bool>, Option<TraceFinding>)>,
    backends: Vec<(Outcome, HopState, TraceCode)>,
}

fn without_text(hop: &TraceFinding) -> TraceFinding {
    TraceFinding { detail: String::new(), hint: None, ..hop.clone() }
}

impl Decisions {
    /// Records the findings that a stage made from `input`.
    fn record_hops(&mut self, input: &[TraceFinding], output: &[TraceFinding]) {
        for hop in output {
            let hint = match &hop.hint {
                None => Hint::Absent,
                Some(_) if input.iter().any(|other| other.hint == hop.hint) => Hint::Kept,
                Some(hint) => Hint::Chosen(hint.clone()),
            };
            self.hops.push((without_text(hop), hint));
        }
    }

    fn record_trace(&mut self, input: &[TraceFinding], mut trace: Trace) {
        trace.report.link_causes();
        let Trace { report, status, backends, .. } = trace;
        self.record_hops(input, &report.hops);
        self.verdicts.push((status, report.passes, report.fault.as_ref().map(without_text)));
        self.backends.extend(backends.iter().map(|one| (one.outcome, one.state, one.code)));
    }
}

/// The situation in which a fault is traced.
#[derive(Debug, Clone, Copy)]
enum Setting {
    FaultOnClientHost,
    FaultOnServerHost,
    PeerSilent,
    LocalAgentDown,
}

/// Returns one host's response, as its peer decodes it.
fn response(host: &str, plant: Plant, time_us: Option<u64>, change: Change) -> SideReport {
    let mut seen = HostObservation { host: host.to_owned(), ..healthy() };
    plant(&mut seen);
    let is_silent = matches!(&seen.far, PeerLocation::Elsewhere(far) if far.underlay.is_silent());
    let mut sent = SideReport { hops: judge(&seen), is_silent, ..side(host, &[], time_us) };
    sent.hops.iter_mut().for_each(change);
    serde_json::from_str(&serde_json::to_string(&sent).unwrap()).unwrap()
}

/// Returns the evidence of a TCP connection that left the client, and got no reply.
fn lost_connection(path: &PathReport) -> Evidence {
    let party = |end: &TraceEnd, seen| Party {
        subject: subject_of(end),
        name: end.name.clone(),
        addresses: end.addresses.clone(),
        host: end.host.clone().unwrap(),
        seen: Some(seen),
        on_host: None,
        drops: None,
    };
    let to = (ip("10.64.0.3"), 80).into();
    Evidence {
        protocol: Protocol::Tcp,
        to,
        dialled: to,
        forwarder: None,
        is_virtual: false,
        result: SocketResult::TimedOut,
        time: None,
        client: party(&path.from, Sighting { request_out: Some(to), ..Sighting::default() }),
        is_from_host: false,
        unresolved: None,
        server: party(&path.to, Sighting::default()),
        is_host: false,
        listeners: Vec::new(),
        progress: None,
        path: path.hops.clone(),
        answers_pings: path.round_trip_us.is_some(),
    }
}

/// Traces a path and then a connection, and applies `change` to each stage's findings.
fn trace(plant: Plant, setting: Setting, time_us: Option<u64>, change: Change) -> Decisions {
    let mut decisions = Decisions { hops: Vec::new(), verdicts: Vec::new(), backends: Vec::new() };
    let faulty = |host| response(host, plant, time_us, change);
    let working = |host| response(host, |_| {}, time_us, change);
    let (near, far) = match setting {
        Setting::FaultOnClientHost => (faulty("h1"), HostResult::Observed(working("h2"))),
        Setting::FaultOnServerHost => (working("h1"), HostResult::Observed(faulty("h2"))),
        Setting::PeerSilent => (faulty("h1"), HostResult::NoResponse),
        Setting::LocalAgentDown => {
            let input = faulty("h1");
            let mut near = without_agent("h1", input.clone());
            decisions.record_hops(&input.hops, &near.hops);
            near.hops.iter_mut().for_each(change);
            (near, HostResult::NoLocalAgent)
        }
    };
    let mut input = near.hops.clone();
    if let HostResult::Observed(far) = &far {
        input.extend(far.hops.clone());
    }
    let mut path = reported(HostResult::Observed(near), far);
    decisions.record_trace(&input, path.clone().into());
    path.hops.iter_mut().chain(&mut path.fault).for_each(change);

    let owner = Owner::Container(Default::default());
    let mut tested = Tested::by_connection(path.to.clone(), owner, &lost_connection(&path));
    decisions.record_hops(&path.hops, std::slice::from_ref(&tested.finding));
    tested.hops.iter_mut().chain([&mut tested.finding]).for_each(change);

    let input = [&tested.hops[..], std::slice::from_ref(&tested.finding)].concat();
    let parts = Parts {
        from: path.from,
        destination: Destination::parse("db:80").unwrap(),
        name: None,
        is_name_usable: true,
        tested: vec![tested],
        skipped: 0,
    };
    decisions.record_trace(&input, parts.summarise());
    decisions
}

/// The settings in which findings can come from a peer.
const WITH_AGENT: [Setting; 3] =
    [Setting::FaultOnClientHost, Setting::FaultOnServerHost, Setting::PeerSilent];

/// Traces each fault in each setting, with and without `change`.
fn compare(settings: &[Setting], change: Change, check: fn(Decisions, Decisions, &str)) {
    for (_, code, plant) in FAULTS {
        for &setting in settings {
            for time_us in [None, Some(300)] {
                let usual = trace(plant, setting, time_us, |_| {});
                let changed = trace(plant, setting, time_us, change);
                check(usual, changed, &format!("{code:?}, {setting:?}, reply after {time_us:?}"));
            }
        }
    }
}

fn assert_same_decisions(change: Change) {
    let settings = [&WITH_AGENT[..], &[Setting::LocalAgentDown]].concat();
    compare(&settings, change, |usual, changed, case| assert_eq!(usual, changed, "{case}"));
}

#[test]
fn a_word_appended_to_every_message_changes_no_verdict_or_hint() {
    let append = |hop: &mut TraceFinding| {
        for text in [&mut hop.detail].into_iter().chain(&mut hop.hint) {
            text.push_str(" indeed");
        }
    };
    assert_same_decisions(append);
}

#[test]
fn replacing_every_message_changes_no_verdict_or_hint() {
    let replace = |hop: &mut TraceFinding| {
        for text in [&mut hop.detail].into_iter().chain(&mut hop.hint) {
            "reworded".clone_into(text);
        }
    };
    assert_same_decisions(replace);
}

#[test]
fn codes_of_a_later_release_give_the_same_verdicts() {
    let later = |hop: &mut TraceFinding| hop.code = TraceCode::Unknown;
    compare(&WITH_AGENT, later, |usual, changed, case| {
        let verdicts = |decisions: Decisions| {
            let place = |hop: TraceFinding| (hop.host, hop.hop);
            let all = decisions.verdicts.into_iter();
            all.map(|(status, passes, fault)| (status, passes, fault.map(place)))
                .collect::<Vec<_>>()
        };
        assert_eq!(verdicts(usual), verdicts(changed), "{case}");
    });
}
