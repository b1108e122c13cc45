//! A node's tunnel record: its ports, its WireGuard key, and what else it declares about itself.
//!
//! The record consists of bincode fields, followed by a JSON [`Extension`]. Each release has
//! appended fields, so the stored record of a failed node can end after any of them.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use weft_api::{Boot, NodeId};
use weft_networkdb::quorum::Rank;
use weft_networkdb::{Join, JoinError, Joined, RecordKind, Snapshot};

use super::{ENDPOINTS_MAX, Endpoint, RecordWrite, Records, Writes};
use crate::codec;

/// The size of an encoded record, in bytes.
const RECORD_BYTES_MAX: usize = 1024;
/// The largest size of the versions, ports, key and boot in a record, in bytes.
const FIXED_BYTES_MAX: usize = 74;
/// Release 0.6.0 uses a feature only while all members announce its name here.
const CAPABILITIES: [&str; 12] = [
    "archive",
    "added_docker_flag",
    "encryption_default",
    "engine_status",
    "kernel_probe_replies",
    "live_encryption",
    "mesh",
    "port_ranges",
    "project_names",
    "project_policies",
    "single_services",
    "vote_ranks",
];

/// The first part of a record, which decides between two versions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Head {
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

/// A node's statement of how long it will last, and of the evidence on which it may be removed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Declaration {
    /// The node is disposable, and may be removed once it has been failed for this long.
    pub forget_after_seconds: Option<u32>,
    /// Identifies the host in its Swarm, in at most 512 bytes.
    pub swarm: Option<String>,
    /// Encoded as a later part of the record, after the boot.
    #[serde(skip)]
    pub engine: EngineStatus,
}

/// The place of a host's Docker Engine among the cluster's Swarms (ADR 78).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineStatus {
    /// `None` until the agent has read it.
    pub role: Option<EngineRole>,
    /// The id of the Swarm that the engine has left, unless that Swarm has gone on without it.
    pub previous_swarm: Option<String>,
}

/// A Docker Engine's role in a Swarm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum EngineRole {
    /// The engine is in no Swarm.
    Standalone,
    /// The engine is a worker.
    Worker,
    /// The engine is a manager, with or without a quorum.
    Manager,
}

impl Declaration {
    pub(crate) fn forget_after(&self) -> Option<Duration> {
        self.forget_after_seconds.map(|seconds| Duration::from_secs(seconds.into()))
    }

    pub(crate) const fn rank(&self) -> Rank {
        match (self.forget_after_seconds, matches!(self.engine.role, Some(EngineRole::Manager))) {
            (Some(_), false) => Rank::Disposable,
            (Some(_), true) => Rank::DisposableManager,
            (None, false) => Rank::Permanent,
            (None, true) => Rank::PermanentManager,
        }
    }
}

/// What a node's peers need to know about its paths.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Announcement {
    /// The MTU of the node's `wg0`, in bytes. Its containers drop what does not fit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u32>,
    /// The members that relay for this mesh node, in addition to the common relays.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub relays: Vec<NodeId>,
}

impl Announcement {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// The JSON object at the end of a record, which takes all later fields. Readers ignore unknown
/// keys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Extension {
    capabilities: Vec<String>,
    /// The minor version of the writer's release. Release 0.6.0 writes none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) release: Option<u16>,
    /// The short ids of the members whose nodes the writer's Swarm reports as down.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) swarm_nodes_down: Vec<String>,
    /// Where the writer can be reached, besides its advertised address (ADR 101).
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) endpoints: Vec<Endpoint>,
    /// The writer does not relay for mesh pairs.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) no_relay: bool,
    /// Empty until the writer has had a WireGuard device. Release 0.6.0 writes it only while the
    /// cluster has a mesh node.
    #[serde(skip_serializing_if = "Announcement::is_empty")]
    pub(crate) paths: Announcement,
}

impl Extension {
    /// The minor version of this release.
    pub(crate) const RELEASE: u16 = 7;

    /// Returns an extension that only identifies this release.
    pub(crate) fn new() -> Self {
        let capabilities = CAPABILITIES.map(str::to_owned).into();
        Self { capabilities, release: Some(Self::RELEASE), ..Self::default() }
    }

    fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("all keys are text")
    }

    /// Removes the ends of the lists until the extension fits into `room` bytes, and returns them.
    fn split_off(&mut self, room: usize) -> TunnelOverflow {
        let mut rest = TunnelOverflow::default();
        while self.encode().len() > room {
            if self.swarm_nodes_down.len() <= SWARM_NODES_FIRST
                && let Some(endpoint) = self.endpoints.pop()
            {
                rest.endpoints.insert(0, endpoint);
            } else if let Some(node) = self.swarm_nodes_down.pop() {
                rest.swarm_nodes_down.insert(0, node);
            } else {
                break;
            }
        }
        rest
    }
}

