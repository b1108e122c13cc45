use std::collections::BTreeMap;

use weft_api::{NetworkId, Stamp, Subnet, Vni};
use weft_networkdb::SWARM_NETWORK_OPTION;

use super::*;
use crate::provisioning::SwarmRole;

const SHOP: NetworkId = NetworkId::from_bytes([1; 16]);
const IN_SWARM: [(&str, &str); 2] = [(SWARM_OPTION, "s1"), (SWARM_NETWORK_OPTION, "n1")];

fn cluster(options: &[(&str, &str)]) -> ClusterView {
    let subnet = Subnet {
        pool: "10.1.0.0/24".parse().expect("a subnet"),
        gateway: None,
        range: None,
        auxiliary: BTreeMap::new(),
        vni: Vni::new(5000).expect("a VNI"),
    };
    let shop = Definition {
        id: SHOP,
        name: "shop".into(),
        driver: "overlay".into(),
        ipam: "weft".into(),
        subnets: vec![subnet],
        options: options.iter().map(|&(key, value)| (key.into(), value.into())).collect(),
        mtu: None,
        internal: false,
        stamp: Stamp::default(),
    };
    ClusterView { wanted: vec![shop], ..ClusterView::default() }
}

fn foreign(name: &str, subnet: &str) -> EngineNetwork {
    let subnets = vec![subnet.parse().expect("a subnet")];
    EngineNetwork { id: "n1".into(), name: name.into(), subnets, ..EngineNetwork::default() }
}

fn owned() -> EngineNetwork {
    EngineNetwork { is_owned: true, target: Some(SHOP), ..foreign("shop", "10.1.0.0/24") }
}

fn standalone(networks: &[EngineNetwork]) -> EngineView {
    EngineView { networks: networks.to_vec(), has_local_driver: true, swarm: None }
}

fn swarm_node(role: &str, networks: &[EngineNetwork]) -> EngineView {
    let manager_of = (role != "worker").then(|| "s1".to_owned());
    let swarm = Some(SwarmRole { manager_of, is_leader: role == "leader", has_plugin: true });
    EngineView { swarm, ..standalone(networks) }
}

fn decide(cluster: &ClusterView, engine: &EngineView) -> &'static str {
    match steps(cluster, engine).get("shop") {
        None => "nothing",
        Some(Step::CreateLocal(_)) => "create",
        Some(Step::CreateInSwarm(_)) => "create in Swarm",
        Some(Step::Remove(_)) => "remove",
        Some(Step::Report(Ready)) => "ready",
        Some(Step::Report(Pending(_))) => "pending",
        Some(Step::Report(Unavailable(_))) => "unavailable",
        Some(Step::Report(Failed(_))) => "failed",
    }
}

#[test]
fn a_missing_network_is_created_unless_its_deletion_is_proposed() {
    let (mut cluster, engine) = (cluster(&[]), standalone(&[foreign("blog", "10.2.0.0/24")]));
    assert_eq!(decide(&cluster, &engine), "create");
    cluster.ending.insert(SHOP);
    assert_eq!(decide(&cluster, &engine), "pending");
}

#[test]
fn a_foreign_network_with_the_name_or_the_subnet_is_only_reported() {
    for other in [foreign("shop", "10.2.0.0/24"), foreign("blog", "10.0.0.0/8")] {
        let engine = standalone(&[other]);
        assert_eq!(decide(&cluster(&[]), &engine), "failed");
        assert!(steps(&ClusterView::default(), &engine).is_empty());
    }
}

#[test]
fn a_network_that_the_user_connected_counts_as_present() {
    let cluster = ClusterView { holds: [("n1".into(), SHOP)].into(), ..cluster(&[]) };
    assert_eq!(decide(&cluster, &standalone(&[foreign("shop", "10.1.0.0/24")])), "ready");
    assert_eq!(decide(&cluster, &standalone(&[foreign("alias", "10.1.0.0/24")])), "create");
}

#[test]
fn an_own_network_is_removed_once_the_clusters_network_is_deleted_or_replaced() {
    let mut cluster = ClusterView { holds: [("n1".into(), SHOP)].into(), ..cluster(&[]) };
    let engine = standalone(&[owned()]);
    assert_eq!(decide(&cluster, &engine), "ready");
    cluster.wanted[0].id = NetworkId::from_bytes([2; 16]);
    assert_eq!(decide(&cluster, &engine), "remove");
    cluster.wanted.clear();
    assert_eq!(decide(&cluster, &engine), "remove");
}

#[test]
fn only_the_holds_of_missing_networks_are_stale() {
    let cluster = ClusterView { idle_holds: ["n0".into(), "n1".into()].into(), ..cluster(&[]) };
    assert_eq!(stale_holds(&cluster, &standalone(&[owned()])), ["n0"]);
}

#[test]
fn only_the_managers_of_its_swarm_create_a_swarm_network() {
    let (new, manager) = (cluster(&IN_SWARM[..1]), swarm_node("manager", &[]));
    assert_eq!(decide(&new, &manager), "create in Swarm");
    assert_eq!(decide(&new, &swarm_node("worker", &[])), "ready");
    assert_eq!(decide(&new, &standalone(&[])), "unavailable");
    assert_eq!(decide(&cluster(&[(SWARM_OPTION, "s2")]), &manager), "unavailable");
    let unallocated = EngineNetwork { is_swarms: true, target: None, ..owned() };
    assert_eq!(decide(&new, &swarm_node("leader", &[unallocated])), "pending");
}

#[test]
fn only_the_leader_restores_a_swarm_network_and_only_if_it_is_unused() {
    let mut cluster = cluster(&IN_SWARM);
    assert_eq!(decide(&cluster, &swarm_node("leader", &[])), "create in Swarm");
    assert_eq!(decide(&cluster, &swarm_node("manager", &[])), "pending");
    cluster.used.insert(SHOP);
    assert_eq!(decide(&cluster, &swarm_node("leader", &[])), "failed");
}

#[test]
fn only_a_manager_that_knows_of_the_deletion_removes_a_swarm_network() {
    let (none, mut listed) =
        (ClusterView::default(), [EngineNetwork { is_swarms: true, ..owned() }]);
    assert_eq!(decide(&cluster(&IN_SWARM), &swarm_node("manager", &listed)), "ready");
    assert_eq!(decide(&none, &swarm_node("manager", &listed)), "pending");
    listed[0].is_deleted = true;
    assert_eq!(decide(&none, &swarm_node("manager", &listed)), "remove");
    assert_eq!(decide(&none, &swarm_node("worker", &listed)), "nothing");
}
