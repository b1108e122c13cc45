//! Lists a network's services with the state and rank of each backend.

use std::net::IpAddr;

use weft_agent_client::views::{BackendView, ContainerView, ServiceView};
use weft_api::Definition;
use weft_api::ranking::{BackendState, Ranking};
use weft_collections::{SortedMap, SortedSet};
use weft_names::TASKS;
use weft_node::services::scoped::ScopedService;

/// Returns the service of a Swarm task.
pub fn swarm_service(container: &ContainerView) -> Option<&str> {
    container.names.iter().find_map(|name| name.strip_prefix(TASKS))
}

/// Returns a network's Weft services, followed by its Swarm services.
///
/// `containers` is `None` if the network's containers are unknown. A Swarm service is listed only
/// while at least one of its tasks is a backend of its virtual IP.
pub fn of_network(
    network: &Definition,
    own: &[ScopedService],
    containers: Option<&[ContainerView]>,
) -> Vec<ServiceView> {
    let view = |name, port, addresses: Vec<IpAddr>, backends: Option<Vec<&ContainerView>>| {
        let all = || backends.iter().flatten().copied();
        let has_passed = |one: &ContainerView| {
            let mut passed = one.serves.iter().chain(&one.faults.last_resort_for);
            passed.any(|ip| addresses.contains(ip))
        };
        let ranked = all().filter(|one| has_passed(one));
        let ranking = Ranking::of(&mut ranked.map(|one| (one.node, one.faults.state)));
        let (mut healthy, mut unhealthy, mut ranked) = (Vec::new(), Vec::new(), Vec::new());
        for one in all() {
            let (endpoint, name, host) = (one.endpoint, one.name.clone(), one.host.clone());
            let (state, rank, selected) = if has_passed(one) {
                let state = one.faults.state;
                (state, ranking.rank(state).map(|rank| rank as u8), ranking.selects(state))
            } else {
                (exclusion_of(one, port), None, false)
            };
            ranked.push(BackendView { endpoint, name, host, state, rank, selected });
            if state == BackendState::Healthy {
                healthy.push(one.clone());
            } else {
                unhealthy.push(one.clone());
            }
        }
        ServiceView {
            name,
            network: network.name.clone(),
            network_id: network.id,
            port,
            containers: healthy,
            addresses,
            unhealthy: backends.map(|_| unhealthy),
            backends: ranked,
            ..ServiceView::default()
        }
    };
    let mut named: SortedMap<String, Vec<&ContainerView>> = SortedMap::new();
    let mut tasks: SortedMap<&str, Vec<&ContainerView>> = SortedMap::new();
    for one in containers.into_iter().flatten() {
        match swarm_service(one) {
            Some(service) => tasks.entry(service).or_default().push(one),
            None => {
                let names = one.names.iter().map(|name| name.to_ascii_lowercase());
                for name in names.collect::<SortedSet<_>>() {
                    named.entry(name).or_default().push(one);
                }
            }
        }
    }
    let own = own.iter().map(|service| {
        let all = named.get(&service.name.name).into_iter().flatten().copied();
        let all = all.filter(|one| service.scope.includes(one.membership.project.as_ref()));
        let (name, backends) = (service.display_name(), containers.map(|_| all.collect()));
        ServiceView {
            project: service.scope.project().cloned(),
            short_name: Some(service.name.name.clone()).filter(|short| *short != name),
            ..view(name, service.name.port, service.addresses.clone(), backends)
        }
    });
    let of_swarm = tasks.into_iter().filter_map(|(name, tasks)| {
        let served = tasks.iter().flat_map(|task| task.serves.iter().copied());
        let addresses: Vec<IpAddr> = served.collect::<SortedSet<_>>().into_iter().collect();
        (!addresses.is_empty()).then(|| view(name.to_owned(), None, addresses, Some(tasks)))
    });
    own.chain(of_swarm).collect()
}

/// Returns why a container has no rank in a service with this health check port.
fn exclusion_of(one: &ContainerView, port: Option<u16>) -> BackendState {
    if !one.faults.state.probably_works() {
        one.faults.state
    } else if one.faults.is_docker_unhealthy {
        BackendState::DockerUnhealthy
    } else if port.is_some() {
        BackendState::PortCheckFailed
    } else {
        BackendState::NotReady
    }
}
