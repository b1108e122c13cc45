use super::*;

const BLUE: NetworkId = NetworkId::from_bytes([1; 16]);
const RED: NetworkId = NetworkId::from_bytes([2; 16]);

fn record(names: &[&str], address: &str) -> ContainerRecord {
    let names = names.iter().map(ToString::to_string).collect();
    ContainerRecord {
        names,
        addresses: vec![address.parse().unwrap()],
        ..ContainerRecord::default()
    }
}

fn id(number: u8) -> EndpointId {
    EndpointId::from_bytes([number; 16])
}

fn of(networks: &[(NetworkId, &str)]) -> Vec<InNetwork> {
    let networks = networks.iter();
    networks.map(|(id, name)| InNetwork { network: *id, name: (*name).to_owned() }).collect()
}

fn texts(found: Option<BTreeSet<IpAddr>>) -> Vec<String> {
    found.into_iter().flatten().map(|address| address.to_string()).collect()
}

#[test]
fn name_resolves_to_all_matches_in_the_clients_networks() {
    let mut zone = Zone::default();
    zone.put(BLUE, id(1), record(&["web-1", "Web"], "10.1.0.1"));
    zone.put(BLUE, id(2), record(&["web-2", "web"], "10.1.0.2"));
    zone.put(RED, id(3), record(&["web"], "10.2.0.3"));
    let blue = of(&[(BLUE, "blue")]);
    assert_eq!(texts(zone.addresses(&blue, "web")), ["10.1.0.1", "10.1.0.2"]);
    assert_eq!(texts(zone.addresses(&blue, "WEB-2.Blue")), ["10.1.0.2"]);
    assert_eq!(zone.addresses(&blue, "web.red"), None);
    for nobody in ["web3", "", ".", "blue", ".blue", "webxblue", "web.blue.blue"] {
        assert_eq!(zone.addresses(&blue, nobody), None, "{nobody}");
    }
    assert_eq!(zone.addresses(&[], "web"), None);
    let both = of(&[(BLUE, "blue"), (RED, "red")]);
    assert_eq!(texts(zone.addresses(&both, "web")).len(), 3);
    assert_eq!(texts(zone.addresses(&both, "web.red")), ["10.2.0.3"]);
    let ten = |last| IpAddr::from([10, 1, 0, last]);
    assert_eq!(zone.name(&both, ten(2)).as_deref(), Some("web-2.blue"));
    assert_eq!(zone.name(&of(&[(RED, "red")]), ten(2)), None);
}

#[test]
fn replacing_or_removing_a_record_removes_its_names() {
    let mut zone = Zone::default();
    let blue = of(&[(BLUE, "blue")]);
    zone.put(BLUE, id(1), record(&["web"], "10.1.0.1"));
    zone.put(BLUE, id(1), record(&["shop"], "10.1.0.1"));
    assert_eq!(zone.addresses(&blue, "web"), None);
    assert_eq!(texts(zone.addresses(&blue, "shop")), ["10.1.0.1"]);
    zone.remove(BLUE, id(1));
    zone.remove(BLUE, id(1));
    assert_eq!(zone.addresses(&blue, "shop"), None);
    assert!(zone.networks.is_empty(), "the empty network is removed");
}

#[test]
fn service_resolves_to_its_vip_and_tasks_to_its_containers() {
    let mut zone = Zone::default();
    let blue = of(&[(BLUE, "blue")]);
    zone.put(BLUE, id(1), record(&["web-1", "web"], "10.1.0.1"));
    assert_eq!(texts(zone.resolve(&blue, "web")), ["10.1.0.1"]);
    assert_eq!(zone.resolve(&blue, "tasks.web"), None);
    let addresses = vec!["10.1.0.9".parse().unwrap()];
    let serves = addresses.clone();
    zone.set_services(vec![ServiceRecord { network: BLUE, name: "web".to_owned(), addresses }]);
    assert_eq!(texts(zone.resolve(&blue, "web")), ["10.1.0.9"], "no backend yet");
    zone.put(BLUE, id(1), ContainerRecord { serves, ..record(&["web-1", "web"], "10.1.0.1") });
    for (name, address) in [
        ("WEB", "10.1.0.9"),
        ("web.blue", "10.1.0.9"),
        ("web-1", "10.1.0.1"),
        ("tasks.web", "10.1.0.1"),
        ("tasks.web.blue", "10.1.0.1"),
    ] {
        assert_eq!(texts(zone.resolve(&blue, name)), [address], "{name}");
    }
    assert_eq!(texts(zone.addresses(&blue, "web")), ["10.1.0.1"], "no virtual IP for hosts");
    assert_eq!(zone.resolve(&of(&[(RED, "red")]), "web"), None);

    zone.remove(BLUE, id(1));
    let both = of(&[(BLUE, "blue"), (RED, "red")]);
    assert_eq!(texts(zone.resolve(&both, "web")), ["10.1.0.9"], "no container is left");
    zone.put(RED, id(2), record(&["web"], "10.2.0.1"));
    assert_eq!(texts(zone.resolve(&both, "web")), ["10.2.0.1"], "containers come first");
    assert_eq!(texts(zone.resolve(&both, "web.blue")), ["10.1.0.9"]);
}

