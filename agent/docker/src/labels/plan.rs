//! Compares the cluster's services and published ports with the containers' declarations.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Instant;

use weft_api::access::Publication;
use weft_api::control::AgentError;
use weft_api::{EndpointId, NetworkId};
use weft_collections::{SortedMap, SortedSet};
use weft_names::Project;
use weft_networkdb::MemberState;
use weft_node::State;
use weft_node::access::declarations::{self, Declarer};
use weft_node::access::lost_ports::Deployment;
use weft_node::access::requesters::{self, Origin, Requesters};
use weft_node::access::{self, Published, service_of, swarm_services};
use weft_node::projects;
use weft_node::services::scoped::{Scope, ScopedService};

use super::records;
use super::reports::{Cause, Problem};
use super::syntax::{ADDRESS, PUBLISH, SERVICE};

pub(super) type ServiceKey = (NetworkId, String);

/// The desired state of a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Setting {
    /// The service exists, with this health check port and these fixed virtual IPs.
    Service(Option<u16>, Vec<IpAddr>),
    /// The service has these published ports.
    Ports(Publication),
}

/// A setting that this node applies, because its container's declaration has precedence.
#[derive(Debug, Clone)]
pub struct Goal {
    /// The service's network, and its name or the [key](access::record_key) of its ports.
    pub service: ServiceKey,
    /// The scope of the service. Ports have no scope, because projects can share them.
    pub scope: Scope,
    /// The container's endpoint.
    pub endpoint: EndpointId,
    /// The label for which a failure is reported.
    pub(super) label: &'static str,
    /// What to apply.
    pub setting: Setting,
    pub(super) is_met: bool,
    /// The container's Compose project or stack.
    project: Option<Project>,
    /// The records whose ports pass to this service at once, because it has a new name or network.
    pub replaces: Vec<(ServiceKey, Published)>,
    /// The containers that request the ports, until those are published.
    pub(super) deployment: Option<Deployment>,
    /// Why a node has refused the ports. Only the ports that are already open may be published.
    pub refusal: Option<AgentError>,
}

impl Goal {
    /// Creates a goal that is not met yet.
    fn new(
        service: ServiceKey,
        endpoint: EndpointId,
        label: &'static str,
        setting: Setting,
    ) -> Self {
        Self {
            service,
            scope: Scope::Network,
            endpoint,
            label,
            setting,
            is_met: false,
            project: None,
            replaces: Vec::new(),
            deployment: None,
            refusal: None,
        }
    }

    pub(super) fn is_same(&self, other: &Self) -> bool {
        self.endpoint == other.endpoint
            && self.setting == other.setting
            && self.scope == other.scope
    }
}

/// The ports that a container's labels have published.
#[derive(Debug)]
pub(super) struct LabelPorts {
    publication: Publication,
    /// The container that the record names.
    pub(super) holder: EndpointId,
    /// That container's project, while the container runs.
    pub(super) project: Option<Project>,
    /// Whether any container still requests the ports.
    pub(super) is_requested: bool,
}

impl LabelPorts {
    fn record(&self) -> Published {
        Published { publication: self.publication.clone(), labels_of: Some(self.holder) }
    }
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) goals: Vec<Goal>,
    pub(super) problems: Vec<(EndpointId, Problem)>,
    pub(super) published: SortedMap<ServiceKey, LabelPorts>,
    /// The networks that the plan omits, because their declarations are still arriving.
    pub(super) syncing: BTreeSet<NetworkId>,
    /// The services whose ports an unknown container on a failed node may request, and no other
    /// service needs.
    pub(super) uncertain: SortedSet<ServiceKey>,
    /// The times at which a round is needed even if nothing changes.
    pub(super) deadlines: Vec<Instant>,
    /// The services that have a declaration, each with whether it is a Swarm's.
    declared: SortedMap<ServiceKey, bool>,
    /// The scopes in which each of those services has a declaration.
    scopes: SortedSet<(ServiceKey, Scope)>,
}

/// The declarations of one service or of one record of ports, in their order of precedence.
struct Group<'a> {
    state: &'a State,
    key: &'a ServiceKey,
    declarers: &'a [Declarer],
}

