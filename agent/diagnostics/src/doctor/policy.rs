//! The checks of network policies.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use weft_agent_client::text::{closest, nearest};
use weft_api::control::Check;
use weft_collections::SortedSet;
use weft_datapath::executor::PolicyStatus;
use weft_policy::{Gaps, Selector, Topology};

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
    /// The tasks whose `deploy.labels` are unknown, if a policy selects by label or by prefix.
    pub unlabelled: Vec<String>,
    /// The traffic of this node's containers that evades the policies.
    pub gaps: Gaps,
    /// The selectors that match no running container.
    pub unmatched: Vec<Unmatched>,
}

/// A selector that matches no running container.
#[derive(Debug, Clone)]
pub struct Unmatched {
    /// A sentence with the selector and the closest name.
    pub text: String,
    /// A running container has a similar name.
    pub is_typo: bool,
}

impl Unmatched {
    /// Finds such selectors.
    pub fn among<'a>(
        all: impl IntoIterator<Item = &'a Selector>,
        topology: &Topology,
    ) -> Vec<Self> {
        let identities = topology.members.iter().filter_map(|member| member.identity.as_ref());
        let names = identities.flat_map(|it| &it.names).map(String::as_str);
        let names: SortedSet<_> = names.filter(|name| !name.starts_with('.')).collect();
        let describe = |selector: &Selector| {
            if topology.has_untrusted_match(selector) {
                let text = format!(
                    "`{selector}` matches only image labels or host names, which count in deny \
                     rules and `isolate`, but not in allow rules"
                );
                return Self { text, is_typo: false };
            }
            let mut text = format!("`{selector}` matches no running container");
            let (Selector::Name(name) | Selector::Service(name)) = selector else {
                return Self { text, is_typo: false };
            };
            // A prefix differs little from the names of other projects, and is rarely a typo.
            if selector.prefix().is_some() {
                return Self { text, is_typo: false };
            }
            let similar = nearest(name, names.iter().copied());
            if let Some(meant) = similar {
                text += &format!("; did you mean `service:{meant}`?");
            } else if let Some(other) = closest(name, names.iter().copied()) {
                text += &format!("; the closest name is `{other}`");
            }
            Self { text, is_typo: similar.is_some() }
        };
        weft_policy::unmatched(all, topology).into_iter().map(describe).collect()
    }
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

pub(super) fn short_list(items: impl ExactSizeIterator<Item = String>) -> String {
    let more = items.len().saturating_sub(LISTED_MAX);
    let rest = (more > 0).then(|| format!("and {more} more"));
    items.take(LISTED_MAX).chain(rest).collect::<Vec<_>>().join(", ")
}

/// Describes the traffic that evades policies. Returns each finding with its remedy.
pub fn describe_gaps(gaps: &Gaps) -> Vec<(String, String)> {
    let partial = short_list(gaps.partial_policies.iter().map(|name| format!("`{name}`")));
    let lists = [
        (&gaps.uncovered, format!("add `interfaces: all` to policy {partial}")),
        (&gaps.foreign, "disconnect the other network, or use a Weft network with a policy".into()),
    ];
    let unfiltered = lists.into_iter().filter(|(all, _)| !all.is_empty()).map(|(all, hint)| {
        (format!("policies do not filter {}", short_list(all.iter().cloned())), hint)
    });
    let hint = "the label `weft.publish` opens a port that keeps the client's address";
    let masqueraded = gaps.masqueraded.iter().take(LISTED_MAX);
    let unreported = gaps.unreported.iter().take(LISTED_MAX).map(|service| {
        let text = format!("rules for ports cannot match the routing mesh's ports of `{service}`");
        (text, "start an agent of this release on a Swarm manager, which reports them".to_owned())
    });
    unfiltered
        .chain(unreported)
        .chain(masqueraded.map(|text| (text.clone(), hint.to_owned())))
        .collect()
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
        let unmatched = networks.iter().flat_map(|one| &one.unmatched).take(LISTED_MAX);
        let notes: String = unmatched.flat_map(|one| ["; ", one.text.as_str()]).collect();
        checks.push(Check::ok("policy", format!("policies are {}{notes}", short_list(modes))));
    }
    checks
}

fn of_network(status: &PolicyStatus, network: &NetworkObservation) -> Vec<Check> {
    let NetworkObservation { name, containers, unidentified, .. } = network;
    if let Some(cause) = &status.unavailable {
        let hint = "run the containers on a host with eBPF; other hosts treat them as unidentified";
        if containers.is_empty() {
            let detail = format!("this host cannot enforce the policies of `{name}`: {cause}");
            return vec![Check::warn("policy", detail, hint)];
        }
        let listed = short_list(containers.iter().map(|name| format!("`{name}`")));
        let detail = format!("these containers of `{name}` are unprotected: {listed}: {cause}");
        return vec![Check::fail("policy", detail, hint)];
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
    if !network.unlabelled.is_empty() {
        let listed = short_list(network.unlabelled.iter().map(|name| format!("`{name}`")));
        checks.push(Check::warn(
            "policy",
            format!("the `deploy.labels` of these tasks of `{name}` are unknown: {listed}"),
            "start the agent on a Swarm manager; until then, every `label:` selector and \
             `service:` prefix in deny rules and `isolate` matches these tasks",
        ));
    }
    let typos = network.unmatched.iter().filter(|one| one.is_typo).take(LISTED_MAX);
    let hint = "correct the selector and apply the policy again, or start the container";
    let typos = typos.map(|one| (one.text.clone(), hint.to_owned()));
    for (detail, hint) in describe_gaps(&network.gaps).into_iter().chain(typos) {
        checks.push(Check::warn("policy", format!("in `{name}`, {detail}"), hint));
    }
    checks
}
