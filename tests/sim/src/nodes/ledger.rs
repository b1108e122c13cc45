//! What an onlooker who sees all disks knows: the invariants that hold after each write.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use weft_api::{Definition, EndpointId, NetworkId, NodeId, Space, Vni, Write};
use weft_ipam::{Space as Addresses, join_allocations, join_ranges, read_ranges};
use weft_networkdb::{FactKind, Join, Joined};
use weft_node::endpoints::{Choice, Endpoint, Reservation};
use weft_node::host_routes::HostRoutesJoin;
use weft_node::tunnel_ends::TunnelEndJoin;

use super::invariant::{Check, Invariant, Violation, ensure};
use super::tally::Tally;

/// What happened in a run that some invariants make allowance for.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Allowance {
    /// Members held each other for dead: halves may both have made a network.
    pub(super) parted: bool,
    /// Somebody was forgotten by force, or runs on: two may have an address.
    pub(super) forced: bool,
    /// Somebody left whom not all had answered, or a disk was lost: ranges may stay behind.
    pub(super) ranges_left: bool,
    /// A disk was lost, rolled back or cloned: what was acknowledged may be gone with it.
    pub(super) disks_lost: bool,
}

/// The onlooker's book.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    pub(super) tally: Tally,
    pub(super) allowance: Allowance,
    /// Nodes that were forgotten, by whomever: what their disks say counts no more.
    pub(super) forgotten: BTreeSet<NodeId>,
    /// What claims brought into force, by kind of fact and subject.
    pub(super) in_force: BTreeSet<(FactKind, [u8; 16])>,
    /// Networks that somebody wrote down as deleted.
    deleted: BTreeSet<NetworkId>,
    /// Networks that came into force anywhere, with the lowest stamp that was seen.
    pub(super) defined: BTreeMap<NetworkId, Definition>,
    /// Networks whose makers were told that they are in force.
    pub(super) acknowledged: BTreeMap<NetworkId, Definition>,
    /// Networks whose deleters were told that they are gone.
    pub(super) acknowledged_gone: BTreeSet<NetworkId>,
    /// Why endpoints have their addresses, where that is known before they are on a disk.
    pub(super) given: BTreeMap<EndpointId, Given>,
    /// Endpoints that outlived an agent: what it told of their end may come later than that they
    /// are there.
    pub(super) taken_up: BTreeSet<String>,
    /// Who has an address, by which kind of record.
    bound: BTreeMap<(NetworkId, IpAddr), BTreeSet<(EndpointId, Record)>>,
    freed: BTreeMap<(NetworkId, IpAddr), (EndpointId, Duration)>,
    pub(super) vnis: BTreeMap<Vni, NetworkId>,
    owned: BTreeMap<Vec<u8>, BTreeMap<usize, Owned>>,
}

/// What one disk says that its own node owns of one space.
#[derive(Debug)]
struct Owned {
    node: NodeId,
    spans: Vec<(u128, u128)>,
}

/// Why somebody has an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Given {
    /// Any would have done.
    AsAny,
    /// Any would have done, and its node had no other.
    AsLast,
    /// It was asked for.
    ByName,
}

/// What says that an endpoint has an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Record {
    Endpoint,
    /// It is yet to be made.
    Reservation,
}

/// An address that a record binds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Bound {
    pub(super) network: NetworkId,
    pub(super) address: IpAddr,
    pub(super) endpoint: EndpointId,
    record: Record,
    is_named: bool,
}

impl Bound {
    /// Reads what a record binds.
    pub(super) fn by(key: &[u8], value: &[u8]) -> Vec<Self> {
        const WRITTEN: &str = "written by a node";
        if Endpoint::is_key(key) {
            let endpoint: Endpoint = serde_json::from_slice(value).expect(WRITTEN);
            let bound = endpoint.addresses().map(|address| Self {
                network: endpoint.network,
                address: address.ip(),
                endpoint: endpoint.id,
                record: Record::Endpoint,
                is_named: false,
            });
            return bound.collect();
        }
        if !Reservation::is_key(key) {
            return Vec::new();
        }
        let booking: Reservation = serde_json::from_slice(value).expect(WRITTEN);
        vec![Self {
            network: booking.network,
            address: booking.address.ip(),
            endpoint: booking.endpoint,
            record: Record::Reservation,
            is_named: booking.choice == Choice::Named,
        }]
    }