impl Plan {
    /// `read` has the local endpoints whose labels this agent has read.
    pub(super) fn new(state: &State, read: &BTreeSet<EndpointId>, now: Instant) -> Self {
        let misses_peers = state.members().any(|one| one.state == MemberState::Failed);
        let mut plan = Self::default();
        let published = access::published(state);
        let mut groups: SortedMap<_, _> = published
            .keys()
            .map(|key| ((key.0, service_of(&key.1).to_owned()), Vec::new()))
            .collect();
        for network in state.own_attachments() {
            for one in declarations::of_network(state, network) {
                let key = (network, one.declaration.service.clone());
                plan.declared.insert(key.clone(), one.declaration.is_task);
                groups.entry(key).or_default().push(one);
            }
        }
        if plan.declared.is_empty() && published.values().all(|record| record.labels_of.is_none()) {
            groups.clear();
        }
        groups.retain(|key, _| state.definition(key.0).is_some());
        plan.syncing = groups.keys().map(|key| key.0).collect();
        plan.syncing.retain(|network| !declarations::are_current(state, *network, now));
        let assigned = groups.iter().map(|(key, all)| records::assign(state, key, &published, all));
        let assigned: SortedMap<_, _> = assigned.flatten().collect();
        // The containers whose service does not exist yet.
        let mut waiting = SortedSet::new();
        for (key, declarers) in &groups {
            if !plan.syncing.contains(&key.0) {
                waiting.extend(Group { state, key, declarers }.plan_services(&mut plan));
            }
        }
        // A project that was only inferred must not take or create a service.
        let is_inferred = |id| {
            state.endpoints().get(id).is_some_and(weft_node::migrations::is_membership_unknown)
        };
        plan.goals.retain(|goal| goal.scope == Scope::Network || !is_inferred(goal.endpoint));
        for (key, declarers) in &assigned {
            if plan.syncing.contains(&key.0) {
                continue;
            }
            let (group, record) = (Group { state, key, declarers }, published.get(key));
            if declarers.is_empty() || declarers.iter().any(|one| !waiting.contains(&one.endpoint))
            {
                group.plan_ports(record, &mut plan);
            }
            if let Some(record @ Published { publication, labels_of: Some(holder) }) = record {
                let is_contended = misses_peers && is_contended(&assigned, key, publication);
                let is_requested = group.requests(publication, *holder, read)
                    || (group.is_unreachable(record) && !is_contended);
                if misses_peers && !is_contended {
                    plan.uncertain.insert(key.clone());
                }
                let container = state.catalog().container(key.0, *holder);
                let ports = LabelPorts {
                    publication: publication.clone(),
                    holder: *holder,
                    project: container.and_then(|it| it.project().cloned()),
                    is_requested,
                };
                plan.published.insert(key.clone(), ports);
            }
        }
        plan.move_ports(state);
        plan
    }

    /// Moves a Swarm service's ports to the network of a ready task, if the service has left their
    /// current network or no task requests them there. The old tasks do not claim the ports back.
    fn move_ports(&mut self, state: &State) {
        let services = LazyCell::new(|| swarm_services::all(state));
        self.goals.retain_mut(|goal| {
            let (network, name) = &goal.service;
            let task = state.catalog().container(*network, goal.endpoint);
            let Some(is_ready) = task.and_then(|task| task.is_ready) else { return true };
            let old = self.published.iter().find(|(key, _)| key.0 != *network && key.1 == *name);
            let Some((old, ports)) = old else { return true };
            if !services.contains_key(&goal.service) {
                return !services.contains_key(old);
            }
            let (is_task, is_left) = (self.declared.get(old), !services.contains_key(old));
            if is_task == Some(&false) || (is_task.is_none() && is_left) {
                // The ports may belong to standalone containers.
                return true;
            }
            let is_same = matches!(&goal.setting, Setting::Ports(it) if *it == ports.publication);
            if is_same && is_ready && (is_left || !ports.is_requested) {
                goal.replaces.push((old.clone(), ports.record()));
            }
            true
        });
    }

