//! The plugin's persistent state: pools without a network yet, and networks to delete once they are
//! unused. Changes are persisted before the call's response.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};
use weft_api::{NetworkId, Space, Write};
use weft_collections::SortedMap;

use crate::runtime::clock::since_s;

/// Key prefix of reservations.
const RESERVATION: &[u8] = b"docker/pool/";
/// Key prefix of networks pending deletion.
const RETIRING: &[u8] = b"docker/retire/";
/// Prefix of all the plugin's keys.
pub(super) const PREFIX: &[u8] = b"docker/";

/// How a reserved pool was chosen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Origin {
    /// A subnet of the network named by `--ipam-opt network=NAME`.
    Named(String),
    /// A `--subnet` that equals a subnet of an existing network. The value is that network's name.
    Found(String),
    /// A `--subnet` that belongs to no network yet.
    Asked,
    /// A block of the default pools.
    Default,
}

/// A pool that an engine has requested for a network that it has not created yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Reservation {
    pub(super) pool: IpNetwork,
    pub(super) origin: Origin,
    /// The gateway, once requested.
    pub(super) gateway: Option<IpAddr>,
    /// Unix time of the reservation, in seconds.
    pub(super) since_s: u64,
    /// Whether a Swarm leader requested the pool. Such a reservation does not expire.
    pub(super) swarm: bool,
}

/// How long to retry deleting a network that is in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum RetryPolicy {
    /// Retry a few times, then assume that other nodes use the network. The last of those nodes
    /// deletes the network.
    Briefly,
    /// Retry until the network is deleted, because the Swarm has removed it for all nodes.
    Always,
}

/// The in-memory copy of the stored records.
#[derive(Debug, Default)]
pub(super) struct Records {
    reservations: SortedMap<IpNetwork, Reservation>,
    retiring: SortedMap<NetworkId, RetryPolicy>,
}

impl Records {
    /// Restores the state that the previous run persisted.
    ///
    /// # Errors
    /// A record cannot be decoded.
    pub(super) fn restore(
        &mut self,
        records: &[(Vec<u8>, Vec<u8>)],
    ) -> Result<(), serde_json::Error> {
        for (key, value) in records {
            if key.starts_with(RESERVATION) {
                let mut reservation: Reservation = serde_json::from_slice(value)?;
                reservation.since_s = since_s(reservation.since_s);
                self.reservations.insert(reservation.pool, reservation);
            } else if let Some(id) = key.strip_prefix(RETIRING)
                && let Ok(id) = <[u8; 16]>::try_from(id)
            {
                let policy = serde_json::from_slice(value)?;
                self.retiring.insert(NetworkId::from_bytes(id), policy);
            }
        }
        Ok(())
    }

    pub(super) fn reservation(&self, pool: IpNetwork) -> Option<&Reservation> {
        self.reservations.get(&pool)
    }

    pub(super) fn reservations(&self) -> impl Iterator<Item = &Reservation> {
        self.reservations.values()
    }

    /// Adds or replaces a reservation, and returns the write that persists it.
    pub(super) fn reserve(&mut self, reservation: Reservation) -> Write {
        let write = put(reservation_key(reservation.pool), &reservation);
        self.reservations.insert(reservation.pool, reservation);
        write
    }

    /// Removes a reservation; returns it and the write that removes it.
    pub(super) fn unreserve(&mut self, pool: IpNetwork) -> Option<(Reservation, Write)> {
        let removed = self.reservations.remove(&pool)?;
        Some((removed, removal(reservation_key(pool))))
    }

    pub(super) fn retiring(&self) -> SortedMap<NetworkId, RetryPolicy> {
        self.retiring.clone()
    }

    /// Schedules a network for deletion.
    pub(super) fn retire(&mut self, network: NetworkId, policy: RetryPolicy) -> Write {
        self.retiring.insert(network, policy);
        put(retiring_key(network), &policy)
    }

    /// Removes a network from the pending deletions.
    pub(super) fn retired(&mut self, network: NetworkId) -> Write {
        self.retiring.remove(&network);
        removal(retiring_key(network))
    }
}

fn reservation_key(pool: IpNetwork) -> Vec<u8> {
    [RESERVATION, pool.to_string().as_bytes()].concat()
}

fn retiring_key(network: NetworkId) -> Vec<u8> {
    [RETIRING, &network.as_bytes()[..]].concat()
}

pub(super) fn put(key: Vec<u8>, record: &impl Serialize) -> Write {
    let value = serde_json::to_vec(record).expect("a record with text keys only");
    Write { space: Space::Controller, key, value: Some(value) }
}

pub(super) fn removal(key: Vec<u8>) -> Write {
    Write { space: Space::Controller, key, value: None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_restored_and_removed() {
        let mut original = Records::default();
        let pool: IpNetwork = "10.9.0.0/24".parse().unwrap();
        let reservation = Reservation {
            pool,
            origin: Origin::Named("blue".into()),
            gateway: None,
            since_s: 7,
            swarm: false,
        };
        let network = NetworkId::from_bytes([3; 16]);
        let writes =
            [original.reserve(reservation.clone()), original.retire(network, RetryPolicy::Always)];
        let records: Vec<_> =
            writes.into_iter().map(|write| (write.key, write.value.unwrap())).collect();
        let mut again = Records::default();
        again.restore(&records).unwrap();
        assert_eq!(again.reservation(pool), Some(&reservation));
        assert_eq!(again.retiring(), SortedMap::from([(network, RetryPolicy::Always)]));
        let (removed, write) = again.unreserve(pool).unwrap();
        assert_eq!((removed, write.key, write.value), (reservation, records[0].0.clone(), None));
        assert_eq!(again.retired(network).key, records[1].0);
        assert!(again.unreserve(pool).is_none() && again.retiring().is_empty());
    }
}
