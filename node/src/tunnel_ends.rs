//! Cluster-wide records with each host's UDP ports for tunnels, its public key for encrypted
//! tunnels, and its capabilities.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use serde::{Deserialize, Serialize};
use weft_api::mesh::is_mesh_pair;
use weft_api::{Boot, NodeId};
use weft_collections::SortedMap;
use weft_networkdb::{
    Join, JoinError, Joined, Member, MemberState, NetworkDb, RecordError, RecordKind,
};
use weft_planner::wireguard::{Peer, PublicKey, Secret};

use crate::mesh::MeshPeer;
use crate::mesh::endpoints::{ENDPOINTS_MAX, Endpoint};
use crate::paths::Announcement;
use crate::peers::Transport;
use crate::voting::{Declaration, EngineRole, EngineStatus};
use crate::{Effect, Node, capabilities, codec, mesh};

/// The maximum size of a host's encoded tunnel record, in bytes. It leaves room for later releases
/// to add fields.
const RECORD_BYTES_MAX: usize = 1024;
/// The maximum size of the versions, ports, key and boot in a record, in bytes.
const FIXED_BYTES_MAX: usize = 74;
/// The most nodes that a Swarm manager reports as down, so that they fit in its record.
const SWARM_NODES_DOWN_MAX: usize = 32;

/// The first part of a host's tunnel record, which every release can read. Newer releases append
/// the settings for encrypted tunnels.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct TunnelEnd {
    /// Incremented with every change. The newest version wins.
    version: u64,
    port: u16,
}

/// A host's endpoint for encrypted tunnels.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncryptedEnd {
    /// The host's public key.
    pub key: [u8; 32],
    /// The UDP port.
    pub port: u16,
    /// The Lamport time of publication. If two unreachable nodes have the same address, the key of
    /// the node that published later is used for that address.
    pub published_at: u64,
}

/// Merges two versions of a host's tunnel record, by keeping the newer version.
#[derive(Debug, Clone, Copy)]
pub struct TunnelEndJoin;

impl Join for TunnelEndJoin {
    /// Selects the newer of two versions of a record. Its bytes are stored without re-encoding, to
    /// preserve fields that later releases add.
    fn join(&self, current: Option<&[u8]>, incoming: &[u8]) -> Result<Joined, JoinError> {
        let new = (Some(decode(incoming)?), Some(incoming));
        let newer = new > (current.map(decode).transpose()?, current);
        Ok(if newer { Joined::Changed(incoming.to_vec()) } else { Joined::Unchanged })
    }
}

fn decode(bytes: &[u8]) -> Result<TunnelEnd, JoinError> {
    if bytes.len() > RECORD_BYTES_MAX {
        return Err(JoinError(format!("tunnel end: {} bytes", bytes.len())));
    }
    codec::decode::<RECORD_BYTES_MAX, _>(bytes)
        .map_err(|error| JoinError(format!("tunnel end: {error}")))
}

/// Decodes a host's WireGuard key and port, which follow the `TunnelEnd` fields in its tunnel
/// record. Returns `None` if an older release wrote the record without them.
fn encrypted(bytes: &[u8]) -> Option<EncryptedEnd> {
    let whole = codec::decode::<RECORD_BYTES_MAX, (TunnelEnd, EncryptedEnd)>(bytes);
    whole.ok().map(|(_, encrypted)| encrypted)
}

/// The positional fields of a record, which end with the writer's boot and
/// [`Declaration::engine`]. The [`Extension`] follows.
type Record = (TunnelEnd, EncryptedEnd, Declaration, Boot, EngineStatus);

/// The JSON object at the end of a record, which takes all later fields. Readers ignore unknown
/// keys.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Extension {
    pub(crate) capabilities: Vec<String>,
    /// The short ids of the members whose nodes the writer's Swarm reports as down.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    swarm_nodes_down: Vec<String>,
    /// Where the writer can be reached, besides its advertised address (ADR 101).
    #[serde(skip_serializing_if = "Vec::is_empty")]
    endpoints: Vec<Endpoint>,
    /// The writer does not relay for mesh pairs.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    no_relay: bool,
    /// Empty unless the cluster has a mesh node (ADR 102).
    #[serde(skip_serializing_if = "Announcement::is_empty")]
    paths: Announcement,
}

