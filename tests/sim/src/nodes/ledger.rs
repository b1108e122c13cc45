//! Observes all disks, and checks the invariants that must hold after each write.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use weft_api::{Definition, EndpointId, NetworkId, NodeId, Space, Vni, Write};
use weft_collections::{SortedMap, SortedSet};
use weft_ipam::{Space as Addresses, join_allocations, join_ranges, read_ranges};
use weft_networkdb::{Joined, RecordKind};
use weft_node::endpoints::{Choice, Endpoint, Reservation};
use weft_node::records::all_joins;

use super::invariant::{Check, Invariant, Violation, ensure};
use super::tally::Tally;

/// Reads the stamp of the winning edit from the header of a policy's record.
fn winning_edit(record: &[u8]) -> weft_api::Stamp {
    let header = record.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let mut edits: Vec<serde_json::Value> = serde_json::from_slice(header).expect("a header");
    serde_json::from_value(edits.pop().expect("an edit")["stamp"].take()).expect("a stamp")
}

/// Returns whether a stored definition names the encrypted driver.
fn is_encrypted(record: &[u8]) -> bool {
    let driver = Definition::ENCRYPTED_OVERLAY.as_bytes();
    record.windows(driver.len()).any(|bytes| bytes == driver)
}

fn access_version(record: &[u8]) -> Option<u64> {
    serde_json::from_slice::<serde_json::Value>(record).expect("JSON")["version"].as_u64()
}

/// Records which faults have occurred in a run that make some invariants impossible to keep. The
/// checks of those invariants are then relaxed.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Allowance {
    /// Members declared each other failed, so both sides of the partition may have created a
    /// network with the same name or pool.
    pub(super) partitioned: bool,
    /// Whether two endpoints may share an address, because a node was removed with
    /// `weft forget --force`, or kept running after its removal, or because a node was absent when
    /// the removed node's ranges were taken over.
    pub(super) forced: bool,
    /// Whether address ranges may stay assigned to a node that is no longer a member. This happens
    /// if a peer did not acknowledge that node's leave, or if a disk was lost.
    pub(super) ranges_left: bool,
    /// A disk was lost, rolled back or cloned, so acknowledged changes may be lost.
    pub(super) disks_lost: bool,
}

/// What the simulator has observed of the whole cluster, for checking the invariants.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    pub(super) tally: Tally,
    pub(super) allowance: Allowance,
    /// Nodes that any member has removed with `weft forget`. The checks ignore these nodes' disks.
    pub(super) forgotten: BTreeSet<NodeId>,
    /// Nodes whose disks were restored or cloned. No other node may report a rollback.
    pub(super) copied: BTreeSet<NodeId>,
    /// The author of each removal that the voters have decided.
    pub(super) removed_by: SortedMap<NodeId, NodeId>,
    /// The changes that needed the peers' agreement and have succeeded. Each is identified
    /// by the kind of record that it wrote, and the id of the network or node.
    pub(super) in_force: SortedSet<(RecordKind, [u8; 16])>,
    /// Networks that any disk records as deleted.
    deleted: BTreeSet<NetworkId>,
    /// Whether any disk records the switch to the archive.
    is_archiving: bool,
    /// Whether any disk has a page of deleted networks.
    has_archived_networks: bool,
    /// Networks that became active on any node. If nodes recorded different creation timestamps
    /// (Lamport time and creator) for a network, the definition with the earliest is kept.
    pub(super) defined: SortedMap<NetworkId, Definition>,
    /// Networks whose creation was acknowledged to the client.
    pub(super) acknowledged: SortedMap<NetworkId, Definition>,
    /// Networks whose deletion was acknowledged to the client.
    pub(super) acknowledged_gone: BTreeSet<NetworkId>,
    /// Why each endpoint received its address, if the reason is known before the endpoint is
    /// stored.
    pub(super) given: SortedMap<EndpointId, AllocationReason>,
    /// The addresses that each host's allocator has assigned to endpoints.
    pub(super) allocated: SortedMap<usize, SortedMap<(NetworkId, IpAddr), EndpointId>>,
    /// When an allocator last released each address, and from which endpoint.
    pub(super) released: SortedMap<(NetworkId, IpAddr), (EndpointId, Duration)>,
    /// Endpoints that an agent restored after a restart. Their table entries may be deleted and
    /// then reappear on a peer, because a deletion sent before the restart can arrive late.
    pub(super) restored: BTreeSet<String>,
    /// The endpoints that hold each address, each with the kind of disk record that assigns it.
    bound: SortedMap<(NetworkId, IpAddr), SortedSet<(EndpointId, Record)>>,
    freed: SortedMap<(NetworkId, IpAddr), (EndpointId, Duration)>,
    pub(super) vnis: SortedMap<Vni, NetworkId>,
    owned: SortedMap<Vec<u8>, SortedMap<usize, Owned>>,
}

