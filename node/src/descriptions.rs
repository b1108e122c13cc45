//! What a node has to say, for people: members and networks go by their names.

use weft_api::{NetworkId, NodeId};
use weft_networkdb::{Bound, Outdated, sync};

use crate::{HOSTNAMES_TABLE, Hostnames, Node};

impl Node {
    /// A member's name; the beginning of its id where nobody here has heard of it.
    pub fn member_name(&self, id: NodeId) -> String {
        let member = self.db.member(id).filter(|member| !member.name.is_empty());
        member.map_or_else(|| id.short(), |member| member.name.clone())
    }

    /// What the container of an endpoint is called, on whichever host it is.
    pub fn container_name(&self, network: NetworkId, endpoint: &str) -> Option<String> {
        let entry = self.db.entry(network, HOSTNAMES_TABLE, endpoint)?;
        Hostnames::decode(&entry.value)?.names.into_iter().next()
    }

    /// A network's name; the beginning of its id where it is unknown here.
    pub fn network_name(&self, id: NetworkId) -> String {
        let known = self.db.definition(id).map(|definition| definition.name.clone());
        // Of one that is deleted its endpoints know the name.
        let endpoint = || self.endpoints.of(id).next().map(|one| one.network_name.clone());
        known.or_else(endpoint).unwrap_or_else(|| id.short())
    }

    /// Says who has to rejoin.
    pub(crate) fn outdated(&self, who: Outdated) -> String {
        let rejoin = "take a token on a member that others hold alive (`weft token -o FILE`) and \
                      give it to `weft join --token-file FILE ADDR`";
        match who {
            Outdated::This(node) => format!(
                "member `{}` accepts none of this node's keys: the cluster's key was rotated away \
                 while this node was away; {rejoin} here, which keeps its endpoints",
                self.member_name(node)
            ),
            Outdated::Other(node) => format!(
                "member `{}` accepts none of the cluster's keys: they were rotated while it was \
                 away; {rejoin} there, which keeps its endpoints",
                self.member_name(node)
            ),
        }
    }

    /// Says what networkdb found.
    pub(crate) fn alarm(&self, alarm: &sync::Alarm) -> String {
        match alarm {
            sync::Alarm::DuplicateIdentity { owner, network, .. } => {
                let what = if *network == NetworkId::default() {
                    "its list of networks".to_owned()
                } else {
                    format!("its tables of network `{}`", self.network_name(*network))
                };
                format!("two nodes write as member `{}`, seen in {what}", self.member_name(*owner))
            }
        }
    }

    /// Says what ipam found.
    pub(crate) fn allocation_alarm(&self, alarm: &weft_ipam::Alarm) -> String {
        use weft_ipam::Alarm as A;
        match alarm {
            A::TwoOwners { space, first, version, one, other } => format!(
                "{} has version {version} of both `{}` and `{}`",
                self.place(*space, *first),
                self.member_name(*one),
                self.member_name(*other)
            ),
            A::TakenOver { space, first, heir } => format!(
                "{} was taken over by `{}`, the heir of a forgotten member",
                self.place(*space, *first),
                self.member_name(*heir)
            ),
            A::RolledBack { space, first } => format!(
                "{} was given away by this node, whose disk does not know it",
                self.place(*space, *first)
            ),
        }
    }

    /// The range that begins at an integer of a space.
    fn place(&self, space: weft_ipam::Space, first: u128) -> String {
        match space {
            weft_ipam::Space::Subnet { network, pool } => format!(
                "the range at address {first} of subnet {pool} of network `{}`",
                self.network_name(network)
            ),
            weft_ipam::Space::Vni => format!("the range at VNI {first}"),
            weft_ipam::Space::Blocks(blocks) => {
                format!("the range at subnet {first} of the default pool {}", blocks.pool)
            }
        }
    }
}

/// A bound's name in the counters of `weft status`, which never changes.
pub(crate) const fn bound_name(bound: Bound) -> &'static str {
    match bound {
        Bound::Members => "Members",
        Bound::IncomingStreams => "IncomingStreams",
        Bound::StreamQueue => "StreamQueue",
        Bound::Frame => "Frame",
        Bound::Sync(sync::Bound::Record) => "Sync(Record)",
        Bound::Sync(sync::Bound::Log) => "Sync(Log)",
        Bound::Sync(sync::Bound::Gaps) => "Sync(Gaps)",
        Bound::Sync(sync::Bound::Owners) => "Sync(Owners)",
        Bound::Sync(sync::Bound::PushQueue) => "Sync(PushQueue)",
        Bound::Sync(sync::Bound::Facts) => "Sync(Facts)",
        Bound::Sync(sync::Bound::Watches) => "Sync(Watches)",
    }
}
