//! Cluster-wide records of which hosts can reach a network's containers (exposed networks), and of
//! which services have ports on every host (published services). See ADR 41.
//!
//! The records have the kind [`RecordKind::ACCESS`]. The highest version wins, and a removed record
//! stays as a version without a value until it is archived (ADR 74).

pub mod declarations;
mod desired;
mod entries;
pub mod locality;
pub mod lost_ports;
pub mod port_conflicts;
pub mod port_edits;
pub mod requesters;
mod service_hashes;
pub mod stopping;
pub mod swarm_services;
pub mod waiting;

use std::net::IpAddr;
use std::time::Instant;

use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use weft_api::access::{PortMapping, Publication};
use weft_api::mesh::is_mesh_address;
use weft_api::{EndpointId, NetworkId, NodeId};
use weft_collections::{SortedMap, SortedSet};
use weft_names::Project;
use weft_networkdb::{Join, JoinError, Joined, Output, RecordError, RecordKind};

use crate::policies::perimeter;
use crate::{Node, limits};

pub use desired::Source;
pub use desired::desired;

/// The pseudo-network of the records that belong to a network's name. It is never deleted, and
/// release 0.3.0 replicates its records without reading them.
pub const BY_NAME: NetworkId = NetworkId::from_bytes([0xff; 16]);

/// The byte that marks a record as that of a network exposed on a host. The record's key is the
/// network's id, this byte, and the node's id.
const EXPOSURE: u8 = b'h';
/// The byte that marks a record as that of a published service. The record's key is the network's
/// id, this byte, and a [`record_key`].
const SERVICE: u8 = b's';
/// The byte that follows a network's id in the record that adds `--docker` to the network (ADR 61).
const DOCKER: u8 = b'd';
/// The tags of the records whose key starts with the id of the node that they describe.
const OF_NODES: [u8; 6] = [
    EXPOSURE,
    waiting::DECLARATION,
    port_edits::EDIT,
    lost_ports::CLOSED,
    perimeter::ADDRESSES,
    perimeter::PORTS,
];
const RECORD_BYTES_MAX: usize = 16 << 10;

/// The record that a network is exposed to the programs on one host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exposure {
    /// The host is a Kubernetes node, and the network is its pod network.
    pub kubernetes: bool,
    /// The host's local address, set only if the host is behind NAT. Containers see this address as
    /// the source of the host's connections.
    pub local_address: Option<IpAddr>,
}

/// The record that a service is published: every node opens the service's ports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Published {
    /// The ports and options.
    pub publication: Publication,
    /// The endpoint of the container whose labels published the service. `None` if a user published
    /// the service with a command.
    pub labels_of: Option<EndpointId>,
}

impl Published {
    /// Returns the ports that policies check. Older connections, and new ones during a rollback,
    /// reach the other targets in the service's `labels`.
    pub(crate) fn checked_ports<'a>(
        &self,
        labels: impl Iterator<Item = &'a PortMapping>,
    ) -> SortedSet<PortMapping> {
        let stored = &self.publication.ports;
        let others =
            labels.filter(|a| stored.iter().any(|b| a.overlaps(b) && a.target != b.target));
        others.filter(|_| self.labels_of.is_some()).copied().chain(stored.clone()).collect()
    }
}

/// One version of a cluster-wide record, as JSON.
#[derive(Serialize, Deserialize)]
struct State<T> {
    version: u64,
    value: Option<T>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct AccessJoin;

impl Join for AccessJoin {
    /// Selects the newer of two versions of a record. Its bytes are stored without re-encoding, to
    /// preserve fields that later releases add.
    fn join(&self, current: Option<&[u8]>, incoming: &[u8]) -> Result<Joined, JoinError> {
        let new = (Some(version(incoming)?), Some(incoming));
        let is_newer = new > (current.map(version).transpose()?, current);
        Ok(if is_newer { Joined::Changed(incoming.to_vec()) } else { Joined::Unchanged })
    }

    fn network(&self, subject: &[u8]) -> Option<NetworkId> {
        subject.first_chunk().copied().map(NetworkId::from_bytes)
    }

    fn parts(&self, network: NetworkId) -> Option<Vec<u8>> {
        Some(network.as_bytes().to_vec())
    }