impl Extension {
    /// A malformed extension counts as empty.
    pub(crate) fn decode(bytes: &[u8]) -> Self {
        serde_json::from_slice(bytes).unwrap_or_default()
    }

    /// Omits the last endpoints if the result would exceed `room` bytes.
    fn encode(mut self, room: usize) -> Vec<u8> {
        loop {
            let bytes = serde_json::to_vec(&self).expect("strings can be encoded");
            if bytes.len() <= room || self.endpoints.pop().is_none() {
                return bytes;
            }
        }
    }
}

/// Returns a node's WireGuard key and port.
pub(crate) fn end_of(db: &NetworkDb, node: NodeId) -> Option<EncryptedEnd> {
    db.record(RecordKind::TUNNEL_END, node.as_bytes()).and_then(encrypted)
}

/// Returns the endpoints and the flag `no_relay` from a node's last record.
pub(crate) fn mesh_fields(db: &NetworkDb, node: NodeId) -> (Vec<Endpoint>, bool) {
    let extension = last_extension(db, node).map(Extension::decode).unwrap_or_default();
    let valid = extension.endpoints.into_iter().filter(Endpoint::is_valid);
    (valid.take(ENDPOINTS_MAX).collect(), extension.no_relay)
}

/// Returns what path selection has published in a node's last record.
pub(crate) fn announced_paths(db: &NetworkDb, node: NodeId) -> Announcement {
    last_extension(db, node).map(Extension::decode).unwrap_or_default().paths
}

/// Returns a node's declaration, or `None` if its record has not arrived or is older than 0.4.0.
pub(crate) fn declared(db: &NetworkDb, node: NodeId) -> Option<Declaration> {
    let bytes = db.record(RecordKind::TUNNEL_END, node.as_bytes())?;
    if let Ok((.., declaration, _, engine)) = codec::decode::<RECORD_BYTES_MAX, Record>(bytes) {
        return Some(Declaration { engine, ..declaration });
    }
    let older = codec::decode::<RECORD_BYTES_MAX, (TunnelEnd, EncryptedEnd, Declaration)>(bytes);
    older.ok().map(|(.., declaration)| declaration)
}

/// Returns the boot in which a node wrote its record, and the record's extension.
fn extended(db: &NetworkDb, node: NodeId) -> Option<(Boot, &[u8])> {
    let bytes = db.record(RecordKind::TUNNEL_END, node.as_bytes())?;
    let ((.., boot, _), extension) =
        codec::decode_prefix::<RECORD_BYTES_MAX, Record>(bytes).ok()?;
    Some((boot, extension))
}

/// Returns the extension of a member's record, if the record names the member's current boot.
pub(crate) fn extension<'a>(db: &'a NetworkDb, member: &Member) -> Option<&'a [u8]> {
    let (boot, extension) = extended(db, member.id)?;
    (boot == member.boot).then_some(extension)
}

/// Like [`extension`], but also for a record of an earlier boot.
pub(crate) fn last_extension(db: &NetworkDb, node: NodeId) -> Option<&[u8]> {
    extended(db, node).map(|(_, extension)| extension)
}

/// Returns the short ids of the members that a node reports as down in its Swarm. The report
/// survives the node's restart, and ends when its engine is no longer a manager.
pub fn swarm_nodes_down(db: &NetworkDb, node: NodeId) -> Vec<String> {
    let is_manager =
        declared(db, node).is_some_and(|it| it.engine.role == Some(EngineRole::Manager));
    let extension = last_extension(db, node).filter(|_| is_manager);
    extension.map(|bytes| Extension::decode(bytes).swarm_nodes_down).unwrap_or_default()
}

/// Publishes the members that this manager's Swarm reports as down. If there are too many, it
/// prefers those with a live agent, because only their tasks still look healthy.
pub fn report_swarm_nodes_down(node: &mut Node, down: &[NodeId], now: Instant) {
    let (live, others): (Vec<NodeId>, Vec<NodeId>) =
        down.iter().partition(|id| node.peers().state(**id, None).has_live_agent());
    let down = live.iter().chain(&others).take(SWARM_NODES_DOWN_MAX).map(NodeId::short).collect();
    if std::mem::replace(&mut node.swarm_nodes_down, down) != node.swarm_nodes_down
        && let Err(error) = republish(node, now)
    {
        let alarm = format!("cannot publish the Swarm nodes that are down: {error}");
        node.outputs.push_back(Effect::Alarm(alarm));
    }
}

