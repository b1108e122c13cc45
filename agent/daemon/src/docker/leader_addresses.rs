//! Tracks the addresses granted to the Swarm leader, so that none is granted twice.
//!
//! A request for an address that is already allocated has two possible causes. A new leader
//! requests every address of its predecessor, which must succeed. An unchanged leader repeats a
//! request only if two containers want the same address, which must fail. To distinguish the two
//! cases, each pool has the set of addresses granted since the current leader registered its
//! networks. The set survives an agent restart.
//!
//! A new leader registers every network again, before it requests any address. Several Swarm
//! networks can share one cluster network and its pools, so only the first repeated registration
//! resets a pool's set.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};
use weft_api::Write;
use weft_collections::SortedMap;

use super::records::{put, removal};

/// Key prefix of address records.
const ADDRESS: &[u8] = b"docker/given/";
/// Key prefix of the records that list the Swarm networks that use a pool.
const NETWORKS: &[u8] = b"docker/led/";

/// Whether the Swarm leader allocates a new network, or allocates again a network that a previous
/// leader created.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Registration {
    First,
    Again,
}

/// The state of each pool.
#[derive(Debug, Default)]
pub(super) struct LeaderAddresses(SortedMap<IpNetwork, Pool>);

#[derive(Debug, Default)]
struct Pool {
    /// Swarm ids of the networks that the leader has registered.
    networks: BTreeSet<String>,
    /// The addresses that were granted to the current Swarm leader. The pool may have other
    /// allocated addresses too.
    addresses: BTreeSet<IpAddr>,
}

/// The on-disk record of an address that was granted to the Swarm leader.
#[derive(Debug, Serialize, Deserialize)]
struct Address {
    pool: IpNetwork,
    address: IpAddr,
}

/// The on-disk record of the Swarm networks that use a pool.
#[derive(Debug, Serialize, Deserialize)]
struct Networks {
    pool: IpNetwork,
    networks: BTreeSet<String>,
}

impl LeaderAddresses {
    /// Restores the state that the previous run persisted.
    ///
    /// # Errors
    /// A record cannot be decoded.
    pub(super) fn restore(
        &mut self,
        records: &[(Vec<u8>, Vec<u8>)],
    ) -> Result<(), serde_json::Error> {
        for (key, value) in records {
            if key.starts_with(ADDRESS) {
                let Address { pool, address } = serde_json::from_slice(value)?;
                self.0.entry(pool).or_default().addresses.insert(address);
            } else if key.starts_with(NETWORKS) {
                let Networks { pool, networks } = serde_json::from_slice(value)?;
                self.0.entry(pool).or_default().networks = networks;
            }
        }
        Ok(())
    }

    /// Marks an address as granted to the Swarm leader, in memory. Returns `false` if the address
    /// was already marked. [`address_write`] persists the mark.
    pub(super) fn grant(&mut self, pool: IpNetwork, address: IpAddr) -> bool {
        self.0.entry(pool).or_default().addresses.insert(address)
    }

    /// Marks an address as no longer granted to the Swarm leader, after its release or a failed
    /// allocation.
    #[must_use]
    pub(super) fn revoke(&mut self, pool: IpNetwork, address: IpAddr) -> Option<Write> {
        let given = self.0.get_mut(&pool)?;
        given.addresses.remove(&address).then(|| removal(address_key(pool, address)))
    }

    /// Records that the Swarm leader has allocated (`AllocateNetwork`) a network with these pools.
    #[must_use]
    pub(super) fn register_network(
        &mut self,
        pools: &[IpNetwork],
        network: &str,
        registration: Registration,
    ) -> Vec<Write> {
        let mut writes = Vec::new();
        for pool in pools.iter().copied() {
            let known = self.0.entry(pool).or_default();
            if registration == Registration::Again && known.networks.contains(network) {
                // Only a newly elected leader allocates a known network again. That leader will
                // also request all addresses again, which must succeed, so clear the pool's lists
                // of granted addresses and networks.
                let addresses = std::mem::take(&mut known.addresses);
                writes.extend(addresses.into_iter().map(|a| removal(address_key(pool, a))));
                known.networks.clear();
            }
            if known.networks.insert(network.to_owned()) {
                writes.push(networks_write(pool, known));
            }
        }
        writes
    }

    /// Lists each pool with each Swarm network that uses it.
    pub(super) fn registered(&self) -> Vec<(IpNetwork, String)> {
        let pools = self.0.iter();
        pools
            .flat_map(|(pool, known)| known.networks.iter().map(|id| (*pool, id.clone())))
            .collect()
    }

