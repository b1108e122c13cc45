//! Services that belong to a project (ADR 93).
//!
//! A project's service keeps its short name, and the reservation of its virtual IP names the
//! project. A network with shared names ignores the project, and has one service with
//! several addresses. So does a service that a command has taken over.

use std::net::IpAddr;

use weft_api::{Definition, NetworkId};
use weft_collections::{SortedMap, SortedSet};
use weft_ipam::Purpose;
use weft_names::NameMode;

use super::{Service, ServiceName};
use crate::access::declarations::{self, Settings};
use crate::access::locality;
use crate::projects;
use crate::records::{Assignment, Writes};
pub use crate::service::{NAMES_BYTES_MAX, Scope, ScopedService};
use crate::state::State;

/// One reserved virtual IP.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reservation {
    /// The service's name, and the port in the purpose.
    pub name: ServiceName,
    /// The service's current scope.
    pub scope: Scope,
    /// The virtual IP.
    pub address: IpAddr,
    /// The purpose under which the address is reserved.
    pub purpose: Purpose,
}

/// Lists the virtual IPs of a network.
pub fn reservations(state: &State, definition: &Definition) -> Vec<Reservation> {
    let (network, mut all) = (definition.id, Vec::new());
    let has_project_names = projects::mode::of(state, definition) == NameMode::Project;
    for (address, purpose) in state.virtual_ips.get(&network).into_iter().flat_map(|it| &**it) {
        let Some(name) = ServiceName::of(purpose) else { continue };
        let settings = declarations::settings(state, network, &name.name);
        // A project's reservation can arrive before the settings.
        let scope = match (Scope::of(purpose), settings.map(|it| it.follows_labels)) {
            _ if !has_project_names => Scope::Network,
            (_, Some(false)) | (None, None) => Scope::Network,
            (Some(scope), _) => scope,
            (None, Some(true)) => assigned(state, network, &name.name).unwrap_or(Scope::Unassigned),
        };
        all.push(Reservation { name, scope, address: *address, purpose: purpose.clone() });
    }
    all
}

fn assigned(state: &State, network: NetworkId, name: &str) -> Option<Scope> {
    let assignment = state.records.assignments.get(&(network, name.to_owned()))?;
    Some(Scope::Project(assignment.project.clone()))
}

/// Returns the services of a network, sorted by name and scope. A service that was created more
/// than once has all of the virtual IPs, and the highest of the health check ports.
pub fn of_network(state: &State, definition: &Definition) -> Vec<ScopedService> {
    let (network, mut grouped) = (definition.id, SortedMap::<_, (_, Vec<_>)>::new());
    for Reservation { name, scope, address, .. } in reservations(state, definition) {
        let (port, addresses) = grouped.entry((name.name, scope)).or_default();
        *port = name.port.max(*port);
        addresses.push(address);
    }
    let mut all = Vec::<ScopedService>::new();
    for ((name, scope), (port, addresses)) in grouped {
        let settings = declarations::settings(state, network, &scope.key(&name));
        let name = ServiceName { name, port: settings.map_or(port, |it| it.port) };
        let namesake = all.last_mut().filter(|last| last.name.name == name.name);
        let has_namesake = namesake.map(|it| it.has_namesake = true).is_some();
        all.push(ScopedService {
            service: Service { network, name, addresses },
            scope,
            has_namesake,
        });
    }
    all
}

/// Records that labels define a service. Returns its virtual IPs and the writes. A project also
/// takes the virtual IPs from the shared mode, so that clients can keep them. Returns `None` if a
/// command owns the name.
pub fn follow_labels(
    state: &State,
    (network, name): (NetworkId, &str),
    scope: &Scope,
    port: Option<u16>,
) -> Option<(Vec<Reservation>, Writes)> {
    let mut held = reservations(state, state.definition(network)?);
    held.retain(|it| it.name.name == name);
    let of_name = declarations::settings(state, network, name).filter(|it| it.follows_labels);
    // The network's mode may have changed since the caller chose the scope.
    let is_outdated = |it: &Reservation| (it.scope == Scope::Network) != (*scope == Scope::Network);
    let is_commanded = of_name.is_none() && held.iter().any(|it| it.scope == Scope::Network);
    if is_commanded || held.iter().any(is_outdated) {
        return None;
    }
    let (settings, key) = (Some(Settings { port, follows_labels: true }), scope.key(name));
    let mut writes = Writes::new();
    if of_name.is_none() && key != name {
        writes.extend(declarations::set_settings(state, (network, name), settings));
    }
    writes.extend(declarations::set_settings(state, (network, &key), settings));
    if held.iter().any(|it| it.scope == Scope::Unassigned) {
        let assignment = Assignment { project: scope.project().cloned() };
        writes.push(state.records.assignments.put(&(network, name.to_owned()), Some(&assignment)));
    }
    held.retain(|it| it.scope == *scope || it.scope == Scope::Unassigned);
    Some((held, writes))
}

/// Removes the records of one scope's service, or with `None` of all services with a name. Returns
/// the virtual IPs, which the caller must release, and the writes.
pub fn remove_records(
    state: &State,
    (network, name): (NetworkId, &str),
    only: Option<&Scope>,
) -> (Vec<Reservation>, Writes) {
    let all = state.definition(network).map(|it| reservations(state, it)).unwrap_or_default();
    let named = all.into_iter().filter(|it| it.name.name == name);
    let (removed, others): (Vec<_>, Vec<_>) =
        named.partition(|it| only.is_none_or(|scope| *scope == it.scope));
    let is_removed = |scope: &Scope| others.iter().all(|it| it.scope != *scope);
    let assigned = assigned(state, network, name).filter(is_removed);
    let scopes = removed.iter().filter_map(|it| Scope::of(&it.purpose)).chain(assigned.clone());
    let keys =
        scopes.map(|scope| scope.key(name)).chain(others.is_empty().then(|| name.to_owned()));
    let mut writes = Writes::new();
    for key in SortedSet::from_iter(keys) {
        writes.extend(declarations::set_settings(state, (network, &key), None));
        writes.extend(locality::set(state, (network, &key), None));
    }
    if assigned.is_some() {
        writes.push(state.records.assignments.put(&(network, name.to_owned()), None));
    }
    (removed, writes)
}
