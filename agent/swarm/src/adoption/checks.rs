//! The checks of Weft's agents that run before any service stops.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use weft_agent_client::client::HeldByEngine;
use weft_agent_client::docker_names::ADOPTION;
use weft_agent_client::engine::swarm::SwarmNode;
use weft_agent_client::failure::Failure;
use weft_agent_client::views::{Code, DoctorQuery, Finding, Findings, SubjectKind};
use weft_api::Definition;
use weft_api::control::{
    CheckStatus, ListFilter, MemberResource, NetworkCreate, NetworkResource, SubnetRequest,
};
use weft_api::mesh::is_mesh_address;
use weft_networkdb::SWARM_NETWORK_OPTION;

use super::engine::{AGENT_TIMEOUT, Pending};
use super::plan::{Plan, list};
use super::swarm::{Driver, NetworkSpec};
use crate::Outcome;
use crate::node::{LocalNode, POLL_INTERVAL};

/// The failures of hosts that do not prevent a move, because they can be deliberate or affect one
/// port.
const TOLERATED: &[Code] = &[
    Code::FirewallBlocks,
    Code::FirewallLegacyBlocks,
    Code::RoutingRuleDiverts,
    Code::PublishedPortWrongFamily,
];
/// The failures that a move repairs.
const REPAIRED: &[Code] =
    &[Code::SwarmAdoptionUnfinished, Code::PolicyNetworkReplaced, Code::EncryptionNetworkReplaced];
/// The agents notice within 30 s that the Swarm has removed a network.
const DELETION_TIMEOUT: Duration = Duration::from_secs(40);

/// Fails unless the agents can carry out the plan. Returns further warnings.
pub(super) fn agents<'a>(
    node: &'a LocalNode,
    plan: &'a Plan,
    nodes: &'a [SwarmNode],
) -> Pending<'a, Vec<String>> {
    Box::pin(async move {
        let mut warnings = Vec::new();
        if plan.old.is_none() {
            return Ok(warnings);
        }
        node.show_progress("checking all nodes");
        if plan.needs_leader() {
            leader(node, nodes).await?;
        } else if plan.target == Driver::Weft {
            encryption_for_mesh_nodes(node, &plan.new, nodes).await?;
            let findings = trial(node, &plan.new, nodes).await?;
            judge(&findings, nodes.len(), &mut warnings)?;
        }
        if plan.target == Driver::Overlay {
            warnings.push("Docker's overlay ignores Weft's policies and labels".to_owned());
            warnings.extend(lost_encryption(node, plan).await);
            warnings.extend(mesh_nodes(node).await);
        }
        stopped_containers(node, plan, &mut warnings).await?;
        Ok(warnings)
    })
}

/// Warns if Weft encrypts a network whose original overlay is unencrypted. The Swarm's options do
/// not show the effect of `weft network encrypt`.
async fn lost_encryption(node: &LocalNode, plan: &Plan) -> Option<String> {
    if plan.new.is_encrypted() || plan.origin() != Driver::Weft {
        return None;
    }
    let name = &plan.new.name;
    let verb = match timeout(AGENT_TIMEOUT, node.agent.networks(&ListFilter::default())).await {
        Ok(Ok(all)) => {
            let is_encrypted = |it: &NetworkResource| it.driver == Definition::ENCRYPTED_OVERLAY;
            all.iter().any(|it| it.name == *name && is_encrypted(it)).then_some("loses")?
        }
        Ok(Err(_)) | Err(_) => "may lose",
    };
    Some(format!("`{name}` {verb} its encryption, because the original overlay is unencrypted"))
}

/// Fails if mesh nodes would refuse the new network's tasks.
async fn encryption_for_mesh_nodes(
    node: &LocalNode,
    new: &NetworkSpec,
    nodes: &[SwarmNode],
) -> Outcome {
    let mut names = mesh_members(node.agent.members().await?);
    if names.is_empty() || new.is_encrypted() {
        return Ok(());
    }
    let mut in_swarm = node.agent.quorum_status().await?.nodes;
    in_swarm.retain(|it| nodes.iter().any(|one| it.swarm_node.as_ref() == Some(&one.id)));
    names.retain(|name| in_swarm.iter().any(|it| it.name == *name));
    let status = node.agent.encryption_status().await?;
    if status.by_default || status.encrypted_names.contains(&new.name) {
        return Ok(());
    }
    let hint = "run `weft network encrypt --all`, which also encrypts later networks";
    refuse("the network would be unencrypted, so tasks could not start on mesh nodes", names, hint)
}

