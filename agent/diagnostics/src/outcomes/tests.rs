//! Replays counters, one sample for every five seconds, and checks when doctor warns.

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_agent_client::views::{Condition, FailureReason, Finding, LookupCounts, SharedFinding};
use weft_api::control::CheckStatus;
use weft_datapath::programs::outcomes::Outcome::{self, *};

use super::connections::{Connections, Surroundings};
use super::destination::{Destination, Owner, Server};
use super::history::Successes;
use super::lookups::Lookups;
use super::owners::{FormerOwner, Owners};
use super::*;
use crate::doctor::causes::problems;

const DB: &str = "10.64.0.7:5432";
const WORKS: &[(Outcome, u32)] = &[(Connected, 5), (Answered, 5)];
const REFUSES: &[(Outcome, u32)] = &[(Refused, 5)];
const TIMES_OUT: &[(Outcome, u32)] = &[(TimedOut, 2)];

/// The times in seconds at which doctor first and last warned, and the first warning.
type Warned = Option<(u64, u64, Finding)>;

#[derive(Clone)]
struct Replay {
    start: Instant,
    client: Client,
    to: SocketAddr,
    destination: Destination,
    is_denied: bool,
    /// The container that has released the addresses of `others`.
    former: Option<FormerOwner>,
    /// The running server that has those addresses instead.
    other_server: Option<Server>,
    /// Further pairs of the client, each with its outcomes in every sample.
    others: Vec<(SocketAddr, &'static [(Outcome, u32)])>,
}

impl Surroundings for Replay {
    fn destination(&self, _: &Client, address: IpAddr) -> Destination {
        if let Some(server) = self.other_server.clone().filter(|_| address != self.to.ip()) {
            return Destination { owner: Owner::Server(server), ..Destination::default() };
        }
        match &self.former {
            Some(former) if address != self.to.ip() => {
                Destination { owner: Owner::Nobody, network: None, former: Some(former.clone()) }
            }
            Some(_) | None => self.destination.clone(),
        }
    }

    fn denies(&self, _: &Client, _: SocketAddr, _: &Destination) -> bool {
        self.is_denied
    }
}

fn web() -> Client {
    Client { name: "shop-web-1".to_owned(), workload: "shop/web".to_owned(), ..Client::default() }
}

impl Replay {
    fn new() -> Self {
        let to: SocketAddr = DB.parse().unwrap();
        let server = Server {
            workload: "shop/db".to_owned(),
            name: "shop-db-1".to_owned(),
            names: vec!["shop-db-1".to_owned(), "db".to_owned()],
            addresses: vec![to.ip(), "fd00::7".parse().unwrap()],
            nodes: vec!["h2".to_owned()],
            state: Some(weft_api::ranking::BackendState::Healthy),
            ..Server::default()
        };
        let destination = Destination { owner: Owner::Server(server), ..Destination::default() };
        let (start, client) = (Instant::now(), web());
        Self {
            start,
            client,
            to,
            destination,
            is_denied: false,
            former: None,
            other_server: None,
            others: Vec::new(),
        }
    }

    fn outside(address: &str) -> Self {
        Self { to: address.parse().unwrap(), destination: Destination::default(), ..Self::new() }
    }

    fn started_at(mut self, seconds: u64) -> Self {
        if let Owner::Server(server) = &mut self.destination.owner {
            server.started = Some(self.start + Duration::from_secs(seconds));
        }
        self
    }

    fn run<'a>(&self, seconds: u64, sample: impl Fn(u64) -> &'a [(Outcome, u32)]) -> Warned {
        let (mut connections, mut warned) = (Connections::default(), None);
        let client = Arc::new(self.client.clone());
        for second in (0..seconds).step_by(5) {
            let now = self.start + Duration::from_secs(second);
            for (to, outcomes) in self.others.iter().copied().chain([(self.to, sample(second))]) {
                let has = |wanted| outcomes.iter().any(|(outcome, _)| *outcome == wanted);
                if has(Connected) {
                    let successes = Successes { count: 1, is_answered: has(Answered), last: now };
                    connections.history.record(client.key(), to, successes);
                }
                connections.record((&client, to), outcomes, now);
            }
            connections.expire(now);
            note(&mut warned, second, report::connections(&connections.evaluate(self, now)));
        }
        warned
    }

