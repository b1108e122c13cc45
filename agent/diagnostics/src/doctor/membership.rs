//! Checks for membership problems: a host that lost its IP address or was reinstalled, two nodes
//! with the same name, and an unfinished `weft evict`.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use weft_agent_client::failed_nodes::FailedNodes;
use weft_agent_client::views::{BlockedProtocols, Code, Condition, Finding, TUNNEL_FAULT};
use weft_api::control::{MemberResource, MemberState};
use weft_api::mesh::{is_mesh_address, is_mesh_pair};
use weft_api::{ClusterId, NodeId};
use weft_collections::SortedMap;
use weft_node::release::{UNSUPPORTED, UPGRADE_PATH};

use crate::other_clusters::ForeignHost;

/// How long a second cluster is reported after its last contact. It calls about every 20 s.
const SECOND_CLUSTER_RETENTION: Duration = Duration::from_secs(180);

/// The findings between which a flapping peer alternates.
const MOMENTARY: [Code; 3] = [Code::PeerSuspect, Code::PeerUnreachable, Code::PeerGossipBlocked];

/// The effect of a blocked gossip port.
pub(super) const GOSSIP_EFFECT: &str = "creating networks and attaching containers can fail";

/// Reports that no interface has the node's address.
pub fn lost_address(address: IpAddr) -> Finding {
    Finding::fail(
        Condition::AddressLost(&address.to_string()),
        format!("this node's address {address} is on no interface of the host"),
        "restore the address, or set `advertise` (behind NAT, `local_address`) to the new address \
         and restart the agent; if neither is set, the agent uses the address of the default \
         route's interface",
    )
}

/// Reports that peers see this node at `seen`, and that none reaches it at `advertised`. That
/// replaces the findings about the paths to peers, whose hints would blame firewalls.
pub fn note_outdated_address(checks: &mut Vec<Finding>, advertised: IpAddr, seen: IpAddr) {
    const EFFECTS: [Code; 7] = [
        Code::PeersCutOff,
        Code::PeerSuspect,
        Code::PeerUnreachable,
        Code::PeerFlapping,
        Code::PeerGossipBlocked,
        Code::ProbesLost,
        Code::TunnelsFaulty,
    ];
    checks.retain(|check| !check.is_any(&EFFECTS) && !check.is_any(TUNNEL_FAULT));
    checks.push(Finding::fail(
        Condition::AddressOutdated(&advertised.to_string()),
        format!(
            "this node advertises {advertised}, where no peer reaches it; its peers see it at {seen}"
        ),
        format!(
            "if this host's public address has changed, set `advertise` to {seen} and restart the \
             agent; otherwise check the NAT's port forwarding"
        ),
    ));
}

/// A peer that keeps alternating between failed and alive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FlappingPeer {
    /// The peer's name.
    pub name: String,
    /// The peer's advertised address.
    pub address: SocketAddr,
    /// The address of the peer's latest new connection.
    pub source: IpAddr,
    /// How often the peer has returned.
    pub returns: u32,
}

/// Returns the names of the peers that are suspect or failed, or do not answer directly.
pub fn troubled_peers(checks: &[Finding]) -> Vec<String> {
    let troubled = checks.iter().filter(|check| check.is_any(&MOMENTARY));
    troubled.filter_map(|check| check.subject_name().map(str::to_owned)).collect()
}

/// Reports flapping peers, in place of the findings about their momentary state.
pub fn note_flapping(checks: &mut Vec<Finding>, peers: &[FlappingPeer]) {
    for FlappingPeer { name, address, source, returns } in peers {
        checks.retain(|it| !it.is_any(&MOMENTARY) || it.subject_name() != Some(name));
        let effect = if is_mesh_address(address.ip()) { "delays" } else { "blocks" };
        let mut detail = format!(
            "{address} has alternated between failed and alive {returns} times, which {effect} \
             cluster-wide changes"
        );
        let hint = if *source == address.ip() {
            format!(
                "check that both hosts reach each other's `advertise` address on TCP and UDP port \
                 {}, and that neither is overloaded; `weft doctor` on `{name}` may show the cause",
                address.port()
            )
        } else {
            detail += &format!("; its connections come from {source}");
            format!(
                "on `{name}`, set `advertise` to {source} and `local_address` to the host's own \
                 address, forward Weft's ports, and restart the agent; or run `weft leave` there"
            )
        };
        checks.push(Finding::fail(Condition::PeerFlapping(name), detail, hint));
    }
}

