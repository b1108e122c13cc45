//! The checks of network policies.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use weft_api::control::Check;
use weft_overlay::netlink::executor::PolicyStatus;

const LISTED_MAX: usize = 4;

/// A container's interface that no policy filters.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bypass {
    /// The container's name.
    pub container: String,
    /// The interface's name.
    pub interface: String,
    /// One of the interface's addresses.
    pub address: IpAddr,
}

/// What this node knows about a network that has a policy.
#[derive(Debug, Clone, Default)]
pub struct NetworkObservation {
    /// The network's name.
    pub name: String,
    /// Whether any policy is in enforce mode.
    pub is_enforced: bool,
    /// Why the policies cannot be compiled.
    pub error: Option<String>,
    /// The names of this node's containers.
    pub containers: Vec<String>,
    /// The node and name of each container whose names and labels are unknown or untrusted.
    pub unidentified: Vec<(String, String)>,
    /// The unfiltered interfaces of this node's containers.
    pub bypasses: Vec<Bypass>,
}

/// Why a policy does not apply to its network's successor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loss {
    /// A member ran a release in which policies cannot wait.
    OlderNode,
    /// The network was named after its Docker id.
    UnnamedNetwork,
    /// The new network cannot have policies.
    ThirdPartyDriver,
}

/// Reports a policy that was lost with its network.
pub fn lost(network: &str, name: &str, cause: Loss) -> Check {
    let (cause, remedy) = match cause {
        Loss::OlderNode => ("a node ran release 0.3.0 or earlier", "apply the policy again"),
        Loss::UnnamedNetwork => (
            "the next Docker network gets another name",
            "set the option `network=NAME`, apply the policy to that name, and discard this one",
        ),
        Loss::ThirdPartyDriver => (
            "the new network uses a third-party driver",
            "create the network with a built-in driver",
        ),
    };
    let policy = format!("{name} --network {network}");
    Check::warn(
        "policy",
        format!("policy `{name}` was lost with its network `{network}`, because {cause}"),
        format!(
            "{remedy}; `weft policy inspect {policy}` prints the policy, and `weft policy rm \
             {policy}` discards it"
        ),
    )
}

fn short_list(items: impl ExactSizeIterator<Item = String>) -> String {
    let more = items.len().saturating_sub(LISTED_MAX);
    let rest = (more > 0).then(|| format!("and {more} more"));
    items.take(LISTED_MAX).chain(rest).collect::<Vec<_>>().join(", ")
}

/// Describes the interfaces that policies cannot filter, if there are any.
pub fn describe_bypasses(all: &[Bypass]) -> Option<String> {
    let each =
        all.iter().map(|it| format!("{} of `{}` ({})", it.interface, it.container, it.address));
    (!all.is_empty()).then(|| {
        format!(
            "policies do not filter the interfaces of `docker_gwbridge` or of other networks: {}",
            short_list(each)
        )
    })
}

/// Reports where policies are not in force. `conflicts` describe concurrent edits.
pub fn checks(
    status: &PolicyStatus,
    networks: &[NetworkObservation],
    conflicts: &[String],
) -> Vec<Check> {
    let mut checks: Vec<_> = networks.iter().flat_map(|one| of_network(status, one)).collect();
    checks.extend(status.error.iter().map(|error| {
        let detail = format!("the policy filter is outdated: {error}");
        Check::fail("policy", detail, "the agent retries every few seconds")
    }));
    let hint = "apply the intended version with `weft policy apply`, or remove the policy again";
    checks.extend(conflicts.iter().map(|conflict| Check::warn("policy", conflict.clone(), hint)));
    if checks.is_empty() && !networks.is_empty() {
        let mode = |one: &NetworkObservation| if one.is_enforced { "enforced" } else { "audited" };
        let modes = networks.iter().map(|one| format!("{} in `{}`", mode(one), one.name));
        checks.push(Check::ok("policy", format!("policies are {}", short_list(modes))));
    }
    checks
}

fn of_network(status: &PolicyStatus, network: &NetworkObservation) -> Vec<Check> {
    let NetworkObservation { name, containers, unidentified, .. } = network;
    if let Some(cause) = &status.unavailable {
        let hint = "run the containers on a host with eBPF; other hosts treat them as unidentified";
        let listed = short_list(containers.iter().map(|name| format!("`{name}`")));
        return vec![if containers.is_empty() {
            Check::warn(
                "policy",
                format!("this host cannot enforce the policies of `{name}`: {cause}"),
                hint,
            )
        } else {
            Check::fail(
                "policy",
                format!("these containers of `{name}` are unprotected: {listed}: {cause}"),
                hint,
            )
        }];
    }
    let mut checks = Vec::new();
    checks.extend(network.error.iter().map(|error| {
        let detail = format!("the policies of `{name}` are not in force: {error}");
        let hint = "remove or simplify a policy; until then the last valid rules apply, or without \
                    those, all traffic is denied";
        Check::fail("policy", detail, hint)
    }));
    if !unidentified.is_empty() {
        let listed =
            short_list(unidentified.iter().map(|(node, name)| format!("`{name}` on `{node}`")));
        checks.push(Check::warn(
            "policy",
            format!(
                "these containers of `{name}` are unidentified, and may be unprotected: {listed}"
            ),
            "their node needs Weft 0.3.0 or later, eBPF, and access to the container engine's API; \
             until then, no allow rule matches them by name or label",
        ));
    }
    checks.extend(describe_bypasses(&network.bypasses).map(|detail| {
        let hint = "create Docker networks with `-o gateway=weft` or `--internal`, and give the \
                    containers' other Weft networks a policy too";
        Check::warn("policy", format!("in `{name}`, {detail}"), hint)
    }));
    checks
}
