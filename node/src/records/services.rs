//! The keys and values of the records about services and projects.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use weft_api::{NetworkId, NodeId};
use weft_names::{NameMode, Project};
use weft_policy::{Binding, LabelHashes, Labels};

use super::key::{BY_NAME, Key};
use crate::service::Scope;

/// The record of a service that labels have created. Other services have none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// Overrides the health check port in the virtual IP's reservation, which cannot change.
    pub port: Option<u16>,
    /// False once a command has taken the service over.
    pub follows_labels: bool,
}

/// The project that a service from the shared mode belongs to.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment {
    /// `None` for the containers outside all projects.
    pub(crate) project: Option<Project>,
}

/// Identifies the declaration of a single service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SingleId {
    pub(crate) network: String,
    pub(crate) service: String,
    pub(crate) scope: Scope,
}

impl Key for SingleId {
    fn encode(&self) -> Vec<u8> {
        format!("{}\0{}", self.network, self.scope.key(&self.service)).into_bytes()
    }

    fn decode(_: NetworkId, bytes: &[u8]) -> Option<Self> {
        let (network, key) = str::from_utf8(bytes).ok()?.split_once('\0')?;
        let (service, scope) = Scope::parse_key(key)?;
        Some(Self { network: network.to_owned(), service: service.to_owned(), scope })
    }
}

/// The state of a declaration. It is never removed, so that an outdated write cannot revive it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Ownership {
    /// The number of nodes on the writer's side of a partition, with a fixed width. Records of the
    /// same version are ordered by their bytes, so this must be the first field.
    pub(crate) side: String,
    pub(crate) owner: Option<NodeId>,
    pub(crate) owner_name: String,
    pub(crate) container_names: Vec<String>,
    /// `weft service rm` has ended the declaration.
    pub(crate) has_ended: bool,
}

/// A Swarm service in one network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SwarmService {
    /// The Swarm's id, which distinguishes the service from an earlier one of the same name.
    pub id: String,
    /// The name, including the stack's prefix.
    pub name: String,
    /// The virtual IPs that the Swarm has assigned.
    pub addresses: Vec<IpAddr>,
    /// The aliases in this network.
    pub aliases: Vec<String>,
    /// Whether the endpoint mode is DNS round robin.
    pub is_dnsrr: bool,
    /// The desired number of tasks, or 0 unless the service is replicated.
    pub replicas: u64,
    /// Whether the service runs one task on each node.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_global: bool,
    /// The `weft.*` keys of `deploy.labels`.
    pub labels: BTreeMap<String, String>,
    /// All of `deploy.labels`, for policies. `None` until the labels' hashes have arrived.
    pub label_digests: Option<Labels>,
    /// Another record has the hashes of `label_digests`. The writer sets this, and a reader clears
    /// it once they have arrived, so that a service is read as it was written.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_label_hashes: bool,
    /// The ports in the routing mesh.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub mesh_ports: Vec<Binding>,
}

/// The hashes of each service's labels, after the checksum of its id and its labels' digests.
pub type ServiceHashes = Vec<(u64, LabelHashes)>;

/// Whether names belong to projects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum ModeRecord {
    /// The cluster's default.
    Default {
        /// The mode.
        mode: NameMode,
        /// The Lamport time of the first network that gets `mode`. The records of the earlier
        /// networks can arrive after this one.
        since: u64,
    },
    /// The mode of the networks with one name.
    Named {
        /// The mode.
        mode: NameMode,
        /// The network for which the mode was chosen. A later network's option overrides it.
        network: Option<NetworkId>,
    },
}

/// What has reported a project's names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum NamesSource {
    /// The engine of this node, for its containers.
    Engine(NodeId),
    /// Any manager of the Swarm that uses this network, for its stacks there. The record is dropped
    /// with the network.
    Swarm(NetworkId),
}

impl Key for (NamesSource, Project) {
    fn network(&self) -> NetworkId {
        match self.0 {
            NamesSource::Engine(_) => BY_NAME,
            NamesSource::Swarm(network) => network,
        }
    }

    fn encode(&self) -> Vec<u8> {
        let project = self.1.as_str().as_bytes();
        match self.0 {
            NamesSource::Engine(id) => [id.as_bytes(), project].concat(),
            NamesSource::Swarm(_) => project.to_vec(),
        }
    }

    fn decode(network: NetworkId, bytes: &[u8]) -> Option<Self> {
        let (source, project) = if network == BY_NAME {
            let (id, project) = bytes.split_first_chunk()?;
            (NamesSource::Engine(NodeId::from_bytes(*id)), project)
        } else {
            (NamesSource::Swarm(network), bytes)
        };
        Some((source, str::from_utf8(project).ok()?.parse().ok()?))
    }
}