fn mesh_members(mut members: Vec<MemberResource>) -> Vec<String> {
    members.retain(|it| is_mesh_address(it.address.ip()) && !it.state.is_gone());
    members.into_iter().map(|it| it.name).collect()
}

/// Names the hosts that only Weft's tunnels reach. The move itself does not need their list.
async fn mesh_nodes(node: &LocalNode) -> Option<String> {
    let names = mesh_members(timeout(AGENT_TIMEOUT, node.agent.members()).await.ok()?.ok()?);
    let names = Some(names).filter(|names| !names.is_empty()).map(list)?;
    Some(format!(
        "Docker's overlay does not cross NAT, so these nodes may lose the network: {names}"
    ))
}

/// Fails unless the leader's agent responds. If the Swarm removes a Weft network without that
/// agent, the subnet stays allocated until the leader's engine restarts.
pub(super) fn leader<'a>(node: &'a LocalNode, nodes: &'a [SwarmNode]) -> Pending<'a> {
    Box::pin(async move {
        let Some(leader) = nodes.iter().find(|one| one.is_leader) else {
            return Err(Failure::failed("the Swarm has no leader")
                .with_hint("start a majority of the managers"));
        };
        let (name, own) = (&leader.name, &node.host.name);
        let (error, hint) = match timeout(AGENT_TIMEOUT, agent_responds(node, leader)).await {
            _ if !leader.has_plugin => {
                ("lacks Weft's plugin", format!("run `weft swarm setup` on `{name}`"))
            }
            Ok(Ok(true)) => return Ok(()),
            Ok(Err(_)) | Err(_) if leader.id != node.host.swarm.node_id => (
                "cannot be checked without this host's agent",
                format!(
                    "run `systemctl restart weft` on `{own}`, or repeat this command on `{name}`"
                ),
            ),
            Ok(_) | Err(_) => {
                ("has no running agent", format!("run `systemctl restart weft` on `{name}`"))
            }
        };
        let error =
            format!("the Swarm cannot free the subnet, because its leader `{name}` {error}");
        Err(Failure::failed(error).with_hint(hint))
    })
}

