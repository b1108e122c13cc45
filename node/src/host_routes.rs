//! Cluster-wide records that list each host's addresses, routes and name servers outside Weft. New
//! networks must not overlap a host's on-link prefixes.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::Instant;

use ipnetwork::{IpNetwork, Ipv4Network};
use serde::{Deserialize, Serialize};
use weft_api::NodeId;
use weft_collections::SharedSort;
use weft_networkdb::{Join, JoinError, Joined, RecordError, RecordKind};

use crate::Node;
use crate::codec;

/// The maximum number of routes that a host publishes. A host with more publishes only the widest
/// prefixes.
const ROUTES_MAX: usize = 1024;
/// The maximum size of one host's encoded record of routes, in bytes.
const RECORD_BYTES_MAX: usize = 64 << 10;

/// The cluster-wide record of one host's routes. The newest version wins.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct HostRoutes {
    /// The record's version as (major, minor). It starts at (1, 0), and each change increments the
    /// minor version.
    version: (u64, u64),
    /// The on-link prefixes, then [`ROUTED_FOLLOW`], then the routed prefixes.
    routes: Vec<IpNetwork>,
}

/// A marker in the list of routes that separates on-link from routed prefixes.
///
/// Release 0.1.0 treats the marker (127.0.0.0/8) as another prefix to avoid, which is harmless
/// because no network can use it. Records written by that release have no marker, so all their
/// prefixes count as on-link.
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

/// A prefix that a member reaches without Weft.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostRoute {
    /// The member's name.
    pub member: String,
    /// The destination.
    pub to: IpNetwork,
    /// How the member reaches the destination.
    pub reach: Reach,
}

/// Merges two versions of a host's record of routes, by keeping the newer version.
#[derive(Debug, Clone, Copy)]
pub struct HostRoutesJoin;

impl Join for HostRoutesJoin {
    fn join(&self, current: Option<&[u8]>, incoming: &[u8]) -> Result<Joined, JoinError> {
        let incoming = decode(incoming)?;
        // Only one node writes this record, so equal versions should have equal routes. If they
        // differ anyway, comparing the routes too makes all nodes pick the same record.
        let newer = current.map(decode).transpose()?.is_none_or(|current| incoming > current);
        Ok(if newer { Joined::Changed(codec::encode(&incoming)) } else { Joined::Unchanged })
    }
}

fn decode(bytes: &[u8]) -> Result<HostRoutes, JoinError> {
    codec::decode::<RECORD_BYTES_MAX, _>(bytes)
        .map_err(|error| JoinError(format!("host routes: {error}")))
}

/// Builds the list of prefixes that a host publishes: the on-link prefixes, a separator, and the
/// routed prefixes.
pub fn in_order(on_link: BTreeSet<IpNetwork>, routed: BTreeSet<IpNetwork>) -> Vec<IpNetwork> {
    let widest = |prefixes: BTreeSet<IpNetwork>, most: usize| {
        let mut prefixes: Vec<_> = prefixes.into_iter().filter(|one| one.prefix() > 0).collect();
        prefixes.shared_sort_by_key(|prefix| (prefix.prefix(), *prefix));
        prefixes.truncate(most);
        prefixes.sort();
        prefixes
    };
    let mut routes = widest(on_link, ROUTES_MAX - 1);
    let left = ROUTES_MAX - 1 - routes.len();
    routes.push(ROUTED_FOLLOW);
    routes.extend(widest(routed, left));
    routes
}

/// Publishes this host's routes if they have changed.
///
/// # Errors
/// The replicated database refused the record.
pub fn publish(node: &mut Node, routes: &[IpNetwork], now: Instant) -> Result<(), RecordError> {
    let subject = node.id().as_bytes().to_vec();
    let current =
        node.db().record(RecordKind::HOST_ROUTES, &subject).and_then(|bytes| decode(bytes).ok());
    if current.as_ref().is_some_and(|current| current.routes == routes) {
        return Ok(());
    }
    let version = match current {
        Some(HostRoutes { version: (major, minor), .. }) => (major, minor + 1),
        None => (1, 0),
    };
    let record = codec::encode(&HostRoutes { version, routes: routes.to_vec() });
    node.with_db(now, |db| db.put_record(RecordKind::HOST_ROUTES, &subject, &record, now))
}

/// Returns the routes of all members, except those that left or were removed with `weft forget`.
pub fn of_members(node: &Node) -> Vec<HostRoute> {
    let mut all = Vec::new();
    for (subject, bytes) in node.db().records(RecordKind::HOST_ROUTES) {
        let Ok(id) = subject.try_into() else { continue };
        let member = node.db().member(NodeId::from_bytes(id));
        let Some(member) = member.filter(|member| !member.state.is_gone()) else { continue };
        let Ok(record) = decode(bytes) else { continue };
        let mut reach = Reach::OnLink;
        for to in record.routes {
            if to == ROUTED_FOLLOW {
                reach = Reach::Routed;
            } else {
                all.push(HostRoute { member: member.name.clone(), to, reach });
            }
        }
    }
    all
}

/// Returns the routes and name servers of all current members, each with the member's name.
pub fn by_host(node: &Node) -> Vec<(String, IpNetwork)> {
    of_members(node).into_iter().map(|route| (route.member, route.to)).collect()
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
