//! Simulates `weft network encrypt`, and checks that no plaintext follows its success.

use std::time::Duration;

use rand::RngExt;
use weft_node::Observation;
use weft_node::encryption::{CommandId, Failure, Inspection, Obstacle, Scope, Step, Task};
use weft_planner::names;
use weft_planner::observed::Observed;
use weft_planner::op::Origin;

use super::invariant::Invariant;
use super::mutation::Mutation;
use super::{Event, Nodes};

/// Maximum delay before the data path takes a task, and before it runs the task.
const DELAY_MS: u64 = 40;

/// An agent's running commands and tasks.
#[derive(Debug, Default)]
pub(super) struct Progress {
    commands: Vec<(CommandId, Scope)>,
    is_task_scheduled: bool,
}

impl Nodes {
    /// `weft network encrypt`.
    pub fn encrypt(&mut self, host: usize, scope: Scope) {
        self.note_on(host, format!("encrypt {scope:?}"));
        self.encrypted.get_or_insert_default();
        let now = self.local(host);
        let process = self.process_mut(host);
        match process.node.start_encryption(scope.clone(), now) {
            Ok(id) => process.encryption.commands.push((id, scope)),
            Err(error) => self.note_on(host, format!("does not encrypt: {error}")),
        }
        self.drain(host);
    }

    /// Returns whether any agent runs `weft network encrypt`.
    pub fn is_encrypting(&self) -> bool {
        let mut processes = self.hosts.iter().filter_map(|host| host.process.as_ref());
        processes.any(|process| !process.encryption.commands.is_empty())
    }

    /// Collects the outcomes of a host's commands, and schedules its next task.
    pub(super) fn follow_encryption(&mut self, host: usize) {
        let process = self.hosts[host].process.as_mut();
        let Some(process) = process.filter(|_| self.encrypted.is_some()) else { return };
        let (node, progress) = (&mut process.node, &mut process.encryption);
        let mut outcomes = Vec::new();
        progress.commands.retain(|(id, scope)| {
            let Some(outcome) = node.take_encryption_outcome(*id) else { return true };
            outcomes.push((scope.clone(), outcome));
            false
        });
        if process.is_resumed
            && node.has_encryption_task()
            && !std::mem::replace(&mut progress.is_task_scheduled, true)
        {
            self.schedule_task(host, None);
        }
        for (scope, outcome) in outcomes {
            self.hosts[host].unannounced.clear();
            self.note_on(host, format!("encrypt {scope:?} ends: {outcome:?}"));
            match outcome {
                Ok(_) => self.encryption_succeeded(host, scope),
                Err(Failure::Members { is_committed, .. }) => {
                    self.ledger.tally.encryptions_refused += u64::from(!is_committed);
                }
                Err(Failure::TimeLimit) => {}
                Err(Failure::Record(error)) => {
                    self.fail(Invariant::NoFault, format!("host {host} cannot encrypt: {error}"));
                }
            }
        }
    }

    fn encryption_succeeded(&mut self, host: usize, scope: Scope) {
        self.ledger.tally.encryptions += 1;
        if self.is_bound(host) {
            self.encrypted.get_or_insert_default().push(scope);
            (0..self.len()).for_each(|host| self.check_no_plaintext(host));
        }
    }

    fn schedule_task(&mut self, host: usize, task: Option<Box<Task>>) {
        let at = self.now + Duration::from_millis(self.rng.random_range(0..DELAY_MS));
        let generation = self.hosts[host].generation;
        self.schedule(at, Event::Encryption { host, generation, task });
    }

    /// Takes the node's next task, or runs one that was taken earlier.
    pub(super) fn run_encryption_task(&mut self, host: usize, task: Option<Box<Task>>) {
        let now = self.local(host);
        let Some(Task { plan, inspections }) = task.map(|task| *task) else {
            let task = self.process_mut(host).node.poll_encryption_task(now);
            self.process_mut(host).encryption.is_task_scheduled = task.is_some();
            if let Some(task) = task {
                self.schedule_task(host, Some(Box::new(task)));
            }
            return self.drain(host);
        };
        let is_early = self.planted.is(Mutation::ReportsSwitchEarly);
        let before = plaintext(&self.hosts[host].kernel.observe()).count();
        if !is_early || !plan.is_preparing || plan.networks.is_empty() {
            self.process_mut(host).planner.set_encryption_plan(plan);
            self.program(host);
        }
        let observed = self.hosts[host].kernel.observe();
        self.ledger.tally.tunnels_switched += (before - plaintext(&observed).count()) as u64;
        for inspection in inspections {
            let found =
                if is_early { Vec::new() } else { self.inspect(host, &inspection, &observed) };
            self.process_mut(host).node.observe(Observation::Inspected(inspection, found), now);
        }
        self.process_mut(host).encryption.is_task_scheduled = false;
        self.drain(host);
    }

    fn inspect(&self, host: usize, inspection: &Inspection, observed: &Observed) -> Vec<Obstacle> {
        let has_device = |host: usize| self.hosts[host].kernel.observe().wireguard.is_some();
        let has_session = |peer| {
            let there = self.hosts.iter().find(|it| it.id() == Some(peer)).map(|it| it.index);
            has_device(host) && there.is_some_and(|it| has_device(it) && self.reaches(host, it))
        };
        match inspection.step {
            Step::Check => Vec::new(),
            Step::Start if has_device(host) => Vec::new(),
            Step::Start => vec![Obstacle::Kernel("no device".to_owned())],
            Step::Connect | Step::ConnectBack => {
                let peers = inspection.peers.iter().copied();
                peers.filter(|peer| !has_session(*peer)).map(Obstacle::NoSession).collect()
            }
            Step::Switch => {
                let planner = &self.process(host).planner;
                let all = inspection.networks.iter();
                let unswitched = all.filter(|(id, _)| !planner.has_switched(*id, observed));
                unswitched.map(|(_, name)| Obstacle::Plaintext(name.clone())).collect()
            }
        }
    }

    /// Returns whether the guarantee includes a host. It excludes a node that was removed, and a
    /// restored disk until a peer has revealed the restore.
    fn is_bound(&self, host: usize) -> bool {
        let there = &self.hosts[host];
        there.id().is_some_and(|id| !self.ledger.forgotten.contains(&id)) && !there.is_stale
    }

    /// Checks that a host has no unencrypted tunnel that a successful command has included, whether
    /// or not its agent runs.
    pub(super) fn check_no_plaintext(&self, host: usize) {
        let Some(scopes) = self.encrypted.as_ref().filter(|_| self.is_bound(host)) else { return };
        for namespace in plaintext(&self.hosts[host].kernel.observe()) {
            let mut networks = self.ledger.defined.values();
            if let Some(network) = networks.find(|it| names::namespace(it.id) == *namespace)
                && let Some(scope) = scopes.iter().find(|scope| scope.includes(&network.name))
            {
                let name = &network.name;
                let what = format!("host {host} has plaintext in `{name}` after encrypt {scope:?}");
                self.fail(Invariant::EncryptedStaysSo, what);
            }
        }
    }
}

/// Lists the namespace of each unencrypted tunnel.
fn plaintext(observed: &Observed) -> impl Iterator<Item = &String> {
    observed.namespaces.iter().flat_map(|(name, there)| {
        there.vxlans.values().filter(|it| it.shape.origin == Origin::Host).map(move |_| name)
    })
}