    /// Removes a Swarm network's record. If no other Swarm network uses one of its pools, removes
    /// that pool's record too.
    #[must_use]
    pub(super) fn end(&mut self, network: &str) -> Vec<Write> {
        let mut writes = Vec::new();
        for (pool, known) in &mut self.0 {
            if !known.networks.remove(network) {
                continue;
            }
            if known.networks.is_empty() {
                let addresses = std::mem::take(&mut known.addresses);
                writes.extend(addresses.into_iter().map(|a| removal(address_key(*pool, a))));
                writes.push(removal(networks_key(*pool)));
            } else {
                writes.push(networks_write(*pool, known));
            }
        }
        self.0.retain(|_, known| !known.networks.is_empty() || !known.addresses.is_empty());
        writes
    }
}

/// Returns the write that persists a granted address.
pub(super) fn address_write(pool: IpNetwork, address: IpAddr) -> Write {
    put(address_key(pool, address), &Address { pool, address })
}

fn networks_write(pool: IpNetwork, known: &Pool) -> Write {
    put(networks_key(pool), &Networks { pool, networks: known.networks.clone() })
}

fn address_key(pool: IpNetwork, address: IpAddr) -> Vec<u8> {
    [ADDRESS, format!("{pool}/{address}").as_bytes()].concat()
}

fn networks_key(pool: IpNetwork) -> Vec<u8> {
    [NETWORKS, pool.to_string().as_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLUE: &str = "ur8tmux5x1o7sl8c5ckjx1a5d";
    const GREEN: &str = "s2jb55fo0kz4xk6hn49zrlnlc";

    fn pools() -> [IpNetwork; 2] {
        ["10.1.0.0/24", "10.2.0.0/24"].map(|pool| pool.parse().unwrap())
    }

    fn address() -> IpAddr {
        "10.1.0.2".parse().unwrap()
    }

    #[test]
    fn address_is_granted_once_until_released() {
        let mut granted = LeaderAddresses::default();
        let pools = pools();
        assert!(granted.grant(pools[0], address()) && !granted.grant(pools[0], address()));
        assert_eq!(granted.revoke(pools[1], address()), None);
        assert!(!granted.grant(pools[0], address()));
        assert!(granted.revoke(pools[0], address()).is_some());
        assert!(granted.grant(pools[0], address()));
    }

    #[test]
    fn new_leader_resets_a_pool_once() {
        let mut granted = LeaderAddresses::default();
        let pool = &pools()[..1];
        let _ = granted.register_network(pool, BLUE, Registration::First);
        assert!(granted.grant(pool[0], address()));
        let _ = granted.register_network(pool, GREEN, Registration::First);
        assert!(!granted.grant(pool[0], address()), "one network more");
        let _ = granted.register_network(pool, GREEN, Registration::First);
        assert!(!granted.grant(pool[0], address()), "a repeated call");
        let _ = granted.register_network(pool, BLUE, Registration::Again);
        assert!(granted.grant(pool[0], address()), "a new leader");
        let _ = granted.register_network(pool, GREEN, Registration::Again);
        assert!(!granted.grant(pool[0], address()), "the same new leader");
    }

    #[test]
    fn pool_is_removed_with_its_last_network() {
        let mut granted = LeaderAddresses::default();
        let pool = &pools()[..1];
        for network in [BLUE, GREEN] {
            let _ = granted.register_network(pool, network, Registration::First);
        }
        assert!(granted.grant(pool[0], address()));
        assert_eq!(granted.end(BLUE).len(), 1);
        assert!(!granted.grant(pool[0], address()));
        assert_eq!(granted.end(GREEN).len(), 2);
        assert!(granted.end(GREEN).is_empty());
        assert!(granted.grant(pool[0], address()));
    }

    #[test]
    fn granted_addresses_survive_a_restart() {
        let mut granted = LeaderAddresses::default();
        let pool = pools()[0];
        let mut writes = granted.register_network(&[pool], BLUE, Registration::First);
        writes.push(address_write(pool, address()));
        let records: Vec<_> =
            writes.into_iter().map(|write| (write.key, write.value.unwrap())).collect();
        let mut again = LeaderAddresses::default();
        again.restore(&records).unwrap();
        assert!(!again.grant(pool, address()));
        let ended: Vec<_> = again.end(BLUE).into_iter().map(|write| write.key).collect();
        assert!(records.iter().all(|(key, _)| ended.contains(key)));
    }
}