/// Updates the declaration in this host's record, if the host has published one.
pub(crate) fn republish(node: &mut Node, now: Instant) -> Result<(), RecordError> {
    let bytes = node.db().record(RecordKind::TUNNEL_END, node.id().as_bytes()).unwrap_or_default();
    let Some((plain, end)) = decode(bytes).ok().zip(encrypted(bytes)) else { return Ok(()) };
    publish(node, plain.port, (end.key, end.port), now)
}

/// Publishes this host's tunnel ports, key and capabilities, once in each boot and whenever they
/// change.
///
/// # Errors
/// The replicated database refused the record.
pub fn publish(
    node: &mut Node,
    port: u16,
    (key, encrypted_port): ([u8; 32], u16),
    now: Instant,
) -> Result<(), RecordError> {
    let subject = node.id().as_bytes().to_vec();
    let current = node.db().record(RecordKind::TUNNEL_END, &subject);
    let declaration = node.voting.declaration.clone();
    let boot = node.db().member(node.id()).map(|own| own.boot).unwrap_or_default();
    let (endpoints, no_relay) = mesh::published(node);
    let extension = Extension {
        capabilities: capabilities::announcement(),
        swarm_nodes_down: node.swarm_nodes_down.clone(),
        endpoints,
        no_relay,
        paths: if mesh::is_active(node) {
            node.mesh.announcement.clone()
        } else {
            Announcement::default()
        },
    };
    let declared_bytes = codec::encode(&(&declaration, &declaration.engine)).len();
    let announcement =
        extension.encode(RECORD_BYTES_MAX.saturating_sub(FIXED_BYTES_MAX + declared_bytes));
    let is_known = declared(node.db(), node.id()).as_ref() == Some(&declaration)
        && extended(node.db(), node.id()) == Some((boot, announcement.as_slice()))
        && current
            .and_then(encrypted)
            .is_some_and(|known| (known.key, known.port) == (key, encrypted_port));
    let current = current.and_then(|bytes| decode(bytes).ok());
    if is_known && current.is_some_and(|current| current.port == port) {
        return Ok(());
    }
    let version = current.map_or(1, |current| current.version + 1);
    let end = EncryptedEnd { key, port: encrypted_port, published_at: node.db().lamport() };
    let engine = declaration.engine.clone();
    let mut record =
        codec::encode::<Record>(&(TunnelEnd { version, port }, end, declaration, boot, engine));
    record.extend(announcement);
    node.with_db(now, |db| db.put_record(RecordKind::TUNNEL_END, &subject, &record, now))
}

/// Returns the UDP port of each transport that a node has published.
pub(crate) fn ports_of(db: &NetworkDb, node: NodeId) -> Vec<(Transport, u16)> {
    let Some(bytes) = db.record(RecordKind::TUNNEL_END, node.as_bytes()) else { return Vec::new() };
    let vxlan = decode(bytes).ok().map(|end| (Transport::Vxlan, end.port));
    let wireguard = encrypted(bytes).map(|end| (Transport::WireGuard, end.port));
    vxlan.into_iter().chain(wireguard).collect()
}

/// Returns the tunnel port of each host that has published one.
pub fn ports(node: &Node) -> BTreeMap<NodeId, u16> {
    let records = node.db().records(RecordKind::TUNNEL_END);
    records
        .filter_map(|(subject, bytes)| {
            Some((NodeId::from_bytes(subject.try_into().ok()?), decode(bytes).ok()?.port))
        })
        .collect()
}

/// Returns the encrypted tunnel endpoint of each host that has published one.
pub fn encrypted_ends(node: &Node) -> BTreeMap<NodeId, EncryptedEnd> {
    let records = node.db().records(RecordKind::TUNNEL_END);
    let end = |(subject, bytes): (&[u8], &[u8])| {
        Some((NodeId::from_bytes(subject.try_into().ok()?), encrypted(bytes)?))
    };
    records.filter_map(end).collect()
}

