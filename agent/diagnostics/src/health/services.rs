//! Sorts a network's containers into the healthy and unhealthy backends of its services.

use std::net::IpAddr;

use weft_agent_client::views::{ContainerView, ServiceView};
use weft_api::Definition;
use weft_api::control::{ContainerResource, ServiceResource};
use weft_collections::{SortedMap, SortedSet};
use weft_names::TASKS;
use weft_node::services::Service;

/// Returns the service of a Swarm task.
pub fn swarm_service(container: &ContainerResource) -> Option<&str> {
    container.names.iter().find_map(|name| name.strip_prefix(TASKS))
}

/// Returns a network's Weft services, followed by its Swarm services.
///
/// `containers` is `None` if the network's containers are unknown. A Swarm service is listed only
/// while at least one of its tasks is a backend of its virtual IP.
pub fn of_network(
    network: &Definition,
    own: Vec<Service>,
    containers: Option<&[ContainerView]>,
) -> Vec<ServiceView> {
    let view = |name, port, addresses: Vec<IpAddr>, backends: Option<Vec<&ContainerView>>| {
        let is_healthy = |one: &ContainerView| {
            one.reachable && one.container.serves.iter().any(|ip| addresses.contains(ip))
        };
        let (healthy, unhealthy): (Vec<_>, Vec<_>) =
            backends.iter().flatten().copied().cloned().partition(is_healthy);
        let service = ServiceResource {
            name,
            network: network.name.clone(),
            network_id: network.id,
            port,
            containers: healthy.into_iter().map(|one| one.container).collect(),
            addresses,
        };
        ServiceView { service, unhealthy: backends.map(|_| unhealthy), published: None }
    };
    let mut named: SortedMap<String, Vec<&ContainerView>> = SortedMap::new();
    let mut tasks: SortedMap<&str, Vec<&ContainerView>> = SortedMap::new();
    for one in containers.into_iter().flatten() {
        match swarm_service(&one.container) {
            Some(service) => tasks.entry(service).or_default().push(one),
            None => {
                let names = one.container.names.iter().map(|name| name.to_ascii_lowercase());
                for name in names.collect::<SortedSet<_>>() {
                    named.entry(name).or_default().push(one);
                }
            }
        }
    }
    let own = own.into_iter().map(|Service { name, addresses, .. }| {
        let backends = containers.map(|_| named.get(&name.name).cloned().unwrap_or_default());
        view(name.name, name.port, addresses, backends)
    });
    let of_swarm = tasks.into_iter().filter_map(|(name, tasks)| {
        let served = tasks.iter().flat_map(|task| task.container.serves.iter().copied());
        let addresses: Vec<IpAddr> = served.collect::<SortedSet<_>>().into_iter().collect();
        (!addresses.is_empty()).then(|| view(name.to_owned(), None, addresses, Some(tasks)))
    });
    own.chain(of_swarm).collect()
}
