//! The cluster-wide records of single services, and their order.
//!
//! One record has the owner. Concurrent writes to it leave no trace, so each write also adds a
//! claim for its owner, and removes the other claims that the writer knows. Several remaining
//! claims therefore show that the service has had several owners at once.
//!
//! The owner is stored under the network's name, unless that name is generated. Release 0.6.0 also
//! stores it in the network if the name merely looks generated. Of two copies, the later one holds.

use weft_api::{Definition, NetworkId, NodeId};
use weft_collections::{SortedMap, SortedSet};

use crate::conflicts::all_named;
use crate::origin::has_generated_name;
use crate::records::{BY_NAME, Ownership, SingleId, Writes};
use crate::service::Scope;
use crate::state::State;

/// A node that misses records adds at most two versions: a declaration without an owner, and then
/// the first host. An operator's write must outrank both.
const OPERATOR_STEP: u64 = 3;
/// The size of a container's names in a record, in bytes. The rest needs less than 4 KiB.
const NAMES_BYTES_MAX: usize = 12 << 10;

/// The cause of a write, which decides its rank among concurrent ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Writer {
    /// The service has no owner, as far as this node knows.
    FirstHost,
    /// A command overrides the known owner.
    Operator,
}

pub(super) fn id(network: &Definition, service: &str, scope: Scope) -> SingleId {
    SingleId { network: network.name.clone(), service: service.to_owned(), scope }
}

pub(super) fn ownership(state: &State, owner: NodeId, names: &[String]) -> Ownership {
    Ownership {
        owner: Some(owner),
        owner_name: state.member_name(owner),
        container_names: names.iter().map(|it| it.to_lowercase()).collect(),
        ..Ownership::default()
    }
}

/// Lists a declaration's copies, each with where it is stored and its version.
fn copies<'a>(
    state: &'a State,
    id: &SingleId,
) -> impl Iterator<Item = (NetworkId, u64, &'a Ownership)> {
    let places = all_named(state, &id.network).map(|network| network.id).chain([BY_NAME]);
    places.filter_map(|place| {
        let (owners, key) = (&state.records.single_owners, (place, id.clone()));
        Some((place, owners.version(&key), owners.get(&key)?))
    })
}

fn latest<'a>(state: &'a State, id: &SingleId) -> Option<(NetworkId, u64, &'a Ownership)> {
    copies(state, id).max_by_key(|(_, version, it)| (*version, &it.side))
}

pub(super) fn read<'a>(state: &'a State, id: &SingleId) -> Option<&'a Ownership> {
    latest(state, id).map(|(.., ownership)| ownership)
}

/// Orders the declarations of one service as concurrent writes to one record would be ordered.
pub(super) fn rank<'a>(state: &'a State, id: &SingleId) -> Option<(bool, u64, &'a str)> {
    latest(state, id).map(|(_, version, it)| (it.owner.is_some(), version, &*it.side))
}

/// Lists the declarations that have not ended.
pub(super) fn declared(state: &State) -> SortedMap<&SingleId, &Ownership> {
    let ids = state.records.single_owners.iter(state).map(|((_, id), _)| id);
    ids.filter_map(|id| Some((id, read(state, id).filter(|it| !it.has_ended)?))).collect()
}

/// Lists the claims to a declaration, each with its node's name.
pub(super) fn claims<'a>(
    state: &'a State,
    id: &SingleId,
) -> impl Iterator<Item = (&'a (NetworkId, NodeId, SingleId), &'a String)> {
    state.records.single_claims.iter(state).filter(move |((.., of), _)| of == id)
}

/// Copies the owners that only a network has to the network's name, unless that is generated.
pub(super) fn copy_to_names(state: &State) -> Writes {
    let owners = &state.records.single_owners;
    let in_networks = owners.iter(state).filter(|((place, _), _)| {
        state.definition(*place).is_some_and(|network| !has_generated_name(network))
    });
    let outdated = in_networks.filter_map(|((_, id), _)| {
        let (place, version, ownership) = latest(state, id)?;
        let copy = owners.put(&(BY_NAME, id.clone()), Some(ownership)).at_version(version);
        (place != BY_NAME).then_some(copy)
    });
    outdated.collect()
}

/// Replaces an ownership and its claims. A full cluster accepts them too, because a database
/// without the record would be unprotected.
pub(super) fn write(
    state: &State,
    (network, id): (&Definition, &SingleId),
    mut ownership: Ownership,
    writer: Writer,
) -> Writes {
    let known = latest(state, id).map_or(0, |(_, version, _)| version);
    let version = match writer {
        Writer::FirstHost => known.saturating_add(1),
        Writer::Operator => known.max(state.lamport()).saturating_add(OPERATOR_STEP),
    };
    ownership.side = format!("{:06}", if ownership.owner.is_some() { side(state) } else { 0 });
    let mut size = 0;
    ownership.container_names.retain(|name| {
        size += name.len();
        size <= NAMES_BYTES_MAX
    });
    let (records, mut writes) = (&*state.records, Writes::new());
    let home = if has_generated_name(network) { network.id } else { BY_NAME };
    for place in SortedSet::from_iter(copies(state, id).map(|it| it.0).chain([home])) {
        let write = records.single_owners.put(&(place, id.clone()), Some(&ownership));
        writes.push(write.at_version(version).exceeding("ContainerNames", size > NAMES_BYTES_MAX));
    }
    let owner = ownership.owner.filter(|_| !ownership.has_ended);
    let others = claims(state, id).filter(|((_, other, _), _)| Some(*other) != owner);
    writes.extend(others.map(|(key, _)| records.single_claims.put(key, None)));
    let name = Some(&ownership.owner_name);
    writes.extend(owner.map(|owner| records.single_claims.put(&(home, owner, id.clone()), name)));
    writes
}

/// Counts the nodes that would have known of an owner. A node that has just started may still list
/// unreachable peers as alive, so it counts only itself until it has received a peer's records.
fn side(state: &State) -> usize {
    let peers = || state.members().filter(|it| it.id != state.id() && it.state.is_live());
    if peers().any(|it| state.records_synced(it.id)) { 1 + peers().count() } else { 1 }
}
