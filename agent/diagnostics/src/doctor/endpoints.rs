//! Checks for local endpoints, and for the services and pools of their networks.

use std::collections::BTreeMap;
use std::slice::from_ref;
use std::time::Duration;

use weft_agent_client::failed_nodes::abridged;
use weft_agent_client::views::ServiceView;
use weft_api::control::{
    AddedAddress, Check, EndpointResource, EndpointState, Reach, ServiceResource,
};
use weft_datapath::executor::BalancerStatus;

use crate::health::pools::PoolUsage;

/// Reports endpoints whose namespace no longer exists.
pub fn endpoints(endpoints: &[EndpointResource]) -> Vec<Check> {
    let stale = endpoints.iter().filter(|endpoint| endpoint.state == EndpointState::Stale);
    stale
        .map(|endpoint| {
            Check::warn(
                format!("endpoint {}", endpoint.called()),
                "the container no longer exists or has lost its interface, but its addresses are \
                 still reserved",
                format!(
                    "run `weft detach {}` to release them, or restart the container",
                    endpoint.id
                ),
            )
        })
        .collect()
}

/// Checks that Weft's DNS resolver serves each container's network namespace.
pub fn lookups(sandboxes: &BTreeMap<String, Option<String>>, ended: Option<&str>) -> Check {
    let name = "lookups";
    let hint = "the agent retries automatically; connections by IP address are not affected";
    if let Some(reason) = ended {
        return Check::warn(name, format!("the DNS resolver is not running: {reason}"), hint);
    }
    let faults = || sandboxes.iter().filter_map(|(path, error)| Some((path, error.as_ref()?)));
    match faults().next() {
        Some((path, error)) => {
            let count = faults().count();
            let detail = format!(
                "DNS fails in {count} of {} containers: `{path}`: {error}",
                sandboxes.len()
            );
            Check::warn(name, detail, hint)
        }
        None => Check::ok(name, format!("DNS is served in {} containers", sandboxes.len())),
    }
}

/// Reports that the agent has replaced a DNS resolver that did not respond.
#[doc(hidden)]
pub fn stuck_resolver(ago: Duration) -> Check {
    let seconds = ago.as_secs();
    let detail = format!("the DNS resolver stopped responding, and was replaced {seconds} s ago");
    Check::warn("lookups", detail, "if this repeats, check the host for memory or CPU pressure")
}

/// Reports network namespaces in which load balancing to services does not work. `faults` maps each
/// namespace's path to its error.
pub fn services(faults: &BTreeMap<String, String>) -> Option<Check> {
    let (path, error) = faults.first_key_value()?;
    let detail = format!("load balancing fails in {} containers: `{path}`: {error}", faults.len());
    let hint = "the kernel needs nftables with `numgen` and `nat` (modules nft_numgen, nft_nat)";
    Some(Check::warn("services", detail, hint))
}

/// Reports a problem of the eBPF load balancer.
pub fn load_balancer(status: &BalancerStatus) -> Option<Check> {
    if let Some(error) = &status.error {
        let detail = format!("the load balancer cannot be updated: {error}");
        return Some(Check::warn("services", detail, "the agent retries; check its log"));
    }
    let cause = status.unavailable.as_ref()?;
    let detail = format!("services use nftables in each container instead of eBPF: {cause}");
    Some(Check::ok("services", detail))
}

/// Reports services without a healthy backend.
pub fn unserved(all: &[ServiceResource]) -> Option<Check> {
    let ServiceResource { name, network, .. } = all.first()?;
    let more = if all.len() > 1 { format!(", like {} more", all.len() - 1) } else { String::new() };
    let detail = format!("service `{name}` in `{network}` has no healthy backend{more}");
    let hint = format!("start a container named `{name}` that passes the service's health check");
    Some(Check::warn("services", detail, hint))
}

/// Reports each service that has an unhealthy backend, or no backend.
pub fn service_health(all: &[ServiceView]) -> Vec<Check> {
    let check = |view: &ServiceView| {
        let (service, listed) = (&view.service, abridged(&view.down()));
        if view.unhealthy.as_ref()?.is_empty() {
            return service.containers.is_empty().then(|| unserved(from_ref(service)))?;
        }
        let ServiceResource { name, network, .. } = service;
        let health = if service.containers.is_empty() {
            format!("has no healthy backend ({})", view.health())
        } else {
            format!("is {}", view.health())
        };
        let port = service.port.map(|port| format!(":{port}")).unwrap_or_default();
        Some(Check::warn(
            "services",
            format!("service `{name}` in `{network}` {health}; down: {listed}"),
            format!("`weft trace CLIENT {name}{port}` tests each backend"),
        ))
    };
    all.iter().filter_map(check).collect()
}

/// Reports the pools that are nearly full.
pub fn pools(all: &[PoolUsage]) -> Vec<Check> {
    let check = |usage: &PoolUsage| {
        let hint = if usage.stranded.is_empty() {
            "remove containers, or use a network with a larger subnet"
        } else {
            "`weft forget --failed --dry-run` shows how to recover the failed nodes' addresses"
        };
        let detail = format!("{} {}", usage.pool, usage.problem_among(all)?);
        Some(Check::warn(format!("pool {}", usage.network), detail, hint))
    };
    all.iter().filter_map(check).collect()
}

/// Reports IP addresses that a container added to its own interface, which Weft did not allocate.
pub fn added_addresses(endpoint: &str, added: &[AddedAddress]) -> Vec<Check> {
    let check = |reach: Reach| {
        let name = format!("endpoint {endpoint}");
        let such = added.iter().filter(|one| one.reach == reach);
        let such: Vec<String> = such.map(|one| one.address.to_string()).collect();
        let said =
            format!("{} was added inside the container: {}", such.join(", "), reached_by(reach));
        if such.is_empty() {
            return None;
        }
        let hint = match reach {
            Reach::AllHosts => return Some(Check::ok(name, said)),
            Reach::ThisHost => {
                "assign the address with `--ip`, or use a network created with `--floating`"
            }
            Reach::Nobody => "remove the address, or use one outside the network's `--ip-range`",
        };
        Some(Check::warn(name, said, hint))
    };
    [Reach::Nobody, Reach::ThisHost, Reach::AllHosts].into_iter().filter_map(check).collect()
}

/// Describes which hosts can reach an IP address that a container added to its own interface.
pub const fn reached_by(reach: Reach) -> &'static str {
    match reach {
        Reach::AllHosts => "reachable from all hosts",
        Reach::ThisHost => "reachable only from this host",
        Reach::Nobody => "duplicate address, allocated to another endpoint or the gateway",
    }
}