/// The number of a Swarm's failed nodes that get their room before the endpoints do.
const SWARM_NODES_FIRST: usize = 32;

/// The ends of an [`Extension`]'s lists, for which the tunnel record has no room.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TunnelOverflow {
    /// The version of the tunnel record that this continues.
    version: u64,
    swarm_nodes_down: Vec<String>,
    endpoints: Vec<Endpoint>,
}

/// A decoded tunnel record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TunnelRecord {
    version: u64,
    /// The UDP port of VXLAN.
    pub port: u16,
    /// The WireGuard key and port.
    pub encrypted: Option<EncryptedEnd>,
    /// How long the node will last.
    pub declaration: Option<Declaration>,
    /// The agent's run that wrote the record.
    pub boot: Option<Boot>,
    /// `None` if a release before 0.6.0 wrote the record.
    pub extension: Option<Extension>,
}

impl TunnelRecord {
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        fn next<T: serde::de::DeserializeOwned>(rest: &mut &[u8]) -> Option<T> {
            let decoded = codec::decode_prefix::<RECORD_BYTES_MAX, T>(std::mem::take(rest));
            let (value, following) = decoded.ok()?;
            *rest = following;
            Some(value)
        }
        let mut rest = bytes;
        let Head { version, port } = next(&mut rest)?;
        let (encrypted, declaration) = (next(&mut rest), next::<Declaration>(&mut rest));
        let (boot, engine) = next::<(Boot, EngineStatus)>(&mut rest).unzip();
        let declaration =
            declaration.map(|it| Declaration { engine: engine.unwrap_or_default(), ..it });
        // A malformed extension counts as empty.
        let extension =
            (!rest.is_empty()).then(|| serde_json::from_slice(rest).unwrap_or_default());
        Some(Self { version, port, encrypted, declaration, boot, extension })
    }
}

impl Records {
    /// Returns a node's last tunnel record.
    pub fn tunnel(&self, node: NodeId) -> Option<&TunnelRecord> {
        self.tunnels.get(&node).map(AsRef::as_ref)
    }

    /// Returns the declaration in a node's last tunnel record.
    pub fn declaration(&self, node: NodeId) -> Option<&Declaration> {
        self.tunnel(node)?.declaration.as_ref()
    }

    pub(crate) fn encrypted_end(&self, node: NodeId) -> Option<EncryptedEnd> {
        self.tunnel(node)?.encrypted
    }

    pub(crate) fn extension(&self, node: NodeId) -> Option<&Extension> {
        self.tunnel(node)?.extension.as_ref()
    }

    fn overflow(&self, node: NodeId) -> Option<&TunnelOverflow> {
        let version = self.tunnel(node)?.version;
        self.tunnel_overflow.get(&node).filter(|it| it.version == version)
    }

    /// The overflow does not end with its node by itself, because release 0.6.0 would keep it.
    pub(crate) fn remove_overflow_of_departed(&self, cluster: &Snapshot) -> Writes {
        let nodes = self.tunnel_overflow.iter(cluster).map(|(node, _)| node);
        let gone = nodes.filter(|node| cluster.standing(**node).is_some_and(|it| it.is_gone()));
        gone.map(|node| self.tunnel_overflow.put(node, None)).collect()
    }

    /// Returns the valid endpoints that a node has published.
    pub(crate) fn mesh_endpoints(&self, node: NodeId) -> Vec<Endpoint> {
        let first = self.extension(node).into_iter().flat_map(|it| &it.endpoints);
        let rest = self.overflow(node).into_iter().flat_map(|it| &it.endpoints);
        first.chain(rest).filter(|it| it.is_valid()).take(ENDPOINTS_MAX).cloned().collect()
    }

    /// Returns what path selection has published on a node.
    pub(crate) fn announced_paths(&self, node: NodeId) -> Announcement {
        self.extension(node).map(|it| it.paths.clone()).unwrap_or_default()
    }

    /// Returns the short ids of the members that a node reports as down in its Swarm. The report
    /// survives the node's restart, and ends when its engine is no longer a manager.
    pub fn swarm_nodes_down(&self, node: NodeId) -> Vec<String> {
        if self.declaration(node).is_none_or(|it| it.engine.role != Some(EngineRole::Manager)) {
            return Vec::new();
        }
        let first = self.extension(node).into_iter().flat_map(|it| &it.swarm_nodes_down);
        let rest = self.overflow(node).into_iter().flat_map(|it| &it.swarm_nodes_down);
        first.chain(rest).cloned().collect()
    }

