//! The catalog's differences against its full listings.

use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use weft_names::Directory;

use super::*;
use crate::service::{Service, ServiceName};

const BLUE: NetworkId = NetworkId::from_bytes([1; 16]);

fn ip(number: u8) -> IpAddr {
    [10, 1, 0, number].into()
}

/// Containers have the addresses 0 to 5, and serve the addresses 4 to 7, so some of them collide.
fn any_container() -> impl Strategy<Value = Container> {
    let hosts =
        [HostState::Live, HostState::AgentSilent, HostState::Unreachable, HostState::Offline];
    let states = proptest::sample::select(hosts.to_vec());
    (0..2_u8, 0..6_u8, vec(4..8_u8, 0..3), states).prop_map(|(node, own, serves, host)| Container {
        node: NodeId::from_bytes([node; 16]),
        addresses: vec![ip(own)],
        serves: serves.into_iter().map(ip).collect(),
        host,
        ..Container::default()
    })
}

fn set_services(network: &mut Network, addresses: &[Option<u8>], local: u8) {
    let services = addresses.iter().enumerate().filter_map(|(number, address)| {
        let name = ServiceName { name: format!("s{number}"), port: None };
        let service = Service { network: BLUE, name, addresses: vec![ip((*address)?)] };
        Some(ScopedService { service, scope: Scope::Network, has_namesake: false })
    });
    network.services = services.collect();
    network.local_first = BTreeSet::from_iter((0..local).map(|it| format!("s{it}"))).into();
}

fn owned(backends: SortedMap<IpAddr, Vec<&Container>>) -> SortedMap<IpAddr, Vec<Container>> {
    backends.into_iter().map(|(ip, all)| (ip, all.into_iter().cloned().collect())).collect()
}

#[test]
fn the_stored_host_state_has_the_keys_of_release_0_5() {
    for (keys, host) in [
        (r#"{"is_reachable":true}"#, HostState::Live),
        (r#"{"is_reachable":false,"host_answers":true}"#, HostState::AgentSilent),
        (r#"{"is_reachable":true,"host_answers":false}"#, HostState::Unreachable),
        (r#"{"is_reachable":false,"host_answers":false}"#, HostState::Offline),
    ] {
        let container: Container = serde_json::from_str(keys).unwrap();
        assert_eq!(container.host, host);
        assert!(serde_json::to_string(&container).unwrap().contains(keys.trim_matches(['{', '}'])));
    }
}

proptest! {
    #[test]
    fn differences_lead_to_the_full_listings(steps in vec(
        (
            vec((0..5_u8, option::of(any_container())), 0..3),
            option::of((vec(option::of(4..8_u8), 3), 0..3_u8)),
        ),
        12,
    )) {
        let (mut catalog, node) = (Catalog::default(), NodeId::default());
        let (mut backends, mut resolver) = (SortedMap::new(), Directory::default());
        for (containers, services) in steps {
            let earlier = catalog.clone();
            for (number, container) in containers {
                catalog.set(BLUE, EndpointId::from_bytes([number; 16]), container);
            }
            if let Some((addresses, local)) = services {
                catalog.edit(BLUE, |network| set_services(network, &addresses, local));
            }
            let network = catalog.network(BLUE);
            backends.extend(owned(network.backends_since(&earlier.network(BLUE), node)));
            backends.retain(|_, all| !all.is_empty());
            prop_assert_eq!(&backends, &owned(network.prefer_local(network.backends(), node)));

            for update in catalog.service_updates(Some(&earlier)) {
                resolver.apply(update);
            }
            let served = resolver.zone().services().map(|it| (it.name, it.addresses));
            let listed = catalog.services().map(|it| (it.name.name.clone(), it.addresses.clone()));
            prop_assert_eq!(Vec::from_iter(served), Vec::from_iter(listed));
        }
    }
}
