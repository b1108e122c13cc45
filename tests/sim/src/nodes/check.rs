//! Convergence checks, which compare each node with the expected state from the reference model.

use std::collections::BTreeSet;
use std::fmt::Debug;

use weft_api::{Definition, NetworkId, NodeId};
use weft_collections::{SortedMap, SortedSet};
use weft_ipam::{Purpose, Space};
use weft_networkdb::MemberState;
use weft_node::records::Records;

use super::Nodes;
use super::invariant::{Check, Invariant, Violation, ensure};
use super::model::{Model, View, clash};

impl Nodes {
    /// Returns the first violation, or `None` if the cluster has converged.
    pub fn discord(&self) -> Option<Violation> {
        self.look().err()
    }

    fn look(&self) -> Check {
        self.nothing_is_pending()?;
        let model = Model::of(self);
        for host in 0..self.hosts.len() {
            if self.hosts[host].process.is_some() {
                compare(host, &View::of(self, host), &model.member(host))?;
            } else {
                let (is, must) = (View::kernel(self, host), model.kernel(host));
                same(Invariant::KernelAsPlanned, host, "kernel", &is, &must)?;
            }
        }
        let lost = model.forgets().filter(|_| !self.ledger.allowance.disks_lost);
        ensure(lost.is_none(), Invariant::NodesEqualModel, || {
            format!("an acknowledged create or delete of {lost:?} is lost")
        })?;
        self.ranges_partition_their_spaces()?;
        self.names_and_pools_are_unique()?;
        self.keys_are_known()?;
        self.frames_arrive()
    }

    fn nothing_is_pending(&self) -> Check {
        for host in &self.hosts {
            let Some(process) = host.process.as_ref() else { continue };
            let index = host.index;
            let at_rest = |holds: bool, what: &str| {
                ensure(holds, Invariant::NodesEqualModel, || format!("host {index} {what}"))
            };
            at_rest(host.is_joined(), "is joining")?;
            at_rest(!process.node.endpoints().is_closed(), "is leaving")?;
            ensure(process.calls.is_empty(), Invariant::EndpointsSettle, || {
                format!("a call on host {index} is still pending")
            })?;
            at_rest(process.proposals.is_empty(), "waits for the cluster")?;
            at_rest(process.node.db().is_ready(), "is not ready")?;
            self.endpoints_settle(index)?;
            self.state_has_the_records(index)?;
        }
        Ok(())
    }

    /// Checks that the records that a node has decoded one by one equal those in its database.
    fn state_has_the_records(&self, host: usize) -> Check {
        let node = self.node(host);
        ensure(*node.records == Records::load(node.db()), Invariant::NoFault, || {
            format!("the state of host {host} differs from its records")
        })
    }

    /// Checks that a host's endpoints have reached their intended state, that its disk matches, and
    /// that no address is allocated to a missing endpoint.
    fn endpoints_settle(&self, host: usize) -> Check {
        let (node, settle) = (self.node(host), Invariant::EndpointsSettle);
        let endpoints = node.endpoints();
        ensure(node.is_at_rest(), settle, || {
            format!("an endpoint or a network of host {host} has not settled")
        })?;
        let (is, must): (Vec<_>, Vec<_>) =
            (self.hosts[host].endpoints(), endpoints.all().cloned().collect());
        ensure(is == must, settle, || {
            format!("the disk of host {host} has {} endpoints, its node {}", is.len(), must.len())
        })?;
        let is_there = |purpose: &Purpose| match purpose {
            Purpose::Endpoint(id) => endpoints.get(*id).is_some(),
            Purpose::Gateway | Purpose::Auxiliary(_) | Purpose::Swarm => true,
        };
        let kept = node.ipam().endpoint_allocations();
        let kept = kept.into_iter().find(|(.., purpose)| !is_there(purpose));
        ensure(kept.is_none(), Invariant::AddressesReturn, || format!("host {host} leaks {kept:?}"))
    }

    /// Checks that every address, subnet and VNI that can be allocated has exactly one owner, and
    /// that the owner is a cluster member.
    fn ranges_partition_their_spaces(&self) -> Check {
        let ensure = |holds: bool, what: &dyn Fn() -> String| {
            ensure(holds, Invariant::RangesPartition, what)
        };
        for host in self.members() {
            let node = self.node(host);
            let mut owned: SortedMap<Space, u128> = SortedMap::new();
            for holding in node.ipam().holdings() {
                *owned.entry(holding.space).or_default() += holding.owned;
                let state = node.db().member(holding.owner).map(|member| member.state);
                ensure(state != Some(MemberState::Forgotten), &|| {
                    format!("{:?} still belongs to {}, forgotten", holding.space, holding.owner)
                })?;
                let gone = matches!(state, None | Some(MemberState::Left));
                // A VNI that was used may stay assigned to a node that left the cluster. No other
                // node needs that VNI, because VNIs are never reused.
                let may_stay = holding.space == Space::Vni || self.ledger.allowance.ranges_left;
                ensure(!gone || may_stay, &|| {
                    format!("{:?} still belongs to {}, which left", holding.space, holding.owner)
                })?;
                let own = self.hosts[host].id() == Some(holding.owner);
                ensure(own == holding.local.is_some(), &|| {
                    format!("host {host} and its own view of {:?} differ", holding.space)
                })?;
            }
            for space in self.spaces(host) {
                let (owned, all) =
                    (owned.get(&space).copied().unwrap_or(0), size(&space, &self.vnis));
                ensure(owned == all, &|| {
                    format!("{owned} of {all} in {space:?} have an owner on host {host}")
                })?;
            }
        }
        Ok(())
    }