    fn is_same_place(&self, other: &Self) -> bool {
        (self.network, self.address, self.record) == (other.network, other.address, other.record)
    }
}

/// One write, and where it went.
pub(super) struct Commit<'a> {
    pub(super) host: usize,
    pub(super) node: Option<NodeId>,
    pub(super) write: &'a Write,
    /// What was there before.
    pub(super) undo: &'a Write,
    pub(super) why: Why,
    pub(super) at: Duration,
    /// How long a released address rests at least.
    pub(super) rest: Duration,
    /// Whether it binds the last address that its host had.
    pub(super) is_last: bool,
}

/// Why a disk changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Why {
    /// An agent wrote.
    Written,
    /// A crash undid what nobody was told, or a disk was wiped.
    Undone,
}

impl Ledger {
    /// Takes note of a write.
    pub(super) fn commit(&mut self, commit: &Commit<'_>) -> Check {
        match commit.write.space {
            Space::Controller => self.commit_endpoint(commit),
            Space::Facts => self.commit_fact(commit),
            Space::Node
            | Space::Members
            | Space::Logs
            | Space::Claims
            | Space::Ipam
            | Space::Keys => Ok(()),
        }
    }

    fn commit_endpoint(&mut self, commit: &Commit<'_>) -> Check {
        // What a disk of before says of addresses counts for nobody, nor what the forgotten do.
        if commit.node.is_none_or(|node| self.forgotten.contains(&node)) {
            return Ok(());
        }
        let key = &commit.write.key;
        let read =
            |value: Option<&Vec<u8>>| value.map(|value| Bound::by(key, value)).unwrap_or_default();
        let (old, new) = (read(commit.undo.value.as_ref()), read(commit.write.value.as_ref()));
        let is_first = commit.undo.value.is_none() && commit.write.value.is_some();
        self.tally.endpoints += u64::from(is_first && Endpoint::is_key(key));
        for gone in old.iter().filter(|old| !new.iter().any(|new| new.is_same_place(old))) {
            self.unbind(gone, Some(commit.at));
        }
        for new in &new {
            let before = old.iter().find(|old| old.is_same_place(new));
            if let Some(before) = before.filter(|before| before.endpoint != new.endpoint) {
                // An engine names it again for another endpoint: it is in use all the while.
                let holders = self.bound.entry((new.network, new.address)).or_default();
                holders.remove(&(before.endpoint, before.record));
            }
            self.bind(new, before.is_none(), commit)?;
        }
        Ok(())
    }

    fn bind(&mut self, new: &Bound, is_new: bool, commit: &Commit<'_>) -> Check {
        let (key, id) = ((new.network, new.address), new.endpoint);
        let holders = self.bound.entry(key).or_default();
        let other = holders.iter().map(|(of, _)| *of).find(|of| *of != id);
        let was_its = !holders.insert((id, new.record)) || holders.len() > 1;
        if let Some(other) = other.filter(|_| !self.allowance.forced) {
            let what = format!(
                "{} of {} is bound to {} and {}",
                new.address,
                new.network.short(),
                other.short(),
                id.short()
            );
            return Err(Violation::new(Invariant::OneEndpointAnAddress, what));
        }
        if was_its || !is_new {
            return Ok(());
        }
        let Some((before, freed)) = self.freed.remove(&key) else { return Ok(()) };
        let rested = commit.at.saturating_sub(freed);
        let given = match new.record {
            Record::Endpoint => self.given.get(&id).copied().unwrap_or(Given::AsAny),
            Record::Reservation if new.is_named => Given::ByName,
            Record::Reservation if commit.is_last => Given::AsLast,
            Record::Reservation => Given::AsAny,
        };
        let is_anothers = before != id && commit.why == Why::Written;
        self.tally.named += u64::from(is_anothers && given == Given::ByName);
        self.tally.reused += u64::from(is_anothers && given == Given::AsLast);
        let must = is_anothers && given == Given::AsAny && !self.allowance.forced;
        ensure(!must || rested >= commit.rest, Invariant::AddressesRest, || {
            format!(
                "{} of {} is bound on host {} {rested:?} after {} had it",
                new.address,
                new.network.short(),
                commit.host,
                before.short()
            )
        })
    }

