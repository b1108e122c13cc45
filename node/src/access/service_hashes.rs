//! The hashes of Swarm services' `deploy.labels` (ADR 95). Each record of services has a second
//! record for them, because the first may have no room, and its size limit is released.

use std::time::Instant;

use weft_api::NetworkId;
use weft_networkdb::RecordError;
use weft_policy::{LabelHashes, Labels};
use xxhash_rust::xxh3::xxh3_64;

use super::swarm_services::SwarmService;
use super::{read, write};
use crate::Node;

/// A record's key is the network's id, this byte, and the key of the record of services.
const TAG: u8 = b'V';

/// The hashes of each service's labels, after the checksum of its id and its labels' digests.
type Record = Vec<(u64, LabelHashes)>;

/// The two records can arrive separately, so the checksum shows whether they belong together.
fn checksum(service_id: &str, digests: &Labels) -> u64 {
    xxh3_64(format!("{service_id} {digests}").as_bytes())
}

/// Moves the hashes from the services of one record into their own record.
///
/// # Errors
/// The replicated database refused the record.
pub(super) fn split_off(
    node: &mut Node,
    network: NetworkId,
    key: &[u8],
    services: &mut [SwarmService],
    now: Instant,
) -> Result<(), RecordError> {
    let mut record = Record::new();
    for service in services {
        let Some((digests, hashes)) = service.label_digests.take().map(Labels::without_hashes)
        else {
            continue;
        };
        service.has_label_hashes = hashes.is_some();
        record.extend(hashes.map(|hashes| (checksum(&service.id, &digests), hashes)));
        service.label_digests = Some(digests);
    }
    if read::<Record>(node, (network, TAG, key)).unwrap_or_default() == record {
        return Ok(());
    }
    write(node, (network, TAG, key), (!record.is_empty()).then_some(record), now)
}

/// Reverses [`split_off`]. Removes the labels whose hashes are missing.
pub(super) fn join(node: &Node, network: NetworkId, key: &[u8], services: &mut [SwarmService]) {
    let record = read::<Record>(node, (network, TAG, key)).unwrap_or_default();
    for service in services.iter_mut().filter(|service| service.has_label_hashes) {
        service.label_digests = service.label_digests.take().and_then(|digests| {
            let own = checksum(&service.id, &digests);
            let (_, hashes) = record.iter().find(|(of, _)| *of == own)?;
            Some(digests.with_hashes(Some(hashes.clone())))
        });
        service.has_label_hashes = service.label_digests.is_none();
    }
}
