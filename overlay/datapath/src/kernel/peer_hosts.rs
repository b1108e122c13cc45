//! Tracks the host of each remote endpoint, and the hosts that have endpoints.

use std::net::IpAddr;

use weft_api::Mac;
use weft_collections::SortedMap;

/// Identifies an endpoint by its VXLAN segment's number and its MAC. Segment numbers are local to
/// this host.
pub(crate) type EndpointKey = (u16, Mac);

/// The remote endpoints, and their number per host.
#[derive(Debug, Default)]
pub(crate) struct RemoteEndpoints {
    places: SortedMap<EndpointKey, IpAddr>,
    hosts: SortedMap<IpAddr, usize>,
}

/// The change to the set of hosts that an update caused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct HostChange {
    /// A host that gained its first endpoint.
    pub(crate) added: Option<IpAddr>,
    /// A host that lost its last endpoint.
    pub(crate) removed: Option<IpAddr>,
}

impl RemoteEndpoints {
    /// Sets an endpoint's host.
    pub(crate) fn set(&mut self, station: EndpointKey, host: IpAddr) -> HostChange {
        let before = self.places.insert(station, host);
        if before == Some(host) {
            return HostChange::default();
        }
        let count = self.hosts.entry(host).or_default();
        *count += 1;
        let added = (*count == 1).then_some(host);
        HostChange { added, removed: before.filter(|before| self.decrement(*before)) }
    }

    /// Removes an endpoint if it is on that host, and otherwise returns `None`.
    pub(crate) fn remove(&mut self, station: EndpointKey, host: IpAddr) -> Option<HostChange> {
        self.places.get(&station).filter(|place| **place == host)?;
        self.places.remove(&station);
        Some(HostChange { added: None, removed: Some(host).filter(|host| self.decrement(*host)) })
    }

    /// An endpoint's host.
    pub(crate) fn host_of(&self, station: EndpointKey) -> Option<IpAddr> {
        self.places.get(&station).copied()
    }

    /// The endpoints of a VXLAN segment, with their hosts.
    pub(crate) fn of_segment(&self, segment: u16) -> impl Iterator<Item = (Mac, IpAddr)> {
        let first = (segment, Mac::from_bytes([0; 6]));
        let last = (segment, Mac::from_bytes([u8::MAX; 6]));
        self.places.range(first..=last).map(|((_, mac), host)| (*mac, *host))
    }

    /// All endpoints, with their hosts.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (EndpointKey, IpAddr)> {
        self.places.iter().map(|(station, host)| (*station, *host))
    }

    /// The hosts that have endpoints.
    pub(crate) fn hosts(&self) -> impl Iterator<Item = IpAddr> {
        self.hosts.keys().copied()
    }

    /// The number of endpoints.
    pub(crate) fn len(&self) -> usize {
        self.places.len()
    }

    /// Decrements a host's endpoint count. Returns whether it reached zero.
    fn decrement(&mut self, host: IpAddr) -> bool {
        let Some(count) = self.hosts.get_mut(&host) else { return false };
        *count -= 1;
        if *count == 0 {
            self.hosts.remove(&host);
        }
        !self.hosts.contains_key(&host)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn station(last: u8) -> EndpointKey {
        (7, Mac::from_bytes([2, 0, 0, 0, 0, last]))
    }

    #[test]
    fn host_is_listed_while_it_has_endpoints() {
        let (a, b) = (IpAddr::from([192, 0, 2, 1]), IpAddr::from([192, 0, 2, 2]));
        let mut remotes = RemoteEndpoints::default();
        assert_eq!(remotes.set(station(1), a), HostChange { added: Some(a), removed: None });
        assert_eq!(remotes.set(station(2), a), HostChange::default());
        assert_eq!(remotes.set(station(2), a), HostChange::default(), "set twice");
        assert_eq!(remotes.set(station(1), b), HostChange { added: Some(b), removed: None });
        assert_eq!(remotes.remove(station(1), a), None, "it has moved");
        assert_eq!(
            remotes.remove(station(2), a),
            Some(HostChange { added: None, removed: Some(a) })
        );
        assert_eq!(remotes.of_segment(7).collect::<Vec<_>>(), [(station(1).1, b)]);
        assert_eq!(remotes.of_segment(8).count(), 0);
    }
}
