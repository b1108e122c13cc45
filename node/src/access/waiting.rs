//! Keeps each exposure under its network's name, for the next network of that name (ADR 50).
//!
//! Only the exposing host writes this declaration, and derives the exposure's record from it. An
//! exposure attaches the host to the network, so it is withdrawn when the engines have removed the
//! network, which could otherwise not be deleted.

use std::net::IpAddr;
use std::time::Instant;

use serde::{Deserialize, Serialize};
use weft_api::{Definition, NetworkId, NodeId};
use weft_collections::SortedSet;
use weft_networkdb::RecordError;

use super::{BY_NAME, EXPOSURE, Exposure, exposures, is_docker_id, read, records, write};
use crate::Node;
use crate::conflicts::{all_named, named};
use crate::swarm::swarm_network_id;

/// The tag of a declaration. Its key is the node's id and the network's name.
pub(super) const DECLARATION: u8 = b'w';
/// The tag of the record that the Swarm has removed a network. Its key is empty.
const REMOVED: u8 = b'r';

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Declaration {
    exposure: Exposure,
    /// The network that is exposed. `None` while the exposure waits.
    applied_to: Option<NetworkId>,
    /// The network belongs to standalone engines, and the host has an engine or endpoint in it.
    is_user: bool,
}

fn key(host: NodeId, network: &str) -> Vec<u8> {
    [host.as_bytes(), network.as_bytes()].concat()
}

fn declaration(node: &Node, host: NodeId, network: &str) -> Option<Declaration> {
    read(node, (BY_NAME, DECLARATION, &key(host, network)))
}

fn declarations(node: &Node) -> impl Iterator<Item = (NodeId, &str, Declaration)> {
    records(node, DECLARATION).filter_map(|(_, key, declaration)| {
        let (host, network) = key.split_first_chunk()?;
        let host = node.db().member(NodeId::from_bytes(*host)).filter(|it| !it.state.is_gone())?;
        Some((host.id, std::str::from_utf8(network).ok()?, declaration))
    })
}

fn own_exposure(node: &Node, network: NetworkId) -> Option<Exposure> {
    read(node, (network, EXPOSURE, node.id().as_bytes()))
}

/// Returns whether a network is deleted when the last standalone engine removes it.
fn belongs_to_engines(network: &Definition) -> bool {
    network.options.get("weft.made_by").is_some_and(|by| by == "docker")
        && swarm_network_id(network).is_none()
}

fn is_local_user(node: &Node, network: &Definition) -> bool {
    let local = node.endpoints();
    belongs_to_engines(network)
        && (local.is_held(network.id) || local.of(network.id).next().is_some())
}

/// Returns whether the engines have removed a network, or have not finished creating it.
fn is_unused(node: &Node, network: &Definition) -> bool {
    let only_exposes = |host: NodeId| {
        host == node.id() || declaration(node, host, &network.name).is_some_and(|it| !it.is_user)
    };
    // After a restart, the stored catalog is known before the peers' attachments.
    belongs_to_engines(network)
        && !is_local_user(node, network)
        && node.catalog().network(network.id).records().next().is_none()
        && node.db().attached(network.id).into_iter().all(only_exposes)
}

fn can_expose(node: &Node, network: &Definition) -> bool {
    Definition::is_built_in(&network.driver)
        && !network.internal
        && !crate::mesh::is_unusable(node, network)
        && network.subnets.iter().any(|subnet| subnet.gateway.is_some())
        && !is_removed(node, network.id)
        && !is_unused(node, network)
}

pub(super) fn is_removed(node: &Node, network: NetworkId) -> bool {
    read(node, (network, REMOVED, &[])) == Some(true)
}

/// Makes the exposures of a network that the Swarm has removed wait, also those of failed hosts.
pub(super) fn suspend(
    node: &mut Node,
    network: NetworkId,
    now: Instant,
) -> Result<(), RecordError> {
    if is_removed(node, network) {
        return Ok(());
    }
    write(node, (network, REMOVED, &[]), Some(true), now)
}

/// Returns whether only exposures keep nodes attached to a network, and their hosts are about to
/// withdraw them.
pub fn is_being_released(node: &Node, network: NetworkId) -> bool {
    let Some(definition) = node.db().definition(network) else { return false };
    let will_detach = |host: &NodeId| {
        node.db().member(*host).is_some_and(|member| member.state.is_live())
            && declaration(node, *host, &definition.name).is_some()
    };
    let attached = node.db().attached(network);
    !attached.is_empty() && attached.iter().all(will_detach) && is_unused(node, definition)
}

