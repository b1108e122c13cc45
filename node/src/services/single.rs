//! Decides which host owns a single service (ADR 94).
//!
//! The owner is stored under the network's name, so it outlasts containers, reboots and a
//! re-created network. Only a command replaces an owner that the writing node knows.

mod first_owner;
mod records;

use std::time::Instant;

use weft_api::{Definition, NetworkId, NodeId};
use weft_collections::{SortedMap, SortedSet};
use weft_names::Project;
use weft_networkdb::{Output, RecordError, RecordKind};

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

/// A local container whose label declares a service single.
#[derive(Debug, Clone, Copy)]
pub struct Labelled<'c> {
    /// Its Compose project.
    pub project: Option<&'c Project>,
    /// Its DNS names in the service's network.
    pub names: &'c [String],
    /// All of its Weft networks.
    pub networks: &'c [NetworkId],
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
        let is_record = matches!(output, Output::Record { kind: RecordKind::ACCESS, subject, .. }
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
        let mut best = None;
        for (id, ownership) in declared.iter().filter(|(id, _)| id.network == network.name) {
            let singles = all.entry(network.id).or_default();
            let rank = Some(records::rank(node, id, ownership));
            let mut single = Single {
                name: id.service.clone(),
                declared_in: id.scope.clone(),
                also_declared_in: Vec::new(),
                scope: scope_of(node, network.id, id),
                owner: ownership.owner,
                owner_name: ownership.owner_name.clone(),
                is_local: ownership.owner == Some(node.id()),
                container_names: ownership.container_names.clone(),
            };
            // Where projects share a name, its declarations form one service.
            let is_same = |it: &mut Single| it.name == id.service && it.scope == Scope::Network;
            if let Some(mut first) = singles.pop_if(is_same) {
                first.also_declared_in.push(id.scope.clone());
                if rank <= best {
                    singles.push(first);
                    continue;
                }
                let Single { declared_in, also_declared_in, scope, .. } = first;
                single = Single { declared_in, also_declared_in, scope, ..single };
            }
            best = rank;
            singles.push(single);
        }
    }
    all
}

/// Returns the containers to which a declaration applies.
fn scope_of(node: &Node, network: NetworkId, id: &Id) -> Scope {
    let is_shared = !node.catalog().has_project_names(network)
        || node.catalog().network(network).service(&id.service, &Scope::Network).is_some();
    if is_shared { Scope::Network } else { id.scope.clone() }
}

fn ids_of(network: &Definition, single: &Single) -> Vec<Id> {
    single.declarations().map(|scope| Id::new(network, &single.name, scope.clone())).collect()
}

fn id_of(network: &Definition, single: &Single) -> Id {
    Id::new(network, &single.name, single.declared_in.clone())
}

/// Stores the declaration of a local container's label. This host becomes the owner, unless another
/// one has the service or already runs it.
///
/// # Errors
/// The replicated database refused a record.
pub fn declare_by_label(
    node: &mut Node,
    (network, name): (NetworkId, &str),
    container: Labelled<'_>,
    start: Start,
    now: Instant,
) -> Result<(), RecordError> {
    let Some(definition) = node.db().definition(network) else { return Ok(()) };
    let id = Id::new(definition, name, Scope::Project(container.project.cloned()));
    let known = node.catalog().network(network);
    let ownership = match (records::read(node, &id), known.single(name, container.project)) {
        (Some(ownership), _) if !ownership.has_ended => return Ok(()),
        // The project keeps this owner when it gets its own names.
        (_, Some(shared)) if shared.is_local => Ownership::of(node, node.id(), container.names),
        (_, Some(_)) => return Ok(()),
        (Some(last), None) if start == Start::Earlier => Ownership { has_ended: false, ..last },
        (_, None) if blocking_project(node, (network, name), container.project).is_some() => {
            return Ok(());
        }
        (last, None) => first_owner::choose(node, (network, &id), container, last.is_some()),
    };
    records::write(node, &id, ownership, Writer::FirstHost, now)
}

/// Returns a project that keeps a local container's label from declaring a service single. In a
/// network with shared names, the declaration could put another project's database on standby.
pub fn blocking_project(
    node: &Node,
    (network, name): (NetworkId, &str),
    own: Option<&Project>,
) -> Option<Project> {
    let known = node.catalog().network(network);
    if node.catalog().has_project_names(network) || known.single(name, own).is_some() {
        return None;
    }
    let running = known.containers().filter(|(_, it)| it.has_name(name));
    // A container that is restarting or being re-created counts too.
    let existing = node.catalog().project_names().filter_map(|(project, names)| {
        let is_service = || names.kind_in(network, &project.qualify(name)).is_some();
        (names.all.contains(name) && is_service()).then_some(project)
    });
    running.filter_map(|(_, it)| it.project()).chain(existing).find(|it| Some(*it) != own).cloned()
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
) -> Result<(), RecordError> {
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
) -> Result<(), RecordError> {
    let ownership = Ownership::of(node, owner, &single.container_names);
    let all = ids_of(network, single);
    all.iter().try_for_each(|id| records::write(node, id, ownership.clone(), Writer::Operator, now))
}

/// Names the hosts that would compete for a single service if all projects shared its name. The
/// list is empty if that would change no owner. `running` is a further host that runs the service.
pub fn hosts_in_conflict(
    node: &Node,
    (network, name): (NetworkId, &str),
    running: Option<NodeId>,
) -> Vec<String> {
    let (known, mut hosts) = (node.catalog().network(network), SortedMap::new());
    for single in known.singles().iter().filter(|it| it.name == name && it.scope != Scope::Network)
    {
        hosts.extend(single.owner.map(|owner| (owner, single.owner_name.clone())));
    }
    if hosts.is_empty() {
        return Vec::new();
    }
    let serving = known.containers().filter(|(_, it)| it.has_name(name) && !it.is_standby());
    for host in serving.map(|(_, it)| it.node).chain(running) {
        hosts.entry(host).or_insert_with(|| node.member_name(host));
    }
    if hosts.len() > 1 { hosts.values().cloned().collect() } else { Vec::new() }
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
) -> Result<bool, RecordError> {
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
    let claims = ids_of(network, single).into_iter().flat_map(|id| records::claims(node, &id));
    let names = claims.filter(|(id, _)| Some(*id) != single.owner).map(|(_, name)| name);
    names.collect::<SortedSet<_>>().into_iter().collect()
}
