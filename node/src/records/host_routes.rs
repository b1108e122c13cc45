//! The record of a host's addresses, routes and name servers outside Weft.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use ipnetwork::{IpNetwork, Ipv4Network};
use serde::{Deserialize, Serialize};
use weft_api::NodeId;
use weft_collections::SharedSort;
use weft_networkdb::{Join, JoinError, Joined, RecordKind};

use super::{RecordWrite, Records};
use crate::codec;

/// The maximum number of routes that a host publishes. A host with more publishes only the widest
/// prefixes.
const ROUTES_MAX: usize = 1024;

/// The maximum size of one host's encoded record of routes, in bytes.
const RECORD_BYTES_MAX: usize = 64 << 10;

/// The cluster-wide record of one host's routes. The newest version wins.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HostRoutes {
    /// The record's version as (major, minor). It starts at (1, 0), and each change increments the
    /// minor version.
    version: (u64, u64),
    /// The on-link prefixes, then a marker, then the routed prefixes.
    routes: Vec<IpNetwork>,
}

/// A marker in the list of routes that separates on-link from routed prefixes.
/// No network can use 127.0.0.0/8. In a record without the marker, all prefixes are on-link.
const ROUTED_FOLLOW: IpNetwork = match Ipv4Network::new_checked(Ipv4Addr::new(127, 0, 0, 0), 8) {
    Some(network) => IpNetwork::V4(network),
    None => panic!("8 is a prefix length"),
};

/// How a host reaches a prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reach {
    /// Directly on one of its links. Name servers always count as on-link.
    OnLink,
    /// Through a router or a tunnel.
    Routed,
}

impl HostRoutes {
    pub(super) fn decode(bytes: &[u8]) -> Result<Self, JoinError> {
        codec::decode::<RECORD_BYTES_MAX, _>(bytes)
            .map_err(|error| JoinError(format!("host routes: {error}")))
    }

    /// Lists the prefixes, the on-link ones first.
    pub fn iter(&self) -> impl Iterator<Item = (IpNetwork, Reach)> {
        let mut reach = Reach::OnLink;
        self.routes.iter().filter_map(move |to| {
            if *to == ROUTED_FOLLOW {
                reach = Reach::Routed;
            }
            (*to != ROUTED_FOLLOW).then_some((*to, reach))
        })
    }
}

impl Records {
    /// Returns the write that gives a host's record these prefixes, unless it has them.
    pub(crate) fn update_host_routes(
        &self,
        node: NodeId,
        on_link: &BTreeSet<IpNetwork>,
        routed: &BTreeSet<IpNetwork>,
    ) -> Option<RecordWrite> {
        let mut routes = widest(on_link, ROUTES_MAX - 1);
        let room = ROUTES_MAX - 1 - routes.len();
        routes.push(ROUTED_FOLLOW);
        routes.extend(widest(routed, room));
        let version = match self.host_routes.get(&node) {
            Some(current) if current.routes == routes => return None,
            Some(current) => (current.version.0, current.version.1 + 1),
            None => (1, 0),
        };
        let count = on_link.iter().chain(routed).filter(|it| it.prefix() > 0).count();
        let state = codec::encode(&HostRoutes { version, routes });
        let write = RecordWrite::of_state(RecordKind::HOST_ROUTES, node.as_bytes().to_vec(), state);
        Some(write.exceeding("HostRoutes", count >= ROUTES_MAX))
    }
}

fn widest(prefixes: &BTreeSet<IpNetwork>, most: usize) -> Vec<IpNetwork> {
    let mut prefixes = Vec::from_iter(prefixes.iter().copied().filter(|one| one.prefix() > 0));
    prefixes.shared_sort_by_key(|prefix| (prefix.prefix(), *prefix));
    prefixes.truncate(most);
    prefixes.sort();
    prefixes
}

/// Merges two versions of a host's record of routes, by keeping the newer version.
#[derive(Debug, Clone, Copy)]
pub(super) struct HostRoutesJoin;

impl Join for HostRoutesJoin {
    fn join(&self, current: Option<&[u8]>, incoming: &[u8]) -> Result<Joined, JoinError> {
        let incoming = HostRoutes::decode(incoming)?;
        // Only one node writes this record, so equal versions should have equal routes. If they
        // differ anyway, comparing the routes too makes all nodes pick the same record.
        let newer =
            current.map(HostRoutes::decode).transpose()?.is_none_or(|current| incoming > current);
        Ok(if newer { Joined::Changed(codec::encode(&incoming)) } else { Joined::Unchanged })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(minor: u64, routes: &[&str]) -> Vec<u8> {
        let routes = routes.iter().map(|route| route.parse().unwrap()).collect();
        codec::encode(&HostRoutes { version: (1, minor), routes })
    }

    #[test]
    fn newest_routes_win_in_any_order() {
        let (old, new) = (record(1, &["10.0.0.0/8"]), record(2, &["10.1.0.0/16"]));
        let join = |a: Option<&[u8]>, b: &[u8]| HostRoutesJoin.join(a, b).unwrap();
        assert_eq!(join(Some(&old), &new), Joined::Changed(new.clone()));
        assert_eq!(join(Some(&new), &old), Joined::Unchanged);
        assert_eq!(join(Some(&new), &new), Joined::Unchanged);
        assert_eq!(join(None, &old), Joined::Changed(old.clone()));
        assert!(HostRoutesJoin.join(None, &[0xff; 40]).is_err());
    }
}