/// Returns the members that support encryption and the introduced peers, by public key, for the
/// data path planner.
///
/// A host that lost its disk and rejoined appears as two members with the same address. Only one is
/// returned: alive is preferred to suspect, and suspect to failed. In a tie, the member that
/// published its key later is returned.
pub fn encrypted_peers(node: &Node) -> BTreeMap<PublicKey, Peer> {
    let absence = |state: MemberState| match state {
        MemberState::Alive => Some(0),
        MemberState::Suspect => Some(1),
        MemberState::Failed => Some(2),
        MemberState::Left | MemberState::Forgotten => None,
    };
    let own = node.db().member(node.id()).map(|own| own.addr.ip());
    let preshared = Secret::from_bytes(node.db().key_ring().primary().1.tunnel_secret());
    let mut ends: SortedMap<IpAddr, (u8, EncryptedEnd, SocketAddr)> = SortedMap::new();
    let rank =
        |(absence, end, _): &(u8, EncryptedEnd, SocketAddr)| (*absence, Reverse(end.published_at));
    let is_direct = |ip| own.is_none_or(|own| own != ip && !is_mesh_pair(own, ip));
    for member in node.db().members().filter(|member| is_direct(member.addr.ip())) {
        let end =
            node.db().record(RecordKind::TUNNEL_END, member.id.as_bytes()).and_then(encrypted);
        let path =
            node.peers().get(member.id).and_then(|it| it.selected_path(Transport::WireGuard));
        let (Some(absence), Some(end), Some(path)) = (absence(member.state), end, path) else {
            continue;
        };
        let one = (absence, end, path.endpoint);
        let best = ends.entry(member.addr.ip()).or_insert(one);
        if rank(&one) < rank(best) {
            *best = one;
        }
    }
    let peer = |(vtep, (_, end, endpoint)): (IpAddr, (u8, EncryptedEnd, SocketAddr))| {
        (PublicKey::from_bytes(end.key), Peer { vtep, endpoint, preshared: preshared.clone() })
    };
    let paired =
        mesh::peers(node).into_iter().map(|MeshPeer { node: id, key, address, port, .. }| {
            let endpoint = SocketAddr::new(address, port);
            let preshared = Secret::from_bytes(mesh::preshared_key(node, id));
            (PublicKey::from_bytes(key), Peer { vtep: address, endpoint, preshared })
        });
    // A node that has become a mesh node is introduced before its member record changes.
    ends.into_iter().map(peer).chain(paired).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(version: u64, port: u16, more: &[u8]) -> Vec<u8> {
        let mut bytes = codec::encode(&TunnelEnd { version, port });
        bytes.extend_from_slice(more);
        bytes
    }

    #[test]
    fn release_0_4_reads_the_declaration_in_a_newer_record() {
        let (plain, end) = (
            TunnelEnd { version: 1, port: 4789 },
            EncryptedEnd { key: [7; 32], port: 1, published_at: 9 },
        );
        let declaration = Declaration {
            forget_after_seconds: Some(60),
            swarm: Some("a/b".into()),
            ..Declaration::default()
        };
        let added = EngineStatus::default();
        let newer = codec::encode::<Record>(&(plain, end, declaration, Boot::default(), added));
        let older = codec::encode(&(plain, end, Some(60_u32), Some("a/b")));
        assert_eq!(newer, [older, vec![0; 4]].concat());
    }

    #[test]
    fn newest_port_wins_and_unknown_fields_are_preserved() {
        let (old, new) = (record(1, 4790, &[]), record(2, 4789, b"more"));
        let join = |a: Option<&[u8]>, b: &[u8]| TunnelEndJoin.join(a, b).unwrap();
        assert_eq!(join(Some(&old), &new), Joined::Changed(new.clone()));
        assert_eq!(join(Some(&new), &old), Joined::Unchanged);
        assert_eq!(join(Some(&new), &new), Joined::Unchanged);
        assert_eq!(join(None, &old), Joined::Changed(old.clone()));
        let end = EncryptedEnd { key: [7; 32], port: 51820, published_at: 9 };
        let published_at = codec::encode(&(TunnelEnd { version: 3, port: 4789 }, end));
        assert_eq!((encrypted(&old), encrypted(&published_at)), (None, Some(end)));
        assert_eq!(join(Some(&new), &published_at), Joined::Changed(published_at));
        assert!(TunnelEndJoin.join(None, &[]).is_err());
        assert!(TunnelEndJoin.join(None, &[0; RECORD_BYTES_MAX + 1]).is_err());
    }
}
