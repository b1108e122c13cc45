//! Keeps each exposure under its network's name, for the next network of that name (ADR 50).
//!
//! Only the exposing host writes this declaration, and derives the exposure's record from it. An
//! exposure attaches the host to the network, so it is withdrawn when the engines have removed the
//! network, which could otherwise not be deleted.

use std::net::IpAddr;

use weft_api::{Definition, NetworkId, NodeId};
use weft_collections::SortedSet;

use super::{Exposure, exposures, set_exposure};
use crate::conflicts::{all_named, named};
use crate::origin::{belongs_to_engines, has_generated_name};
use crate::records::{NamedExposure, Writes};
use crate::state::State;

fn declaration(state: &State, host: NodeId, network: &str) -> Option<NamedExposure> {
    state.records.named_exposures.get(&(host, network.to_owned())).copied()
}

fn declarations(state: &State) -> impl Iterator<Item = (NodeId, &str, NamedExposure)> {
    state.records.named_exposures.iter(state).filter_map(|((host, network), declaration)| {
        let is_member = state.member(*host).is_some_and(|it| !it.state.is_gone());
        is_member.then_some((*host, network.as_str(), *declaration))
    })
}

fn own_exposure(state: &State, network: NetworkId) -> Option<Exposure> {
    state.records.exposures.get(&(network, state.id())).copied()
}

fn is_local_user(state: &State, network: &Definition) -> bool {
    let local = state.endpoints();
    belongs_to_engines(network)
        && (local.is_held(network.id) || local.of(network.id).next().is_some())
}

/// Returns whether the engines have removed a network, or have not finished creating it.
fn is_unused(state: &State, network: &Definition) -> bool {
    let only_exposes = |host: NodeId| {
        host == state.id() || declaration(state, host, &network.name).is_some_and(|it| !it.is_user)
    };
    // After a restart, the stored catalog is known before the peers' attachments.
    belongs_to_engines(network)
        && !is_local_user(state, network)
        && state.catalog().network(network.id).containers().next().is_none()
        && state.attached(network.id).into_iter().all(only_exposes)
}

fn can_expose(state: &State, network: &Definition) -> bool {
    Definition::is_built_in(&network.driver)
        && !network.internal
        && !crate::mesh::is_unusable(state, network)
        && network.subnets.iter().any(|subnet| subnet.gateway.is_some())
        && !is_removed(state, network.id)
        && !is_unused(state, network)
}

pub(super) fn is_removed(state: &State, network: NetworkId) -> bool {
    state.records.removed_by_swarm.get(&network) == Some(&true)
}

/// Returns whether only exposures keep nodes attached to a network, and their hosts are about to
/// withdraw them.
pub fn is_being_released(state: &State, network: NetworkId) -> bool {
    let Some(definition) = state.definition(network) else { return false };
    let will_detach = |host: &NodeId| {
        state.member(*host).is_some_and(|member| member.state.is_live())
            && declaration(state, *host, &definition.name).is_some()
    };
    let attached = state.attached(network);
    !attached.is_empty() && attached.iter().all(will_detach) && is_unused(state, definition)
}

/// Lists the waiting exposures, with their network's name and their host.
pub fn list(state: &State) -> Vec<(String, NodeId, Exposure)> {
    let active = exposures(state);
    let waiting = declarations(state).filter(|(host, name, _)| {
        !all_named(state, name).any(|it| active.contains_key(&(it.id, *host)))
    });
    waiting.map(|(host, name, one)| (name.to_owned(), host, one.exposure)).collect()
}

/// Removes the waiting exposures of a network name on the selected hosts.
pub fn remove(state: &State, network: &str, selects: impl Fn(NodeId) -> bool) -> Writes {
    let waiting = list(state).into_iter().filter(|it| it.0 == network && selects(it.1));
    waiting.map(|(name, host, _)| state.records.named_exposures.put(&(host, name), None)).collect()
}

/// Removes this host's exposure of a network name, whether it is active or waits. The network's
/// removal can change that state at any time.
pub fn unexpose(state: &State, name: &str) -> Writes {
    let key = (state.id(), name.to_owned());
    let mut writes = Writes::from_iter(state.records.named_exposures.update(&key, None));
    writes.extend(exposed_named(state, name).flat_map(|it| set_exposure(state, it.id, None)));
    writes
}

fn exposed_named<'a>(state: &'a State, name: &str) -> impl Iterator<Item = &'a Definition> {
    all_named(state, name).filter(|network| own_exposure(state, network.id).is_some())
}

/// Returns whether [`reconcile`] depends on the peers' attachments, which change without an event.
pub fn follows_attachments(state: &State) -> bool {
    let own = declarations(state).filter(|(host, ..)| *host == state.id());
    own.flat_map(|(_, name, _)| all_named(state, name)).any(belongs_to_engines)
}

/// Declares, applies and withdraws this host's exposures.
pub fn reconcile(state: &State, local_address: Option<IpAddr>) -> Writes {
    let (own, records, mut writes) = (state.id(), &*state.records, Writes::new());
    let declared = declarations(state).filter(|(host, ..)| *host == own).map(|it| it.1.to_owned());
    let exposed = records.exposures.iter(state).filter(|((_, host), _)| *host == own);
    let names: SortedSet<_> =
        declared.chain(exposed.map(|((id, _), _)| state.network_name(*id))).collect();
    for name in names {
        let mut wanted = wanted(state, &name);
        wanted.iter_mut().for_each(|one| one.exposure.local_address = local_address);
        writes.extend(records.named_exposures.update(&(own, name.clone()), wanted.as_ref()));
        let Some(network) = named(state, &name).map(|one| one.id) else { continue };
        // After a partition, the host may have moved here from another network of this name.
        let former =
            exposed_named(state, &name).find(|it| it.id != network && !can_expose(state, it));
        if let Some(former) = former.filter(|_| state.is_ready()) {
            writes.extend(set_exposure(state, former.id, None));
        }
        let exposure = wanted.filter(|one| one.applied_to == Some(network)).map(|one| one.exposure);
        writes.extend(records.exposures.update(&(network, own), exposure.as_ref()));
    }
    writes
}

fn wanted(state: &State, name: &str) -> Option<NamedExposure> {
    let (known, network) = (declaration(state, state.id(), name), named(state, name));
    let (id, is_ready) = (network.map(|one| one.id), state.is_ready());
    let active = id.and_then(|id| own_exposure(state, id));
    let is_user = network.is_some_and(|one| is_local_user(state, one));
    // `weft unexpose` removes the exposure's record.
    let known = known.filter(|one| one.applied_to.is_none() || one.applied_to != id);
    let known = known.filter(|one| id.is_some() || !one.has_generated_name);
    let has_generated_name = network.is_some_and(has_generated_name);
    let declare =
        |exposure, applied_to| NamedExposure { exposure, applied_to, is_user, has_generated_name };
    if !is_ready {
        return active.map(|exposure| declare(exposure, id)).or(known);
    }
    let applied_to = network.filter(|one| can_expose(state, one)).map(|one| one.id);
    Some(declare(active.or(known.map(|one| one.exposure))?, applied_to))
}
