//! Decides which host owns a single service (ADR 94).
//!
//! The owner is stored under the network's name, so it outlasts containers, reboots and a
//! re-created network. Only a command replaces an owner that the writing node knows.

mod records;

use std::time::Instant;

use weft_api::{Definition, NetworkId, NodeId};
use weft_collections::SortedMap;
use weft_names::Project;
use weft_networkdb::{FactError, FactKind, Output};

use self::records::{Id, Ownership, Writer};
use super::scoped::Scope;
use crate::catalog::Single;
use crate::swarm::swarm_network_id;
use crate::{Effect, Node};

/// When a container with the label has started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Start {
    /// Its names are not published yet.
    New,
    /// It may have been on standby when `weft service rm` ended the last declaration.
    Earlier,
}

/// Tracks whether the catalog's single services must be derived again.
#[derive(Debug, Default)]
pub(crate) struct Follower {
    is_current: bool,
    has_singles: bool,
    /// Some service waits for its first host.
    has_vacancy: bool,
}

impl Follower {
    pub(crate) fn observe(&mut self, output: &Output) {
        let is_record = matches!(output, Output::Fact { kind: FactKind::ACCESS, subject, .. }
            if subject.get(size_of::<NetworkId>()) == Some(&records::OWNERSHIP));
        self.is_current &= !is_record && !matches!(output, Output::Defined(_) | Output::Deleted(_));
    }

    /// A network's mode and its services decide which containers a declaration applies to.
    pub(crate) const fn observe_services(&mut self, may_have_changed: bool) {
        self.is_current &= !(may_have_changed && self.has_singles);
    }
}

/// Updates the catalog, and takes a service without an owner if this host runs it. Call this after
/// each input, once the catalog has the services.
pub(crate) fn follow(node: &mut Node, now: Instant) {
    if !node.tracker.singles.is_current {
        let all = derive(node);
        let has_vacancy = all.values().flatten().any(|it| it.owner.is_none());
        let has_singles = !all.is_empty();
        node.tracker.singles = Follower { is_current: true, has_singles, has_vacancy };
        node.tracker.catalog.set_singles(all);
    }
    if !node.tracker.singles.has_vacancy || node.readmission.is_some() {
        return;
    }
    let Some((id, names)) = find_vacancy(node) else { return };
    // The write changes the records, which sets this again if another vacancy remains.
    node.tracker.singles.has_vacancy = false;
    let ownership = Ownership::of(node, node.id(), &names);
    if let Err(error) = records::write(node, &id, ownership, Writer::FirstHost, now) {
        let text = format!("cannot store the owner of service `{}`: {error}", id.service);
        node.outputs.push_back(Effect::Alarm(text));
    }
}

/// Finds a service without an owner that has a local container, with that container's names.
fn find_vacancy(node: &Node) -> Option<(Id, Vec<String>)> {
    node.catalog().networks().find_map(|(id, network)| {
        network.singles().iter().filter(|it| it.owner.is_none()).find_map(|single| {
            let mut local = network.containers().filter(|(_, it)| it.node == node.id());
            // After a reboot, the catalog still has the containers that the host has lost.
            let (_, container) =
                local.find(|(_, it)| single.covers(it) && it.host.has_live_agent())?;
            Some((id_of(node.db().definition(id)?, single), container.names.clone()))
        })
    })
}

fn derive(node: &Node) -> SortedMap<NetworkId, Vec<Single>> {
    let (mut all, declared) = (SortedMap::<_, Vec<Single>>::new(), records::declared(node));
    for network in node.db().definitions().filter(|it| swarm_network_id(it).is_none()) {
        let known = node.catalog().network(network.id);
        for (id, ownership) in declared.iter().filter(|(id, _)| id.network == network.name) {
            let singles = all.entry(network.id).or_default();
            // Where projects share a name, only its first declaration applies.
            if singles.last().is_some_and(|it| it.name == id.service && it.scope == Scope::Network)
            {
                continue;
            }
            let is_shared = !node.catalog().has_project_names(network.id)
                || known.service(&id.service, &Scope::Network).is_some();
            singles.push(Single {
                name: id.service.clone(),
                declared_in: id.scope.clone(),
                scope: if is_shared { Scope::Network } else { id.scope.clone() },
                owner: ownership.owner,
                owner_name: ownership.owner_name.clone(),
                is_local: ownership.owner == Some(node.id()),
                container_names: ownership.container_names.clone(),
            });
        }
    }
    all
}

