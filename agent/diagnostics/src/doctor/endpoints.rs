//! Checks for local endpoints, and for the services and pools of their networks.

use std::collections::BTreeMap;
use std::time::Duration;

use weft_agent_client::failed_nodes::abridged;
use weft_agent_client::runtimes::is_allocation;
use weft_agent_client::views::{Condition, ContainerView, Finding, ServiceView};
use weft_api::control::{AddedAddress, EndpointResource, EndpointState, Reach};
use weft_api::ranking::BackendState;
use weft_collections::{SortedMap, SortedSet};
use weft_datapath::executor::BalancerStatus;

use crate::health::pools::PoolUsage;

/// Reports endpoints whose namespace no longer exists.
pub fn endpoints(endpoints: &[EndpointResource]) -> Vec<Finding> {
    let stale = endpoints.iter().filter(|endpoint| endpoint.state == EndpointState::Stale);
    stale
        .map(|endpoint| {
            let id = endpoint.container.as_ref().map(|key| &key.container_id);
            let hint = match id.filter(|id| is_allocation(id)) {
                Some(id) => format!(
                    "start Docker, or replace the allocation with `nomad alloc stop {id}`; if it \
                     has ended, run `weft detach {}`",
                    endpoint.id
                ),
                None => format!(
                    "run `weft detach {}` to release them, or restart the container",
                    endpoint.id
                ),
            };
            Finding::warn(
                Condition::EndpointStale(endpoint.called()),
                "the container no longer exists or has lost its interface, but its addresses are \
                 still reserved",
                hint,
            )
        })
        .collect()
}

/// Checks that Weft's DNS resolver serves each container's network namespace.
pub fn lookups(sandboxes: &BTreeMap<String, Option<String>>, ended: Option<&str>) -> Finding {
    let hint = "the agent retries automatically; connections by IP address are not affected";
    if let Some(reason) = ended {
        return Finding::warn(
            Condition::DnsResolverStopped,
            "the DNS resolver is not running",
            hint,
        )
        .because(reason);
    }
    let faults = || sandboxes.iter().filter_map(|(path, error)| Some((path, error.as_ref()?)));
    match faults().next() {
        Some((path, error)) => {
            let count = faults().count();
            let summary = format!("DNS fails in {count} of {} containers", sandboxes.len());
            Finding::warn(Condition::DnsFailed, summary, hint)
                .because(&format!("`{path}`: {error}"))
        }
        None => Finding::ok(
            Condition::DnsOk,
            format!("DNS is served in {} containers", sandboxes.len()),
        ),
    }
}

/// Reports that the agent has replaced a DNS resolver that did not respond.
pub fn stuck_resolver(ago: Duration) -> Finding {
    let seconds = ago.as_secs();
    let detail = format!("the DNS resolver stopped responding, and was replaced {seconds} s ago");
    Finding::warn(
        Condition::DnsResolverReplaced,
        detail,
        "if this repeats, check the host for memory or CPU pressure",
    )
}

/// Why a backend's health check did not run as usual. The text is the operating system's error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HealthCheckError {
    /// The listener could not be looked up, so the check connected instead.
    Lookup(String),
    /// The check did not run, so the backend kept its state.
    Check(String),
}

/// Reports the health checks that do not run as usual. Each error comes with its container's name.
pub fn health_check_errors(errors: &[(String, HealthCheckError)]) -> Vec<Finding> {
    let (mut lookups, mut checks) = (Vec::new(), Vec::new());
    for (container, error) in errors {
        match error {
            HealthCheckError::Lookup(cause) => lookups.push((container, cause)),
            HealthCheckError::Check(cause) => checks.push((container, cause)),
        }
    }
    let finding = |affected: Vec<(&String, &String)>, condition, summary: &str, hint: &str| {
        let (_, cause) = affected.first()?;
        let names: Vec<_> = affected.iter().map(|(name, _)| format!("`{name}`")).collect();
        let summary = format!("the health checks of {} {summary}", abridged(&names));
        Some(Finding::warn(condition, summary, hint).because(cause))
    };
    let connecting = finding(
        lookups,
        Condition::HealthCheckConnects,
        "open connections, because the agent cannot look up listeners",
        "allow the agent to use NETLINK_SOCK_DIAG sockets in SELinux, AppArmor or seccomp",
    );
    let failed = finding(
        checks,
        Condition::HealthCheckFailed,
        "cannot run, so these backends keep their last state",
        "allow the agent to open TCP sockets in the containers' network namespaces",
    );
    connecting.into_iter().chain(failed).collect()
}

