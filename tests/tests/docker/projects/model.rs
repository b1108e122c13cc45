//! The oracle: which servers a client must reach under a name. It follows the rules for users, and
//! knows nothing of the agent.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::plan::{HOSTS, Plan, ServiceId, Step};

/// How long a project keeps a removed service's names.
pub(super) const RETENTION: Duration = Duration::from_secs(60);
/// The part of [`RETENTION`] that the tests rely on, from before the command that removes.
pub(super) const RETENTION_MIN: Duration = Duration::from_secs(58);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// Never deployed, or removed long ago.
    Absent,
    /// Stopped, or created and never started.
    Stopped,
    Running,
    Removed(Instant),
}

/// The identities of servers.
pub(super) type Servers = BTreeSet<String>;

#[derive(Debug, Clone)]
pub(super) struct Model {
    pub(super) plan: Plan,
    states: Vec<Vec<State>>,
    pub(super) powered_off: Option<usize>,
    /// The network answers with the containers of all projects.
    pub(super) shares_names: bool,
}

impl Model {
    pub(super) fn new(plan: Plan) -> Self {
        let states = plan.projects.iter().map(|it| vec![State::Absent; it.services.len()]);
        Self { states: states.collect(), plan, powered_off: None, shares_names: false }
    }

    pub(super) fn state(&self, (project, service): ServiceId) -> State {
        self.states[project][service]
    }

    pub(super) fn exists(&self, id: ServiceId) -> bool {
        matches!(self.state(id), State::Stopped | State::Running)
    }

    fn set(&mut self, (project, service): ServiceId, state: State) {
        self.states[project][service] = state;
    }

    pub(super) fn apply(&mut self, step: Step) {
        match step {
            Step::Up(project) => {
                for id in self.plan.ids_of(project) {
                    let is_only_created = self.plan.service(id).is_only_created;
                    self.set(id, if is_only_created { State::Stopped } else { State::Running });
                }
            }
            Step::Down(project) => {
                for id in self.plan.ids_of(project) {
                    if self.exists(id) {
                        self.apply(Step::Remove(id));
                    }
                }
            }
            Step::Create(id) | Step::Stop(id) => self.set(id, State::Stopped),
            Step::Start(id) => self.set(id, State::Running),
            Step::Remove(id) => self.set(id, State::Removed(Instant::now())),
            Step::PowerOff(host) => self.powered_off = Some(host),
            Step::PowerOn => self.powered_off = None,
            Step::Expire => {
                for id in self.plan.ids() {
                    if !self.exists(id) {
                        self.set(id, State::Absent);
                    }
                }
            }
            Step::Restart(_)
            | Step::Recreate(_)
            | Step::Rebuild
            | Step::RestartAgent(_)
            | Step::Reboot(_) => {}
        }
    }

    pub(super) fn live_hosts(&self) -> Vec<usize> {
        (0..HOSTS).filter(|host| self.powered_off != Some(*host)).collect()
    }

    /// The hosts on which a service's containers run.
    pub(super) fn running_hosts(&self, id: ServiceId) -> Vec<usize> {
        let mut hosts = self.plan.service(id).hosts.clone();
        hosts.retain(|host| self.state(id) == State::Running && self.powered_off != Some(*host));
        hosts
    }

    pub(super) fn everything_runs(&self) -> bool {
        self.powered_off.is_none() && !self.states.concat().contains(&State::Stopped)
    }

    pub(super) fn servers(&self, services: &[ServiceId]) -> Servers {
        let mut servers = Servers::new();
        for &id in services {
            servers.extend(self.running_hosts(id).iter().map(|it| self.plan.identity(id, *it)));
        }
        servers
    }

    /// Returns the service of the client's project that certainly has this name now.
    pub(super) fn own_service(&self, client: Option<usize>, name: &str) -> Option<ServiceId> {
        let id = self.plan.own_holder(client?, name).filter(|_| !self.shares_names)?;
        let is_kept = matches!(self.state(id), State::Removed(at) if at.elapsed() < RETENTION_MIN);
        (self.exists(id) || is_kept).then_some(id)
    }

    /// Returns the servers that a client must reach under a name. A second set is also correct if
    /// a removed service may still have the name.
    pub(super) fn expected(&self, client: Option<usize>, name: &str) -> Vec<Servers> {
        if let Some(id) = self.own_service(client, name) {
            return vec![self.servers(&[id])];
        }
        let mut holders = self.plan.holders(name);
        holders.retain(|id| !self.plan.service(*id).is_private);
        if self.shares_names {
            return vec![self.servers(&holders)];
        }
        let mut preferred = self.plan.primary_holders(name);
        let existing = Vec::from_iter(preferred.iter().copied().filter(|id| self.exists(*id)));
        let mut expected =
            vec![self.servers(if existing.is_empty() { &holders } else { &existing })];
        preferred.extend(client.and_then(|project| self.plan.own_holder(project, name)));
        if preferred.iter().any(|id| matches!(self.state(*id), State::Removed(_))) {
            expected.push(Servers::new());
        }
        expected
    }
}