/// The ranges of addresses, pools or VNIs that a node owns according to its own disk.
#[derive(Debug)]
struct Owned {
    node: NodeId,
    spans: Vec<(u128, u128)>,
}

/// Why an endpoint received its address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AllocationReason {
    /// The allocator chose it.
    Automatic,
    /// The allocator chose the address, and the node had no other free address.
    LastFree,
    /// The client requested it.
    Requested,
}

/// The kind of record that binds an address to an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Record {
    Endpoint,
    /// The record of an address that is reserved for an endpoint that does not exist yet.
    Reservation,
}

/// An address that a record on disk assigns to an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Bound {
    pub(super) network: NetworkId,
    pub(super) address: IpAddr,
    pub(super) endpoint: EndpointId,
    record: Record,
    is_named: bool,
}

impl Bound {
    /// Returns the addresses that an endpoint record or a reservation record assigns.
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
        let reservation: Reservation = serde_json::from_slice(value).expect(WRITTEN);
        vec![Self {
            network: reservation.network,
            address: reservation.address.ip(),
            endpoint: reservation.endpoint,
            record: Record::Reservation,
            is_named: reservation.choice == Choice::Named,
        }]
    }

    fn is_same_place(&self, other: &Self) -> bool {
        (self.network, self.address, self.record) == (other.network, other.address, other.record)
    }
}

/// A write to a host's disk.
pub(super) struct Commit<'a> {
    pub(super) host: usize,
    pub(super) node: Option<NodeId>,
    pub(super) write: &'a Write,
    /// The write that restores the previous value.
    pub(super) undo: &'a Write,
    pub(super) why: WriteCause,
    pub(super) at: Duration,
    /// The minimum reuse delay of a released address.
    pub(super) reuse_delay: Duration,
    /// Whether the write reserves the host's last free address in the network.
    pub(super) is_last: bool,
}

/// The cause of a disk change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WriteCause {
    /// The agent committed the write.
    Written,
    /// The simulator itself made the write, either to wipe the disk or to undo a commit that a
    /// crash lost.
    Undone,
}

impl Ledger {
    /// Records and checks a write.
    pub(super) fn commit(&mut self, commit: &Commit<'_>) -> Check {
        match commit.write.space {
            Space::Controller => self.commit_endpoint(commit),
            Space::Records => self.commit_record(commit),
            Space::Node
            | Space::Members
            | Space::Logs
            | Space::Proposals
            | Space::Ipam
            | Space::Keys => Ok(()),
        }
    }