    /// Returns the writes that give a node's tunnel record these fields, unless it has them.
    pub(crate) fn update_tunnel(
        &self,
        (node, boot): (NodeId, Boot),
        (port, end): (u16, EncryptedEnd),
        declaration: &Declaration,
        mut extension: Extension,
    ) -> Writes {
        let declared_bytes = codec::encode(&(declaration, &declaration.engine)).len();
        let room = RECORD_BYTES_MAX.saturating_sub(FIXED_BYTES_MAX + declared_bytes);
        let (mut overflow, current) = (extension.split_off(room), self.tunnel(node));
        let has_overflow = overflow != TunnelOverflow::default();
        overflow.version = current.map_or(0, |it| it.version);
        let is_known = current.is_some_and(|it| {
            (it.port, it.boot) == (port, Some(boot))
                && it.encrypted.is_some_and(|old| (old.key, old.port) == (end.key, end.port))
                && it.declaration.as_ref() == Some(declaration)
                && it.extension.as_ref() == Some(&extension)
        });
        if is_known && self.overflow(node) == has_overflow.then_some(&overflow) {
            return Writes::new();
        }
        overflow.version += 1;
        let head = Head { version: overflow.version, port };
        let fields = codec::encode(&(head, end, declaration, boot, &declaration.engine));
        let (subject, state) = (node.as_bytes().to_vec(), [fields, extension.encode()].concat());
        let mut writes = vec![RecordWrite::of_state(RecordKind::TUNNEL_END, subject, state)];
        writes.extend(self.tunnel_overflow.update(&node, has_overflow.then_some(&overflow)));
        writes
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct TunnelJoin;

impl Join for TunnelJoin {
    /// Selects the newer of two versions of a record. Its bytes are stored without re-encoding, to
    /// preserve fields that later releases add.
    fn join(&self, current: Option<&[u8]>, incoming: &[u8]) -> Result<Joined, JoinError> {
        let new = (Some(head(incoming)?), Some(incoming));
        let newer = new > (current.map(head).transpose()?, current);
        Ok(if newer { Joined::Changed(incoming.to_vec()) } else { Joined::Unchanged })
    }
}

fn head(bytes: &[u8]) -> Result<Head, JoinError> {
    if bytes.len() > RECORD_BYTES_MAX {
        return Err(JoinError(format!("tunnel end: {} bytes", bytes.len())));
    }
    codec::decode::<RECORD_BYTES_MAX, _>(bytes)
        .map_err(|error| JoinError(format!("tunnel end: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(version: u64, port: u16, more: &[u8]) -> Vec<u8> {
        [&codec::encode(&Head { version, port }), more].concat()
    }

    #[test]
    fn newest_port_wins_and_unknown_fields_are_preserved() {
        let (old, new) = (record(1, 4790, &[]), record(2, 4789, b"more"));
        let join = |a: Option<&[u8]>, b: &[u8]| TunnelJoin.join(a, b).unwrap();
        assert_eq!(join(Some(&old), &new), Joined::Changed(new.clone()));
        assert_eq!(join(Some(&new), &old), Joined::Unchanged);
        assert_eq!(join(Some(&new), &new), Joined::Unchanged);
        assert_eq!(join(None, &old), Joined::Changed(old.clone()));
        assert!(TunnelJoin.join(None, &[]).is_err());
        assert!(TunnelJoin.join(None, &[0; RECORD_BYTES_MAX + 1]).is_err());
    }

    #[test]
    fn a_record_can_end_after_each_release_s_last_field() {
        let end = EncryptedEnd { key: [7; 32], port: 51820, published_at: 9 };
        let boot = Boot { counter: 3, nonce: 5 };
        let engine = EngineStatus { role: Some(EngineRole::Worker), previous_swarm: None };
        let parts = [
            record(1, 4789, &[]),
            codec::encode(&end),
            codec::encode(&(Some(60_u32), Some("a/b"))),
            codec::encode(&(boot, &engine)),
            br#"{"future":[{"key":1}],"no_relay":true}"#.to_vec(),
        ];
        let [first, second, third, fourth, fifth] =
            [1, 2, 3, 4, 5].map(|count| TunnelRecord::decode(&parts[..count].concat()).unwrap());
        assert_eq!((first.port, first.encrypted), (4789, None));
        assert_eq!((second.encrypted, second.declaration), (Some(end), None));
        assert_eq!((third.declaration.unwrap().forget_after_seconds, third.boot), (Some(60), None));
        assert_eq!((fourth.boot, fourth.extension), (Some(boot), None));
        assert_eq!(fourth.declaration.unwrap().engine, engine);
        assert!(fifth.extension.unwrap().no_relay);
    }
}