/// Reports network namespaces in which load balancing to services does not work. `faults` maps each
/// namespace's path to its error.
pub fn services(faults: &BTreeMap<String, String>) -> Option<Finding> {
    let (path, error) = faults.first_key_value()?;
    let summary = format!("load balancing fails in {} containers", faults.len());
    let hint = "the kernel needs nftables with `numgen` and `nat` (modules nft_numgen, nft_nat)";
    Some(
        Finding::warn(Condition::BalancerFailed, summary, hint)
            .because(&format!("`{path}`: {error}")),
    )
}

/// Reports a problem of the eBPF load balancer.
pub fn load_balancer(status: &BalancerStatus) -> Option<Finding> {
    if let Some(error) = &status.error {
        let summary = "the load balancer cannot be updated";
        return Some(
            Finding::warn(Condition::BalancerOutdated, summary, "the agent retries; check its log")
                .because(error),
        );
    }
    let cause = status.unavailable.as_ref()?;
    let detail = format!("services use nftables in each container instead of eBPF: {cause}");
    Some(Finding::ok(Condition::BalancerUsesNftables, detail))
}

/// Reports services without a healthy backend.
pub fn unserved(all: &[ServiceView]) -> Option<Finding> {
    let ServiceView { name, network, .. } = all.first()?;
    let more = if all.len() > 1 { format!(", like {} more", all.len() - 1) } else { String::new() };
    let detail = format!("service `{name}` in `{network}` has no healthy backend{more}");
    let hint = format!(
        "start a container named `{name}` that passes the service's health check, or run `weft \
         service rm {name} --network {network}`"
    );
    Some(Finding::warn(Condition::ServiceDown(name, network), detail, hint))
}

/// Reports each Swarm node that is down and still has tasks. They may run beside their
/// replacements, which splits a database's writes.
pub fn swarm_nodes_down(containers: &[ContainerView]) -> Vec<Finding> {
    let mut hosts = SortedMap::<&str, SortedSet<String>>::new();
    let states = [BackendState::SwarmNodeDown, BackendState::Replaced];
    for one in containers.iter().filter(|one| states.contains(&one.faults.state)) {
        hosts.entry(&one.host).or_default().insert(one.name.clone());
    }
    let check = |(host, tasks): (&str, SortedSet<String>)| {
        let summary = format!(
            "the Swarm has marked {host} as down, but these tasks may still run there and have \
             clients"
        );
        let hint =
            format!("check Docker on {host} and its connection to the managers, or restart it");
        let finding = Finding::fail(Condition::SwarmNodeDown(host), summary, hint);
        finding.with_specifics(&abridged(&Vec::from_iter(tasks)))
    };
    hosts.into_iter().map(check).collect()
}

/// Reports the pools that are nearly full.
pub fn pools(all: &[PoolUsage]) -> Vec<Finding> {
    let check = |usage: &PoolUsage| {
        let hint = if usage.stranded.is_empty() {
            "remove containers, or use a network with a larger subnet"
        } else {
            "`weft forget --failed --dry-run` shows how to recover the failed nodes' addresses"
        };
        let detail = format!("{} {}", usage.pool, usage.problem_among(all)?);
        Some(Finding::warn(Condition::PoolNearlyFull(&usage.network), detail, hint))
    };
    all.iter().filter_map(check).collect()
}

/// Reports IP addresses that a container added to its own interface, which Weft did not allocate.
pub fn added_addresses(endpoint: &str, added: &[AddedAddress]) -> Vec<Finding> {
    let check = |reach: Reach| {
        let such = added.iter().filter(|one| one.reach == reach);
        let such: Vec<String> = such.map(|one| one.address.to_string()).collect();
        if such.is_empty() {
            return None;
        }
        let summary = format!("{} was added inside the container", such.join(", "));
        let finding = match reach {
            Reach::AllHosts => Finding::ok(Condition::AddedAddressOk(endpoint), summary),
            Reach::ThisHost => Finding::warn(
                Condition::AddedAddressLocal(endpoint),
                summary,
                "assign the address with `--ip`, or use a network created with `--floating`",
            ),
            Reach::Nobody => Finding::warn(
                Condition::AddedAddressDuplicate(endpoint),
                summary,
                "remove the address, or use one outside the network's `--ip-range`",
            ),
        };
        Some(finding.with_specifics(reached_by(reach)))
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
