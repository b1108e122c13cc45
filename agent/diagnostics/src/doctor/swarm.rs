//! Checks for faults that a Docker Swarm does not report itself.

use std::fmt;

use weft_agent_client::docker_names::SWARM_PLUGIN;
use weft_agent_client::engine::swarm::{SwarmNetwork, SwarmNode};
use weft_agent_client::views::{Condition, Finding, ServiceView};
use weft_api::control::AgentError;

use super::overlap;

/// The object that a Swarm leader could not allocate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Refused {
    /// A network, identified by its name in the Docker Engine.
    Network(String),
    /// A network's subnet or gateway. The leader's request does not identify the network.
    Subnet,
    /// The address of a task, service or container.
    Address,
}

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Network(name) => write!(f, "Swarm network `{name}`"),
            Self::Subnet => f.write_str("subnet for the Swarm"),
            Self::Address => f.write_str("address for the Swarm"),
        }
    }
}

/// An allocation request from the Swarm leader that Weft refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// The requested object.
    pub refused: Refused,
    /// The reason.
    pub error: AgentError,
}

/// Reports the Swarm leader's allocation requests that Weft refused, except for networks that have
/// since been allocated or removed. Also reports Swarm networks that remain unallocated for an
/// unknown reason. `networks` is `None` if the Swarm's networks cannot be listed, as on a worker.
pub fn allocations(refusals: &[Refusal], networks: Option<&[SwarmNetwork]>) -> Vec<Finding> {
    let unallocated = networks.into_iter().flatten().filter(|network| network.driver.is_empty());
    let mut waiting: Vec<&str> = unallocated.map(|network| network.name.as_str()).collect();
    let applies = |refusal: &&Refusal| match &refusal.refused {
        Refused::Network(network) => networks.is_none() || waiting.contains(&network.as_str()),
        Refused::Subnet => networks.is_none() || !waiting.is_empty(),
        Refused::Address => true,
    };
    let refusals: Vec<&Refusal> = refusals.iter().filter(applies).collect();
    let mut checks = Vec::new();
    for Refusal { refused, error } in refusals {
        waiting.retain(|network| *refused != Refused::Network((*network).to_owned()));
        let hint = error.hint.as_deref().unwrap_or(match refused {
            Refused::Address => "scale down, or use a larger subnet",
            Refused::Network(_) | Refused::Subnet => "remove the network, and create it again",
        });
        checks.push(
            Finding::warn(Condition::SwarmAllocationRefused, format!("{refused} refused"), hint)
                .because(&error.message),
        );
    }
    checks.extend(waiting.into_iter().map(|network| {
        let hint = format!(
            "run `weft doctor` on the leader; a Swarm needs the name `{SWARM_PLUGIN}` for both \
             --driver and --ipam-driver"
        );
        Finding::warn(
            Condition::SwarmNetworkUnallocated(network),
            format!(
                "network `{network}` is not allocated by the Swarm, so tasks that use it cannot \
                 start"
            ),
            hint,
        )
    }));
    checks
}

/// Reports the Swarm nodes that lack Weft's Docker plugin, if the Swarm has a Weft network.
pub fn plugins(nodes: &[SwarmNode], networks: &[SwarmNetwork]) -> Vec<Finding> {
    if networks.iter().all(|network| network.driver != SWARM_PLUGIN) {
        return Vec::new();
    }
    let lacking = nodes.iter().filter(|node| node.is_ready && !node.has_plugin);
    let checks = lacking.map(|node| {
        let effect = if node.is_manager {
            "if this manager is elected leader, the Swarm cannot start any task on a Weft network"
        } else {
            "Swarm schedules no tasks that use Weft networks on it"
        };
        let detail = format!("node `{}` lacks the plugin `{SWARM_PLUGIN}`: {effect}", node.name);
        Finding::warn(
            Condition::SwarmPluginMissing(&node.name),
            detail,
            "run `weft swarm setup` on that node",
        )
    });
    checks.collect()
}

/// Reports Weft networks whose subnet overlaps a network of another driver. This can happen because
/// Weft's IPAM driver and the other IPAM driver do not know each other's subnets.
pub fn subnets(networks: &[SwarmNetwork]) -> Vec<Finding> {
    let (own, others): (Vec<_>, Vec<_>) =
        networks.iter().partition(|network| network.driver == SWARM_PLUGIN);
    let pairs = own.iter().flat_map(|one| others.iter().map(move |other| (one, other)));
    let checks = pairs.filter_map(|(one, other)| {
        let mut subnets = one.subnets.iter();
        let subnet = subnets.find(|a| other.subnets.iter().any(|b| overlap(**a, *b)))?;
        Some(Finding::warn(
            Condition::SwarmSubnetOverlaps(&one.name),
            format!("{subnet} of network `{}` overlaps network `{}`", one.name, other.name),
            "do not attach a service to both networks, or recreate one of them with another \
             --subnet",
        ))
    });
    checks.collect()
}

