//! The cluster-wide records that define and delete networks: their merge rules, and conflicts after
//! a partition.

use std::sync::Arc;

use weft_api::{Definition, NetworkId, Vni};
use weft_collections::{Shared, SortedMap, SortedSet};

use super::{conflict, record};
use crate::records::{Join, JoinError, Joined, RecordKind, archive};

/// The first byte of a cluster-wide record that marks a deletion.
///
/// In a deleted network's record, the network's VNIs follow this byte in ascending order, as four
/// big-endian bytes each. All other data of the network is dropped.
pub(crate) const TOMBSTONE: [u8; 1] = [1];

/// The option of a stored definition whose Lamport time [`encrypted_record`] has lowered by one.
const LOWERED_STAMP: &str = "weft.stamp.lowered";

/// Encodes the encrypted version of an unencrypted network's definition (ADR 99).
///
/// Every release keeps the definition with the earlier stamp, so the lowered stamp makes the change
/// final on older nodes too. [`Definitions`] restores the stamp.
pub(crate) fn encrypted_record(definition: &Definition) -> Vec<u8> {
    let mut encrypted = definition.clone();
    Definition::ENCRYPTED_OVERLAY.clone_into(&mut encrypted.driver);
    encrypted.stamp.lamport = encrypted.stamp.lamport.saturating_sub(1);
    encrypted.options.insert(LOWERED_STAMP.to_owned(), "true".to_owned());
    record::encode(&encrypted)
}

fn with_original_stamp(mut definition: Definition) -> Definition {
    if definition.is_encrypted() && definition.options.remove(LOWERED_STAMP).is_some() {
        definition.stamp.lamport = definition.stamp.lamport.saturating_add(1);
    }
    definition
}

fn tombstone(vnis: &SortedSet<Vni>) -> Vec<u8> {
    let vnis = vnis.iter().flat_map(|vni| vni.get().to_be_bytes());
    TOMBSTONE.into_iter().chain(vnis).collect()
}

fn vnis_of(tombstone: &[u8]) -> Result<SortedSet<Vni>, JoinError> {
    let malformed = || JoinError("not a tombstone".to_owned());
    let bytes = tombstone.strip_prefix(&TOMBSTONE).ok_or_else(malformed)?;
    let (vnis, []) = bytes.as_chunks::<4>() else { return Err(malformed()) };
    let read = |bytes: &[u8; 4]| Vni::new(u32::from_be_bytes(*bytes)).map_err(|_| malformed());
    vnis.iter().map(read).collect()
}

/// Merges two definitions with the same network id. Except for [`encrypted_record`], a difference
/// is a fault. Every node keeps the definition with the earlier Lamport time (or, on a tie, the
/// lower bytes), so that all nodes converge.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DefinitionJoin;

impl Join for DefinitionJoin {
    fn join(&self, current: Option<&[u8]>, incoming: &[u8]) -> Result<Joined, JoinError> {
        let incoming = decode(incoming)?;
        let bytes = record::encode(&incoming);
        let Some(current) = current else { return Ok(Joined::Changed(bytes)) };
        let kept = decode(current)?;
        if (incoming.stamp, bytes.as_slice()) < (kept.stamp, current) {
            return Ok(Joined::Changed(bytes));
        }
        Ok(Joined::Unchanged)
    }

    fn network(&self, subject: &[u8]) -> Option<NetworkId> {
        subject.try_into().ok().map(NetworkId::from_bytes)
    }

    fn parts(&self, network: NetworkId) -> Option<Vec<u8>> {
        Some(network.as_bytes().to_vec())
    }
}

/// Merges two deletion records (tombstones) of one network. Each lists the network's VNIs, and the
/// result lists the VNIs of both.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DeletedJoin;

impl Join for DeletedJoin {
    fn join(&self, current: Option<&[u8]>, incoming: &[u8]) -> Result<Joined, JoinError> {
        let mut vnis = vnis_of(incoming)?;
        let Some(current) = current else { return Ok(Joined::Changed(tombstone(&vnis))) };
        vnis.extend(vnis_of(current)?);
        let joined = tombstone(&vnis);
        Ok(if joined == current { Joined::Unchanged } else { Joined::Changed(joined) })
    }
}

/// Merges the cluster-wide records that are written once and carry no data, such as those that mark
/// a node as departed or removed with `weft forget`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GoneJoin;

impl Join for GoneJoin {
    fn join(&self, current: Option<&[u8]>, incoming: &[u8]) -> Result<Joined, JoinError> {
        if incoming != TOMBSTONE {
            return Err(JoinError("not a valid node removal record".to_owned()));
        }
        Ok(current.map_or_else(|| Joined::Changed(incoming.to_vec()), |_| Joined::Unchanged))
    }
}

fn decode(bytes: &[u8]) -> Result<Definition, JoinError> {
    record::decode(bytes).ok_or_else(|| JoinError("not a definition".to_owned()))
}

/// The networks of the cluster, read from the cluster-wide records.
#[derive(Debug, Clone, Default)]
pub(crate) struct Definitions {
    pub(crate) networks: Networks,
    /// The deleted networks that are not archived yet. Only their VNIs are kept.
    deleted: SortedMap<NetworkId, SortedSet<Vni>>,
    /// The VNIs of all deleted networks.
    spent: VniSet,
}

/// A set of VNIs. Nodes allocate consecutive VNIs, so each takes about two bits.
#[derive(Debug, Clone, Default)]
struct VniSet(SortedMap<u32, u64>);

impl VniSet {
    fn insert(&mut self, vni: Vni) {
        *self.0.entry(vni.get() / u64::BITS).or_default() |= 1 << (vni.get() % u64::BITS);
    }

