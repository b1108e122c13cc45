mod independence;

use std::collections::{BTreeMap, BTreeSet};

use weft_agent_client::views::{HopKind, PathReport, TraceCode, TraceFinding};
use weft_api::control::{HopState, TraceEnd};
use weft_api::{Mac, Vni};
use weft_datapath::kernel::neigh::CachedNeighbour;
use weft_datapath::kernel::route::RouteLookup;
use weft_planner::observed::{ObservedPort, ObservedVxlan};
use weft_planner::op::{Bridge, FdbEntry, KernelOp, Neighbour, Origin, Vxlan};

use super::report::{HostResult, report};
use super::side::{
    ContainerState, Elsewhere, HostObservation, Interface, Kernel, Lookup, PeerLocation, Underlay,
    judge,
};
use super::*;

const FAR: Mac = Mac::from_bytes([2, 0, 0, 0, 0, 3]);
const OTHER: Mac = Mac::from_bytes([2, 0, 0, 0, 0, 9]);

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn vxlan() -> Vxlan {
    Vxlan {
        name: "wx1".to_owned(),
        vni: Vni::new(1).unwrap(),
        port: 4789,
        local: ip("192.0.2.1"),
        mtu: 1450,
        bridge: "wb1".to_owned(),
        origin: Origin::Host,
        floods: Default::default(),
    }
}

fn bridge() -> Bridge {
    Bridge { name: "wb1".to_owned(), mac: OTHER, mtu: 1450, addresses: Vec::new() }
}

/// A fault-free path from `web` on h1 to `db` on h2.
fn healthy() -> HostObservation {
    let (own, to) = (ip("10.64.0.2"), ip("10.64.0.3"));
    let neighbours = BTreeSet::from([Neighbour { ip: to, mac: FAR }]);
    let fdb = BTreeSet::from([FdbEntry { mac: FAR, vtep: ip("192.0.2.2") }]);
    let mut kernel = Kernel::default();
    let port = ObservedPort { bridge: "wb1".to_owned(), up: true, carrier: true };
    kernel.there.ports.insert("wp1".to_owned(), port);
    kernel.there.bridges.insert("wb1".to_owned(), bridge());
    let device = ObservedVxlan { shape: vxlan(), fdb, neighbours };
    kernel.there.vxlans.insert("wx1".to_owned(), device);
    HostObservation {
        host: "h1".to_owned(),
        name: "web".to_owned(),
        addresses: vec![own],
        to: vec![to],
        inside: ContainerState::Interface(Interface {
            name: "eth0".to_owned(),
            index: 2,
            up: true,
            mtu: 1450,
            addresses: BTreeSet::from([own]),
            ways: BTreeMap::from([(to, Some(RouteLookup { link: 2, via: None }))]),
            memory: vec![CachedNeighbour { ip: to, mac: Some(FAR) }],
        }),
        port: "wp1".to_owned(),
        bridge: "wb1".to_owned(),
        kernel: Some(kernel),
        lookup: Some(Lookup { name: "db".to_owned(), outcome: Ok(()) }),
        far: PeerLocation::Elsewhere(Box::new(Elsewhere {
            host: "h2".to_owned(),
            device: "wx1".to_owned(),
            peer: Some((FAR, Some(ip("192.0.2.2")))),
            underlay: Underlay::Encrypted { agreed: true, port: None },
        })),
        pings: Vec::new(),
    }
}

fn interface(seen: &mut HostObservation) -> &mut Interface {
    let ContainerState::Interface(interface) = &mut seen.inside else {
        panic!("the container has no interface")
    };
    interface
}

fn kernel(seen: &mut HostObservation) -> &mut Kernel {
    seen.kernel.as_mut().unwrap()
}

fn device(seen: &mut HostObservation) -> &mut ObservedVxlan {
    kernel(seen).there.vxlans.get_mut("wx1").unwrap()
}

type Plant = fn(&mut HostObservation);