/// Fails if this host's agent does not respond.
async fn agent_responds(node: &LocalNode, other: &SwarmNode) -> Outcome<bool> {
    if other.id == node.host.swarm.node_id {
        return Ok(node.agent.status().await.is_ok());
    }
    let mut members = node.agent.members().await?;
    members.retain(|it| !it.state.is_gone());
    // A node's name and address can differ in Weft and in the Swarm. Without a match, all agents
    // must respond.
    let found = members
        .iter()
        .position(|it| it.name == other.name || Some(it.address.ip()) == other.address);
    for member in found.map_or(&members[..], |index| &members[index..=index]) {
        let query = DoctorQuery { node: Some(member.id.to_string()) };
        let has_checks = |findings| count(&findings) > 0;
        if !member.state.is_live() || !node.agent.doctor(&query).await.is_ok_and(has_checks) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Fails if other nodes have stopped containers in the network, which would not start again. The
/// Swarm does not know them, so their agents are asked. `--undo` also works without the agents.
async fn stopped_containers(node: &LocalNode, plan: &Plan, warnings: &mut Vec<String>) -> Outcome {
    let name = &plan.new.name;
    let found = match node.agent.stopped_containers(name).await {
        Err(_) if plan.target == Driver::Overlay => {
            warnings.push(
                "some agents do not respond; the tasks of their nodes can take a minute longer to \
                 stop, and their stopped containers must be reconnected by hand"
                    .to_owned(),
            );
            return Ok(());
        }
        found => found?,
    };
    let (mut subjects, mut commands) = (Vec::new(), Vec::new());
    for (container, host) in found {
        subjects.push(format!("{container} on {host}"));
        commands.push(format!("`docker network disconnect {name} {container}` on `{host}`"));
    }
    let hint = format!(
        "run {}, and connect them after the move; a drained node must be active for that",
        list(commands)
    );
    refuse("stopped containers on other nodes use the network", subjects, &hint)
}

/// Runs the doctor's checks while a Weft network like `new` exists. The Swarm reports no error if
/// Weft refuses a network, and the doctor checks WireGuard only for an encrypted network.
async fn trial(node: &LocalNode, new: &NetworkSpec, nodes: &[SwarmNode]) -> Outcome<Findings> {
    let (agent, name) = (&node.agent, &new.name);
    let unfit = nodes.iter().filter(|one| !one.is_ready || !one.has_plugin);
    let hint = "start them and run `weft swarm setup` there; the Swarm notices that within 20 s";
    let unfit = unfit.map(|one| one.name.clone()).collect();
    refuse("nodes are down or lack Weft's plugin", unfit, hint)?;
    let start = Instant::now();
    let existing = loop {
        let existing = agent.networks(&ListFilter::default()).await?;
        let Some(namesake) = existing.iter().find(|one| one.name == *name) else { break existing };
        // After `--undo` or `docker stack rm`, the agents may still be deleting the last network.
        if !namesake.options.contains_key(SWARM_NETWORK_OPTION)
            || start.elapsed() > DELETION_TIMEOUT
        {
            return Err(Failure::failed(format!("Weft already has the network: {name}"))
                .with_hint(format!("run `weft network rm {name}`")));
        }
        sleep(POLL_INTERVAL).await;
    };
    if existing.iter().any(|one| one.name == ADOPTION) {
        agent.delete_network(ADOPTION, HeldByEngine::Refuse).await?;
    }
    let mut trial = NetworkCreate::named(ADOPTION);
    trial.subnets = new.subnets.iter().copied().map(SubnetRequest::of).collect();
    trial.mtu = new.mtu();
    trial.options.insert("encrypted".to_owned(), new.is_encrypted().to_string());
    agent.create_network(&trial).await.map_err(|error| {
        Failure::failed(format!("Weft cannot create a network like `{name}`: {error}"))
            .with_hint("remove the cause, or move the services to a network with another name")
    })?;
    let findings = agent.doctor(&DoctorQuery::default()).await;
    agent.delete_network(ADOPTION, HeldByEngine::Refuse).await?;
    Ok(findings?)
}

/// Fails unless the agents of all `nodes` have passed the checks that matter to a new network.
fn judge(findings: &Findings, nodes: usize, warnings: &mut Vec<String>) -> Outcome {
    let mut failed = Vec::new();
    for one in &findings.checks {
        if one.finding.status == CheckStatus::Fail && !one.finding.is_any(REPAIRED) {
            let description = format!("{} ({})", one.finding.detail, one.nodes.join(", "));
            if prevents_move(&one.finding) { &mut failed } else { &mut *warnings }
                .push(description);
        }
    }
    refuse("checks fail", failed, "run `weft doctor --cluster`")?;
    // Compare numbers, because a node's name and address can differ in Weft and in the Swarm.
    let agents = count(findings);
    let missing = Vec::from_iter((agents < nodes).then(|| format!("{agents} of {nodes}")));
    refuse("too few agents respond", missing, "compare `docker node ls` with `weft members`")
}

/// Whether a failure concerns the hosts or the trial network, and not another application.
fn prevents_move(finding: &Finding) -> bool {
    let Some(subject) = &finding.subject else { return true };
    match subject.kind {
        SubjectKind::Cluster
        | SubjectKind::Node
        | SubjectKind::Component
        | SubjectKind::Unknown => !finding.is_any(TOLERATED),
        SubjectKind::Network => finding.subject_name() == Some(ADOPTION),
        SubjectKind::Service
        | SubjectKind::Container
        | SubjectKind::Policy
        | SubjectKind::Address
        | SubjectKind::Name => false,
    }
}

/// Counts the agents that have responded.
fn count(findings: &Findings) -> usize {
    let passed = findings.checks.iter().filter(|one| one.finding.status == CheckStatus::Ok);
    passed.map(|one| one.nodes.len()).max().unwrap_or_default()
}

fn refuse(problem: &str, subjects: Vec<String>, hint: &str) -> Outcome {
    if subjects.is_empty() {
        return Ok(());
    }
    Err(Failure::failed(format!("{problem}: {}", list(subjects))).with_hint(hint))
}
