//! The checks of network policies.

use weft_agent_client::text::{closest, nearest};
use weft_agent_client::views::{Condition, Finding};
use weft_collections::SortedSet;
use weft_datapath::executor::PolicyStatus;
use weft_policy::{ClosedPort, Gaps, Selector, Topology};

const LISTED_MAX: usize = 4;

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
    /// The containers of which only some DNS names are known.
    pub with_too_many_names: Vec<String>,
    /// The `name:` selectors of allow rules that match several projects, each with the node and
    /// name of its containers.
    pub ambiguous: Vec<(String, Vec<(String, String)>)>,
    /// The traffic of this node's containers that evades the policies.
    pub gaps: Gaps,
    /// The selectors that match no running container.
    pub unmatched: Vec<Unmatched>,
    /// The published ports that no client can use.
    pub closed_ports: Vec<ClosedPort>,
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
pub fn lost(network: &str, name: &str, cause: Loss) -> Finding {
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
    Finding::warn(
        Condition::PolicyLost(name, network),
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

/// The ways in which traffic evades policies.
#[derive(Debug, Clone, Copy)]
enum GapKind {
    Uncovered,
    Foreign,
    Unreported,
    Masqueraded,
}

/// Describes the traffic that evades policies. Returns each description with its remedy.
pub fn describe_gaps(gaps: &Gaps) -> Vec<(String, String)> {
    list_gaps(gaps).into_iter().map(|(_, detail, hint)| (detail, hint)).collect()
}

fn list_gaps(gaps: &Gaps) -> Vec<(GapKind, String, String)> {
    let partial = short_list(gaps.partial_policies.iter().map(|name| format!("`{name}`")));
    let disconnect = "disconnect the other network, or use a Weft network with a policy";
    let mut all = Vec::new();
    for (kind, interfaces, hint) in [
        (GapKind::Uncovered, &gaps.uncovered, format!("add `interfaces: all` to policy {partial}")),
        (GapKind::Foreign, &gaps.foreign, disconnect.to_owned()),
    ] {
        if !interfaces.is_empty() {
            let listed = short_list(interfaces.iter().cloned());
            all.push((kind, format!("policies do not filter {listed}"), hint));
        }
    }
    for service in gaps.unreported.iter().take(LISTED_MAX) {
        let text = format!("rules for ports cannot match the routing mesh's ports of `{service}`");
        let hint = "start an agent of this release on a Swarm manager, which reports them";
        all.push((GapKind::Unreported, text, hint.to_owned()));
    }
    for text in gaps.masqueraded.iter().take(LISTED_MAX) {
        let hint = "the label `weft.publish` opens a port that keeps the client's address";
        all.push((GapKind::Masqueraded, text.clone(), hint.to_owned()));
    }
    all
}

/// Reports concurrent edits of a policy. `edits` describes them. The hint mentions a removal only
/// if that is already in force, because flows may need a policy that exists.
pub fn conflict(network: &str, name: &str, edits: &str, is_removed: bool) -> Finding {
    let policy = format!("{name} --network {network}");
    let rest = if is_removed {
        format!(", or confirm the removal with `weft policy rm {policy}`")
    } else {
        format!("; `weft policy inspect {policy}` prints the version in force")
    };
    Finding::warn(
        Condition::PolicyConflict(name, network),
        format!("policy `{name}` of network `{network}` {edits}"),
        format!("apply the intended version with `weft policy apply`{rest}"),
    )
}

/// Reports where policies are not in force. `conflicts` are the results of [`conflict`].
pub fn checks(
    status: &PolicyStatus,
    networks: &[NetworkObservation],
    conflicts: Vec<Finding>,
) -> Vec<Finding> {
    let mut checks: Vec<_> = networks.iter().flat_map(|one| of_network(status, one)).collect();
    checks.extend(status.error.iter().map(|error| {
        let detail = format!("the policy filter is outdated: {error}");
        Finding::fail(
            Condition::PolicyFilterOutdated,
            detail,
            "the agent retries every few seconds",
        )
        .with_error(error)
    }));
    checks.extend(conflicts);
    if checks.is_empty() && !networks.is_empty() {
        let mode = |one: &NetworkObservation| if one.is_enforced { "enforced" } else { "audited" };
        let modes = networks.iter().map(|one| format!("{} in `{}`", mode(one), one.name));
        let unmatched = networks.iter().flat_map(|one| &one.unmatched).take(LISTED_MAX);
        let notes: String = unmatched.flat_map(|one| ["; ", one.text.as_str()]).collect();
        checks.push(Finding::ok(
            Condition::PolicyOk,
            format!("policies are {}{notes}", short_list(modes)),
        ));
    }
    checks
}

fn of_network(status: &PolicyStatus, network: &NetworkObservation) -> Vec<Finding> {
    let NetworkObservation { name, containers, unidentified, .. } = network;
    if let Some(cause) = &status.unavailable {
        let hint = "run the containers on a host with eBPF; other hosts treat them as unidentified";
        if containers.is_empty() {
            let summary = format!("this host cannot enforce the policies of `{name}`");
            return vec![
                Finding::warn(Condition::PolicyUnsupported(name), summary, hint).because(cause),
            ];
        }
        let listed = short_list(containers.iter().map(|name| format!("`{name}`")));
        let detail = format!("these containers of `{name}` are unprotected: {listed}: {cause}");
        return vec![
            Finding::fail(Condition::PolicyUnenforced(name), detail, hint).with_error(cause),
        ];
    }
    let mut checks = Vec::new();
    checks.extend(network.error.iter().map(|error| {
        let detail = format!("the policies of `{name}` are not in force: {error}");
        let hint = "simplify a policy and apply it again; until then the last valid rules apply, \
                    or without those, all traffic is denied";
        Finding::fail(Condition::PolicyInvalid(name), detail, hint).with_error(error)
    }));
    if !unidentified.is_empty() {
        let listed = list_containers(unidentified);
        let summary =
            format!("these containers of `{name}` are unidentified, and may be unprotected");
        let hint = "a container needs at most 512 labels and its own MAC address, and its node \
                    needs eBPF and access to the container engine's API; until then, no allow \
                    rule matches them by name or label";
        let finding = Finding::warn(Condition::PolicyContainersUnidentified(name), summary, hint);
        checks.push(finding.with_specifics(&listed));
    }
    if !network.unlabelled.is_empty() {
        let listed = short_list(network.unlabelled.iter().map(|name| format!("`{name}`")));
        checks.push(
            Finding::warn(
                Condition::PolicyLabelsUnknown(name),
                format!("the `deploy.labels` of these tasks of `{name}` are unknown"),
                "start the agent on a Swarm manager; until then, every `label:` selector and \
             `service:` prefix in deny rules and `isolate` matches these tasks",
            )
            .with_specifics(&listed),
        );
    }
    checks.extend(name_checks(network));
    for (kind, detail, hint) in list_gaps(&network.gaps) {
        let condition = match kind {
            GapKind::Uncovered => Condition::PolicyInterfacesUncovered(name),
            GapKind::Foreign => Condition::PolicyForeignNetwork(name),
            GapKind::Unreported => Condition::PolicyPortsUnknown(name),
            GapKind::Masqueraded => Condition::PolicyClientsMasqueraded(name),
        };
        checks.push(Finding::warn(condition, format!("in `{name}`, {detail}"), hint));
    }
    checks.extend(closed_port_check(network));
    for typo in network.unmatched.iter().filter(|one| one.is_typo).take(LISTED_MAX) {
        checks.push(Finding::warn(
            Condition::PolicySelectorUnmatched(name),
            format!("in `{name}`, {}", typo.text),
            "correct the selector and apply the policy again, or start the container",
        ));
    }
    checks
}

fn closed_port_check(network: &NetworkObservation) -> Option<Finding> {
    let NetworkObservation { name, closed_ports, .. } = network;
    let ClosedPort { target, clients, backends, .. } = closed_ports.first()?;
    let backends = backends.as_ref().map_or("service:NAME".to_owned(), ToString::to_string);
    let finding = Finding::warn(
        Condition::PolicyClosesPort(name),
        format!("in `{name}`, policies deny all clients of these published ports"),
        format!(
            "add an allow rule with the container's port, such as `{{from: {clients}, to: \
             \"{backends}\", ports: {target}}}`; if the port should be closed, add that rule to \
             `deny`"
        ),
    );
    Some(finding.with_specifics(&short_list(closed_ports.iter().map(|it| it.ports.to_string()))))
}

fn list_containers(containers: &[(String, String)]) -> String {
    short_list(containers.iter().map(|(node, name)| format!("`{name}` on `{node}`")))
}

/// Reports the containers whose names make rules match more than the operator expects.
fn name_checks(network: &NetworkObservation) -> Vec<Finding> {
    let NetworkObservation { name, with_too_many_names, ambiguous, .. } = network;
    let mut checks = Vec::new();
    if !with_too_many_names.is_empty() {
        let finding = Finding::warn(
            Condition::PolicyTooManyNames(name),
            format!("these containers of `{name}` have more than 64 DNS names"),
            "remove some aliases; until then, every `service:` selector in deny rules and \
             `isolate` matches these containers",
        );
        let listed = short_list(with_too_many_names.iter().map(|name| format!("`{name}`")));
        checks.push(finding.with_specifics(&listed));
    }
    for (selector, containers) in ambiguous.iter().take(LISTED_MAX) {
        let finding = Finding::warn(
            Condition::PolicyNameAmbiguous(name),
            format!("in `{name}`, `{selector}` in an allow rule matches several projects"),
            "select the intended container by a label that only you set, or rename the others",
        );
        checks.push(finding.with_specifics(&list_containers(containers)));
    }
    checks
}