/// Replaces the hints about the gossip port for the peers whose gossip runs inside WireGuard.
pub fn note_mesh_pairs(checks: &mut [Finding], members: &[MemberResource], forget: &str) {
    let Some(own) = members.iter().find(|member| member.this) else { return };
    let is_paired = |peer: &&MemberResource| is_mesh_pair(own.address.ip(), peer.address.ip());
    for peer in members.iter().filter(is_paired).filter(|peer| !peer.state.is_gone()) {
        let moved = if is_mesh_address(peer.address.ip()) {
            ""
        } else {
            "; if all public addresses have changed, run \
             `ssh NEW_ADDRESS weft invite | weft join NEW_ADDRESS` here"
        };
        let hint = format!(
            "check that host's agent and internet connection; gossip with it needs a WireGuard \
             path, which `weft members` shows{moved}"
        );
        for check in checks.iter_mut().filter(|it| it.subject_name() == Some(&peer.name)) {
            if check.is_any(&[Code::PeerUnreachable]) {
                check.hint = Some(format!("{hint}; {forget}"));
            } else if check.is_any(&[Code::PeerFlapping, Code::PeerGossipBlocked]) {
                check.hint = Some(hint.clone());
            }
        }
    }
}

/// Returns the live node that has the same name and address as the failed node `old`. This happens
/// when a host loses its state and joins again as a new node.
fn replacement<'a>(
    old: &MemberResource,
    members: &'a [MemberResource],
) -> Option<&'a MemberResource> {
    members.iter().find(|new| {
        old.state == MemberState::Failed
            && new.state.is_live()
            && (&new.name, new.address) == (&old.name, old.address)
    })
}

/// Explains why a peer is marked as failed, using the member list and recent handshakes with other
/// clusters.
pub(super) fn failed_peer(
    peer: &MemberResource,
    members: &[MemberResource],
    foreign: &[ForeignHost],
    unsupported: &[NodeId],
    forget: &str,
) -> Finding {
    let (address, id) = (peer.address, peer.id.short());
    if let Some(new) = replacement(peer, members) {
        return Finding::fail(
            Condition::PeerReplaced(&peer.name),
            format!("node {id} is unreachable: node {} replaced it at {address}", new.id.short()),
            format!("{forget} to release the old node's addresses and endpoint names"),
        );
    }
    if foreign.iter().any(|host| host.address == address.ip()) {
        return Finding::fail(
            Condition::PeerInOtherCluster(&peer.name),
            format!("the agent at {address} is in another cluster"),
            format!(
                "if that host was reinstalled with `init = true`, remove that setting and run \
                 `weft leave` and `weft join` on it; then, {forget}"
            ),
        );
    }
    if unsupported.contains(&peer.id) {
        return Finding::fail(
            Condition::PeerReleaseUnsupported(&peer.name),
            format!("{address} last ran {UNSUPPORTED}, which this release refuses"),
            format!("upgrade that node {UPGRADE_PATH}; or stop its agent and containers; {forget}"),
        );
    }
    let (detail, hint) = (format!("{address} is unreachable"), super::reach_hint(address, forget));
    let mut finding = Finding::fail(Condition::PeerUnreachable(&peer.name), detail, hint);
    finding.arguments.address = Some(address);
    finding
}

/// Replaces the findings about the unreachable peers that this node refuses. `refused` has their
/// names and the reasons.
pub fn explain_refusals(checks: &mut [Finding], refused: &[(String, &str)]) {
    for check in checks.iter_mut().filter(|it| it.is_any(&[Code::PeerUnreachable])) {
        if let Some((name, reason)) = refused.iter().find(|it| check.subject_name() == Some(&it.0))
        {
            let detail =
                format!("`{name}` runs an older release, and gets the refusal \"{reason}\"");
            let hint = format!("upgrade Weft on `{name}`; it then returns by itself");
            *check = Finding::fail(Condition::PeerReleaseUnsupported(name), detail, hint);
        }
    }
}

/// Adds to the hints about failed peers that the hosts named in `silent` still answer probes.
pub fn note_silent_agents(checks: &mut [Finding], silent: &[String]) {
    for check in checks {
        let is_silent = silent.iter().any(|name| check.subject_name() == Some(name));
        let note = if check.is_any(&[Code::PeerUnreachable]) && is_silent {
            "; the host still answers tunnel probes, so its agent may be stopped or frozen"
        } else if check.is_any(&[Code::PeersCutOff]) && !silent.is_empty() {
            "; other hosts still answer tunnel probes, so their agents may be stopped or frozen"
        } else {
            continue;
        };
        check.hint.get_or_insert_default().push_str(note);
    }
}

