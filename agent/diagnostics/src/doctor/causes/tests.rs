use std::hash::{DefaultHasher, Hash, Hasher};

use serde_json::json;
use weft_agent_client::views::{BlockedProtocols, Condition, ServiceView};
use weft_api::control::{MemberResource, MemberState};
use weft_api::{EndpointId, NetworkId, NodeId};

use super::*;
use crate::doctor::encryption::no_keys;
use crate::doctor::merge::{merge, missing};
use crate::doctor::tunnels::{self, Outcome, PeerProbe, ProbeSettings, judge};
use crate::doctor::{self, PortHolder, membership, peers, probes, rejected_senders};
use crate::health::outages::Monitored;
use crate::health::pools::PoolUsage;
use weft_agent_prober::tunnels::{Fault, Path};

/// Each node's name and findings.
type Reports = Vec<(&'static str, Vec<Finding>)>;

fn grouped(reports: Reports) -> Vec<Problem> {
    let named = reports.into_iter().map(|(node, checks)| (node.to_owned(), checks));
    problems(&merge(named.collect()).checks)
}

/// Returns one line for each problem of the nodes' checks, and one for each effect.
fn lines(reports: Reports) -> Vec<String> {
    let mut lines = Vec::new();
    for Problem { cause, effects, .. } in grouped(reports) {
        let SharedFinding { finding: check, nodes } = cause;
        lines.push(format!("{} [{}] {}", check.check, nodes.concat(), check.detail));
        lines.extend(effects.iter().map(|effect| format!("effect: {effect}")));
    }
    lines
}

fn member(name: &str, state: MemberState) -> MemberResource {
    let (id, address) = (NodeId::default(), "192.0.2.2:7950".parse().unwrap());
    let name = name.to_owned();
    MemberResource { id, name, address, state, boot: 1, this: false, encrypted: None }
}

fn blocked(names: &[&str], fault: Fault) -> Vec<Finding> {
    let settings = ProbeSettings { size: 1450, port: 4789, uplink: None };
    let outcome = Outcome::Path(Path::Blocked(fault));
    let probe =
        |name: &&str| PeerProbe { id: NodeId::default(), name: (*name).to_owned(), outcome };
    judge(&settings, &Vec::from_iter(names.iter().map(probe)))
}

fn capacity() -> Finding {
    Finding::warn(Condition::CapacityHeld, "failed node `h2` holds 8 VNIs", "forget it")
}

/// Reports a service with one healthy backend. `down` has each other backend's host, and whether
/// that host is reachable.
fn service(name: &str, down: &[(&str, bool)]) -> Finding {
    let backend = |(host, reachable): &(&str, bool)| {
        json!({
            "name": name, "names": [name], "network": "blue", "network_id": NetworkId::default(),
            "endpoint": EndpointId::default(), "node": NodeId::default(), "host": host,
            "addresses": [], "reachable": reachable,
        })
    };
    let view = json!({
        "name": name, "network": "blue", "network_id": NetworkId::default(), "addresses": [],
        "containers": [backend(&("h1", true))],
        "unhealthy": Vec::from_iter(down.iter().map(backend)),
    });
    let view: ServiceView = serde_json::from_value(view).unwrap();
    doctor::backends::checks(&[Monitored { view, is_optional: false }]).remove(0)
}

fn assert_starts(lines: &[String], starts: &[&str]) {
    let matches = lines.iter().zip(starts).all(|(line, start)| line.starts_with(*start));
    assert!(matches && lines.len() == starts.len(), "{lines:#?}");
}

#[test]
fn a_stopped_host_is_one_problem_and_hides_no_other() {
    let mut checks = peers(&[member("h2", MemberState::Failed)]);
    checks.extend([
        probes(64, 30),
        capacity(),
        service("a", &[("h2", false)]),
        service("b", &[("h1", true), ("h2", false)]),
    ]);
    let missing = vec![missing("h2", "the node is unreachable")];
    let expected = [
        "peer h2 [] `h2` is unreachable at 192.0.2.2:7950",
        "effect: failed node `h2` holds",
        "effect: service `a` in `blue` is 1/2 healthy",
        "services [h1h3] service `b` in `blue` is 1/3",
    ];
    let reports = vec![("h1", checks.clone()), ("h2", missing), ("h3", checks)];
    assert_starts(&lines(reports), &expected);
}

#[test]
fn a_node_that_is_cut_off_has_one_problem() {
    let checks = peers(&["h2", "h3"].map(|name| member(name, MemberState::Failed)));
    let expected = ["peers [] `h2`, `h3` are unreachable", "effect: 0 of 2 are reachable"];
    assert_starts(&lines(vec![("h1", checks)]), &expected);
}

#[test]
fn a_blocked_host_is_one_problem_with_the_most_specific_cause() {
    for (fault, nodes, cause) in
        [(Fault::Silence, "", "probes get no reply"), (Fault::Forbidden, "h2", "this host's")]
    {
        let reports = vec![
            ("h1", blocked(&["h2"], Fault::Silence)),
            ("h2", blocked(&["h1", "h3"], fault)),
            ("h3", blocked(&["h2"], Fault::Silence)),
        ];
        let place = "between `h2` and `h1`, `h3`";
        let expected = format!("tunnel h2 [{nodes}] {place}, the path is blocked: {cause}");
        assert_starts(&lines(reports), &[expected.as_str()]);
    }
}

#[test]
fn a_blocked_gossip_port_is_one_problem() {
    let address = "192.0.2.2:7950".parse().unwrap();
    let report = |peer: &str| membership::indirect_peer(peer, address, BlockedProtocols::Tcp);
    let reports = vec![("h1", vec![report("h2")]), ("h2", vec![report("h1"), report("h3")])];
    let expected = "peer h2 [] between `h2` and `h1`, `h3`, the gossip path is blocked: no \
                    reply on TCP port 7950";
    assert_starts(&lines(reports), &[expected]);
}

#[test]
fn a_blocked_gossip_port_hides_no_blocked_tunnel() {
    let mut checks = blocked(&["h2"], Fault::Silence);
    checks.push(membership::indirect_peer(
        "h2",
        "192.0.2.2:7950".parse().unwrap(),
        BlockedProtocols::Tcp,
    ));
    assert_starts(&lines(vec![("h1", checks)]), &["peer h2", "tunnel h2"]);
}

#[test]
fn both_hosts_are_named_if_both_block_their_tunnel() {
    let forbids = |peer| blocked(&[peer], Fault::Forbidden);
    let found = lines(vec![("h1", forbids("h2")), ("h2", forbids("h1"))]);
    assert!(found.len() == 1 && found[0].contains("[h1h2]"), "{found:?}");
}

#[test]
fn local_tunnels_with_different_faults_stay_separate() {
    let checks = [blocked(&["h2", "h3"], Fault::Silence), blocked(&["h4"], Fault::Closed)];
    let local = |finding| SharedFinding { finding, nodes: Vec::new() };
    let found = problems(&Vec::from_iter(checks.concat().into_iter().map(local)));
    let details = Vec::from_iter(found.into_iter().map(|it| it.cause.finding.detail));
    assert_starts(&details, &["between this node and `h2`, `h3`,", "between `h4` and this"]);
}

#[test]
fn a_network_named_after_a_tunnel_explains_nothing() {
    let (network, pool) = ("my-tunnel".to_owned(), "10.0.0.0/24".parse().unwrap());
    let full = PoolUsage { network, pool, size: 254, used: 254, stranded: Vec::new() };
    let mut checks = doctor::pools(&[full]);
    checks.push(service("a", &[("h2", false)]));
    assert_starts(&lines(vec![("h1", checks)]), &["pool my-tunnel", "services [h1] service `a`"]);
}

#[test]
fn a_local_failure_that_the_list_omits_keeps_its_hint() {
    let mut down = vec![("h2", false); 5];
    down.push(("h3", true));
    let mut checks = peers(&[member("h2", MemberState::Failed)]);
    checks.push(service("a", &down));
    let found = grouped(vec![("h1", checks)]);
    let [peer, service] = &found[..] else { panic!("{found:#?}") };
    let Finding { detail, hint, .. } = &service.cause.finding;
    assert!(peer.effects.is_empty() && detail.ends_with("and 1 more"), "{found:#?}");
    assert_eq!(hint.as_deref(), Some("`weft trace CLIENT a` tests each backend"));
}

#[test]
fn a_local_failure_that_only_one_node_sees_keeps_its_hint() {
    let failed = peers(&[member("h2", MemberState::Failed)]);
    let report = |down| [failed.clone(), vec![service("a", &[down])]].concat();
    let reports = vec![("h1", report(("h3", false))), ("h3", report(("h3", true)))];
    assert_starts(&lines(reports), &["peer h2", "services [h1h3]"]);
}

#[test]
fn findings_with_codes_of_a_later_release_are_shown_as_they_are() {
    let mut new = peers(&[member("h2", MemberState::Failed)]);
    new.push(capacity());
    let unknown =
        |known| Finding { code: None, subject: None, arguments: Default::default(), ..known };
    let later = new.iter().cloned().map(unknown).collect();
    let expected = [
        "peer h2 [] `h2` is unreachable at 192.0.2.2:7950",
        "effect: failed node `h2` holds",
        "peer h2 [h3] 192.0.2.2:7950 is unreachable",
        "capacity [h3] failed node `h2` holds",
    ];
    assert_starts(&lines(vec![("h1", new), ("h3", later)]), &expected);
}

/// Returns clusters that need each rule, with their numbers of problems.
fn scenarios() -> Vec<(Reports, usize)> {
    let mut stopped = peers(&["h2", "h4"].map(|name| member(name, MemberState::Failed)));
    stopped.extend([probes(64, 30), capacity(), service("a", &[("h2", false)])]);
    stopped.push(service("b", &[("h1", true), ("h2", false)]));
    let late = [blocked(&["h2"], Fault::Silence), peers(&[member("h2", MemberState::Suspect)])];
    let absent = vec![missing("h2", "the node is unreachable")];

    let address = "192.0.2.2:7950".parse().unwrap();
    let gossip = |peer| membership::indirect_peer(peer, address, BlockedProtocols::Both);
    let mut rejecting = blocked(&["h1"], Fault::Silence);
    rejected_senders::explain(&mut rejecting, &[address.ip()].into());
    let busy = doctor::port("vxlan", 4789, &PortHolder::Another("in use".to_owned()));
    let failed = |error| doctor::data_path(1, Some(error), &[]);
    let mut walled = blocked(&["h2"], Fault::Silence);
    walled.push(service("a", &[("h2", false)]));
    vec![
        (vec![("h1", stopped), ("h2", absent.clone()), ("h3", late.concat())], 2),
        (vec![("h1", walled.clone()), ("h2", blocked(&["h1", "h3"], Fault::Forbidden))], 1),
        (vec![("h1", walled.clone()), ("h2", blocked(&["h1"], Fault::Rejected))], 1),
        (vec![("h1", walled), ("h2", rejecting)], 1),
        (vec![("h1", vec![gossip("h2"), probes(64, 30)]), ("h2", absent)], 1),
        (vec![("h1", vec![gossip("h2")]), ("h2", vec![gossip("h1"), no_keys("h1", 51820)])], 2),
        (vec![("h1", vec![tunnels::lossy("h2", 50)]), ("h2", vec![tunnels::lossy("h1", 50)])], 1),
        (vec![("h1", vec![busy, tunnels::broken("in use")])], 1),
        (vec![("h1", failed("no such device")), ("h2", failed("file exists"))], 1),
    ]
}

/// Applies `reword` to every message and hint.
fn reworded(mut reports: Reports, reword: fn(&str) -> String) -> Reports {
    for Finding { detail, hint, arguments, .. } in reports.iter_mut().flat_map(|it| &mut it.1) {
        let parts = arguments.parts.iter_mut().flat_map(|it| [&mut it.summary, &mut it.specifics]);
        for text in parts.chain(hint).chain([detail]) {
            *text = reword(text);
        }
    }
    reports
}

fn assert_same_groups(reword: fn(&str) -> String) {
    let groups = |reports| {
        let values =
            |Problem { cause: SharedFinding { finding, nodes }, peers, effects, .. }| {
                (finding.check, finding.code, finding.subject, nodes, peers, effects.len())
            };
        Vec::from_iter(grouped(reports).into_iter().map(values))
    };
    for (reports, count) in scenarios() {
        let expected = groups(reports.clone());
        assert_eq!(expected.len(), count, "{expected:#?}");
        assert_eq!(groups(reworded(reports, reword)), expected);
    }
}

#[test]
fn a_word_after_every_message_and_hint_changes_no_group() {
    assert_same_groups(|text| format!("{text} today"));
}

#[test]
fn replacing_every_message_and_hint_changes_no_group() {
    assert_same_groups(|text| {
        let mut hasher = DefaultHasher::new();
        text.hash(&mut hasher);
        hasher.finish().to_string()
    });
}