    /// Lists the sets of values that nodes divide among themselves: the VNIs, the default IPv4 and
    /// IPv6 pools, and each network's subnets.
    fn spaces(&self, host: usize) -> Vec<Space> {
        let pools = Self::pools();
        let subnets = self.node(host).db().definitions().flat_map(|definition| {
            let network = definition.id;
            definition.subnets.iter().map(move |s| Space::Subnet { network, pool: s.pool })
        });
        let shared = [Space::Vni, Space::Blocks(pools.default4), Space::Blocks(pools.default6)];
        shared.into_iter().chain(subnets).collect()
    }

    /// Checks that each name and pool belongs to one network. If two networks conflict, one of them
    /// must be frozen (accept no new endpoints).
    fn names_and_pools_are_unique(&self) -> Check {
        for host in self.members() {
            let db = self.node(host).db();
            let all: Vec<&Definition> = db.definitions().collect();
            let free: Vec<&Definition> =
                all.iter().copied().filter(|network| !db.is_frozen(network.id)).collect();
            for (index, one) in free.iter().enumerate() {
                let other = free[..index].iter().find(|other| clash(one, other));
                ensure(other.is_none(), Invariant::OneNetworkAName, || {
                    format!("{} and another of its name or pool are both in use", one.id)
                })?;
            }
            let frozen: Vec<NetworkId> =
                all.iter().map(|network| network.id).filter(|id| db.is_frozen(*id)).collect();
            let allowed = frozen.is_empty() || self.ledger.allowance.partitioned;
            ensure(allowed, Invariant::OneNetworkAName, || {
                format!("{frozen:?} are frozen although there was no partition")
            })?;
        }
        Ok(())
    }
}

/// Compares a member's state with the expected state.
fn compare(host: usize, is: &View, must: &View) -> Check {
    let equal = Invariant::NodesEqualModel;
    same_set(host, "members alive", &is.alive, &must.alive)?;
    same_set(host, "members failed", &is.failed, &must.failed)?;
    same(equal, host, "networks", &is.networks, &must.networks)?;
    same_set(host, "networks deleted", &is.deleted, &must.deleted)?;
    if is.records != must.records {
        let odd = is.records.iter().find(|(key, state)| must.records.get(*key) != Some(*state));
        let odd =
            odd.or_else(|| must.records.iter().find(|(key, _)| !is.records.contains_key(*key)));
        let key = odd.map(|((kind, subject), _)| (kind, Space::from_subject(subject)));
        return Err(Violation::new(equal, format!("host {host} differs about {key:?}")));
    }
    let (is_in, must_in): (SortedSet<_>, SortedSet<_>) =
        (is.tables.keys().collect(), must.tables.keys().collect());
    same(Invariant::EntriesWhole, host, "attached networks", &is_in, &must_in)?;
    for (network, must) in &must.tables {
        let is = is.tables.get(network).unwrap_or(must);
        ensure(is == must, Invariant::EntriesWhole, || {
            format!("table of {} on host {host}: {}", network.short(), difference(is, must))
        })?;
    }
    same(Invariant::ResolverKnows, host, "resolver", &is.resolver, &must.resolver)?;
    same(Invariant::KernelAsPlanned, host, "kernel", &is.kernel, &must.kernel)
}

fn same_set<T: Ord + Debug>(
    host: usize,
    what: &str,
    is: &BTreeSet<T>,
    must: &BTreeSet<T>,
) -> Check {
    ensure(is == must, Invariant::NodesEqualModel, || {
        let (more, less): (Vec<_>, Vec<_>) =
            (is.difference(must).collect(), must.difference(is).collect());
        format!("host {host}, {what}: {more:?} too many, {less:?} missing")
    })
}

fn same<T: Eq + Debug>(invariant: Invariant, host: usize, what: &str, is: &T, must: &T) -> Check {
    ensure(is == must, invariant, || format!("host {host}, {what}: {is:?}, not {must:?}"))
}

fn difference(is: &SortedMap<String, NodeId>, must: &SortedMap<String, NodeId>) -> String {
    let only = |a: &SortedMap<String, NodeId>, b: &SortedMap<String, NodeId>| -> Vec<String> {
        a.iter().filter(|(k, v)| b.get(*k) != Some(v)).map(|(k, _)| k[..8].to_owned()).collect()
    };
    format!("unexpected {:?}, missing {:?}", only(is, must), only(must, is))
}

fn size(space: &Space, vnis: &std::ops::RangeInclusive<u32>) -> u128 {
    match space {
        Space::Subnet { pool, .. } => {
            let bits = if pool.is_ipv4() { 32 } else { 128 };
            1 << (bits - pool.prefix())
        }
        Space::Vni => u128::from(vnis.end() - vnis.start()) + 1,
        Space::Blocks(blocks) => 1 << (blocks.block_prefix - blocks.pool.prefix()),
    }
}