/// Reports the capacity that failed nodes hold.
pub fn failed_nodes(failed: &FailedNodes) -> Option<Finding> {
    Some(Finding::warn(Condition::CapacityHeld, failed.details()?, failed.remedy()))
}

/// Reports other clusters that connect to this node.
///
/// Such connections can be harmless, because a cluster keeps contacting its former hosts. They
/// cause a warning only if this node has no peers, which suggests that it created a second cluster
/// by mistake.
pub fn other_clusters(foreign: &[ForeignHost], members: &[MemberResource]) -> Vec<Finding> {
    let mut clusters: SortedMap<ClusterId, Vec<String>> = SortedMap::new();
    for host in foreign {
        if let Some(cluster) = host.cluster {
            clusters.entry(cluster).or_default().push(host.address.to_string());
        }
    }
    let describe = |(cluster, hosts): (ClusterId, Vec<String>)| {
        let detail =
            format!("another cluster, {cluster}, contacts this node from {}", hosts.join(", "));
        if members.len() > 1 {
            return Finding::ok(Condition::OtherClusterSeen, detail);
        }
        let hint = "a host reinstalled with `init = true` creates a second cluster; to return to \
             the original cluster, remove that setting, then run `weft leave` and `weft join \
             ADDR`";
        Finding::warn(Condition::OtherClusterSuspected, detail, hint)
    };
    clusters.into_iter().map(describe).collect()
}

/// Reports a contact from the other side of a permanent split, unless that host has since rejoined.
pub fn second_cluster(
    from: SocketAddr,
    age: Duration,
    members: &[MemberResource],
) -> Option<Finding> {
    let has_rejoined = members.iter().any(|one| one.address == from && one.state.is_live());
    (age < SECOND_CLUSTER_RETENTION && !has_rejoined).then(|| {
        Finding::fail(
            Condition::ClusterSplit,
            format!(
                "a second cluster has this cluster's ID and includes {from}: the two have removed \
                 each other's nodes, and can assign the same addresses"
            ),
            "on each node of one cluster, run `weft leave --force`, then `weft join` with an \
             invitation from the other cluster",
        )
    })
}

/// Reports a live peer that does not answer this node on the gossip port.
pub fn indirect_peer(name: &str, address: SocketAddr, blocked: BlockedProtocols) -> Finding {
    let (ip, port, protocols) = (address.ip(), address.port(), blocked.names());
    let mut finding = Finding::fail(
        Condition::PeerGossipBlocked(name),
        format!(
            "{ip} is listed as alive, but this node cannot reach it directly on {protocols} port \
             {port}; {GOSSIP_EFFECT}"
        ),
        format!(
            "if its agent is running, allow TCP and UDP port {port} between the two hosts in both \
             directions; hosts behind the same NAT need hairpinning"
        ),
    );
    finding.arguments.address = Some(address);
    finding.arguments.blocked = Some(blocked);
    finding
}

pub(super) fn duplicate_names(members: &[MemberResource]) -> Vec<Finding> {
    let mut by_name: SortedMap<&str, Vec<String>> = SortedMap::new();
    for member in members.iter().filter(|member| member.state.is_live()) {
        let node = format!("{} at {}", member.id.short(), member.address);
        by_name.entry(&member.name).or_default().push(node);
    }
    let describe = |(name, nodes): (&str, Vec<String>)| {
        Finding::warn(
            Condition::PeerNameDuplicate(name),
            format!("{} nodes have this name", nodes.len()),
            "give each host its own hostname or `name`, and restart its agent",
        )
        .with_specifics(&nodes.join(", "))
    };
    by_name.into_iter().filter(|(_, nodes)| nodes.len() > 1).map(describe).collect()
}

/// Reports a `weft evict` that did not finish. No node can join until the command is repeated.
pub fn unfinished_eviction(evicted: &BTreeSet<NodeId>) -> Finding {
    let ids: Vec<String> = evicted.iter().map(|node| node.short()).collect();
    Finding::warn(
        Condition::EvictionUnfinished,
        "an eviction is not finished, so no node can join",
        format!("run `weft evict {}` to finish it", ids.join(" ")),
    )
}