    /// Runs a client whose connections have the outcomes `bad` during `fault`.
    fn fault(&self, fault: Range<u64>, bad: &[(Outcome, u32)]) -> Warned {
        self.run(fault.end + 100, |at| if fault.contains(&at) { bad } else { WORKS })
    }
}

fn note(warned: &mut Warned, second: u64, findings: Vec<Finding>) {
    if let Some(finding) = findings.into_iter().find(|it| it.status != CheckStatus::Ok) {
        warned.get_or_insert((second, second, finding)).1 = second;
    }
}

fn period(warned: Warned) -> Option<(u64, u64)> {
    warned.map(|(first, last, _)| (first, last))
}

fn detail(warned: Warned) -> String {
    warned.expect("a warning").2.detail
}

#[test]
fn an_outage_is_reported_after_30_s_and_until_shortly_after_its_repair() {
    let (first, last, finding) = Replay::new().fault(20..120, TIMES_OUT).unwrap();
    assert_eq!((first, last), (50, 125));
    let detail = "shop/web cannot connect to shop/db:5432: 14 of 14 attempts timed out in the last \
                  minute";
    assert_eq!(finding.detail, detail);
    assert_eq!(finding.hint.unwrap(), "weft trace shop-web-1 shop-db-1:5432");
}

#[test]
fn recorded_outages_are_reported_within_90_s_and_healthy_patterns_are_not() {
    let count = |text: &str| {
        let (name, count) = text.split_once('=').unwrap();
        let outcome = Outcome::ALL.into_iter().find(|it| format!("{it:?}") == name);
        (outcome.unwrap(), count.parse().unwrap())
    };
    let cases = Vec::from_iter(include_str!("recorded.txt").split("\n\n").skip(1));
    assert_eq!(cases.len(), 12);
    for case in cases {
        let mut lines = case.lines().map(|line| Vec::from_iter(line.split(' ')));
        let [name, verdict, before] = lines.next().unwrap()[..] else { panic!("{case}") };
        let samples = lines.map(|words| {
            (
                words[0].parse::<u64>().unwrap() + 5,
                Vec::from_iter(words[1..].iter().copied().map(count)),
            )
        });
        let earlier = if before == "answered" { WORKS } else { &WORKS[..1] };
        let samples = Vec::from_iter(samples.chain([(0, earlier.to_vec())]));
        let sample =
            |at| samples.iter().find(|(second, _)| *second == at).map_or(&[][..], |it| &it.1);
        let first = period(Replay::new().run(200, sample)).map(|(first, _)| first);
        assert_eq!(first.map(|at| at <= 90), (verdict == "warns").then_some(true), "{name}");
    }
}

#[test]
fn one_clients_many_destinations_do_not_displace_another_clients_finding() {
    let (replay, mut connections) = (Replay::outside(DB), Connections::default());
    let monitor = Arc::new(Client { name: "m".to_owned(), workload: "m".to_owned(), ..web() });
    let end = replay.start + Duration::from_secs(30);
    for now in [replay.start, end] {
        for port in 1..=20 {
            let (to, last) = (SocketAddr::new(replay.to.ip(), port), replay.start);
            connections.history.record("m", to, Successes { count: 1, is_answered: true, last });
            connections.record((&monitor, to), REFUSES, now);
        }
        connections.record((&Arc::new(web()), replay.to), REFUSES, now);
    }
    let shown = report::abridge(&report::connections(&connections.evaluate(&replay, end)));
    assert!(shown.len() == 10 && shown[1].detail.starts_with("shop/web"), "{shown:?}");
}

