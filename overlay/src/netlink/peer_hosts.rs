//! Who is behind which host, and which hosts have somebody.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weft_api::Mac;

/// An endpoint's MAC in a segment, which has a number on this host.
pub(crate) type Station = (u16, Mac);

/// The endpoints on other hosts, and how many each of those has.
#[derive(Debug, Default)]
pub(crate) struct Roster {
    places: BTreeMap<Station, IpAddr>,
    hosts: BTreeMap<IpAddr, usize>,
}

/// What a change means for the hosts as a whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Hosts {
    /// It has somebody now, and had nobody.
    pub(crate) came: Option<IpAddr>,
    /// It has nobody any more.
    pub(crate) left: Option<IpAddr>,
}

impl Roster {
    /// Says behind which host an endpoint is.
    pub(crate) fn set(&mut self, station: Station, host: IpAddr) -> Hosts {
        let before = self.places.insert(station, host);
        if before == Some(host) {
            return Hosts::default();
        }
        let count = self.hosts.entry(host).or_default();
        *count += 1;
        let came = (*count == 1).then_some(host);
        Hosts { came, left: before.filter(|before| self.let_go(*before)) }
    }

    /// Forgets an endpoint, if it is behind that host. Returns whether it was.
    pub(crate) fn remove(&mut self, station: Station, host: IpAddr) -> Option<Hosts> {
        self.places.get(&station).filter(|place| **place == host)?;
        self.places.remove(&station);
        Some(Hosts { came: None, left: Some(host).filter(|host| self.let_go(*host)) })
    }

    /// The host that an endpoint is behind.
    pub(crate) fn host_of(&self, station: Station) -> Option<IpAddr> {
        self.places.get(&station).copied()
    }

    /// The endpoints of a segment, with their hosts.
    pub(crate) fn of_segment(&self, segment: u16) -> impl Iterator<Item = (Mac, IpAddr)> {
        let first = (segment, Mac::from_bytes([0; 6]));
        let last = (segment, Mac::from_bytes([u8::MAX; 6]));
        self.places.range(first..=last).map(|((_, mac), host)| (*mac, *host))
    }

    /// All endpoints, with their hosts.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (Station, IpAddr)> {
        self.places.iter().map(|(station, host)| (*station, *host))
    }

    /// The hosts that have somebody.
    pub(crate) fn hosts(&self) -> impl Iterator<Item = IpAddr> {
        self.hosts.keys().copied()
    }

    /// How many endpoints there are.
    pub(crate) fn len(&self) -> usize {
        self.places.len()
    }

    /// One less is behind a host. Tells whether that was the last one.
    fn let_go(&mut self, host: IpAddr) -> bool {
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

    fn station(last: u8) -> Station {
        (7, Mac::from_bytes([2, 0, 0, 0, 0, last]))
    }

    #[test]
    fn a_host_is_there_as_long_as_somebody_is_behind_it() {
        let (a, b) = (IpAddr::from([192, 0, 2, 1]), IpAddr::from([192, 0, 2, 2]));
        let mut roster = Roster::default();
        assert_eq!(roster.set(station(1), a), Hosts { came: Some(a), left: None });
        assert_eq!(roster.set(station(2), a), Hosts::default());
        assert_eq!(roster.set(station(2), a), Hosts::default(), "told twice");
        assert_eq!(roster.set(station(1), b), Hosts { came: Some(b), left: None });
        assert_eq!(roster.remove(station(1), a), None, "it has moved");
        assert_eq!(roster.remove(station(2), a), Some(Hosts { came: None, left: Some(a) }));
        assert_eq!(roster.of_segment(7).collect::<Vec<_>>(), [(station(1).1, b)]);
        assert_eq!(roster.of_segment(8).count(), 0);
    }
}