#[test]
fn backends_on_reachable_hosts_are_preferred() {
    let mut zone = Zone::default();
    let (blue, red) = (of(&[(BLUE, "blue")]), of(&[(RED, "red")]));
    let serves = |address: &str| ContainerRecord {
        serves: vec!["10.1.0.9".parse().unwrap()],
        ..record(&["web"], address)
    };
    let backends = |zone: &Zone| {
        let all = zone.backends(&blue).into_iter();
        all.map(|(address, all)| (address.to_string(), texts(Some(all)))).collect::<Vec<_>>()
    };
    let web = |all: &[&str]| {
        vec![("10.1.0.9".to_owned(), all.iter().map(ToString::to_string).collect::<Vec<_>>())]
    };
    zone.put(BLUE, id(1), serves("10.1.0.1"));
    zone.put(BLUE, id(2), serves("10.1.0.2"));
    zone.put(BLUE, id(3), record(&["web"], "10.1.0.3"));
    assert_eq!(backends(&zone), web(&["10.1.0.1", "10.1.0.2"]));
    assert!(zone.backends(&red).is_empty());
    let revision = zone.revision();
    zone.begin_sync();
    zone.put(BLUE, id(1), serves("10.1.0.1"));
    zone.put(BLUE, id(3), record(&["db"], "10.1.0.3"));
    assert_eq!(
        backends(&zone),
        web(&["10.1.0.1", "10.1.0.2"]),
        "unconfirmed backends still get connections"
    );
    assert_eq!(zone.revision(), revision);
    zone.set_unreachable(BLUE, id(1), true);
    assert!(zone.revision() > revision);
    assert_eq!(backends(&zone), web(&["10.1.0.2"]));
    zone.set_unreachable(BLUE, id(2), true);
    assert_eq!(backends(&zone), web(&["10.1.0.1", "10.1.0.2"]));
    let revision = zone.revision();
    zone.put(BLUE, id(4), record(&["db"], "10.1.0.9"));
    assert!(zone.backends(&blue).is_empty() && zone.revision() > revision, "now a container's IP");
    zone.remove(BLUE, id(4));
    zone.put(BLUE, id(2), serves("10.1.0.2"));
    zone.end_sync();
    assert_eq!(backends(&zone), web(&["10.1.0.2"]));
    zone.remove(BLUE, id(1));
    zone.remove(BLUE, id(2));
    assert!(zone.backends(&blue).is_empty());
}

#[test]
fn unreachable_containers_resolve_only_as_a_fallback() {
    let mut zone = Zone::default();
    let blue = of(&[(BLUE, "blue")]);
    zone.put(BLUE, id(1), record(&["web"], "10.1.0.1"));
    zone.put(BLUE, id(2), record(&["web"], "10.1.0.2"));
    zone.set_unreachable(BLUE, id(1), true);
    assert_eq!(texts(zone.addresses(&blue, "web")), ["10.1.0.2"]);
    zone.set_unreachable(BLUE, id(2), true);
    assert_eq!(texts(zone.addresses(&blue, "web")).len(), 2);
    zone.set_unreachable(BLUE, id(1), false);
    assert_eq!(texts(zone.addresses(&blue, "web")), ["10.1.0.1"]);
}

#[test]
fn only_the_name_for_discovery_keeps_the_container_of_a_silent_agent() {
    let (mut zone, blue) = (Zone::default(), of(&[(BLUE, "blue")]));
    let states = [BackendState::Healthy, BackendState::AgentSilent, BackendState::Paused];
    let virtual_ips: Vec<IpAddr> = vec!["10.1.0.9".parse().unwrap()];
    for (number, state) in (1..).zip(states) {
        let record = record(&["web", "www", &format!("web-{number}")], &format!("10.1.0.{number}"));
        zone.put(BLUE, id(number), ContainerRecord { serves: virtual_ips.clone(), ..record });
        let node = NodeId::from_bytes([number; 16]);
        let status = ContainerStatus { node, state, keeps_udp_flows: false, is_gone: false };
        zone.set_status(BLUE, id(number), status);
    }
    zone.set_service(ServiceRecord { network: BLUE, name: "web".into(), addresses: virtual_ips });
    assert_eq!(texts(zone.backends(&blue).into_values().next()), ["10.1.0.1"]);
    assert_eq!(texts(zone.resolve(&blue, "www")), ["10.1.0.1"]);
    assert_eq!(texts(zone.resolve(&blue, "tasks.web")), ["10.1.0.1", "10.1.0.2"]);
    assert_eq!(texts(zone.resolve(&blue, "web-3")), ["10.1.0.3"]);
}