#[test]
fn a_warning_ends_a_minute_after_the_client_gives_up() {
    let warned = Replay::new().run(300, |at| if at < 100 { REFUSES } else { &[] });
    assert_eq!(period(warned), Some((30, 150)));
}

#[test]
fn restarts_rolling_updates_and_retry_storms_are_silent() {
    assert_eq!(Replay::new().fault(20..50, REFUSES), None);
    for period in [20, 25, 30, 45] {
        assert_eq!(
            Replay::new().run(600, |at| if at % period < 5 { REFUSES } else { WORKS }),
            None
        );
    }
    let storm = Replay::new().run(200, |at| match at {
        10 => &[(Refused, 9000)],
        20 => &[(Connected, 1)],
        45 => &[(Refused, 1)],
        _ => &[],
    });
    assert_eq!(storm, None);
}

#[test]
fn a_steady_share_of_failures_is_reported_but_rare_failures_are_not() {
    let quarter = Replay::new().fault(20..200, &[(Connected, 6), (TimedOut, 2)]);
    assert!(detail(quarter).contains("cannot always connect to shop/db:5432: 22 of 88 attempts"));
    assert_eq!(Replay::new().fault(20..200, &[(Connected, 30), (TimedOut, 1)]), None);
    assert_eq!(
        Replay::new().fault(20..200, &[(Connected, 4), (Answered, 1), (Unanswered, 3)]),
        None
    );
}

#[test]
fn a_client_that_waits_for_each_timeout_is_reported_despite_its_few_failures() {
    let serial = Replay::new().run(400, |at| match at % 20 {
        0 if at < 300 => &[(TimedOut, 1)],
        5 => &[(Connected, 3), (Answered, 3)],
        _ => &[],
    });
    assert_eq!(period(serial), Some((65, 305)));
}

#[test]
fn a_probe_that_sometimes_waits_for_a_response_is_silent() {
    let probe = Replay::new().run(400, |at| match at % 40 {
        _ if at == 0 => WORKS,
        0 => &[(Connected, 3), (Unanswered, 1)],
        _ => &[(Connected, 3)],
    });
    assert_eq!(probe, None);
}

#[test]
fn a_slow_start_is_silent_but_a_wrong_port_and_a_crash_are_not() {
    assert_eq!(Replay::new().started_at(0).fault(0..115, REFUSES), None);
    assert_eq!(Replay::new().started_at(25).fault(20..140, REFUSES), None);
    assert_eq!(period(Replay::new().started_at(0).fault(0..300, REFUSES)), Some((125, 305)));
    assert_eq!(period(Replay::new().started_at(0).fault(0..100, TIMES_OUT)), Some((30, 105)));
    assert_eq!(period(Replay::new().started_at(0).fault(20..100, REFUSES)), Some((60, 105)));
    // A container that keeps restarting is always new.
    assert_eq!(period(Replay::new().started_at(999).fault(0..300, REFUSES)), Some((245, 305)));
}

#[test]
fn the_first_success_does_not_turn_an_excused_failure_into_a_warning() {
    let last: &[_] = &[(Refused, 9), (Connected, 1)];
    for replay in [Replay::new().started_at(0), Replay::outside("203.0.113.9:443")] {
        let sample = |at| [REFUSES, last, &[]][usize::from(at >= 45) + usize::from(at > 45)];
        assert_eq!(replay.run(200, sample), None);
    }
    let sample = |at| [REFUSES, last, &[]][usize::from(at >= 30) + usize::from(at > 30)];
    assert_eq!(Replay::new().started_at(0).run(200, sample), None);
    // A client that keeps its new connection has recovered too.
    assert_eq!(period(Replay::new().run(200, sample)), Some((30, 40)));
}

#[test]
fn a_restart_does_not_revive_an_earlier_outage() {
    let sample = |restart| {
        move |at| match at {
            0..45 => REFUSES,
            45 => &[(Refused, 9), (Connected, 1)],
            _ if at == restart => &[(Refused, 1)],
            _ => &[][..],
        }
    };
    for restart in [55, 85] {
        assert_eq!(Replay::new().started_at(0).run(200, sample(restart)), None);
    }
    assert_eq!(period(Replay::new().run(200, sample(85))), Some((30, 55)));
}