    fn contains(&self, vni: Vni) -> bool {
        let word = self.0.get(&(vni.get() / u64::BITS));
        word.is_some_and(|word| word >> (vni.get() % u64::BITS) & 1 == 1)
    }

    fn iter(&self) -> impl Iterator<Item = Vni> {
        self.0.iter().flat_map(|(index, word)| {
            let bits = (0..u64::BITS).filter(move |bit| word >> bit & 1 == 1);
            bits.filter_map(move |bit| Vni::new(index * u64::BITS + bit).ok())
        })
    }
}

/// The effect of a cluster-wide record on [`Definitions`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change {
    /// This node has learned that the network exists, or that it is now encrypted.
    Defined(NetworkId),
    /// This node has learned that the network was deleted.
    Deleted(NetworkId),
    /// Nothing changed, because the cluster-wide record is not about a network or is malformed. All
    /// nodes ignore the same malformed records.
    None,
}

/// The existing networks. A clone is a snapshot.
#[derive(Debug, Clone, Default)]
pub(crate) struct Networks(Shared<SortedMap<NetworkId, Arc<Definition>>>);

impl Networks {
    pub(crate) fn is_unchanged_since(&self, earlier: &Self) -> bool {
        self.0.is_unchanged_since(&earlier.0)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Definition> {
        self.0.values().map(Arc::as_ref)
    }

    pub(crate) fn get(&self, id: NetworkId) -> Option<&Definition> {
        self.0.get(&id).map(Arc::as_ref)
    }

    /// Finds a network by name. If both sides of a partition defined the name, the network with the
    /// earliest Lamport time is returned, and the others are accessible only by id.
    pub(crate) fn by_name(&self, name: &str) -> Option<&Definition> {
        self.iter().filter(|d| d.name == name).min_by_key(|d| (d.stamp, d.id))
    }

    /// Finds a network with an earlier Lamport time that has the same name or an overlapping pool
    /// as network `id`.
    ///
    /// Such a conflict freezes network `id`, which then refuses new hosts. The returned network
    /// may be frozen itself. Deleting a network can therefore unfreeze other networks, but never
    /// freeze one. A network becomes frozen only when a partition heals.
    pub(crate) fn frozen_by(&self, id: NetworkId) -> Option<&Definition> {
        let mine = self.get(id)?;
        self.iter()
            .filter(|other| (other.stamp, other.id) < (mine.stamp, mine.id))
            .find(|other| conflict::clash(mine, other).is_some())
    }
}

impl Definitions {
    /// Applies the merged value of a cluster-wide record. A network definition that arrives after
    /// the network's deletion is ignored, because a deleted id is never reused.
    pub(crate) fn on_record(&mut self, kind: RecordKind, subject: &[u8], value: &[u8]) -> Change {
        if kind == RecordKind::ARCHIVED_NETWORKS {
            for (id, vni) in archive::networks(value) {
                self.deleted.remove(&id);
                vni.into_iter().for_each(|vni| self.spent.insert(vni));
            }
        }
        let Ok(id) = subject.try_into().map(NetworkId::from_bytes) else { return Change::None };
        if kind == RecordKind::DELETED {
            let is_new = !self.is_deleted(id);
            let known = self.networks.0.remove(&id).into_iter().flat_map(|it| it.subnets.clone());
            let vnis = self.deleted.entry(id).or_default();
            vnis.extend(known.map(|subnet| subnet.vni));
            vnis.extend(vnis_of(value).into_iter().flatten());
            vnis.iter().for_each(|vni| self.spent.insert(*vni));
            return if is_new { Change::Deleted(id) } else { Change::None };
        }
        if kind != RecordKind::DEFINITION {
            return Change::None;
        }
        match decode(value) {
            Ok(definition) if definition.id == id && !self.is_deleted(id) => {
                self.networks.0.insert(id, with_original_stamp(definition).into());
                Change::Defined(id)
            }
            Ok(_) | Err(_) => Change::None,
        }
    }

    /// Lists the existing networks.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Definition> {
        self.networks.iter()
    }

    /// Lists the VNIs of all known networks, including deleted ones.
    pub(crate) fn vnis(&self) -> impl Iterator<Item = Vni> + '_ {
        let subnets = self.networks.iter().flat_map(|definition| &definition.subnets);
        subnets.map(|subnet| subnet.vni).chain(self.spent.iter())
    }

    /// Returns whether a deleted network had the VNI.
    pub(crate) fn was_deleted_with(&self, vni: Vni) -> bool {
        self.spent.contains(vni)
    }

    /// Returns the record that marks a network as deleted, which lists all the network's known
    /// VNIs.
    pub(crate) fn tombstone(&self, id: NetworkId) -> Vec<u8> {
        let defined = self.networks.get(id).into_iter().flat_map(|known| &known.subnets);
        let deleted = self.deleted.get(&id).into_iter().flatten().copied();
        tombstone(&defined.map(|subnet| subnet.vni).chain(deleted).collect())
    }

    /// Finds an existing network.
    pub(crate) fn get(&self, id: NetworkId) -> Option<&Definition> {
        self.networks.get(id)
    }

    /// Returns whether the network exists, or is deleted and not archived yet.
    pub(crate) fn is_defined(&self, id: NetworkId) -> bool {
        self.get(id).is_some() || self.is_deleted(id)
    }

    /// Returns whether the network is deleted and not archived yet.
    pub(crate) fn is_deleted(&self, id: NetworkId) -> bool {
        self.deleted.contains_key(&id)
    }
}