    fn commit_endpoint(&mut self, commit: &Commit<'_>) -> Check {
        // Ignore the addresses on rolled-back or cloned disks, and on the disks of nodes that were
        // removed with `weft forget`.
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
                // An engine requested the same address for another endpoint. The address moves to
                // that endpoint without being released.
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
        self.tally.duplicates += u64::from(other.is_some() && is_new);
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
            Record::Endpoint => self.given.get(&id).copied().unwrap_or(AllocationReason::Automatic),
            Record::Reservation if new.is_named => AllocationReason::Requested,
            Record::Reservation if commit.is_last => AllocationReason::LastFree,
            Record::Reservation => AllocationReason::Automatic,
        };
        let is_anothers = before != id && commit.why == WriteCause::Written;
        self.tally.named += u64::from(is_anothers && given == AllocationReason::Requested);
        self.tally.reused += u64::from(is_anothers && given == AllocationReason::LastFree);
        let must = is_anothers && given == AllocationReason::Automatic && !self.allowance.forced;
        ensure(!must || rested >= commit.reuse_delay, Invariant::AddressesRest, || {
            format!(
                "{} of {} is bound on host {} {rested:?} after {} had it",
                new.address,
                new.network.short(),
                commit.host,
                before.short()
            )
        })
    }

    fn commit_record(&mut self, commit: &Commit<'_>) -> Check {
        let Some((&kind, subject)) = commit.write.key.split_first() else { return Ok(()) };
        let kind = RecordKind(kind);
        if kind == RecordKind::FORGOTTEN
            && let Ok(id) = <[u8; 16]>::try_from(subject)
        {
            self.forgotten.insert(NodeId::from_bytes(id));
        }
        if kind == RecordKind::DELETED
            && let Ok(id) = <[u8; 16]>::try_from(subject)
        {
            self.deleted.insert(NetworkId::from_bytes(id));
        }
        self.is_archiving |= kind == RecordKind::ARCHIVING;
        self.has_archived_networks |= kind == RecordKind::ARCHIVED_NETWORKS;
        if commit.why == WriteCause::Written {
            self.record_grows(kind, commit)?;
        }
        if kind == RecordKind::RANGES { self.owners(subject, commit) } else { Ok(()) }
    }

    /// Returns whether a record belongs to a deleted network, or the archive can have replaced it.
    /// The lifetime schedule checks that live records remain.
    fn may_drop(&self, kind: RecordKind, commit: &Commit<'_>) -> bool {
        let is_replaceable = match kind {
            RecordKind::DELETED => self.has_archived_networks,
            RecordKind::ACCESS
            | RecordKind::POLICY
            | RecordKind::HOST_ROUTES
            | RecordKind::TUNNEL_END => self.is_archiving,
            _ => false,
        };
        is_replaceable || part_of(kind, commit).is_some_and(|it| self.deleted.contains(&it))
    }

    /// Checks that the new value of a cluster-wide record includes everything in its old value.
    fn record_grows(&self, kind: RecordKind, commit: &Commit<'_>) -> Check {
        let Some(old) = commit.undo.value.as_deref() else { return Ok(()) };
        let adds = match commit.write.value.as_deref() {
            None => !self.may_drop(kind, commit),
            Some(new) => match kind {
                RecordKind::RANGES => join_ranges(Some(new), old).is_ok_and(|more| more.is_some()),
                RecordKind::ALLOCATION => {
                    join_allocations(Some(new), old).is_ok_and(|more| more.is_some())
                }
                RecordKind::HOST_ROUTES | RecordKind::TUNNEL_END => {
                    all_joins()[&kind].join(Some(new), old) != Ok(Joined::Unchanged)
                }
                RecordKind::ACCESS => (access_version(new), new) < (access_version(old), old),
                RecordKind::KEYS | RecordKind::KEY_USE => false,
                RecordKind::POLICY => winning_edit(new) < winning_edit(old),
                RecordKind::DEFINITION if is_encrypted(old) != is_encrypted(new) => {
                    is_encrypted(old)
                }
                // Otherwise, a definition may change only after `weft forget` has removed a node.
                // Another node may then have finished creating the removed node's network, and have
                // stored the definition with a lower Lamport timestamp.
                RecordKind::DEFINITION => new != old && self.forgotten.is_empty(),
                // Each node that knew the deleted network adds the network's VNIs to the deletion
                // record, so the set of VNIs may only grow.
                RecordKind::DELETED => {
                    let vnis = |tombstone: &[u8]| -> SortedSet<[u8; 4]> {
                        tombstone[1..].as_chunks().0.iter().copied().collect()
                    };
                    !vnis(old).is_subset(&vnis(new))
                }
                RecordKind::ARCHIVED_NETWORKS | RecordKind::ARCHIVED_RECORDS => {
                    new.len() < old.len()
                }
                _ => new != old,
            },
        };
        ensure(!adds, Invariant::VersionsGrow, || {
            format!(
                "host {} replaces a record of {kind:?} with a state that lacks part of the old one",
                commit.host
            )
        })
    }

    /// Checks that at most one node's disk records that node as the owner of an address, pool or
    /// VNI.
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

    /// Stops tracking the address ranges and endpoint addresses on a disk that was lost, rolled
    /// back or cloned.
    pub(super) fn discount(&mut self, host: usize, bound: &[Bound]) {
        for owners in self.owned.values_mut() {
            owners.remove(&host);
        }
        self.allocated.remove(&host);
        bound.iter().for_each(|bound| self.unbind(bound, None));
    }

    /// Marks the endpoint addresses of a node that was removed with `weft forget` as free. Other
    /// nodes may reuse the addresses even if the removed node's endpoints still run.
    pub(super) fn forget(&mut self, bound: &[Bound]) {
        bound.iter().for_each(|bound| self.unbind(bound, None));
    }

    /// Ends [`Allowance::forced`] in a converged cluster. A node that lost an address released it
    /// without the owner's knowledge, so no reuse delay follows from the earlier releases.
    pub(super) fn forbid_duplicates(&mut self) {
        if std::mem::take(&mut self.allowance.forced) {
            self.freed.clear();
        }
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

    /// The most recently released address of a network that is still free.
    pub(super) fn last_freed(&self, network: NetworkId) -> Option<IpAddr> {
        let freed = self.freed.iter().filter(|((of, _), _)| *of == network);
        freed.max_by_key(|(key, (_, at))| (*at, **key)).map(|((_, address), _)| *address)
    }

    /// Checks that an address that was refused as "in use" was not free at the time `asked`.
    pub(super) fn named_is_refused(
        &self,
        network: NetworkId,
        address: IpAddr,
        asked: Duration,
    ) -> Check {
        let (holder, freed) = self.freed.get(&(network, address)).copied().unzip();
        // An attach holds the address before it stores an endpoint, and never stores one if it
        // fails. An allocator that still holds the address for its last endpoint is no excuse.
        let key = (network, address);
        let held = self.allocated.values().filter_map(|of_host| of_host.get(&key));
        let released = self.released.get(&key).filter(|(_, at)| *at > asked).map(|(by, _)| by);
        let was_allocated = held.chain(released).any(|by| Some(*by) != holder);
        let excused = was_allocated || self.allowance.forced || self.allowance.disks_lost;
        ensure(excused || freed.is_none_or(|at| at > asked), Invariant::NamedIsGiven, || {
            format!("{address} of {} was free since {freed:?}, and is refused", network.short())
        })
    }

    /// Records an active network, and checks that its VNIs were never used by another.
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

/// Returns the network that a cluster-wide record belongs to, derived from the record's key on
/// disk.
fn part_of(kind: RecordKind, commit: &Commit<'_>) -> Option<NetworkId> {
    let subject = &commit.write.key[1..];
    match kind {
        RecordKind::DEFINITION => subject.try_into().ok().map(NetworkId::from_bytes),
        RecordKind::RANGES | RecordKind::ALLOCATION => Addresses::network_of(subject),
        RecordKind::ACCESS | RecordKind::POLICY | RecordKind::ARCHIVED_RECORDS => {
            subject.first_chunk().copied().map(NetworkId::from_bytes)
        }
        _ => None,
    }
}

/// The first integer that both lists of ranges contain.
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

    #[test]
    fn only_an_allocation_for_another_endpoint_justifies_a_refusal() {
        let key = (NetworkId::from_bytes([1; 16]), IpAddr::from([10, 0, 0, 4]));
        let [last, next] = [2, 3].map(|byte| EndpointId::from_bytes([byte; 16]));
        let is_justified = |allocated_to: Option<EndpointId>| {
            let mut ledger = Ledger::default();
            ledger.freed.insert(key, (last, Duration::from_secs(1)));
            ledger.allocated.entry(0).or_default().extend(allocated_to.map(|id| (key, id)));
            ledger.named_is_refused(key.0, key.1, Duration::from_secs(2)).is_ok()
        };
        assert_eq!([None, Some(last), Some(next)].map(is_justified), [false, false, true]);
    }
}
