//! Describes the WireGuard paths to peers (ADR 102 and 105). A relayed or narrow path is healthy.

use std::net::IpAddr;

use weft_agent_client::failed_nodes::abridged;
use weft_agent_client::views::{
    Condition, Finding, HopKind, PathKind, PathReason, PathView, Severity, TraceCode, TraceFinding,
};
use weft_api::control::{HopState, MemberState};
use weft_api::{Definition, NodeId};
use weft_node::paths::{Obstacle, PathStatus, Selected};
use weft_node::{State, tunnel_ends};
use weft_planner::mtu;

use super::encryption::no_keys;

/// The least MTU of an IPv6 link, in bytes (RFC 8200).
const IPV6_MTU_MIN: u32 = 1280;

/// Lists the paths to the members that form a mesh pair with this node.
pub fn all(state: &State) -> Vec<PathView> {
    state.members().filter_map(|member| of(state, member.id)).collect()
}

/// Returns the path to a member, if it forms a mesh pair with this node.
pub fn of(state: &State, peer: NodeId) -> Option<PathView> {
    view(state, peer, state.peers().mesh_path(peer)?)
}

/// Returns the largest packet that a container can expect to reach a peer through WireGuard, if the
/// path was measured.
pub fn container_mtu(state: &State, peer: NodeId, status: &PathStatus) -> Option<u32> {
    let path = view(state, peer, status)?;
    path.mtu_needed.or(path.mtu)
}

fn view(state: &State, peer: NodeId, status: &PathStatus) -> Option<PathView> {
    let member = state.member(peer).filter(|member| !member.state.is_gone())?;
    let (kind, endpoint, relay) = match status.selected {
        Selected::Direct(endpoint) => (PathKind::Direct, endpoint, None),
        Selected::Relay(relay) => (PathKind::Relay, None, Some(state.member_name(relay))),
        Selected::Pending => (PathKind::Pending, None, None),
        Selected::Unreachable => (PathKind::None, None, None),
    };
    let (reason, detail) = status
        .obstacle
        .map(|it| explain(it, status, [&state.member_name(state.id()), &member.name]))
        .unzip();
    let encrypted = state.definitions().filter(|network| network.is_encrypted());
    Some(PathView {
        node: peer,
        kind,
        endpoint,
        relay,
        mtu: inner_mtu(member.addr.ip(), status),
        mtu_needed: mtu_needed(member.addr.ip(), status, encrypted),
        reason,
        detail,
        relays: status.relays.iter().map(|relay| state.member_name(*relay)).collect(),
    })
}

fn inner_mtu(peer: IpAddr, status: &PathStatus) -> Option<u32> {
    Some(status.mtu?.saturating_sub(mtu::overhead(peer, false)))
}

/// The kernel fragments VXLAN packets only over IPv4. Over IPv6, neither the tunnel's MTU nor that
/// of containers' IPv6 packets can fall below IPv6's minimum.
fn mtu_needed<'a>(
    peer: IpAddr,
    status: &PathStatus,
    mut networks: impl Iterator<Item = &'a Definition>,
) -> Option<u32> {
    let mtu = inner_mtu(peer, status).filter(|mtu| peer.is_ipv6() && *mtu < IPV6_MTU_MIN)?;
    let has_ipv6 = networks.any(|network| network.subnets.iter().any(|it| it.pool.is_ipv6()));
    let needed = if has_ipv6 { IPV6_MTU_MIN } else { IPV6_MTU_MIN - mtu::ENCAPSULATION_V6 };
    (mtu < needed).then_some(needed)
}