    fn commit_fact(&mut self, commit: &Commit<'_>) -> Check {
        let Some((&kind, subject)) = commit.write.key.split_first() else { return Ok(()) };
        let kind = FactKind(kind);
        if kind == FactKind::FORGOTTEN
            && let Ok(id) = <[u8; 16]>::try_from(subject)
        {
            self.forgotten.insert(NodeId::from_bytes(id));
        }
        if kind == FactKind::DELETED
            && let Ok(id) = <[u8; 16]>::try_from(subject)
        {
            self.deleted.insert(NetworkId::from_bytes(id));
        }
        if commit.why == Why::Written {
            self.fact_grows(kind, commit)?;
        }
        if kind == FactKind::RANGES { self.owners(subject, commit) } else { Ok(()) }
    }

    /// What replaces a fact holds all that it held.
    fn fact_grows(&self, kind: FactKind, commit: &Commit<'_>) -> Check {
        let Some(old) = commit.undo.value.as_deref() else { return Ok(()) };
        let adds = match commit.write.value.as_deref() {
            // All that is part of a network ends with it.
            None => !part_of(kind, commit).is_some_and(|network| self.deleted.contains(&network)),
            Some(new) => match kind {
                FactKind::RANGES => join_ranges(Some(new), old).is_ok_and(|more| more.is_some()),
                FactKind::ALLOCATION => {
                    join_allocations(Some(new), old).is_ok_and(|more| more.is_some())
                }
                FactKind::HOST_ROUTES => {
                    HostRoutesJoin.join(Some(new), old) != Ok(Joined::Unchanged)
                }
                FactKind::TUNNEL_END => TunnelEndJoin.join(Some(new), old) != Ok(Joined::Unchanged),
                // A definition that somebody else completed may come under a lower stamp.
                FactKind::DEFINITION => new != old && self.forgotten.is_empty(),
                // Whoever knew the network adds its VNIs to the tombstone.
                FactKind::DELETED => {
                    let vnis = |tombstone: &[u8]| -> BTreeSet<[u8; 4]> {
                        tombstone[1..].as_chunks().0.iter().copied().collect()
                    };
                    !vnis(new).is_superset(&vnis(old))
                }
                _ => new != old,
            },
        };
        ensure(!adds, Invariant::VersionsGrow, || {
            format!("host {} replaces a fact of {kind:?} by what lacks part of it", commit.host)
        })
    }

    /// Of all disks at most one says that its node owns an integer.
    fn owners(&mut self, subject: &[u8], commit: &Commit<'_>) -> Check {
        let host = commit.host;
        let of_space = self.owned.entry(subject.to_vec()).or_default();
        of_space.remove(&host);
        let (Some(node), Some(bytes)) = (commit.node, commit.write.value.as_deref()) else {
            return Ok(());
        };
        let spans = read_ranges(bytes).ok().flatten().unwrap_or_default();
        let own = spans.into_iter().filter(|span| span.owner == node);
        let spans: Vec<(u128, u128)> = own.map(|span| (span.first, span.last)).collect();
        let counts = |of: &NodeId| *of != node && !self.forgotten.contains(of);
        let other = of_space
            .iter()
            .filter(|(_, owned)| counts(&owned.node))
            .find_map(|(other, owned)| Some((*other, overlap(&owned.spans, &spans)?)));
        of_space.insert(host, Owned { node, spans });
        let excused = self.forgotten.contains(&node) || self.allowance.forced;
        match other.filter(|_| !excused) {
            None => Ok(()),
            Some((other, at)) => {
                let space = weft_ipam::Space::from_subject(subject);
                let what = format!("hosts {other} and {host} both own {at} of {space:?}");
                Err(Violation::new(Invariant::OneDurableOwner, what))
            }
        }
    }