/// Reports Swarm services with several virtual IPs of one address family.
pub fn virtual_ips(services: &[ServiceView]) -> Vec<Finding> {
    let checks = services.iter().filter_map(|service| {
        service.containers.first().and_then(crate::health::services::swarm_service)?;
        let vips = service.addresses.iter().filter(|address| address.is_ipv4());
        let vips: Vec<String> = vips.map(ToString::to_string).collect();
        let ServiceView { name, network, .. } = service;
        let detail = format!(
            "the Swarm and its engines disagree on the virtual IP of `{name}` in `{network}` \
             ({}); each of these addresses reaches the service's tasks",
            vips.join(", ")
        );
        let hint =
            format!("if this lasts after old tasks have stopped, scale `{name}` to 0 and back");
        (vips.len() > 1)
            .then(|| Finding::warn(Condition::SwarmVipMismatch(name, network), detail, hint))
    });
    checks.collect()
}

/// Reports a manager whose services cannot be read.
pub fn unreadable_services(reason: &str) -> Finding {
    Finding::warn(
        Condition::SwarmServicesUnreadable,
        "cannot read the Swarm's services, so this node publishes no changes",
        "check the Swarm with `docker service ls`; a socket proxy must allow `/services`",
    )
    .because(reason)
}

/// Reports a network whose Swarm no longer exists. `is_taken` is set if Docker has given its name
/// to a network of another driver.
pub fn abandoned_network((name, is_provisioned, is_taken): &(String, bool, bool)) -> Finding {
    let mut detail = format!("network `{name}` belongs to a Swarm that no longer exists");
    let mut reuse = if *is_provisioned {
        format!("run `weft network create {name} --docker`")
    } else {
        "deploy its stack".to_owned()
    };
    if *is_taken {
        detail.push_str(", and Docker's network of that name does not use Weft");
        reuse = format!("run `docker network rm {name}`, then {reuse}");
    }
    let hint = format!(
        "to keep its policies, {reuse} on a manager of the new Swarm; otherwise run `weft network \
         rm {name}`"
    );
    Finding::warn(Condition::SwarmNetworkAbandoned(name), detail, hint)
}

/// Reports a running task that the engine has not connected to its network.
pub fn task_without_network([task, service, network]: &[String; 3]) -> Finding {
    Finding::warn(
        Condition::SwarmTaskDetached(task, network),
        format!("Docker started task `{task}` without its network `{network}`"),
        format!("on a manager, run `docker service update --force {service}`"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn network(name: &str, driver: &str, subnet: &str) -> SwarmNetwork {
        let subnets = vec![subnet.parse().unwrap()];
        SwarmNetwork { name: name.into(), driver: driver.into(), subnets, id: String::new() }
    }

    #[test]
    fn a_refusal_is_reported_only_while_its_network_waits() {
        let error = AgentError::invalid("there is no option `mtu`");
        let refusals = [Refusal { refused: Refused::Network("blue".into()), error }];
        let waiting = [network("blue", "", "10.0.1.0/24"), network("red", "", "10.0.2.0/24")];
        let [blue, red] = <[Finding; 2]>::try_from(allocations(&refusals, Some(&waiting))).unwrap();
        assert_eq!(blue.detail, "Swarm network `blue` refused: there is no option `mtu`");
        assert!(red.detail.starts_with("network `red` is not allocated"), "{red:?}");
        let allocated = [network("blue", SWARM_PLUGIN, "10.0.1.0/24")];
        assert_eq!(allocations(&refusals, Some(&allocated)), []);
        assert_eq!(allocations(&refusals, None).len(), 1);
    }

    #[test]
    fn a_manager_without_the_plugin_matters_once_a_network_uses_weft() {
        let nodes = [SwarmNode { is_ready: true, is_manager: true, ..SwarmNode::default() }];
        assert_eq!(plugins(&nodes, &[network("blue", "overlay", "10.0.1.0/24")]), []);
        let checks = plugins(&nodes, &[network("blue", SWARM_PLUGIN, "10.0.1.0/24")]);
        assert!(checks[0].detail.contains("is elected leader"), "{checks:?}");
    }
}
