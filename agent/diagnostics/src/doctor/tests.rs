use std::collections::BTreeMap;
use std::slice;

use weft_api::control::CheckStatus;
use weft_api::{NetworkId, NodeId, Subnet, Vni};

use super::*;

pub(crate) fn network(name: &str, pool: &str, mtu: Option<u32>) -> NetworkResource {
    NetworkResource {
        name: name.to_owned(),
        id: NetworkId::default(),
        driver: "overlay".to_owned(),
        ipam: "weft".to_owned(),
        subnets: vec![Subnet {
            pool: pool.parse().unwrap(),
            gateway: None,
            range: None,
            auxiliary: BTreeMap::new(),
            vni: Vni::new(1).unwrap(),
        }],
        options: BTreeMap::new(),
        mtu,
        internal: false,
        creator: NodeId::default(),
        frozen: false,
        endpoints: Vec::new(),
        detail: None,
    }
}

fn member(name: &str, state: MemberState) -> MemberResource {
    MemberResource {
        id: NodeId::default(),
        name: name.to_owned(),
        address: "192.0.2.1:7950".parse().unwrap(),
        state,
        boot: 1,
        this: name == "me",
        encrypted: None,
    }
}

#[test]
fn a_missing_feature_fails_unless_a_network_can_do_without() {
    for (feature, expected) in [
        (FeatureKind::Bridge, CheckStatus::Fail),
        (FeatureKind::VxlanIpv4, CheckStatus::Fail),
        (FeatureKind::VxlanIpv6, CheckStatus::Warn),
        (FeatureKind::Egress, CheckStatus::Warn),
    ] {
        assert_eq!(kernel(feature, Ok(())).status, CheckStatus::Ok);
        let check = kernel(feature, Err("not supported".to_owned()));
        assert_eq!(check.status, expected, "{feature:?}");
        assert!(check.hint.is_some());
    }
}

#[test]
fn private_mount_namespace_warns() {
    assert_eq!(pins(Some(1), Some(1), false).status, CheckStatus::Ok);
    assert_eq!(pins(Some(2), Some(1), true).status, CheckStatus::Ok);
    assert_eq!(pins(Some(2), Some(1), false).status, CheckStatus::Warn);
    assert_eq!(pins(None, None, false).status, CheckStatus::Warn);
    let detail = |own, first| pins(own, first, false).detail;
    assert_eq!(detail(Some(2), None), detail(None, Some(1)));
    assert_ne!(
        detail(Some(2), None),
        detail(Some(2), Some(1)),
        "an unknown namespace has its own message"
    );
}

#[test]
fn kernel_errors_conflicts_and_alarms_are_reported() {
    assert_eq!(data_path(0, None, &[]).len(), 1);
    let checks = data_path(2, Some("no such device"), &["10.0.0.2 twice".to_owned()]);
    assert!(checks.iter().all(|check| check.status == CheckStatus::Warn));
    assert_eq!(checks.len(), 2);
    assert_eq!(alarms([("cloned".to_owned(), 3)])[0].status, CheckStatus::Fail);
}

#[test]
fn unsent_announcements_warn() {
    assert_eq!(announcements(0, None, 0).status, CheckStatus::Ok);
    let failed = announcements(3, Some("operation not permitted"), 7);
    assert_eq!(failed.status, CheckStatus::Warn);
    assert!(failed.detail.contains("operation not permitted"), "{}", failed.detail);
    assert!(failed.hint.unwrap().contains("CAP_NET_RAW"));
    let dropped = announcements(0, None, 7);
    assert_eq!(dropped.status, CheckStatus::Warn);
    assert!(dropped.detail.starts_with("7 ARP or neighbour"), "{}", dropped.detail);
}

#[test]
fn privileges_are_read_bit_by_bit() {
    assert_eq!(privileges("CapEff:\t000001ffffffffff\n").status, CheckStatus::Ok);
    let check = privileges("CapInh:\t0\nCapEff:\t0000000000001000\n");
    assert_eq!(check.status, CheckStatus::Fail);
    assert_eq!(check.detail, "CAP_SYS_ADMIN missing");
    let check = privileges("CapEff:\t0000000000201000\n");
    assert_eq!(check.status, CheckStatus::Warn);
    assert!(check.detail.starts_with("CAP_NET_RAW missing"), "{}", check.detail);
    assert_eq!(privileges("CapEff:\t0000000000203000\n").status, CheckStatus::Ok);
    assert_eq!(privileges("").status, CheckStatus::Warn);
}