fn explain(
    obstacle: Obstacle,
    status: &PathStatus,
    [own, peer]: [&str; 2],
) -> (PathReason, String) {
    let candidates = Vec::from_iter(status.candidates.iter().map(ToString::to_string));
    match obstacle {
        Obstacle::Searching if candidates.is_empty() => {
            (PathReason::Searching, "still searching for an address".to_owned())
        }
        Obstacle::Searching => {
            (PathReason::Searching, format!("still trying {}", abridged(&candidates)))
        }
        Obstacle::NoCandidate => {
            (PathReason::NoAddress, format!("`{peer}` has no address that `{own}` can send to"))
        }
        Obstacle::OwnNat => {
            (PathReason::SymmetricNat, format!("`{own}` is behind a symmetric NAT"))
        }
        Obstacle::PeerNat => {
            (PathReason::PeerSymmetricNat, format!("`{peer}` is behind a symmetric NAT"))
        }
        Obstacle::NoReply => {
            (PathReason::NoReply, format!("no reply from {}", abridged(&candidates)))
        }
        Obstacle::Unstable => {
            (PathReason::Unstable, "the direct path has failed recently".to_owned())
        }
    }
}

/// Describes a path that carries traffic, as the end of a sentence about it.
pub fn describe(path: &PathView) -> String {
    let mtu = path.mtu.map(|mtu| format!(", with MTU {mtu}")).unwrap_or_default();
    match (&path.relay, path.endpoint) {
        (Some(relay), _) => {
            let detail = path.detail.as_deref().unwrap_or_default();
            format!("is relayed by `{relay}`{mtu} (not direct: {detail})")
        }
        (None, Some(endpoint)) => format!("is direct to {endpoint}{mtu}"),
        (None, None) => format!("is direct{mtu}"),
    }
}

/// Returns why no path to `peer` works, and the remedy.
pub fn no_path(peer: &str, path: &PathView) -> (String, String) {
    let direct = path.detail.as_deref().unwrap_or_default();
    let relays = Vec::from_iter(path.relays.iter().map(|relay| format!("`{relay}`")));
    let relayed = if relays.is_empty() {
        "no other member is a relay".to_owned()
    } else {
        format!("no reply through {}", abridged(&relays))
    };
    let hint = format!(
        "check that `{peer}` is up, and that both hosts can send to WireGuard's UDP port on one \
         public member; or forward that port to either host, and list it in `endpoints`"
    );
    (format!("no path works; direct: {direct}; relayed: {relayed}"), hint)
}

fn too_narrow(peer: &str, path: &PathView, needed: u32) -> Finding {
    let detail = format!(
        "{}; larger packets are lost, because a cluster with IPv6 addresses needs MTU {needed}",
        describe(path)
    );
    let hint = if path.kind == PathKind::Relay {
        "a direct path carries 64 bytes more: forward WireGuard's UDP port to either host, and \
         list it in `endpoints`; or raise the MTU of the hosts' links"
    } else {
        "raise the MTU of the links between the hosts, or let them pass fragments"
    };
    Finding::fail(Condition::PathMtuTooSmall(peer), detail, hint)
}

/// Why a narrow path between direct nodes loses packets, although its route has the measured MTU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shortfall {
    /// The peer runs release 0.6.0, which sets no such route.
    EarlierRelease,
    /// A tunnel over IPv6 needs this MTU.
    BelowMinimum(u32),
    /// A tunnel over IPv6 loses the packets that cause no ICMP error, such as fragments.
    Fragments,
}

/// Returns why a direct pair's path would lose packets of these encrypted networks.
pub fn shortfall<'a>(
    state: &State,
    peer: NodeId,
    status: &PathStatus,
    networks: impl Iterator<Item = &'a Definition>,
) -> Option<Shortfall> {
    let address = state.member(peer)?.addr.ip();
    let mtu = inner_mtu(address, status).filter(|_| status.is_narrow)?;
    let larger = Vec::from_iter(networks.filter(|it| it.mtu.is_none_or(|own| own > mtu)));
    if larger.is_empty() {
        None
    } else if let Some(needed) = mtu_needed(address, status, larger.into_iter()) {
        Some(Shortfall::BelowMinimum(needed))
    } else if !tunnel_ends::measures_paths(state, peer) {
        Some(Shortfall::EarlierRelease)
    } else {
        address.is_ipv6().then_some(Shortfall::Fragments)
    }
}

