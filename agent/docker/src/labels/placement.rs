//! Selects the networks in which a container's labels apply.

use weft_api::control::AgentError;
use weft_api::{Definition, EndpointId};
use weft_collections::SortedMap;
use weft_node::access::declarations::Declaration;
use weft_node::endpoints::Endpoint;
use weft_node::services::ServiceName;
use weft_node::swarm::{check_allocator, swarm_network_id};

use super::reports::{Cause, Problem};
use super::syntax::{ADDRESS, PUBLISH, Request, SINGLE};
use crate::engine::Details;

type Answer<T> = Result<T, AgentError>;

/// A container's endpoint in a Weft network.
pub(super) type Place<'n> = (&'n Endpoint, &'n Definition);

/// Returns the declaration of each endpoint. `weft.service` and `weft.service.single` apply in
/// every suitable network, and `weft.publish` in the first of them that hosts can reach.
pub(super) fn place(
    container: &Details,
    request: &Request,
    places: &[Place<'_>],
    problems: &mut Vec<Problem>,
) -> SortedMap<EndpointId, Declaration> {
    let mut all = SortedMap::new();
    if let Some(label) = request.label_for_all_networks(container.swarm_service.is_some()) {
        match suitable(container, places, |place| declaration(container, request, place)) {
            Ok(found) => all.extend(found),
            Err(error) => problems.push(Problem::of_error(label, Cause::Placement, error)),
        }
    }
    if request.publication.is_some() {
        let published = suitable(container, places, |place| {
            check_gateway(place.1)?;
            let publication = request.publication.clone();
            Ok(Declaration { publication, ..declaration(container, request, place)? })
        });
        match published {
            Ok(found) => all.extend(found.into_iter().take(1)),
            Err(error) => problems.push(Problem::of_error(PUBLISH, Cause::Placement, error)),
        }
    }
    for (endpoint, network) in places.iter().filter(|_| request.is_single) {
        let Some(declaration) = all.get_mut(&endpoint.id) else { continue };
        match check_single_support(network) {
            Ok(()) => declaration.is_single = true,
            Err(error) => problems.push(Problem::of_error(SINGLE, Cause::Placement, error)),
        }
    }
    let is_used = |ip| all.values().any(|one| one.addresses.contains(ip));
    if let Some(ip) = request.addresses.iter().find(|ip| !all.is_empty() && !is_used(*ip)) {
        let reason = format!("{ip} is in no subnet of the service's networks");
        problems.push(Problem::new(ADDRESS, Cause::Placement, reason));
    }
    all
}

/// Fails with the first network's error if no network is suitable.
fn suitable(
    container: &Details,
    places: &[Place<'_>],
    declare: impl Fn(Place<'_>) -> Answer<Declaration>,
) -> Answer<Vec<(EndpointId, Declaration)>> {
    let all = places.iter().map(|place| declare(*place).map(|declared| (place.0.id, declared)));
    let (found, errors): (Vec<_>, Vec<_>) = all.partition(Result::is_ok);
    if container.shares_namespace {
        return Err(AgentError::invalid("it uses the network namespace of another container")
            .with_hint(
                "move the label to the container or service that its `network_mode` names",
            ));
    }
    if places.is_empty() {
        return Err(no_network());
    }
    if found.is_empty() { errors } else { found }.into_iter().collect()
}

pub(super) fn no_network() -> AgentError {
    AgentError::invalid("none of its networks is a Weft network")
        .with_hint("add a Weft network, or remove the label")
}

fn declaration(
    container: &Details,
    request: &Request,
    (endpoint, network): Place<'_>,
) -> Answer<Declaration> {
    let common = Declaration { prefer_local: request.prefer_local, ..Declaration::default() };
    if let Some(service) = &container.swarm_service {
        let service = service.to_ascii_lowercase();
        return Ok(Declaration { service, is_task: true, ..common });
    }
    check_service_support(network)?;
    let mut ports = request.publication.iter().flat_map(|publication| &publication.ports);
    let port = ports.find(|port| !port.is_udp).map(|port| port.target);
    let implied = container.service_names.iter().filter(|_| request.service.is_none());
    let implied = implied.map(|name| ServiceName { name: name.to_ascii_lowercase(), port });
    let names = endpoint.hostnames();
    let is_usable = |service: &ServiceName| {
        service.is_valid() && names.iter().any(|name| name.eq_ignore_ascii_case(&service.name))
    };
    let service = request.service.clone().into_iter().chain(implied).find(is_usable);
    let ServiceName { name, port } = service.ok_or_else(|| {
        let network = &network.name;
        AgentError::invalid(format!("the container lacks the service's name in `{network}`"))
            .with_hint(
                "set `weft.service` to one of the container's names or aliases, without dots",
            )
    })?;
    let mut addresses = request.addresses.clone();
    addresses.retain(|ip| network.subnets.iter().any(|subnet| subnet.pool.contains(*ip)));
    let is_implied = request.service.is_none();
    Ok(Declaration { service: name, is_implied, port, addresses, ..common })
}

/// Checks that Weft can allocate and balance virtual IPs in a network.
pub fn check_service_support(network: &Definition) -> Answer<()> {
    if !Definition::is_built_in(&network.driver) || network.ipam != weft_node::IPAM {
        return Err(AgentError::invalid(format!("`{}` uses a third-party plugin", network.name))
            .with_hint("services require a network with Weft's built-in drivers"));
    }
    check_allocator(network)
}

/// Checks that a network's services can be single.
pub fn check_single_support(network: &Definition) -> Answer<()> {
    if swarm_network_id(network).is_none() {
        return Ok(());
    }
    let error = format!("`{}` belongs to a Swarm, which moves its tasks itself", network.name);
    Err(AgentError::invalid(error).with_hint("use `replicas: 1` and a placement constraint"))
}

/// Checks that hosts can reach the network: it needs a built-in driver and a gateway, and must not
/// be internal.
pub fn check_gateway(network: &Definition) -> Answer<()> {
    let name = &network.name;
    if !Definition::is_built_in(&network.driver) {
        return Err(AgentError::invalid(format!("network `{name}` uses a third-party driver"))
            .with_hint("hosts can reach only networks with Weft's built-in drivers"));
    }
    if network.internal || network.subnets.iter().all(|subnet| subnet.gateway.is_none()) {
        let error = format!("network `{name}` is internal, so hosts cannot reach it");
        return Err(AgentError::invalid(error).with_hint("use a network without `--internal`"));
    }
    Ok(())
}