/// Lists the waiting exposures, with their network's name and their host.
pub fn list(node: &Node) -> Vec<(String, NodeId, Exposure)> {
    let active = exposures(node);
    let waiting = declarations(node).filter(|(host, name, _)| {
        !all_named(node, name).any(|it| active.contains_key(&(it.id, *host)))
    });
    waiting.map(|(host, name, one)| (name.to_owned(), host, one.exposure)).collect()
}

/// Removes the waiting exposures of a network name on the selected hosts, and returns whether there
/// were any.
///
/// # Errors
/// The replicated database refused a record.
pub fn remove(
    node: &mut Node,
    network: &str,
    selects: impl Fn(NodeId) -> bool,
    now: Instant,
) -> Result<bool, RecordError> {
    let mut waiting = list(node);
    waiting.retain(|(name, host, _)| name == network && selects(*host));
    for (_, host, _) in &waiting {
        write(node, (BY_NAME, DECLARATION, &key(*host, network)), None::<Declaration>, now)?;
    }
    Ok(!waiting.is_empty())
}

/// Removes this host's exposure of a network name, whether it is active or waits, and returns
/// whether there was one. The network's removal can change that state at any time.
///
/// # Errors
/// The replicated database refused a record.
pub fn unexpose(node: &mut Node, name: &str, now: Instant) -> Result<bool, RecordError> {
    let own = node.id();
    let is_declared = declaration(node, own, name).is_some();
    if is_declared {
        write(node, (BY_NAME, DECLARATION, &key(own, name)), None::<Declaration>, now)?;
    }
    let exposed: Vec<_> = exposed_named(node, name).map(|network| network.id).collect();
    for network in &exposed {
        super::set_exposure(node, *network, None, now)?;
    }
    Ok(is_declared || !exposed.is_empty())
}

fn exposed_named<'a>(node: &'a Node, name: &str) -> impl Iterator<Item = &'a Definition> {
    all_named(node, name).filter(|network| own_exposure(node, network.id).is_some())
}

/// Returns whether [`reconcile`] depends on the peers' attachments, which change without an event.
pub fn follows_attachments(node: &Node) -> bool {
    let own = declarations(node).filter(|(host, ..)| *host == node.id());
    own.flat_map(|(_, name, _)| all_named(node, name)).any(belongs_to_engines)
}

/// Declares, applies and withdraws this host's exposures. Returns whether a record has changed.
///
/// # Errors
/// The replicated database refused a record.
pub fn reconcile(
    node: &mut Node,
    local_address: Option<IpAddr>,
    now: Instant,
) -> Result<bool, RecordError> {
    let own = node.id();
    let declared = declarations(node).filter(|(host, ..)| *host == own).map(|it| it.1.to_owned());
    let exposed = records::<Exposure>(node, EXPOSURE).filter(|(_, key, _)| *key == own.as_bytes());
    let names: SortedSet<_> =
        declared.chain(exposed.map(|(id, ..)| node.network_name(id))).collect();
    let mut is_changed = false;
    for name in names {
        let mut wanted = wanted(node, &name);
        wanted.iter_mut().for_each(|one| one.exposure.local_address = local_address);
        if wanted != declaration(node, own, &name) {
            write(node, (BY_NAME, DECLARATION, &key(own, &name)), wanted, now)?;
            is_changed = true;
        }
        let Some(network) = named(node, &name).map(|one| one.id) else { continue };
        // After a partition, the host may have moved here from another network of this name.
        let former =
            exposed_named(node, &name).find(|it| it.id != network && !can_expose(node, it));
        if let Some(former) = former.map(|it| it.id).filter(|_| node.db().is_ready()) {
            super::set_exposure(node, former, None, now)?;
            is_changed = true;
        }
        let exposure = wanted.filter(|one| one.applied_to == Some(network)).map(|one| one.exposure);
        if exposure != own_exposure(node, network) {
            write(node, (network, EXPOSURE, own.as_bytes()), exposure, now)?;
            is_changed = true;
        }
    }
    Ok(is_changed)
}

fn wanted(node: &Node, name: &str) -> Option<Declaration> {
    let (known, network) = (declaration(node, node.id(), name), named(node, name));
    let (id, is_ready) = (network.map(|one| one.id), node.db().is_ready());
    let active = id.and_then(|id| own_exposure(node, id));
    let is_user = network.is_some_and(|one| is_local_user(node, one));
    // `weft unexpose`, also that of an older release, removes the exposure's record.
    let known = known.filter(|one| one.applied_to.is_none() || one.applied_to != id);
    let known = known.filter(|_| id.is_some() || !is_docker_id(name));
    if !is_ready {
        let unchanged = active.map(|exposure| Declaration { exposure, applied_to: id, is_user });
        return unchanged.or(known);
    }
    let applied_to = network.filter(|one| can_expose(node, one)).map(|one| one.id);
    Some(Declaration { exposure: active.or(known.map(|one| one.exposure))?, applied_to, is_user })
}