#[test]
fn one_hanging_socket_is_reported_unless_the_client_has_reconnected() {
    let hanging = |at| matches!(at, 5 | 10 | 15 | 25 | 50);
    let connect = Replay::new().run(200, |at| if hanging(at) { &[(SynRepeated, 1)] } else { &[] });
    assert!(detail(connect).ends_with("an attempt has had no reply for over 30 s"));
    let stalled = |reconnects: bool| {
        Replay::outside("203.0.113.9:443").run(200, |at| match at {
            30 if reconnects => &[(Connected, 1)],
            _ if hanging(at) => &[(DataRepeated, 1)],
            _ => &[],
        })
    };
    assert_eq!((period(stalled(false)), stalled(true)), (Some((50, 105)), None));
}

#[test]
fn a_denial_is_reported_if_the_destinations_own_name_displaces_a_running_server() {
    let warning = |name: &str| {
        let (workload, names) = ("platform/db".to_owned(), vec![name.to_owned()]);
        let other_server = Some(Server { workload, names, ..Server::default() });
        let replay = Replay { is_denied: true, other_server, ..Replay::new() };
        let (mut connections, client) = (Connections::default(), Arc::new(web()));
        let successes = Successes { count: 1, is_answered: true, last: replay.start };
        connections.history.record(client.key(), ([10, 64, 0, 3], 5432).into(), successes);
        let times = [70, 85, 100].map(|seconds| replay.start + Duration::from_secs(seconds));
        for now in times {
            connections.record((&client, replay.to), TIMES_OUT, now);
        }
        let findings = report::connections(&connections.evaluate(&replay, times[2]));
        findings.into_iter().find(|it| it.status != CheckStatus::Ok)
    };
    let detail = warning("shop-db-1").expect("a warning").detail;
    assert!(detail.contains("used platform/db before, whose name `shop-db-1`"), "{detail}");
    assert_eq!(warning("db"), None, "an alias displaces nothing");
}

#[test]
fn a_denial_is_reported_if_the_destination_has_the_name_of_a_server_that_is_gone() {
    let warning = |name: &str, has_successor: bool, port: u16| {
        let former = FormerOwner {
            name: "blog-db-1".to_owned(),
            workload: "blog/db".to_owned(),
            names: vec![name.to_owned()],
            moved_to: None,
            has_successor,
        };
        let replay = Replay { is_denied: true, former: Some(former), ..Replay::new() };
        let (mut connections, client) = (Connections::default(), Arc::new(web()));
        let successes = Successes { count: 1, is_answered: true, last: replay.start };
        connections.history.record(client.key(), ([10, 64, 0, 3], port).into(), successes);
        let times = [70, 85, 100].map(|seconds| replay.start + Duration::from_secs(seconds));
        for now in times {
            connections.record((&client, replay.to), TIMES_OUT, now);
        }
        let findings = report::connections(&connections.evaluate(&replay, times[2]));
        findings.into_iter().find(|it| it.status != CheckStatus::Ok)
    };
    let detail = warning("db", false, 5432).expect("a warning").detail;
    assert!(detail.ends_with("the client used blog/db before, which is gone"), "{detail}");
    assert_eq!(warning("cache", false, 5432), None);
    assert_eq!(warning("db", true, 5432), None);
    assert_eq!(warning("db", false, 6379), None);
}