/// Reports the test of a direct pair's path. `measured` is `None` if no large packet has passed.
pub fn direct_check(state: &State, peer: NodeId, measured: Option<&PathStatus>) -> Option<Finding> {
    let name = &state.member(peer)?.name;
    let Some(status) = measured else {
        return Some(no_keys(name, tunnel_ends::published_port(state, peer)?));
    };
    let (path, condition) = (view(state, peer, status)?, Condition::PathMtuTooSmall(name));
    let (description, mtu) = (describe(&path), path.mtu?);
    let encrypted = state.definitions().filter(|network| network.is_encrypted());
    Some(match shortfall(state, peer, status, encrypted) {
        None => Finding::ok(Condition::PathWorks(name), description),
        Some(Shortfall::BelowMinimum(needed)) => too_narrow(name, &path, needed),
        Some(Shortfall::EarlierRelease) => Finding::fail(
            condition,
            format!("{description}; the peer's larger packets are lost, because it runs 0.6.0"),
            format!("upgrade `{name}`"),
        ),
        Some(Shortfall::Fragments) => Finding::warn(
            condition,
            format!("{description}; over IPv6, larger multicast packets and fragments are lost"),
            format!(
                "raise the MTU of the links between the hosts, or use networks with `--mtu {mtu}`"
            ),
        ),
    })
}

/// Reports each mesh pair without a usable path, and lists the other mesh pairs' paths.
pub fn checks(state: &State) -> Vec<Finding> {
    let check = |path: &PathView| {
        let member = state.member(path.node)?;
        Some(match path.kind {
            PathKind::Pending => return None,
            PathKind::Direct | PathKind::Relay => match path.mtu_needed {
                None => Finding::ok(Condition::PathWorks(&member.name), describe(path)),
                Some(needed) => too_narrow(&member.name, path, needed),
            },
            PathKind::None => {
                let (detail, hint) = no_path(&member.name, path);
                // A failed member is probably switched off, which another check reports.
                let new =
                    if member.state == MemberState::Failed { Finding::warn } else { Finding::fail };
                new(Condition::PathMissing(&member.name), detail, hint)
            }
        })
    };
    all(state).iter().filter_map(check).collect()
}

/// Replaces a trace's finding about the WireGuard handshake with the path to `peer`.
pub fn note_in_trace(hops: &mut [TraceFinding], peer: &str, path: &PathView) {
    let Some(hop) = hops.iter_mut().find(|hop| hop.hop == HopKind::Encryption) else { return };
    let description = format!("the path to `{peer}` {}", describe(path));
    let (code, state, detail, hint) = match path.kind {
        PathKind::Direct => (TraceCode::PathDirect, HopState::Ok, description, None),
        PathKind::Relay => (TraceCode::PathRelayed, HopState::Ok, description, None),
        PathKind::None | PathKind::Pending => {
            let (detail, hint) = no_path(peer, path);
            (TraceCode::PathMissing, HopState::Fault, format!("to `{peer}`, {detail}"), Some(hint))
        }
    };
    // A path can answer while the relay device has no session, and the reverse for a moment.
    if hop.state == state || path.kind == PathKind::None {
        (hop.code, hop.state, hop.detail, hop.hint) = (code, state, detail, hint);
    }
}

/// Returns the event for a pair whose path changes from `before` to `status`, if it needs one.
pub fn event(
    state: &State,
    peer: NodeId,
    before: Option<Selected>,
    status: &PathStatus,
) -> Option<(Severity, String)> {
    let path = view(state, peer, status).filter(|_| before != Some(status.selected))?;
    match path.kind {
        PathKind::Pending => None,
        PathKind::Direct | PathKind::Relay => Some((Severity::Info, describe(&path))),
        PathKind::None => {
            let (detail, _) = no_path(&state.member_name(peer), &path);
            Some((Severity::Warning, format!("is down: {detail}")))
        }
    }
}