    fn node(&self, subject: &[u8]) -> Option<NodeId> {
        let (tag, key) = subject.get(size_of::<NetworkId>()..)?.split_first()?;
        key.first_chunk().filter(|_| OF_NODES.contains(tag)).copied().map(NodeId::from_bytes)
    }

    fn is_removal(&self, state: &[u8]) -> bool {
        state.ends_with(br#","value":null}"#)
    }

    fn version(&self, state: &[u8]) -> Option<u64> {
        version(state).ok()
    }
}

/// Returns whether a network's name has the form of an engine's or a Swarm's id, which the next
/// deployment will not have.
pub fn is_docker_id(name: &str) -> bool {
    if let Some(id) = name.strip_prefix("docker-") {
        return id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    }
    name.len() == 25
        && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
        && name.bytes().any(|byte| byte.is_ascii_digit())
}

fn version(state: &[u8]) -> Result<u64, JoinError> {
    if state.len() > RECORD_BYTES_MAX {
        return Err(JoinError(format!("access record: {} bytes", state.len())));
    }
    let decoded = serde_json::from_slice::<State<IgnoredAny>>(state);
    decoded.map(|state| state.version).map_err(|error| JoinError(format!("access record: {error}")))
}

pub(crate) fn records<T: DeserializeOwned>(
    node: &Node,
    tag: u8,
) -> impl Iterator<Item = (NetworkId, &[u8], T)> {
    node.db().records(RecordKind::ACCESS).filter_map(move |(subject, state)| {
        let (network, rest) = subject.split_first_chunk()?;
        let (network, key) = (NetworkId::from_bytes(*network), rest.strip_prefix(&[tag])?);
        if network != BY_NAME {
            node.db().definition(network)?;
        }
        Some((network, key, serde_json::from_slice::<State<T>>(state).ok()?.value?))
    })
}

/// A record's network, tag and remaining key.
pub(crate) type Key<'a> = (NetworkId, u8, &'a [u8]);

pub(crate) fn read<T: DeserializeOwned>(node: &Node, (network, tag, key): Key<'_>) -> Option<T> {
    let state =
        node.db().record(RecordKind::ACCESS, &[network.as_bytes(), &[tag][..], key].concat())?;
    serde_json::from_slice::<State<T>>(state).ok()?.value
}

pub(crate) fn write<T: Serialize>(
    node: &mut Node,
    key: Key<'_>,
    value: Option<T>,
    now: Instant,
) -> Result<(), RecordError> {
    let Some((subject, state)) = next_version(node, key, value) else { return Ok(()) };
    node.with_db(now, |db| db.put_record(RecordKind::ACCESS, &subject, &state, now))
}

/// Writes a record that a user has requested. A full cluster refuses it if it is new.
pub(crate) fn write_limited<T: Serialize>(
    node: &mut Node,
    key @ (network, tag, rest): Key<'_>,
    value: Option<T>,
    now: Instant,
) -> Result<(), RecordError> {
    let subject = [network.as_bytes(), &[tag][..], rest].concat();
    if value.is_some() && !node.db().record_store().has_value(RecordKind::ACCESS, &subject) {
        limits::check_room(node)?;
    }
    write(node, key, value, now)
}

/// Returns the subject and the state that give a record this value.
pub(crate) fn next_version<T: Serialize>(
    node: &Node,
    (network, tag, key): Key<'_>,
    value: Option<T>,
) -> Option<(Vec<u8>, Vec<u8>)> {
    let subject = [network.as_bytes(), &[tag][..], key].concat();
    let current =
        node.db().record(RecordKind::ACCESS, &subject).and_then(|state| version(state).ok());
    // Do not write a deletion marker for a record that never existed. Nodes that run earlier
    // releases cannot store this kind of record, so after any such write, their cluster-wide
    // records would differ from the other nodes' forever.
    if current.is_none() && value.is_none() {
        return None;
    }
    let current =
        current.max(node.db().record_store().removed_version(RecordKind::ACCESS, &subject));
    let version = current.unwrap_or_default().saturating_add(1).max(node.db().lamport());
    let state = serde_json::to_vec(&State { version, value }).expect("all keys are text");
    Some((subject, state))
}

/// Like [`next_version`], with a version that loses against any other write.
pub(crate) fn first_version<T: Serialize>(key: Key<'_>, value: T) -> (Vec<u8>, Vec<u8>) {
    with_version(key, 0, value)
}

/// Like [`next_version`], for a caller that chooses the version.
pub(crate) fn with_version<T: Serialize>(
    (network, tag, key): Key<'_>,
    version: u64,
    value: T,
) -> (Vec<u8>, Vec<u8>) {
    let state = serde_json::to_vec(&State { version, value: Some(value) });
    ([network.as_bytes(), &[tag][..], key].concat(), state.expect("all keys are text"))
}

/// Returns a record's version, or 0 if it does not exist.
pub(crate) fn version_of(node: &Node, (network, tag, key): Key<'_>) -> u64 {
    let state =
        node.db().record(RecordKind::ACCESS, &[network.as_bytes(), &[tag][..], key].concat());
    state.and_then(|state| version(state).ok()).unwrap_or_default()
}

/// Returns the removals of this node's records about published ports that have been archived.
pub(crate) fn unused_records(node: &Node) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
    [port_edits::EDIT, lost_ports::CLOSED].into_iter().flat_map(move |tag| {
        records::<IgnoredAny>(node, tag).filter_map(move |(network, key, _)| {
            let service = key.strip_prefix(node.id().as_bytes())?;
            let ports = [network.as_bytes(), &[SERVICE][..], service].concat();
            let is_unused = node.db().record(RecordKind::ACCESS, &ports).is_none();
            is_unused.then(|| next_version(node, (network, tag, key), None::<()>))?
        })
    })
}