    /// Passes ports that are no longer requested to a renamed service of the same container, or of
    /// its `project`. A service that requests only some of them is another service, and must wait
    /// like other projects, because the holder may only be restarting.
    pub(super) fn pass_to_renamed(&mut self, old: &ServiceKey, project: Option<&Project>) {
        let Some(ports) = self.published.get(old).filter(|it| !it.is_requested) else { return };
        for goal in self.goals.iter_mut().filter(|it| it.service.0 == old.0 && it.service != *old) {
            let Setting::Ports(wanted) = &goal.setting else { continue };
            let is_related = goal.endpoint == ports.holder
                || project.is_some_and(|it| goal.project.as_ref() == Some(it));
            let is_wanted = |port| wanted.ports.iter().any(|it| it.overlaps(port));
            if is_related && ports.publication.ports.iter().all(is_wanted) {
                goal.replaces.push((old.clone(), ports.record()));
            }
        }
    }

    /// Adds a goal that removes the health check port of each service that no label declares any
    /// more, and that still has a local container. `unlabelled` has the engine's endpoint ids of
    /// the containers whose labels request no service.
    pub(super) fn remove_health_checks(
        &mut self,
        state: &State,
        unlabelled: &BTreeSet<String>,
        now: Instant,
    ) {
        let is_checked = |one: &&ScopedService| {
            let settings = declarations::settings(state, one.network, &one.key());
            one.scope != Scope::Unassigned
                && settings.is_some_and(|it| it.follows_labels && it.port.is_some())
        };
        let checked =
            state.catalog().services().filter(|_| !unlabelled.is_empty()).filter(is_checked);
        let mut checked: SortedSet<_> =
            checked.map(|it| ((it.network, it.name.name.clone()), it.scope.clone())).collect();
        if checked.is_empty() {
            return;
        }
        for endpoint in state.endpoints().all() {
            if endpoint.engine.as_ref().is_none_or(|it| !unlabelled.contains(&it.engine_endpoint)) {
                continue;
            }
            let project = projects::membership_of(endpoint).project;
            for name in endpoint.hostnames().iter() {
                let service = (endpoint.network, name.to_ascii_lowercase());
                let scope = state.catalog().scope_of(service.0, &service.1, project.as_ref());
                let key = (service, scope);
                if !checked.remove(&key) {
                    continue;
                }
                let is_declared = self.scopes.contains(&key);
                let (service, scope) = key;
                let is_current = declarations::are_current(state, service.0, now);
                if !is_current {
                    self.deadlines.push(now);
                }
                let is_met = is_declared || !is_current;
                let setting = Setting::Service(None, Vec::new());
                let goal = Goal::new(service, endpoint.id, SERVICE, setting);
                self.goals.push(Goal { is_met, scope, ..goal });
            }
        }
    }
}

/// Returns whether a local container of another record requests one of a record's ports.
fn is_contended(
    groups: &SortedMap<ServiceKey, Vec<Declarer>>,
    key: &ServiceKey,
    published: &Publication,
) -> bool {
    let others = groups.iter().filter(|(other, _)| *other != key).flat_map(|(_, all)| all);
    let wanted = others.filter(|one| one.is_local).flat_map(|one| &one.declaration.publication);
    wanted.flat_map(|one| &one.ports).any(|port| published.ports.iter().any(|it| it.overlaps(port)))
}