/// Each fault with its released hop ID and its code.
const FAULTS: [(&str, TraceCode, Plant); 16] = [
    ("name", TraceCode::NameWrongAddress, |seen| {
        seen.lookup.as_mut().unwrap().outcome = Err("unknown".to_owned())
    }),
    ("container", TraceCode::NamespaceMissing, |seen| seen.inside = ContainerState::Gone),
    ("container", TraceCode::EndpointNotJoined, |seen| seen.inside = ContainerState::Nowhere),
    ("interface", TraceCode::InterfaceMissing, |seen| seen.inside = ContainerState::Bare),
    ("interface", TraceCode::InterfaceDown, |seen| {
        // A link that is down also loses its addresses and carrier. These effects must not be
        // reported as further faults.
        let interface = interface(seen);
        (interface.up, interface.addresses) = (false, BTreeSet::new());
        kernel(seen).there.ports.get_mut("wp1").unwrap().carrier = false;
    }),
    ("address", TraceCode::AddressMissing, |seen| interface(seen).addresses.clear()),
    ("route", TraceCode::RouteMissing, |seen| {
        interface(seen).ways = BTreeMap::from([(ip("10.64.0.3"), None)])
    }),
    ("neighbour", TraceCode::NeighbourWrongMac, |seen| interface(seen).memory[0].mac = Some(OTHER)),
    ("port", TraceCode::PortMissing, |seen| kernel(seen).there.ports.clear()),
    ("port", TraceCode::PortDetached, |seen| {
        kernel(seen).there.ports.get_mut("wp1").unwrap().bridge.clear()
    }),
    ("bridge", TraceCode::BridgeDamaged, |seen| {
        let (namespace, bridge) = ("weft-1".to_owned(), bridge());
        kernel(seen).amiss.push(KernelOp::EnsureBridge { namespace, bridge });
    }),
    ("tunnel", TraceCode::VxlanDamaged, |seen| kernel(seen).there.vxlans.clear()),
    ("tunnel neighbour", TraceCode::TunnelNeighbourMissing, |seen| device(seen).neighbours.clear()),
    ("tunnel fdb", TraceCode::FdbMissing, |seen| device(seen).fdb.clear()),
    ("tunnel fdb", TraceCode::FdbStale, |seen| {
        device(seen).fdb = BTreeSet::from([FdbEntry { mac: FAR, vtep: ip("192.0.2.9") }]);
    }),
    ("encryption", TraceCode::HandshakeFailed, |seen| {
        let PeerLocation::Elsewhere(far) = &mut seen.far else {
            panic!("the other end should be remote")
        };
        far.underlay = Underlay::Encrypted { agreed: false, port: Some(51820) };
    }),
];

#[test]
fn each_injected_fault_is_the_only_one_reported() {
    assert!(
        judge(&healthy()).iter().all(|hop| hop.state == HopState::Ok),
        "{:#?}",
        judge(&healthy())
    );
    for (wanted, code, plant) in FAULTS {
        let mut seen = healthy();
        plant(&mut seen);
        let judged = judge(&seen);
        let faults: Vec<_> = judged.iter().filter(|hop| hop.state == HopState::Fault).collect();
        let [fault] = &faults[..] else { panic!("{wanted}: {judged:#?}") };
        assert_eq!((fault.hop.id(), fault.code), (wanted, code), "{fault:?}");
        assert!(fault.hint.is_some(), "{fault:?}");
    }
}

#[test]
fn a_wrong_mac_is_a_fault_even_if_its_owner_replies() {
    let mut seen = healthy();
    interface(&mut seen).memory[0].mac = Some(OTHER);
    seen.pings = side("h1", &[], Some(300)).pings;
    let faults = |owner: &str| {
        let owners = [(FAR, "`db`".to_owned()), (OTHER, owner.to_owned())].into();
        let hops =
            super::side::judge_with_macs(&seen, &super::side::Macs { owners, changed: None });
        hops.into_iter().filter(|hop| hop.state == HopState::Fault).collect::<Vec<_>>()
    };
    assert!(faults("`other`")[0].detail.contains("which is `other`"));
    assert_eq!(faults("`db`"), []);
}

#[test]
fn unresolved_neighbour_is_not_a_container_fault() {
    let mut seen = healthy();
    interface(&mut seen).memory[0].mac = None;
    assert!(judge(&seen).iter().all(|hop| hop.state == HopState::Ok));
}

fn end(name: &str, host: &str) -> TraceEnd {
    TraceEnd {
        name: name.to_owned(),
        addresses: vec![ip("10.64.0.2")],
        host: Some(host.to_owned()),
        network: Some("blue".to_owned()),
        endpoint: None,
    }
}

/// Returns a response whose codes this release does not know.
fn side(host: &str, hops: &[(&str, HopState)], time_us: Option<u64>) -> SideReport {
    let of = |(hop, state): &(&str, HopState)| TraceFinding {
        host: host.to_owned(),
        hop: HopKind::from((*hop).to_owned()),
        state: *state,
        detail: format!("{hop} of {host}"),
        hint: None,
        code: TraceCode::Unknown,
        subject: Subject::new(SubjectKind::Node, host),
        explained_by: Vec::new(),
    };
    let ping = Ping { to: ip("10.64.0.3"), time_us, size: Some(1450), whole: time_us.is_some() };
    SideReport { hops: hops.iter().map(of).collect(), pings: vec![ping], ..SideReport::default() }
}

fn reported(near: HostResult, far: HostResult) -> PathReport {
    report(end("web", "h1"), end("db", "h2"), near, far)
}

fn named(report: &PathReport) -> Option<(&str, &str)> {
    report.fault.as_ref().map(|fault| (fault.host.as_str(), fault.hop.id()))
}

#[test]
fn remote_hops_are_in_arrival_order() {
    let way = ["interface", "port", "tunnel", "underlay"].map(|hop| (hop, HopState::Ok));
    let near = HostResult::Observed(side("h1", &way, Some(300)));
    let far = HostResult::Observed(side("h2", &way, Some(400)));
    let report = reported(near, far);
    let hops: Vec<_> = report.hops.iter().map(|hop| hop.hop.id()).collect();
    let (there, back) = (["interface", "port", "tunnel"], ["tunnel", "port", "interface"]);
    let all = [&there[..], &["underlay"], &back, &["underlay", "packets"]].concat();
    assert_eq!(hops, all);
    assert_eq!(
        (named(&report), report.passes, report.round_trip_us),
        (None, Some(true), Some(300))
    );
}

