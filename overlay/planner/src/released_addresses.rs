//! Released addresses and their last MACs.
//!
//! Endpoints cache a neighbour's MAC for up to a minute. So when an address is reused with a new
//! MAC, as after a container restart, the new MAC must be announced to the endpoints. The planner
//! has no clock, so entries do not expire: the oldest entry is evicted when the table is full.

use std::net::IpAddr;

use weft_api::Mac;
use weft_collections::SortedMap;

use crate::peer_db::SegmentIndex;

/// The number of released addresses per network at which the oldest is evicted.
pub(crate) const RELEASED_MAX: usize = 1024;

/// The MACs by address, and the addresses in order of release.
#[derive(Debug, Default)]
pub(crate) struct ReleasedAddresses {
    macs: SortedMap<(SegmentIndex, IpAddr), (u64, Mac)>,
    order: SortedMap<u64, (SegmentIndex, IpAddr)>,
    next: u64,
    /// Whether an eviction or an agent restart lost entries. Endpoints may then have cached a MAC
    /// for any address.
    is_incomplete: bool,
}

impl ReleasedAddresses {
    /// Records an address's last MAC.
    pub(crate) fn put(&mut self, key: (SegmentIndex, IpAddr), mac: Mac) {
        self.take(key);
        if self.macs.len() >= RELEASED_MAX
            && let Some((_, first)) = self.order.pop_first()
        {
            self.macs.remove(&first);
            self.is_incomplete = true;
        }
        self.insert(key, mac);
    }

    /// Loads the MACs that the kernel had before an agent restart. The addresses that were released
    /// earlier are unknown.
    pub(crate) fn restore(&mut self, macs: impl Iterator<Item = ((SegmentIndex, IpAddr), Mac)>) {
        self.is_incomplete = true;
        for (key, mac) in macs {
            self.take(key);
            self.insert(key, mac);
        }
    }

    /// Removes an address, and returns whether endpoints may have cached a MAC other than `mac`.
    pub(crate) fn reuse(&mut self, key: (SegmentIndex, IpAddr), mac: Mac) -> bool {
        self.take(key).map_or(self.is_incomplete, |last| last != mac)
    }

    pub(crate) fn contains(&self, key: (SegmentIndex, IpAddr)) -> bool {
        self.macs.contains_key(&key)
    }

    fn insert(&mut self, key: (SegmentIndex, IpAddr), mac: Mac) {
        self.macs.insert(key, (self.next, mac));
        self.order.insert(self.next, key);
        self.next += 1;
    }

    fn take(&mut self, key: (SegmentIndex, IpAddr)) -> Option<Mac> {
        let (number, mac) = self.macs.remove(&key)?;
        self.order.remove(&number);
        Some(mac)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(n: usize) -> (SegmentIndex, IpAddr) {
        (0, std::net::Ipv4Addr::from_bits(u32::try_from(n).unwrap()).into())
    }

    fn mac(n: u8) -> Mac {
        Mac::from_bytes([2, 0, 0, 0, 0, n])
    }

    #[test]
    fn latest_mac_is_returned_once() {
        let mut released = ReleasedAddresses::default();
        released.put(key(1), mac(1));
        released.put(key(1), mac(2));
        assert_eq!((released.macs.len(), released.order.len()), (1, 1));
        assert_eq!(released.take(key(1)), Some(mac(2)));
        assert_eq!(released.take(key(1)), None);
    }

    #[test]
    fn oldest_entry_is_evicted_first() {
        let mut released = ReleasedAddresses::default();
        for n in 0..RELEASED_MAX {
            released.put(key(n), mac(1));
        }
        released.put(key(0), mac(2));
        released.put(key(RELEASED_MAX), mac(3));
        assert_eq!((released.macs.len(), released.order.len()), (RELEASED_MAX, RELEASED_MAX));
        assert_eq!(released.take(key(1)), None, "the oldest, since key 0 was renewed");
        assert!(released.reuse(key(1), mac(1)), "its last MAC is unknown");
        assert_eq!(released.take(key(0)), Some(mac(2)));
        assert_eq!(released.take(key(RELEASED_MAX)), Some(mac(3)));
    }
}