impl Group<'_> {
    fn local(&self) -> impl Iterator<Item = &Declarer> {
        self.declarers.iter().filter(|one| one.is_local)
    }

    /// Plans the service of each scope. Returns the containers whose service does not exist.
    fn plan_services(&self, plan: &mut Plan) -> Vec<EndpointId> {
        let (catalog, (id, name)) = (self.state.catalog(), self.key);
        let scope_of = |one: &Declarer| catalog.scope_of(*id, name, one.project.as_ref());
        let mut by_scope = SortedMap::<_, Vec<_>>::new();
        for one in self.declarers {
            by_scope.entry(scope_of(one)).or_default().push(one.clone());
        }
        // One project takes the service from the shared mode, and the others wait for that.
        let successor =
            catalog.network(*id).service(name, &Scope::Unassigned).and_then(|service| {
                let own = self.declarers.iter().filter(|one| !one.declaration.is_task);
                let has_address = |it: &&Declarer| {
                    it.declaration.addresses.iter().any(|ip| service.addresses.contains(ip))
                };
                own.clone().find(has_address).or_else(|| own.clone().next()).map(scope_of)
            });
        let mut waiting = Vec::new();
        for (scope, declarers) in &by_scope {
            plan.scopes.insert((self.key.clone(), scope.clone()));
            let is_ready = successor.as_ref().is_none_or(|successor| successor == scope);
            let exists = is_ready && Group { declarers, ..*self }.plan_service(scope, plan);
            if !exists && successor.is_none() {
                waiting.extend(declarers.iter().map(|one| one.endpoint));
            }
        }
        waiting
    }

    /// Returns whether the service exists.
    fn plan_service(&self, scope: &Scope, plan: &mut Plan) -> bool {
        let Some(first) = self.declarers.iter().find(|one| !one.declaration.is_task) else {
            return true;
        };
        let network = self.state.catalog().network(self.key.0);
        let existing = || network.service(&self.key.1, scope).into_iter();
        let has_port = |port| existing().any(|one| one.name.port == port);
        let has_all =
            |ips: &[IpAddr]| ips.iter().all(|ip| existing().any(|one| one.addresses.contains(ip)));
        let exists = existing().next().is_some();
        let settings = declarations::settings(self.state, self.key.0, &self.key.1);
        if exists
            && *scope == Scope::Network
            && !settings.is_some_and(|settings| settings.follows_labels)
        {
            for Declarer { endpoint, declaration: own, .. } in self.local() {
                if !own.is_implied && own.port.is_some() && !has_port(own.port) {
                    plan.problems.push((*endpoint, self.commanded(SERVICE, "health check")));
                }
                if !has_all(&own.addresses) {
                    plan.problems.push((*endpoint, self.commanded(ADDRESS, "virtual IP")));
                }
            }
            return true;
        }
        let fixed = self.declarers.iter().find(|one| !one.declaration.addresses.is_empty());
        let fixed = fixed.unwrap_or(first);
        let (port, addresses) = (first.declaration.port, fixed.declaration.addresses.clone());
        for one in self.local().filter(|one| !has_all(&one.declaration.addresses)) {
            if one.declaration.addresses != addresses {
                plan.problems.push((one.endpoint, self.overridden(ADDRESS, fixed)));
            }
        }
        if fixed.is_local {
            let label = if fixed.declaration.is_implied { PUBLISH } else { SERVICE };
            let label = if addresses.is_empty() { label } else { ADDRESS };
            let is_assigned = network.service(&self.key.1, &Scope::Unassigned).is_none();
            let is_met = has_port(port) && has_all(&addresses) && is_assigned;
            let setting = Setting::Service(port, addresses);
            let goal = Goal::new(self.key.clone(), fixed.endpoint, label, setting);
            plan.goals.push(Goal { is_met, scope: scope.clone(), ..goal });
        }
        exists
    }

    fn plan_ports(&self, record: Option<&Published>, plan: &mut Plan) {
        let all = self.declarers.iter();
        let all = all.filter_map(|one| Some((one, one.declaration.publication.as_ref()?)));
        let Some((first, wanted)) = all.clone().next() else { return };
        let commanded = record.filter(|record| record.labels_of.is_none());
        for (one, own) in all.filter(|(one, _)| one.is_local) {
            let problem = match commanded {
                Some(record) if record.publication != *own => self.commanded(PUBLISH, "ports"),
                // A service's tasks differ only during an update, which can take any time.
                None if one.declaration.is_task && first.declaration.is_task => continue,
                None if own != wanted => self.overridden(PUBLISH, first),
                Some(_) | None => continue,
            };
            plan.problems.push((one.endpoint, problem));
        }
        if first.is_local && commanded.is_none() {
            let setting = Setting::Ports(wanted.clone());
            let same = record.filter(|record| record.publication == *wanted);
            let deployment =
                same.is_none().then(|| Deployment::of(self.key.0, first, self.declarers));
            plan.goals.push(Goal {
                is_met: same.is_some_and(|record| record.labels_of == Some(first.endpoint)),
                refusal: deployment.as_ref().and_then(|it| it.refusal(self.state)),
                deployment,
                project: first.project.clone(),
                ..Goal::new(self.key.clone(), first.endpoint, PUBLISH, setting)
            });
        }
    }

    /// Whether a container may still request ports that the container `holder` has published.
    fn requests(
        &self,
        ports: &Publication,
        holder: EndpointId,
        read: &BTreeSet<EndpointId>,
    ) -> bool {
        let mut reachable = self.declarers.iter().filter(|one| one.has_live_agent);
        if reachable.any(|one| requesters::requests(one, ports)) {
            return true;
        }
        // Until its declaration arrives, only the holder's node knows its labels.
        let container = self.state.catalog().container(self.key.0, holder);
        container.is_some_and(|one| one.host.has_live_agent()) && !read.contains(&holder)
    }

    /// Whether the record's ports have containers, and all of them are on unreachable nodes.
    fn is_unreachable(&self, record: &Published) -> bool {
        let (network, name) = (self.state.catalog().network(self.key.0), service_of(&self.key.1));
        let requesters = Requesters::of(self.state, (self.key.0, name), record, self.declarers);
        let mut others = network.containers().filter(|(id, one)| {
            one.has_name(name)
                && requesters
                    .as_ref()
                    .is_some_and(|it| it.contains(*id, one, &Origin::of(one, name)))
        });
        others.clone().next().is_some() && others.all(|(_, one)| !one.host.has_live_agent())
    }

    fn commanded(&self, label: &str, setting: &str) -> Problem {
        let (name, network) = (&self.key.1, self.state.network_name(self.key.0));
        let error = format!("`weft service create` has set the {setting} of service `{name}`");
        let hint = format!("to apply the labels, run `weft service rm {name} --network {network}`");
        Problem::of_error(label, Cause::Conflict, AgentError::conflict(error).with_hint(hint))
    }

    fn overridden(&self, label: &str, by: &Declarer) -> Problem {
        let other = self.state.catalog().container(self.key.0, by.endpoint);
        let other = other.cloned().unwrap_or_default();
        let (name, host) = (other.display_name(by.endpoint), self.state.member_name(other.node));
        let error = AgentError::conflict(format!("the labels of `{name}` on `{host}` override it"))
            .with_hint("give all containers of the service the same labels");
        Problem::of_error(label, Cause::Pending, error)
    }
}