#[test]
fn kernel_faults_rank_before_timeouts() {
    let near = side("h1", &[("underlay", HopState::Fault)], None);
    let far = side("h2", &[("port", HopState::Fault)], None);
    let report = reported(HostResult::Observed(near), HostResult::Observed(far));
    assert_eq!(named(&report), Some(("h2", "port")));
    assert!(report.verdict.ends_with("(`port` on `h2`)"), "{}", report.verdict);
}

#[test]
fn unreachable_agent_is_reported_instead_of_its_probes() {
    let silent = |time_us, host_answers| SideReport {
        is_silent: true,
        host_answers: Some(host_answers),
        ..side("h1", &[("underlay", HopState::Fault)], time_us)
    };
    let report = reported(HostResult::Observed(silent(Some(300), false)), HostResult::NoResponse);
    assert_eq!((named(&report), report.passes), (Some(("h2", "agent")), Some(true)));
    let report = reported(HostResult::Observed(silent(None, true)), HostResult::NoResponse);
    assert_eq!(named(&report), Some(("h2", "agent")));
    let report = reported(HostResult::Observed(silent(None, false)), HostResult::NoResponse);
    assert_eq!(named(&report), Some(("h1", "underlay")));
}

#[test]
fn container_firewall_is_distinguished_from_packet_loss() {
    let mute =
        SideReport { answers_here: Some(false), ..side("h2", &[("port", HopState::Ok)], None) };
    let near = || HostResult::Observed(side("h1", &[("port", HopState::Ok)], None));
    assert_eq!(named(&reported(near(), HostResult::Observed(mute))), Some(("h2", "firewall")));
    let far = side("h2", &[("port", HopState::Ok)], None);
    assert_eq!(named(&reported(near(), HostResult::Observed(far))), Some(("h1", "packets")));
}

#[test]
fn small_container_mtu_is_not_a_fault() {
    let mut near = side("h1", &[], Some(300));
    near.pings[0].whole = false;
    let report = |far_mtu| {
        let far = SideReport { mtu: Some(far_mtu), pings: Vec::new(), ..side("h2", &[], None) };
        reported(HostResult::Observed(near.clone()), HostResult::Observed(far))
    };
    assert_eq!(named(&report(1450)), Some(("h1", "packets")));
    assert_eq!((named(&report(1300)), report(1300).passes), (None, Some(true)));
}

#[test]
fn host_with_an_explicit_error_is_reported() {
    let knows = || side("h2", &[("underlay", HopState::Fault)], None);
    let silent =
        || SideReport { is_silent: true, ..side("h1", &[("underlay", HopState::Fault)], None) };
    let report = reported(HostResult::Observed(silent()), HostResult::Observed(knows()));
    assert_eq!(named(&report), Some(("h2", "underlay")));
}

#[test]
fn valid_session_keys_do_not_hide_a_blocked_tunnel() {
    let keys = [("encryption", HopState::Ok)];
    let deaf =
        || HostResult::Observed(SideReport { deaf_at: Some(51820), ..side("h2", &keys, None) });
    let report = reported(HostResult::Observed(side("h1", &keys, None)), deaf());
    assert_eq!(named(&report), Some(("h2", "encryption")));
    // If a fault on h1 stops its packets, h2 receives nothing, but the tunnel must not be blamed.
    let report =
        reported(HostResult::Observed(side("h1", &[("port", HopState::Fault)], None)), deaf());
    assert!(
        report.hops.iter().any(|hop| hop.hop == HopKind::Encryption && hop.state == HopState::Ok)
    );
}

#[test]
fn containers_on_one_host_share_their_identical_rows() {
    let beside = |name: &str| {
        let seen = HostObservation {
            name: name.to_owned(),
            far: PeerLocation::Here(Some(FAR)),
            ..healthy()
        };
        HostResult::Observed(SideReport { hops: judge(&seen), ..SideReport::default() })
    };
    let report = report(end("web", "h1"), end("db", "h1"), beside("web"), beside("db"));
    let count = |kind| report.hops.iter().filter(|hop| hop.hop == kind).count();
    assert_eq!([HopKind::Container, HopKind::Interface, HopKind::Bridge].map(count), [2, 1, 1]);
}

#[test]
fn a_fault_explains_the_lost_pings() {
    let mut seen = healthy();
    device(&mut seen).fdb.clear();
    let near = SideReport { hops: judge(&seen), ..side("h1", &[], None) };
    let mut report = reported(HostResult::Observed(near), HostResult::NoResponse);
    report.link_causes();
    let explained = report.hops.iter().filter(|hop| !hop.explained_by.is_empty());
    let explained: Vec<_> = explained.map(|hop| (hop.code, &*hop.explained_by)).collect();
    assert_eq!(explained, [(TraceCode::PingsUnanswered, &[TraceCode::FdbMissing][..])]);
    assert_eq!(report.fault.unwrap().subject, Subject::new(SubjectKind::Component, "wx1"));
}