#[test]
fn a_public_address_or_a_denial_is_reported_only_if_it_worked_before() {
    for replay in [Replay::outside("203.0.113.9:443"), Replay { is_denied: true, ..Replay::new() }]
    {
        assert_eq!(replay.fault(0..200, TIMES_OUT), None);
        assert_eq!(period(replay.fault(20..200, TIMES_OUT)), Some((50, 205)));
    }
    let denied = Replay { is_denied: true, ..Replay::new() }.fault(20..5000, TIMES_OUT);
    assert_eq!(period(denied), Some((50, 3615)));
    assert!(Replay::outside("192.168.1.9:5432").fault(0..200, TIMES_OUT).is_some());
    assert_eq!(Replay::outside("169.254.0.9:80").fault(0..200, TIMES_OUT), None);
}

#[test]
fn a_one_way_protocol_is_silent_but_a_frozen_server_is_not() {
    let unanswered = &[(Connected, 2), (Unanswered, 2)];
    assert_eq!(Replay::new().run(200, |_| unanswered), None);
    assert!(detail(Replay::new().fault(20..100, unanswered)).contains("received nothing"));
    assert!(Replay::outside("203.0.113.9:443").run(200, |_| unanswered).is_some());
}

#[test]
fn happy_eyeballs_scans_muted_destinations_and_health_checks_are_silent() {
    let mut replay = Replay::new();
    replay.others = vec![("[fd00::7]:5432".parse().unwrap(), WORKS)];
    assert_eq!(replay.run(200, |_| &[(Abandoned, 5)]), None);
    replay.others = (1..=20).map(|port| (SocketAddr::new(replay.to.ip(), port), REFUSES)).collect();
    assert_eq!(replay.run(200, |_| WORKS), None);
    assert!(detail(replay.fault(20..100, REFUSES)).contains("shop/db:5432"));
    let (mutes, addresses) = (Mute::list("other, db:5432"), vec![replay.to.ip()]);
    for client in [Client { mutes, ..web() }, Client { addresses, ..web() }] {
        assert_eq!(Replay { client, ..Replay::new() }.fault(20..100, REFUSES), None);
    }
}

#[test]
fn other_ipv4_traffic_excuses_only_an_outside_ipv6_address_that_never_worked() {
    let mut replay = Replay::outside("[fd00:1::9]:443");
    replay.others = vec![("203.0.113.9:443".parse().unwrap(), WORKS)];
    assert_eq!(replay.run(200, |_| TIMES_OUT), None);
    assert!(detail(replay.fault(20..120, TIMES_OUT)).contains("fd00:1::9"));
}

#[test]
fn a_finding_says_what_is_known_about_the_address() {
    let former = |moved_to: Option<IpAddr>| FormerOwner {
        has_successor: moved_to.is_some(),
        name: "shop-db-1".to_owned(),
        workload: "shop/db".to_owned(),
        names: Vec::new(),
        moved_to,
    };
    for (owner, former, fact) in [
        (Owner::Nobody, Some(former(None)), "shop/db had this address, and has stopped"),
        (Owner::Nobody, Some(former("10.64.0.8".parse().ok())), "and now has 10.64.0.8"),
        (Owner::Nobody, None, "but no container has it"),
        (Owner::Gateway, None, "`--add-host NAME:host-gateway` reaches"),
        (Owner::GatewayBridge, None, "which other containers cannot reach"),
    ] {
        let destination = Destination { owner, former, network: None };
        let text = detail(Replay { destination, ..Replay::new() }.fault(0..100, TIMES_OUT));
        assert!(text.contains(DB) && text.ends_with(fact), "{text}");
    }
}

#[test]
fn a_finding_goes_only_under_a_cause_on_its_path() {
    let inside = Replay::new().fault(20..100, TIMES_OUT).unwrap().2;
    let outside = Replay::outside("203.0.113.9:443").fault(20..100, TIMES_OUT).unwrap().2;
    for (cause, explains) in [
        (Condition::SwarmNodeDown("h2"), [true, false]),
        (Condition::SwarmNodeDown("h3"), [false, false]),
        (Condition::ServiceDown("db", "blue"), [true, false]),
        (Condition::ServiceDown("web", "blue"), [false, false]),
        (Condition::GatewayBridgeBroken, [false, true]),
        (Condition::DiskLow, [false, false]),
    ] {
        let explained = [&inside, &outside].map(|symptom| {
            let all = [symptom.clone(), Finding::warn(cause, "cause", "fix")];
            problems(&all.map(|finding| SharedFinding { finding, nodes: Vec::new() })).len() == 1
        });
        assert_eq!(explained, explains, "{cause:?}");
    }
}