    /// What a host's disk says does not count any more: it was lost, rolled back or cloned.
    pub(super) fn discount(&mut self, host: usize, bound: &[Bound]) {
        for owners in self.owned.values_mut() {
            owners.remove(&host);
        }
        bound.iter().for_each(|bound| self.unbind(bound, None));
    }

    /// Takes note of a host that is forgotten: its endpoints run no more, and if they do others may
    /// have their addresses.
    pub(super) fn forget(&mut self, bound: &[Bound]) {
        bound.iter().for_each(|bound| self.unbind(bound, None));
    }

    fn unbind(&mut self, gone: &Bound, at: Option<Duration>) {
        let key = (gone.network, gone.address);
        let Some(holders) = self.bound.get_mut(&key) else { return };
        if holders.remove(&(gone.endpoint, gone.record)) && holders.is_empty() {
            self.bound.remove(&key);
            if let Some(at) = at {
                self.freed.insert(key, (gone.endpoint, at));
            }
        }
    }

    /// The address of a network that went last, of those that nobody has.
    pub(super) fn last_freed(&self, network: NetworkId) -> Option<IpAddr> {
        let freed = self.freed.iter().filter(|((of, _), _)| *of == network);
        freed.max_by_key(|(key, (_, at))| (*at, **key)).map(|((_, address), _)| *address)
    }

    /// Somebody who named an address at a time is told that it is in use.
    pub(super) fn named_is_refused(
        &self,
        network: NetworkId,
        address: IpAddr,
        asked: Duration,
    ) -> Check {
        let freed = self.freed.get(&(network, address)).map(|(_, at)| *at);
        let excused = self.allowance.forced || self.allowance.disks_lost;
        ensure(excused || freed.is_none_or(|at| at > asked), Invariant::NamedIsGiven, || {
            format!("{address} of {} was free since {freed:?}, and is refused", network.short())
        })
    }

    /// Takes note of a network in force: no VNI belongs to two, ever.
    pub(super) fn define(&mut self, definition: &Definition) -> Check {
        let known = self.defined.entry(definition.id).or_insert_with(|| definition.clone());
        if definition.stamp < known.stamp {
            *known = definition.clone();
        }
        for subnet in &definition.subnets {
            let of = *self.vnis.entry(subnet.vni).or_insert(definition.id);
            ensure(of == definition.id, Invariant::VniForEver, || {
                format!("VNI {} belongs to networks {of} and {}", subnet.vni, definition.id)
            })?;
        }
        Ok(())
    }
}

/// The network that a fact is part of, by its key on disk.
fn part_of(kind: FactKind, commit: &Commit<'_>) -> Option<NetworkId> {
    let subject = &commit.write.key[1..];
    match kind {
        FactKind::DEFINITION => subject.try_into().ok().map(NetworkId::from_bytes),
        FactKind::RANGES | FactKind::ALLOCATION => Addresses::network_of(subject),
        _ => None,
    }
}

/// The first integer in both.
fn overlap(one: &[(u128, u128)], other: &[(u128, u128)]) -> Option<u128> {
    one.iter().find_map(|(first, last)| {
        let hit = other.iter().find(|(low, high)| low <= last && first <= high)?;
        Some(hit.0.max(*first))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_that_touch_do_not_overlap() {
        assert_eq!(overlap(&[(0, 3), (8, 9)], &[(4, 7)]), None);
        assert_eq!(overlap(&[(0, 3), (8, 9)], &[(4, 8)]), Some(8));
        assert_eq!(overlap(&[(5, 5)], &[(0, 100)]), Some(5));
    }
}