#[test]
fn port_in_use_fails() {
    let taken = PortHolder::Another("address in use".to_owned());
    assert_eq!(port("gossip udp", 7950, &taken).status, CheckStatus::Fail);
    assert_eq!(port("gossip udp", 7950, &PortHolder::Us).status, CheckStatus::Ok);
    assert_eq!(port("gossip udp", 7950, &PortHolder::Free).status, CheckStatus::Ok);
}

#[test]
fn an_mtu_that_does_not_fit_fails_and_a_small_one_warns() {
    let blue = [network("blue", "10.1.0.0/24", Some(1500))];
    let own = "192.0.2.1".parse().unwrap();
    assert_eq!(mtu(1500, own, &[]).status, CheckStatus::Ok);
    assert_eq!(mtu(1550, own, &blue).status, CheckStatus::Ok);
    assert_eq!(mtu(1500, own, &blue).status, CheckStatus::Fail);
    let encrypted = NetworkResource {
        driver: weft_api::Definition::ENCRYPTED_OVERLAY.to_owned(),
        ..blue[0].clone()
    };
    assert_eq!(mtu(1550, own, slice::from_ref(&encrypted)).status, CheckStatus::Fail);
    assert_eq!(mtu(1610, own, &[encrypted]).status, CheckStatus::Ok);
    assert_eq!(mtu(1300, own, &[]).status, CheckStatus::Warn);
    assert_eq!(mtu(10, own, &[]).status, CheckStatus::Warn);
}

#[test]
fn late_timers_warn() {
    let now = Instant::now();
    assert_eq!(clock(Duration::from_millis(20), None, now).status, CheckStatus::Ok);
    assert_eq!(clock(Duration::from_secs(3), None, now).status, CheckStatus::Warn);
}

#[test]
fn stall_warns_for_an_hour() {
    let ended = Instant::now();
    let stood = Some(Stall { length: Duration::from_secs(9), ended });
    let after = |seconds| clock(Duration::ZERO, stood, ended + Duration::from_secs(seconds));
    let check = after(150);
    assert_eq!(check.status, CheckStatus::Warn);
    assert!(check.detail.starts_with("the agent stalled for 9 s, until 2 min ago"));
    assert_eq!(after(3601).status, CheckStatus::Ok);
}

#[test]
fn repairs_warn_for_an_hour_and_orphans_do_not() {
    let orphans = BTreeMap::from([("fdb_stray".to_owned(), 3)]);
    assert_eq!(repairs(&orphans, None).status, CheckStatus::Ok);
    let both = BTreeMap::from([("fdb_missing".to_owned(), 2), ("vxlan_missing".to_owned(), 1)]);
    let check = repairs(&both, Some(Duration::from_secs(4)));
    assert_eq!(check.status, CheckStatus::Warn);
    assert!(check.detail.ends_with("4 s ago (fdb missing 2, vxlan missing 1)"), "{check:?}");
    assert_eq!(repairs(&both, Some(Duration::from_secs(7201))).status, CheckStatus::Ok);
}

#[test]
fn a_disk_that_is_nearly_full_warns() {
    let at = Path::new("/var/lib/weft");
    assert_eq!(disk(at, Ok(1 << 30)).status, CheckStatus::Ok);
    assert_eq!(disk(at, Ok(0)).status, CheckStatus::Warn);
    assert_eq!(disk(at, Err("no such directory".to_owned())).status, CheckStatus::Warn);
}

#[test]
fn probes_that_go_unanswered_warn_once_there_are_enough_of_them() {
    for (sent, missed) in [(0, 0), (7, 7), (64, 7), (16, 2)] {
        assert_eq!(probes(sent, missed).status, CheckStatus::Ok, "{missed} of {sent}");
    }
    for (sent, missed) in [(8, 3), (64, 8), (64, 64)] {
        assert_eq!(probes(sent, missed).status, CheckStatus::Warn, "{missed} of {sent}");
    }
}

#[test]
fn absent_agent_shows_the_last_exit_reason() {
    let hint = "start it";
    assert_eq!(
        absent("no agent", hint, None),
        Finding::fail(Condition::AgentUnreachable, "no agent", hint)
    );
    let last = |ago| ExitReason { reason: "the disk is full".to_owned(), ago };
    let detail = |ago| absent("no agent", hint, Some(&last(ago))).detail;
    assert_eq!(detail(None), "no agent; the agent exited: the disk is full");
    let days = Duration::from_secs(200_000);
    assert_eq!(detail(Some(days)), "no agent; 55 h ago the agent exited: the disk is full");
}

#[test]
fn node_without_reachable_peers_is_reported_as_cut_off() {
    let lost = |count: usize| {
        let names = ["me", "a", "b"].into_iter().take(count + 1);
        let state = |name| if name == "me" { MemberState::Alive } else { MemberState::Suspect };
        peers(&names.map(|name| member(name, state(name))).collect::<Vec<_>>())
    };
    assert_eq!(lost(1)[0].status, CheckStatus::Ok);
    assert_eq!(lost(2)[0].status, CheckStatus::Warn);
    assert!(lost(2)[0].detail.starts_with("0 of 2 are reachable: this node is cut off"));
}