#[test]
fn a_faulty_tunnel_explains_the_failures_at_both_of_its_ends() {
    let symptom = Replay::new().fault(20..100, TIMES_OUT).unwrap().2;
    for (peer, reporter, client, count) in
        [("h2", "h1", "h1", 1), ("h1", "h2", "h1", 1), ("h2", "h1", "h3", 2)]
    {
        let tunnel = Finding::fail(Condition::TunnelNoReply(peer), "no reply", "fix");
        let all = [(tunnel, reporter), (symptom.clone(), client)];
        let all =
            all.map(|(finding, node)| SharedFinding { finding, nodes: vec![node.to_owned()] });
        assert_eq!(problems(&all).len(), count, "{peer} {reporter} {client}");
    }
}

#[test]
fn a_replacement_of_a_task_has_the_same_key() {
    let key =
        |name: &str, is_task| Client { name: name.to_owned(), is_task, ..web() }.key().to_owned();
    assert_eq!([key("web.1.abc", true), key("web.v2", false)], ["web.1", "web.v2"]);
}

/// Replays a client whose queries for `name` fail from `from` seconds on, while `db` resolves.
/// For a name that starts with `lame.`, other outside names resolve too.
fn lookups(name: &str, from: u64, reason: FailureReason) -> Warned {
    let (mut lookups, mut warned, start) = (Lookups::default(), None, Instant::now());
    let (client, owners) = (Arc::new(web()), Owners::default());
    let does_upstream_work = name.starts_with("lame.");
    for second in (0..200).step_by(5) {
        let now = start + Duration::from_secs(second);
        for (name, fails) in [("db", false), (name, (from..100).contains(&second))] {
            let (resolved, failures) = if fails { (0, vec![(reason, 2)]) } else { (2, Vec::new()) };
            let report = LookupCounts {
                namespace: 1,
                name: name.to_owned(),
                resolved,
                failures,
                does_upstream_work,
            };
            lookups.record((&client, report), &owners, now);
        }
        lookups.expire(now);
        note(&mut warned, second, report::lookups(&lookups.evaluate(&owners, now)));
    }
    warned
}

#[test]
fn a_missing_name_is_reported_only_if_it_resolved_before() {
    assert_eq!(lookups("cache", 0, FailureReason::NotFound), None);
    assert_eq!(lookups("cache", 0, FailureReason::ServerTimeout), None);
    for reason in [FailureReason::NotFound, FailureReason::ServerFailure] {
        let warned = lookups("cache", 20, reason);
        assert_eq!(period(warned.clone()), Some((50, 105)));
        assert!(detail(warned).starts_with("shop/web cannot resolve `cache`: 14 of 14 queries"));
    }
}

#[test]
fn failing_name_servers_are_reported_but_errors_for_search_domains_are_not() {
    for reason in [FailureReason::ServerFailure, FailureReason::ServerTimeout, FailureReason::Slow]
    {
        let text = detail(lookups("api.example.com", 0, reason));
        assert!(text.starts_with("the upstream name servers of shop/web fail"), "{text}");
    }
    assert_eq!(lookups("lame.example.com", 0, FailureReason::ServerFailure), None);
    let text = detail(lookups("lame.example.com", 20, FailureReason::ServerFailure));
    assert!(text.starts_with("shop/web cannot resolve `lame.example.com`"), "{text}");
    assert_eq!(lookups("db.example.com", 0, FailureReason::NotFound), None);
    assert_eq!(lookups("db.example.com", 0, FailureReason::ServerFailure), None);
    assert!(lookups("db.example.com", 0, FailureReason::ServerTimeout).is_some());
}
