//! Swarm services with failed nodes, missing records and encrypted networks.

use std::net::IpAddr;

use weft_api::ranking::BackendState;
use weft_api::{EndpointId, NetworkId, NodeId};
use weft_names::{
    ContainerRecord, ContainerStatus, Directory, SwarmRecord, Transport, Update, View, ViewNetwork,
};

const PLAIN: NetworkId = NetworkId::from_bytes([1; 16]);
const ENCRYPTED: NetworkId = NetworkId::from_bytes([2; 16]);

fn ip(last: u8) -> IpAddr {
    IpAddr::from([10, 0, 0, last])
}

/// Adds a service's only task, whose address follows the virtual IP.
fn add_task(all: &mut Directory, network: NetworkId, service: &str, vip: u8, is_unreachable: bool) {
    let endpoint = EndpointId::from_bytes([vip; 16]);
    let names = vec![format!("{service}.1.x"), format!("tasks.{service}"), service.to_owned()];
    let record = ContainerRecord { names, addresses: vec![ip(vip + 1)], serves: vec![ip(vip)] };
    all.apply(Update::Identity(network, endpoint, service.to_owned()));
    all.apply(Update::TaskReadiness(network, endpoint, Some(true)));
    all.apply(Update::Container { network, endpoint, record, is_unreachable });
}

/// Publishes services that share the alias `www`.
fn publish(all: &mut Directory, services: &[(&str, u8)]) {
    let records = services.iter().map(|&(name, vip)| SwarmRecord {
        network: PLAIN,
        name: name.to_owned(),
        aliases: vec!["www".to_owned()],
        addresses: Some(vec![ip(vip)]),
    });
    all.apply(Update::SwarmServices(records.collect()));
}

fn view() -> View {
    let mut encrypted = ViewNetwork::weft(ENCRYPTED, "b".to_owned());
    encrypted.is_encrypted = true;
    View::new(vec![ViewNetwork::weft(PLAIN, "a".to_owned()), encrypted])
}

fn resolve(all: &Directory, name: &str) -> Option<Vec<IpAddr>> {
    weft_names::addresses(&all.answer_in(&weft_names::ask(1, name)?, &view(), Transport::Udp, 0)?)
}

#[test]
fn a_service_on_a_failed_node_is_the_last_resort_until_it_is_removed() {
    let all = &mut Directory::default();
    add_task(all, PLAIN, "old", 10, true);
    add_task(all, PLAIN, "new", 20, false);
    publish(all, &[("old", 10), ("new", 20)]);
    assert_eq!(resolve(all, "www"), Some(vec![ip(20)]));
    assert_eq!(resolve(all, "old"), Some(vec![ip(10)]));
    publish(all, &[("new", 20)]);
    assert_eq!(resolve(all, "old"), None);
}

#[test]
fn a_task_on_a_failed_node_does_not_keep_an_alias_that_has_moved_to_another_service() {
    let all = &mut Directory::default();
    let names = ["blue.2.x", "tasks.blue", "blue", "tasks.www", "www"].map(str::to_owned).to_vec();
    let record = ContainerRecord { names, addresses: vec![ip(12)], serves: vec![ip(10)] };
    let endpoint = EndpointId::from_bytes([12; 16]);
    all.apply(Update::TaskReadiness(PLAIN, endpoint, Some(true)));
    all.apply(Update::Container { network: PLAIN, endpoint, record, is_unreachable: true });
    add_task(all, PLAIN, "blue", 10, false);
    // Until a manager publishes the service, only its tasks show the aliases.
    assert_eq!(resolve(all, "www"), Some(vec![ip(10)]));

    add_task(all, PLAIN, "green", 20, false);
    let service = |name: &str, alias: &str, vip| SwarmRecord {
        network: PLAIN,
        name: name.to_owned(),
        aliases: vec![alias.to_owned()],
        addresses: Some(vec![ip(vip)]),
    };
    let services = vec![service("blue", "standby", 10), service("green", "www", 20)];
    all.apply(Update::SwarmServices(services));
    assert_eq!(resolve(all, "www"), Some(vec![ip(20)]));
    assert_eq!(resolve(all, "tasks.www"), Some(vec![ip(21)]));
    assert_eq!(resolve(all, "blue"), Some(vec![ip(10)]));
}

#[test]
fn an_unpublished_service_resolves_by_name_and_leaves_aliases_to_the_engine() {
    let (all, query) = (&mut Directory::default(), weft_names::ask(1, "db").expect("a name"));
    add_task(all, PLAIN, "web", 10, false);
    assert_eq!(resolve(all, "web"), Some(vec![ip(10)]));
    assert!(all.alias_probe(&query, &view()).is_some());
    publish(all, &[("web", 10)]);
    assert!(all.alias_probe(&query, &view()).is_none());
}

#[test]
fn an_alias_resolves_to_the_virtual_ip_in_the_encrypted_network() {
    let all = &mut Directory::default();
    add_task(all, PLAIN, "web", 10, false);
    add_task(all, ENCRYPTED, "web", 20, false);
    publish(all, &[("web", 10)]);
    assert_eq!(resolve(all, "www"), Some(vec![ip(20)]));
    assert_eq!(resolve(all, "tasks.www"), Some(vec![ip(21)]));
}

#[test]
fn an_unreachable_host_is_preferred_only_to_one_that_gossip_has_lost() {
    let mut all = Directory::default();
    add_task(&mut all, PLAIN, "web", 10, true);
    add_task(&mut all, PLAIN, "web", 20, false);
    let status = |state| {
        let node = NodeId::default();
        let status = ContainerStatus { node, state, keeps_udp_flows: false, is_gone: false };
        Update::ContainerStatus(PLAIN, EndpointId::from_bytes([20; 16]), status)
    };
    all.apply(status(BackendState::Unreachable));
    assert_eq!(resolve(&all, "tasks.web"), Some(vec![ip(21)]));
    add_task(&mut all, PLAIN, "web", 30, false);
    assert_eq!(resolve(&all, "tasks.web"), Some(vec![ip(31)]));
    let mut successor = Directory::default();
    all.snapshot().for_each(|update| _ = successor.apply(update));
    successor.apply(Update::SyncStart);
    assert_eq!(resolve(&successor, "tasks.web").map(|all| all.contains(&ip(21))), Some(false));
    all.apply(status(BackendState::Healthy));
    assert_eq!(resolve(&all, "tasks.web").map(|addresses| addresses.len()), Some(2));
}