#[test]
fn each_peer_that_does_not_answer_is_named_and_those_gone_are_not() {
    let members = [
        member("me", MemberState::Alive),
        member("a", MemberState::Alive),
        member("b", MemberState::Suspect),
        member("c", MemberState::Failed),
        member("d", MemberState::Left),
        member("e", MemberState::Forgotten),
    ];
    let checks = peers(&members);
    let found: Vec<_> = checks.iter().map(|check| (check.check.as_str(), check.status)).collect();
    assert_eq!(
        found,
        [("peers", CheckStatus::Ok), ("peer b", CheckStatus::Warn), ("peer c", CheckStatus::Fail)]
    );
    assert_eq!(checks[0].detail, "1 of 3 are reachable");
}

#[test]
fn a_route_inside_or_around_a_subnet_is_reported_and_the_default_route_is_not() {
    let networks = [network("blue", "10.1.0.0/16", None)];
    let route = |text: &str| vec![("node-a".to_owned(), text.parse().unwrap())];
    for text in ["10.1.2.0/24", "10.0.0.0/8", "10.1.0.0/16"] {
        assert_eq!(overlaps(&networks, &route(text)).len(), 1, "{text}");
    }
    let three = ["node-a", "node-a", "node-b"]
        .map(|node| (node.to_owned(), "10.1.2.0/24".parse().unwrap()));
    assert_eq!(overlaps(&networks, &three).len(), 2, "each host is named, once");
    for text in ["0.0.0.0/0", "10.2.0.0/16", "fd00::/8"] {
        assert!(overlaps(&networks, &route(text)).is_empty(), "{text}");
    }
}

#[test]
fn dns_failures_are_reported_with_the_reason() {
    let mut sandboxes = BTreeMap::from([("/run/netns/a".to_owned(), None)]);
    assert_eq!(lookups(&sandboxes, None).status, CheckStatus::Ok);
    sandboxes.insert("/run/netns/b".to_owned(), Some("no nftables".to_owned()));
    let found = lookups(&sandboxes, None);
    assert_eq!(found.status, CheckStatus::Warn);
    assert!(found.detail.contains("1 of 2 containers: `/run/netns/b`: no nftables"), "{found:?}");
    let found = lookups(&BTreeMap::new(), Some("it ended"));
    assert!(found.status == CheckStatus::Warn && found.detail.contains("it ended"), "{found:?}");
}

#[test]
fn services_that_are_not_reached_are_named_with_the_reason() {
    assert_eq!(services(&BTreeMap::new()), None);
    let faults = BTreeMap::from([("/run/netns/a".to_owned(), "no numgen".to_owned())]);
    let found = services(&faults).unwrap();
    assert!(found.detail.contains("in 1 containers: `/run/netns/a`: no numgen"), "{found:?}");
}

#[test]
fn missing_wireguard_fails_only_with_encrypted_networks() {
    use crate::doctor::encryption::{Obstacle, host_support, ignored_encryption, remedy};
    use weft_datapath::kernel::error::NetlinkError;
    let plain = network("plain", "10.1.0.0/24", None);
    let asked = BTreeMap::from([("encrypted".to_owned(), String::new())]);
    let unencrypted = NetworkResource { options: asked, ..network("old", "10.2.0.0/24", None) };
    let secret = NetworkResource {
        driver: weft_api::Definition::ENCRYPTED_OVERLAY.to_owned(),
        ..network("secret", "10.3.0.0/24", None)
    };
    let release = "6.1.0-18-amd64";
    let lacks = || Err(NetlinkError::NoWireguard.into());
    assert_eq!(
        host_support(lacks(), release, slice::from_ref(&plain), false).status,
        CheckStatus::Ok
    );
    let check = host_support(lacks(), release, &[plain.clone(), secret.clone()], true);
    assert!(check.status == CheckStatus::Fail && check.detail.contains("`secret`"), "{check:?}");
    assert!(check.hint.unwrap().contains("modprobe wireguard"));
    assert_eq!(
        host_support(Ok(()), release, slice::from_ref(&secret), true).status,
        CheckStatus::Ok
    );

    assert!(remedy(Obstacle::Kernel, "5.4.0-150-generic").contains("boot a newer kernel"));
    assert!(remedy(Obstacle::Port, release).contains("`wireguard_port`"));
    let found = ignored_encryption(&[plain, unencrypted, secret]);
    assert!(found.len() == 1 && found[0].check == "network old", "{found:?}");
}
