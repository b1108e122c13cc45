//! The Swarm's services, which managers publish for the nodes whose engines cannot list them
//! (ADR 52).
//!
//! A network's services are spread over a fixed number of records by the hash of their names, so
//! removed services do not accumulate. The records are dropped with the network.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Instant;

use serde::{Deserialize, Serialize};
use weft_api::NetworkId;
use weft_collections::{SharedSort, SortedMap};
use weft_names::{TASKS, service_of_task};
use weft_networkdb::RecordError;
use weft_policy::{Binding, Labels};
use xxhash_rust::xxh3::xxh3_64;

use super::{read, records, service_hashes, write};
use crate::Node;
use crate::endpoints::Endpoint;
use crate::hostnames::usable;

/// A record's key is the network's id, this byte, and the bucket's number.
const TAG: u8 = b'v';
const BUCKETS: u8 = 64;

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
    /// Whether the service runs one task on each node. False from a manager of release 0.4.0.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_global: bool,
    /// The `weft.*` keys of `deploy.labels`.
    pub labels: BTreeMap<String, String>,
    /// All of `deploy.labels`, for policies. `None` from a manager of release 0.4.0, and until the
    /// labels' hashes have arrived.
    pub label_digests: Option<Labels>,
    /// Another record has the hashes of `label_digests`. [`replace`] sets this, and [`all`] clears
    /// it once they have arrived, so that a service is read as it was written.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_label_hashes: bool,
    /// The ports in the routing mesh.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub mesh_ports: Vec<Binding>,
}

/// Services by network and name.
pub type SwarmServices = SortedMap<(NetworkId, String), SwarmService>;

/// Lists the services as a manager last published them.
pub fn all(node: &Node) -> SwarmServices {
    let services =
        records::<Vec<SwarmService>>(node, TAG).flat_map(|(network, key, mut services)| {
            service_hashes::join(node, network, key, &mut services);
            services.into_iter().map(move |service| ((network, service.name.clone()), service))
        });
    services.collect()
}

/// Lists the services of one network.
pub(crate) fn of_network(node: &Node, network: NetworkId) -> Vec<SwarmService> {
    let bucket = |number| read::<Vec<SwarmService>>(node, (network, TAG, &[number]));
    (0..BUCKETS).filter_map(bucket).flatten().collect()
}

/// Adds a service's aliases to the `names` that the engine reports for one of its tasks, so that
/// policies can select them. While the service has no record, the task keeps its last aliases.
pub fn task_names(
    services: &SwarmServices,
    service_id: &str,
    task: &Endpoint,
    mut names: Vec<String>,
) -> Vec<String> {
    let Some(service) = service_of_task(&names) else { return usable(names) };
    match services.get(&(task.network, service.to_owned())).filter(|one| one.id == service_id) {
        Some(record) => {
            for alias in &record.aliases {
                names.extend([format!("{TASKS}{alias}"), alias.clone()]);
            }
        }
        None => names.extend_from_slice(&task.hostnames),
    }
    usable(names)
}

/// Replaces a network's services. Writes only the records that change.
///
/// # Errors
/// A record was refused, for example for its size. That record is emptied, so that it does not
/// become stale, and the others are still written.
pub fn replace(
    node: &mut Node,
    network: NetworkId,
    mut services: Vec<SwarmService>,
    now: Instant,
) -> Result<(), RecordError> {
    services.shared_sort_by(|one, other| one.name.cmp(&other.name));
    let mut wanted = SortedMap::<u8, Vec<SwarmService>>::new();
    for service in services {
        let bucket = xxh3_64(service.name.as_bytes()).to_le_bytes()[0] % BUCKETS;
        wanted.entry(bucket).or_default().push(service);
    }
    let stored = records(node, TAG).filter(|(of, ..)| *of == network);
    let stored: SortedMap<u8, Vec<SwarmService>> =
        stored.filter_map(|(_, key, services)| Some((*key.first()?, services))).collect();
    let mut result = Ok(());
    for bucket in 0..BUCKETS {
        let services = wanted.get_mut(&bucket).map(Vec::as_mut_slice).unwrap_or_default();
        result = result.and(service_hashes::split_off(node, network, &[bucket], services, now));
    }
    for bucket in (0..BUCKETS).filter(|bucket| wanted.get(bucket) != stored.get(bucket)) {
        let key = (network, TAG, &[bucket][..]);
        if let Err(error) = write(node, key, wanted.get(&bucket), now) {
            result = Err(error);
            if stored.contains_key(&bucket) {
                write(node, key, None::<()>, now)?;
            }
        }
    }
    result
}