/// See [`revision`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Revision(NodeId, u64);

/// Returns a value that changes with the members, the networks, this module's records and the
/// containers' declarations. It does not change with the catalog's containers and services.
pub fn revision(node: &Node) -> Revision {
    Revision(node.id(), node.records_revision)
}

pub(crate) fn is_affected_by(output: &Output) -> bool {
    matches!(output, Output::Table(event) if &*event.table == declarations::TABLE)
        || matches!(
            output,
            Output::Member(_)
                | Output::Defined(_)
                | Output::Deleted(_)
                | Output::Ready
                | Output::Record { kind: RecordKind::ACCESS, .. }
        )
}

/// Lists which members expose which networks.
pub fn exposures(node: &Node) -> SortedMap<(NetworkId, NodeId), Exposure> {
    let all = records::<Exposure>(node, EXPOSURE).filter_map(|(network, key, mut exposure)| {
        let host = node.db().member(NodeId::from_bytes(key.try_into().ok()?))?;
        // A mesh node's connections have its mesh address as their source.
        exposure.local_address.take_if(|_| is_mesh_address(host.addr.ip()));
        let is_active = !host.state.is_gone() && !waiting::is_removed(node, network);
        is_active.then_some(((network, host.id), exposure))
    });
    all.collect()
}

/// Returns the key of a service's record of published ports. Only labels use numbers above 1.
pub fn record_key(service: &str, number: usize) -> String {
    if number == 1 { service.to_owned() } else { format!("{service}:{number}") }
}

/// Returns the name of the service in a [`record_key`].
pub fn service_of(key: &str) -> &str {
    key.split_once(':').map_or(key, |(service, _)| service)
}

/// Lists the published ports, by network and [`record_key`].
pub fn published(node: &Node) -> SortedMap<(NetworkId, String), Published> {
    let all = records::<Published>(node, SERVICE).filter_map(|(network, key, published)| {
        published.publication.check().ok()?;
        Some(((network, std::str::from_utf8(key).ok()?.to_owned()), published))
    });
    all.collect()
}

/// Combines the ports of each service's records, with the clients that any of them accepts.
pub fn by_service(node: &Node) -> SortedMap<(NetworkId, String), Publication> {
    let mut all = SortedMap::new();
    for ((network, key), Published { publication, .. }) in published(node) {
        let key = (network, service_of(&key).to_owned());
        all.entry(key).and_modify(|sum| combine(sum, &publication)).or_insert(publication);
    }
    all
}

