//! Decides which host owns a single service (ADR 94).
//!
//! The owner is stored under the network's name, so it outlasts containers, reboots and a
//! re-created network. Only a command replaces an owner that the writing node knows.

mod first_owner;
mod records;

use weft_api::{Definition, NetworkId, NodeId};
use weft_collections::{SortedMap, SortedSet};
use weft_names::Project;

use self::records::Writer;
use super::scoped::Scope;
use crate::catalog::Single;
use crate::records::{Ownership, SingleId, Writes};
use crate::state::State;
use crate::swarm::swarm_network_id;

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

/// Makes this host the owner of a service that has none, if it runs the service. Returns the
/// service's name and the writes.
pub(crate) fn take_vacancy(state: &State) -> Option<(String, Writes)> {
    state.catalog().networks().find_map(|(id, network)| {
        network.singles().iter().filter(|it| it.owner.is_none()).find_map(|single| {
            let mut local = network.containers().filter(|(_, it)| it.node == state.id());
            // After a reboot, the catalog still has the containers that the host has lost.
            let (_, container) =
                local.find(|(_, it)| single.covers(it) && it.host.has_live_agent())?;
            let definition = state.definition(id)?;
            let id = records::id(definition, &single.name, single.declared_in.clone());
            let ownership = records::ownership(state, state.id(), &container.names);
            let writes = records::write(state, (definition, &id), ownership, Writer::FirstHost);
            Some((single.name.clone(), writes))
        })
    })
}

/// Returns the writes that keep each owner for the next network of its network's name.
pub(crate) fn repairs(state: &State) -> Writes {
    records::copy_to_names(state)
}

