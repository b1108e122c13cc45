//! The Swarm's services, which managers publish for the nodes whose engines cannot list them
//! (ADR 52).
//!
//! A network's services are spread over a fixed number of records by the hash of their names, so
//! removed services do not accumulate. The records are dropped with the network. Each has a second
//! record for the hashes of its services' labels (ADR 95), for which the first may have no room.

use weft_api::NetworkId;
use weft_collections::{SharedSort, SortedMap};
use weft_names::{TASKS, service_of_task};
use weft_policy::{LabelHashes, Labels};
use xxhash_rust::xxh3::xxh3_64;

use crate::endpoints::Endpoint;
use crate::hostnames::usable;
pub use crate::records::SwarmService;
use crate::records::{ServiceHashes, Table, Writes};
use crate::state::State;

const BUCKETS: u8 = 64;

/// Services by network and name.
pub type SwarmServices = SortedMap<(NetworkId, String), SwarmService>;

/// Lists the services as a manager last published them.
pub fn all(state: &State) -> SwarmServices {
    let mut all = SwarmServices::new();
    for (key, services) in state.records.swarm_services.iter(state) {
        let hashes = state.records.swarm_label_hashes.get(key).map_or(&[][..], Vec::as_slice);
        all.extend(services.iter().map(|it| ((key.0, it.name.clone()), with_hashes(it, hashes))));
    }
    all
}

/// What [`all`] has read.
#[derive(Debug)]
pub struct Source {
    services: Table<(NetworkId, u8), Vec<SwarmService>>,
    hashes: Table<(NetworkId, u8), ServiceHashes>,
    networks: Vec<NetworkId>,
}

impl Source {
    /// Takes a snapshot.
    pub fn of(state: &State) -> Self {
        Self {
            services: state.records.swarm_services.clone(),
            hashes: state.records.swarm_label_hashes.clone(),
            networks: state.definitions().map(|it| it.id).collect(),
        }
    }

    /// Returns whether [`all`] still has the same result.
    pub fn is_current(&self, state: &State) -> bool {
        state.records.swarm_services.is_unchanged_since(&self.services)
            && state.records.swarm_label_hashes.is_unchanged_since(&self.hashes)
            && state.definitions().map(|it| it.id).eq(self.networks.iter().copied())
    }
}

/// Lists the services of one network, without their labels' hashes.
pub(crate) fn of_network(state: &State, network: NetworkId) -> impl Iterator<Item = &SwarmService> {
    (0..BUCKETS).filter_map(move |it| state.records.swarm_services.get(&(network, it))).flatten()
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

/// Replaces a network's services. Writes only the records that change. A record that is refused,
/// for example for its size, is emptied, and the others are still written.
pub fn replace(state: &State, network: NetworkId, mut services: Vec<SwarmService>) -> Writes {
    services.shared_sort_by(|one, other| one.name.cmp(&other.name));
    let mut wanted = SortedMap::<u8, Vec<SwarmService>>::new();
    for service in services {
        let bucket = xxh3_64(service.name.as_bytes()).to_le_bytes()[0] % BUCKETS;
        wanted.entry(bucket).or_default().push(service);
    }
    let (records, mut writes) = (&*state.records, Writes::new());
    for bucket in 0..BUCKETS {
        let hashes = wanted.get_mut(&bucket).map(|it| split_off_hashes(it));
        let hashes = hashes.filter(|it| !it.is_empty());
        writes.extend(records.swarm_label_hashes.update(&(network, bucket), hashes.as_ref()));
        writes.extend(records.swarm_services.update(&(network, bucket), wanted.get(&bucket)));
    }
    writes.into_iter().map(|write| write.or_removed()).collect()
}

/// The two records can arrive separately, so the checksum shows whether they belong together.
fn checksum(service_id: &str, digests: &Labels) -> u64 {
    xxh3_64(format!("{service_id} {digests}").as_bytes())
}

/// Moves the hashes out of the services of one record.
fn split_off_hashes(services: &mut [SwarmService]) -> ServiceHashes {
    let mut record = ServiceHashes::new();
    for service in services {
        let Some((digests, hashes)) = service.label_digests.take().map(Labels::without_hashes)
        else {
            continue;
        };
        service.has_label_hashes = hashes.is_some();
        record.extend(hashes.map(|hashes| (checksum(&service.id, &digests), hashes)));
        service.label_digests = Some(digests);
    }
    record
}

/// Reverses [`split_off_hashes`]. Removes the labels whose hashes are missing.
fn with_hashes(service: &SwarmService, record: &[(u64, LabelHashes)]) -> SwarmService {
    let mut service = service.clone();
    if service.has_label_hashes {
        service.label_digests = service.label_digests.take().and_then(|digests| {
            let own = checksum(&service.id, &digests);
            let (_, hashes) = record.iter().find(|(of, _)| *of == own)?;
            Some(digests.with_hashes(Some(hashes.clone())))
        });
        service.has_label_hashes = service.label_digests.is_none();
    }
    service
}
