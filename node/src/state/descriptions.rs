//! Text for operators, in which members and networks appear by name.

use weft_api::{NetworkId, NodeId};
use weft_networkdb::{Bound, Outdated, sync};

use super::State;

impl State {
    /// A member's name, or its short id if the member is unknown.
    pub fn member_name(&self, id: NodeId) -> String {
        let member = self.member(id).filter(|member| !member.name.is_empty());
        member.map_or_else(|| id.short(), |member| member.name.clone())
    }

    /// The container name of an endpoint on any host.
    pub fn container_name(&self, network: NetworkId, endpoint: &str) -> Option<String> {
        self.catalog().container(network, endpoint.parse().ok()?)?.names.first().cloned()
    }

    /// A network's name, or its short id if the network is unknown.
    pub fn network_name(&self, id: NetworkId) -> String {
        let known = self.definition(id).map(|definition| definition.name.clone());
        // A deleted network has no definition, but its remaining endpoints still store its name.
        let endpoint = || self.endpoints.of(id).next().map(|one| one.network_name.clone());
        known.or_else(endpoint).unwrap_or_else(|| id.short())
    }

    /// Returns the alarms about a member's keys, which end when it returns or is removed.
    pub fn lockout_alarms(&self, member: NodeId) -> [String; 2] {
        [Outdated::This(member), Outdated::Other(member)].map(|who| self.outdated(who))
    }

    /// Describes which node has outdated keys and must rejoin.
    pub(crate) fn outdated(&self, who: Outdated) -> String {
        let rejoin =
            "run `weft invite -o FILE` on a live member, then `weft join --token-file FILE`";
        match who {
            Outdated::This(node) => format!(
                "member `{}` accepts none of this node's keys: this node missed an eviction or a \
                 key rotation; {rejoin} on this node, which keeps its endpoints unless it was \
                 evicted itself",
                self.member_name(node)
            ),
            Outdated::Other(node) => format!(
                "member `{}` accepts none of the cluster's keys: they were rotated while it was \
                 unreachable; {rejoin} on that member, which keeps its endpoints; if this node was \
                 down during `weft evict`, readmit this node instead",
                self.member_name(node)
            ),
        }
    }

    /// Describes an alarm from networkdb.
    pub(crate) fn alarm(&self, alarm: &sync::Alarm) -> String {
        match alarm {
            sync::Alarm::DuplicateIdentity { owner, network, .. } => {
                let what = if *network == NetworkId::default() {
                    "its list of networks".to_owned()
                } else {
                    format!("its tables of network `{}`", self.network_name(*network))
                };
                format!(
                    "two nodes write as member `{}` (they have the same node id): there are \
                     conflicting updates to {what}",
                    self.member_name(*owner)
                )
            }
        }
    }

    /// Describes an alarm from the address allocator.
    pub(crate) fn allocation_alarm(&self, alarm: &weft_ipam::Alarm) -> String {
        use weft_ipam::Alarm as A;
        match alarm {
            A::TwoOwners { space, first, version, one, other } => format!(
                "{} has version {version} of both `{}` and `{}`: two ownership records with the \
                 same version name different nodes as the range's owner",
                self.place(*space, *first),
                self.member_name(*one),
                self.member_name(*other)
            ),
            A::TakenOver { space, first, heir } => format!(
                "{} was taken over by `{}`, which inherited the ranges of a removed node",
                self.place(*space, *first),
                self.member_name(*heir)
            ),
            A::RolledBack { space, first } => format!(
                "{} was given away by this node, whose disk does not know it: the cluster has \
                 recorded a transfer that this node's state file lacks, so that file is an old \
                 copy or a clone",
                self.place(*space, *first)
            ),
        }
    }

    /// Describes, for an operator, the range of addresses, VNIs or subnets that starts at `first`.
    fn place(&self, space: weft_ipam::Space, first: u128) -> String {
        match space {
            weft_ipam::Space::Subnet { network, pool } => format!(
                "the range starting at address {first} of subnet {pool} of network `{}`",
                self.network_name(network)
            ),
            weft_ipam::Space::Vni => format!("the range starting at VNI {first}"),
            weft_ipam::Space::Blocks(blocks) => {
                format!("the range starting at subnet {first} of the default pool {}", blocks.pool)
            }
        }
    }
}

/// Returns the name under which `weft status` counts how often a resource limit was reached. These
/// names must not change.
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
        Bound::Sync(sync::Bound::ClusterRecords) => "Sync(Facts)",
        Bound::Sync(sync::Bound::Watches) => "Sync(Watches)",
    }
}