/// Lists each network's single services, for the catalog.
pub(crate) fn derive(state: &State) -> SortedMap<NetworkId, Vec<Single>> {
    let (mut all, declared) = (SortedMap::<_, Vec<Single>>::new(), records::declared(state));
    for network in state.definitions().filter(|it| swarm_network_id(it).is_none()) {
        let mut best = None;
        for (id, ownership) in declared.iter().filter(|(id, _)| id.network == network.name) {
            let singles = all.entry(network.id).or_default();
            let rank = records::rank(state, id);
            let mut single = Single {
                name: id.service.clone(),
                declared_in: id.scope.clone(),
                also_declared_in: Vec::new(),
                scope: scope_of(state, network.id, id),
                owner: ownership.owner,
                owner_name: ownership.owner_name.clone(),
                is_local: ownership.owner == Some(state.id()),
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
fn scope_of(state: &State, network: NetworkId, id: &SingleId) -> Scope {
    let is_shared = !state.catalog().has_project_names(network)
        || state.catalog().network(network).service(&id.service, &Scope::Network).is_some();
    if is_shared { Scope::Network } else { id.scope.clone() }
}

fn ids_of(network: &Definition, single: &Single) -> Vec<SingleId> {
    single.declarations().map(|scope| records::id(network, &single.name, scope.clone())).collect()
}

/// Stores the declaration of a local container's label. This host becomes the owner, unless another
/// one has the service or already runs it.
pub fn declare_by_label(
    state: &State,
    (network, name): (NetworkId, &str),
    container: Labelled<'_>,
    start: Start,
) -> Writes {
    let Some(definition) = state.definition(network) else { return Writes::new() };
    let id = records::id(definition, name, Scope::Project(container.project.cloned()));
    let known = state.catalog().network(network);
    let ownership = match (records::read(state, &id), known.single(name, container.project)) {
        (Some(ownership), _) if !ownership.has_ended => return Writes::new(),
        // The project keeps this owner when it gets its own names.
        (_, Some(shared)) if shared.is_local => {
            records::ownership(state, state.id(), container.names)
        }
        (_, Some(_)) => return Writes::new(),
        (Some(last), None) if start == Start::Earlier => {
            Ownership { has_ended: false, ..last.clone() }
        }
        (_, None) if blocking_project(state, (network, name), container.project).is_some() => {
            return Writes::new();
        }
        (last, None) => first_owner::choose(state, (network, &id), container, last.is_some()),
    };
    records::write(state, (definition, &id), ownership, Writer::FirstHost)
}

/// Returns a project that keeps a local container's label from declaring a service single. In a
/// network with shared names, the declaration could put another project's database on standby.
pub fn blocking_project(
    state: &State,
    (network, name): (NetworkId, &str),
    own: Option<&Project>,
) -> Option<Project> {
    let known = state.catalog().network(network);
    if state.catalog().has_project_names(network) || known.single(name, own).is_some() {
        return None;
    }
    let running = known.containers().filter(|(_, it)| it.has_name(name));
    // A container that is restarting or being re-created counts too.
    let existing = state.catalog().project_names().filter_map(|(project, names)| {
        let is_service = || names.kind_in(network, &project.qualify(name)).is_some();
        (names.all.contains(name) && is_service()).then_some(project)
    });
    running.filter_map(|(_, it)| it.project()).chain(existing).find(|it| Some(*it) != own).cloned()
}

/// Declares a service single for all projects, unless a service of that name already is. `running`
/// has the node and the DNS names of its container. Without one, the first host to run it owns it.
pub fn declare_by_command(
    state: &State,
    (network, name): (&Definition, &str),
    running: Option<(NodeId, &[String])>,
) -> Writes {
    if state.catalog().network(network.id).singles().iter().any(|it| it.name == name) {
        return Writes::new();
    }
    let ownership = running.map(|(owner, names)| records::ownership(state, owner, names));
    let id = records::id(network, name, Scope::Network);
    records::write(state, (network, &id), ownership.unwrap_or_default(), Writer::FirstHost)
}

/// Gives a service to a host. A move to the current owner ends the report of its [`rivals`].
pub fn move_to(state: &State, (network, single): (&Definition, &Single), owner: NodeId) -> Writes {
    let ownership = records::ownership(state, owner, &single.container_names);
    let all = ids_of(network, single);
    let write = |id| records::write(state, (network, id), ownership.clone(), Writer::Operator);
    all.iter().flat_map(write).collect()
}

/// Names the hosts that would compete for a single service if all projects shared its name. The
/// list is empty if that would change no owner. `running` is a further host that runs the service.
pub fn hosts_in_conflict(
    state: &State,
    (network, name): (NetworkId, &str),
    running: Option<NodeId>,
) -> Vec<String> {
    let (known, mut hosts) = (state.catalog().network(network), SortedMap::new());
    for single in known.singles().iter().filter(|it| it.name == name && it.scope != Scope::Network)
    {
        hosts.extend(single.owner.map(|owner| (owner, single.owner_name.clone())));
    }
    if hosts.is_empty() {
        return Vec::new();
    }
    let serving = known.containers().filter(|(_, it)| it.has_name(name) && !it.is_standby());
    for host in serving.map(|(_, it)| it.node).chain(running) {
        hosts.entry(host).or_insert_with(|| state.member_name(host));
    }
    if hosts.len() > 1 { hosts.values().cloned().collect() } else { Vec::new() }
}

/// Ends the declarations of one scope's service, or with `None` of all services with a name.
pub fn end(state: &State, (network, name): (&Definition, &str), only: Option<&Scope>) -> Writes {
    let all = records::declared(state).into_iter().filter(|(id, _)| {
        id.network == network.name && id.service == name && only.is_none_or(|it| *it == id.scope)
    });
    let ended = all.flat_map(|(id, ownership)| {
        let ownership = Ownership { has_ended: true, ..ownership.clone() };
        records::write(state, (network, id), ownership, Writer::Operator)
    });
    ended.collect()
}

/// Names the other hosts that became a service's owner concurrently, and may have had clients.
pub fn rivals(state: &State, network: &Definition, single: &Single) -> Vec<String> {
    let ids = ids_of(network, single);
    let claims = ids.iter().flat_map(|id| records::claims(state, id));
    let names = claims.filter(|((_, id, _), _)| Some(*id) != single.owner).map(|it| it.1.clone());
    names.collect::<SortedSet<_>>().into_iter().collect()
}