#[cfg(test)]
mod tests {
    use weft_api::access::PortRange;

    use super::*;

    fn ports(text: &str) -> Publication {
        let mut publication = Publication::default();
        publication.ports = PortRange::expand(&[text.parse().unwrap()]);
        publication
    }

    /// Returns whether a goal takes ports 80 and 81 from the first container of project `shop`.
    fn takes_port(endpoint: u8, project: Option<&str>, wanted: &str, is_requested: bool) -> bool {
        let key = |name: &str| (NetworkId::default(), name.to_owned());
        let id = |number| EndpointId::from_bytes([number; 16]);
        let old = LabelPorts {
            publication: ports("80-81:80-81"),
            holder: id(1),
            project: None,
            is_requested,
        };
        let goal = Goal::new(key("new"), id(endpoint), PUBLISH, Setting::Ports(ports(wanted)));
        let goal = Goal { project: project.map(|it| it.parse().unwrap()), ..goal };
        let mut plan = Plan { goals: vec![goal], ..Plan::default() };
        plan.published.insert(key("old"), old);
        plan.pass_to_renamed(&key("old"), Some(&"shop".parse().unwrap()));
        !plan.goals[0].replaces.is_empty()
    }

    #[test]
    fn only_a_renamed_service_takes_ports_during_their_grace_period() {
        assert!(takes_port(1, None, "80-81:80-81", false), "the container has a new name");
        assert!(takes_port(2, Some("shop"), "80-82:90-92", false), "the project has a new service");
        assert!(!takes_port(2, Some("shop"), "80-81:80-81", true), "the old service still runs");
        assert!(!takes_port(2, Some("shop"), "80:80", false), "another service needs a port");
        assert!(!takes_port(2, Some("blog"), "80-81:80-81", false));
        assert!(!takes_port(2, None, "80-81:80-81", false));
    }
}