/// Like [`by_service`], for each project of a network, with the records that its labels request.
pub fn by_project(
    node: &Node,
    network: NetworkId,
) -> SortedMap<(Option<Project>, String), Publication> {
    let (declarers, mut all) = (declarations::of_network(node, network), SortedMap::new());
    for ((_, key), Published { publication, .. }) in
        published(node).iter().filter(|it| it.0.0 == network)
    {
        let name = service_of(key);
        let requesting = declarers
            .iter()
            .filter(|it| it.declaration.service == name && requesters::requests(it, publication));
        for project in requesting.map(|it| it.project.clone()).collect::<SortedSet<_>>() {
            let sum = all.entry((project, name.to_owned()));
            sum.and_modify(|sum| combine(sum, publication)).or_insert_with(|| publication.clone());
        }
    }
    all
}

fn combine(sum: &mut Publication, other: &Publication) {
    sum.ports.extend(&other.ports);
    if sum.from.is_empty() || other.from.is_empty() {
        sum.from.clear();
    } else {
        sum.from.extend(&other.from);
    }
}

/// Exposes a network on this host, so that the host's programs can connect to the network's
/// containers. `None` removes the exposure.
///
/// # Errors
/// The replicated database refused the record.
pub fn set_exposure(
    node: &mut Node,
    network: NetworkId,
    exposure: Option<Exposure>,
    now: Instant,
) -> Result<(), RecordError> {
    let id = node.id();
    write_limited(node, (network, EXPOSURE, id.as_bytes()), exposure, now)
}

/// Returns whether `--docker` was added to a network after its creation.
pub fn has_added_docker(node: &Node, network: NetworkId) -> bool {
    read(node, (network, DOCKER, &[])) == Some(true)
}

/// Adds `--docker` to a network, whose definition cannot change.
///
/// # Errors
/// The replicated database refused the record.
pub fn add_docker(node: &mut Node, network: NetworkId, now: Instant) -> Result<(), RecordError> {
    if has_added_docker(node, network) {
        return Ok(());
    }
    write_limited(node, (network, DOCKER, &[]), Some(true), now)
}

/// Publishes a service, or with `None` withdraws its ports.
///
/// # Errors
/// The replicated database refused the record.
pub fn set_published(
    node: &mut Node,
    (network, name): (NetworkId, &str),
    published: Option<Published>,
    now: Instant,
) -> Result<(), RecordError> {
    let name = name.to_ascii_lowercase();
    let key = (network, SERVICE, name.as_bytes());
    let edit = port_edits::next(node, (network, name.as_bytes()), published.as_ref());
    write_limited(node, key, published, now)?;
    let Some((subject, state)) = edit else { return Ok(()) };
    node.with_db(now, |db| db.put_record(RecordKind::ACCESS, &subject, &state, now))
}

/// Ends all exposures and published services of a network, so that it can be deleted. The
/// exposures wait for the next network of its name.
///
/// # Errors
/// The replicated database refused a record.
pub fn withdraw_all(node: &mut Node, network: NetworkId, now: Instant) -> Result<(), RecordError> {
    waiting::suspend(node, network, now)?;
    for (_, host) in exposures(node).keys().filter(|(id, _)| *id == network) {
        write(node, (network, EXPOSURE, host.as_bytes()), None::<Exposure>, now)?;
    }
    for (_, name) in published(node).keys().filter(|(id, _)| *id == network) {
        set_published(node, (network, name), None, now)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_orders_of_merging_end_in_the_highest_version() {
        let states: [&[u8]; 3] = [
            br#"{"version":1,"value":{"kubernetes":true}}"#,
            br#"{"version":2,"value":null}"#,
            br#"{"version":2,"value":{"kubernetes":false,"added_later":1}}"#,
        ];
        for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
            let mut current: Option<Vec<u8>> = None;
            for index in order {
                let joined = AccessJoin.join(current.as_deref(), states[index]).unwrap();
                if let Joined::Changed(state) = joined {
                    current = Some(state);
                }
            }
            assert_eq!(current.as_deref(), Some(states[2]), "{order:?}");
        }
        for malformed in [&b""[..], b"{}", br#"{"version":-1}"#, &[b' '; RECORD_BYTES_MAX + 1]] {
            assert!(AccessJoin.join(None, malformed).is_err());
        }
    }
}