fn id_of(network: &Definition, single: &Single) -> Id {
    Id::new(network, &single.name, single.declared_in.clone())
}

/// Handles a local container whose label declares a service single. This host becomes the owner,
/// unless the service has one. `names` are the container's DNS names.
///
/// # Errors
/// The replicated database refused a record.
pub fn declare_by_label(
    node: &mut Node,
    (network, name): (NetworkId, &str),
    (project, names): (Option<&Project>, &[String]),
    start: Start,
    now: Instant,
) -> Result<(), FactError> {
    let Some(definition) = node.db().definition(network) else { return Ok(()) };
    if node.catalog().network(network).single(name, project).is_some() {
        return Ok(());
    }
    let id = Id::new(definition, name, Scope::Project(project.cloned()));
    let ownership = match records::read(node, &id) {
        Some(ownership) if !ownership.has_ended => return Ok(()),
        Some(last) if start == Start::Earlier => Ownership { has_ended: false, ..last },
        Some(_) | None => Ownership::of(node, node.id(), names),
    };
    records::write(node, &id, ownership, Writer::FirstHost, now)
}

/// Declares a service single for all projects, unless a service of that name already is. `running`
/// has the node and the DNS names of its container. Without one, the first host to run it owns it.
///
/// # Errors
/// The replicated database refused a record.
pub fn declare_by_command(
    node: &mut Node,
    (network, name): (&Definition, &str),
    running: Option<(NodeId, &[String])>,
    now: Instant,
) -> Result<(), FactError> {
    if node.catalog().network(network.id).singles().iter().any(|it| it.name == name) {
        return Ok(());
    }
    let ownership = running.map(|(owner, names)| Ownership::of(node, owner, names));
    let id = Id::new(network, name, Scope::Network);
    records::write(node, &id, ownership.unwrap_or_default(), Writer::FirstHost, now)
}

/// Gives a service to a host. A move to the current owner ends the report of its [`rivals`].
///
/// # Errors
/// The replicated database refused a record.
pub fn move_to(
    node: &mut Node,
    (network, single): (&Definition, &Single),
    owner: NodeId,
    now: Instant,
) -> Result<(), FactError> {
    let ownership = Ownership::of(node, owner, &single.container_names);
    records::write(node, &id_of(network, single), ownership, Writer::Operator, now)
}

/// Ends the declarations of one scope's service, or with `None` of all services with a name.
/// Returns whether there was one.
///
/// # Errors
/// The replicated database refused a record.
pub fn end(
    node: &mut Node,
    (network, name): (&Definition, &str),
    only: Option<&Scope>,
    now: Instant,
) -> Result<bool, FactError> {
    let mut all = records::declared(node);
    all.retain(|id, _| {
        id.network == network.name && id.service == name && only.is_none_or(|it| *it == id.scope)
    });
    for (id, ownership) in &all {
        let ownership = Ownership { has_ended: true, ..ownership.clone() };
        records::write(node, id, ownership, Writer::Operator, now)?;
    }
    Ok(!all.is_empty())
}

/// Names the other hosts that became a service's owner concurrently, and may have had clients.
pub fn rivals(node: &Node, network: &Definition, single: &Single) -> Vec<String> {
    let claims = records::claims(node, &id_of(network, single)).into_iter();
    claims.filter(|(id, _)| Some(*id) != single.owner).map(|(_, name)| name).collect()
}
