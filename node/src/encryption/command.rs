//! Leads all members through the steps of `weft network encrypt`. A command exists only in memory.
//! After a crash, its records remain, and a new command repeats all steps.

use std::time::{Duration, Instant};

use weft_api::{Boot, Definition, NodeId};
use weft_collections::{SortedMap, SortedSet};
use weft_networkdb::{Member, MemberState, RecordError};

use super::member::is_unencrypted_in;
use super::messages::{Message, Obstacle, Report, Request, Scope, Step, hash_of_members};
use super::records;
use crate::records::Writes;
use crate::state::State;
use crate::{limits, release};

/// The interval at which a request is repeated.
const REPEAT_INTERVAL: Duration = Duration::from_millis(200);
/// How long a lasting obstacle is tolerated. A container that is starting can cause one briefly.
const GRACE: Duration = Duration::from_secs(1);
/// How often a member must have reported before its obstacle counts as lasting. A busy host may
/// need longer than [`GRACE`] to look again.
const REPORTS_MIN: u32 = 3;
/// The limit of each step before the commit. It includes two retries of a WireGuard handshake.
const STEP_TIMEOUT: Duration = Duration::from_secs(15);
/// The limit of [`Step::Switch`], which leaves time for an agent's restart.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(30);
/// The limit of a command, which is below that of the control API.
pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(100);
const COMMANDS_MAX: usize = 16;
/// The most networks that switch together. A host switches them in turn, and a network's traffic
/// pauses until its slowest host has reached it.
const BATCH_MAX: usize = 8;
/// The most committed records in a request.
const COMMITTED_MAX: usize = 256;

/// Identifies a command on its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct CommandId(u64);

/// The reason why a command did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The node runs its maximum of commands.
    #[error("{COMMANDS_MAX} commands are already encrypting networks on this node")]
    Busy,
    /// The cluster has reached its limit of records.
    #[error(transparent)]
    Record(#[from] RecordError),
}

/// The sorted names of the networks that were unencrypted before the command, or its failure.
pub type Outcome = Result<Vec<String>, Failure>;

/// The reason why a command ended without success.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// Members did not complete a step.
    Members {
        /// Whether the change has passed the point of no return. If not, no network has changed.
        is_committed: bool,
        /// Each obstacle, with its member.
        obstacles: Vec<(NodeId, Obstacle)>,
    },
    /// The command has used up its time while it was making progress. The networks of the earlier
    /// batches are encrypted.
    TimeLimit,
    /// A cluster-wide record was refused.
    Record(RecordError),
}

#[derive(Debug)]
pub(crate) struct Commands {
    rounds: Rounds,
    running: SortedMap<CommandId, Command>,
    outcomes: SortedMap<CommandId, Outcome>,
}

/// The last id of a command or round. It starts at random, so that a report to an earlier process
/// matches no round.
#[derive(Debug)]
struct Rounds(u64);

impl Rounds {
    const fn next_id(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(1);
        self.0
    }
}

#[derive(Debug)]
struct Command {
    request: Request,
    /// Each member's last report in this step, and the number of its reports.
    reports: SortedMap<NodeId, (Report, u32)>,
    /// The names of the networks that all members have checked, and that are not committed yet.
    checked: SortedSet<String>,
    encrypted: SortedSet<String>,
    step_deadline: Instant,
    deadline: Instant,
    /// Since when some obstacle has been a lasting one.
    blocked_since: Option<Instant>,
    repeat_at: Instant,
    /// When to evaluate the reports.
    due: Instant,
}

/// What one step of a command asks of the node. The requests follow the writes.
#[derive(Debug, Default)]
#[must_use]
pub(crate) struct Actions {
    pub(crate) writes: Writes,
    pub(crate) requests: Vec<(NodeId, Message)>,
}

impl Commands {
    pub(crate) const fn new(boot: Boot) -> Self {
        let rounds = Rounds(boot.nonce.rotate_left(u32::BITS) ^ boot.counter);
        Self { rounds, running: SortedMap::new(), outcomes: SortedMap::new() }
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.running.values().map(|command| command.due).min()
    }

    pub(crate) fn handle_report(&mut self, from: NodeId, report: Report, now: Instant) {
        let mut all = self.running.values_mut();
        if let Some(command) = all.find(|it| it.request.round == report.round) {
            let count = command.reports.get(&from).map_or(0, |it| it.1);
            command.reports.insert(from, (report, count.saturating_add(1)));
            command.due = now;
        }
    }

    pub(crate) fn start(
        &mut self,
        state: &State,
        scope: Scope,
        now: Instant,
    ) -> Result<CommandId, StartError> {
        if !records::is_committed(state, &scope) {
            limits::check_room(state)?;
        }
        if self.running.len() + self.outcomes.len() >= COMMANDS_MAX {
            return Err(StartError::Busy);
        }
        let (round, checked) = (self.rounds.next_id(), unencrypted_names(state, &scope));
        let (step, committed) = (Step::Check, Vec::new());
        let command = Command {
            request: Request { round, scope, step, committed, is_partial: false },
            reports: SortedMap::new(),
            checked,
            encrypted: SortedSet::new(),
            step_deadline: now + STEP_TIMEOUT,
            deadline: now + COMMAND_TIMEOUT,
            blocked_since: None,
            repeat_at: now,
            due: now,
        };
        self.running.insert(CommandId(round), command);
        Ok(CommandId(round))
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = CommandId> {
        self.running.keys().copied()
    }

    pub(crate) fn take_outcome(&mut self, id: CommandId) -> Option<Outcome> {
        self.outcomes.remove(&id)
    }

    /// Advances one command that is due. If its writes are refused, call [`Self::fail`].
    pub(crate) fn advance(&mut self, state: &State, now: Instant) -> Option<(CommandId, Actions)> {
        let (&id, command) = self.running.iter_mut().find(|(_, it)| it.due <= now)?;
        let mut actions = Actions::default();
        if let Some(outcome) = command.advance(state, &mut self.rounds, &mut actions, now) {
            actions.writes = self.finish(state, id, outcome);
        }
        Some((id, actions))
    }

    /// Ends a command whose writes were refused, and returns its last writes.
    pub(crate) fn fail(&mut self, state: &State, id: CommandId, error: RecordError) -> Writes {
        self.finish(state, id, Err(Failure::Record(error)))
    }

    fn finish(&mut self, state: &State, id: CommandId, outcome: Outcome) -> Writes {
        let writes = self.running.remove(&id).map(|command| command.finish(state, &outcome));
        self.outcomes.insert(id, outcome);
        writes.unwrap_or_default()
    }
}

impl Command {
    /// Returns the outcome once the command has ended.
    fn advance(
        &mut self,
        state: &State,
        rounds: &mut Rounds,
        actions: &mut Actions,
        now: Instant,
    ) -> Option<Outcome> {
        let mut obstacles = self.obstacles(state);
        if self.has_missed_network(state) {
            if self.deadline <= now {
                return Some(Err(Failure::TimeLimit));
            }
            self.checked = unencrypted_names(state, &self.request.scope);
            self.begin(rounds, Step::Check, now);
        } else if obstacles.is_empty() {
            match self.request.step {
                Step::Check => self.begin(rounds, Step::Start, now),
                Step::Start => self.begin(rounds, Step::Connect, now),
                Step::Connect => self.begin(rounds, Step::ConnectBack, now),
                Step::ConnectBack => self.commit(state, rounds, actions, now),
                Step::Switch if self.request.is_partial => {
                    self.commit(state, rounds, actions, now);
                }
                Step::Switch => return Some(Ok(self.encrypted.iter().cloned().collect())),
            }
        } else if self.has_timed_out(&obstacles, now) {
            if now < self.step_deadline && obstacles.iter().all(|it| it.1 == Obstacle::Silent) {
                return Some(Err(Failure::TimeLimit));
            }
            // The members that only lag behind would hide the cause.
            if obstacles.iter().any(|it| it.1.is_lasting()) {
                obstacles.retain(|it| it.1.is_lasting());
            }
            let is_committed = records::is_committed(state, &self.request.scope);
            return Some(Err(Failure::Members { is_committed, obstacles }));
        }
        if self.repeat_at <= now {
            self.send_requests(state, actions, now);
        }
        self.due = self.repeat_at;
        None
    }

    /// Returns whether `--all` must repeat its steps for a network that appeared after its check.
    fn has_missed_network(&self, state: &State) -> bool {
        let is_missed = |it: &Definition| {
            is_unencrypted_in(&self.request.scope, it) && !records::is_required(state, &it.name)
        };
        self.is_last_step() && state.definitions().any(is_missed)
    }

    fn is_last_step(&self) -> bool {
        self.request.step == Step::Switch && !self.request.is_partial
    }

    fn has_timed_out(&mut self, obstacles: &[(NodeId, Obstacle)], now: Instant) -> bool {
        let is_confirmed = |(member, obstacle): &(NodeId, Obstacle)| {
            matches!(obstacle, Obstacle::Unreachable | Obstacle::OldRelease)
                || obstacle.is_lasting()
                    && self.reports.get(member).is_some_and(|it| it.1 >= REPORTS_MIN)
        };
        // After the commit, waiting for a member is the only way to finish.
        let is_blocked = self.request.step != Step::Switch && obstacles.iter().any(is_confirmed);
        self.blocked_since = is_blocked.then(|| self.blocked_since.unwrap_or(now));
        self.blocked_since.is_some_and(|since| since + GRACE <= now)
            || self.step_deadline.min(self.deadline) <= now
    }

    fn begin(&mut self, rounds: &mut Rounds, step: Step, now: Instant) {
        self.request.round = rounds.next_id();
        self.request.step = step;
        self.request.committed.clear();
        self.request.is_partial = false;
        self.reports.clear();
        self.step_deadline = now + if step == Step::Switch { SWITCH_TIMEOUT } else { STEP_TIMEOUT };
        (self.blocked_since, self.repeat_at) = (None, now);
    }

    /// Writes the records that cannot be removed, for the scope and for the next batch of networks.
    fn commit(&mut self, state: &State, rounds: &mut Rounds, actions: &mut Actions, now: Instant) {
        let scope = self.request.scope.clone();
        let encrypted = state.definitions().filter(|it| it.is_encrypted());
        let encrypted = encrypted.map(|it| it.name.clone()).filter(|it| scope.includes(it));
        let batch: Vec<String> = self.checked.iter().take(BATCH_MAX).cloned().collect();
        let mut keys = vec![scope.key().to_owned()];
        keys.extend(batch.iter().cloned().chain(encrypted).filter(|it| it != scope.key()));
        actions.writes.extend(records::start(state, &scope));
        actions.writes.extend(keys.iter().map(|key| records::require(state, key)));
        self.checked.retain(|name| !batch.contains(name));
        self.encrypted.extend(batch);
        self.begin(rounds, Step::Switch, now);
        self.request.is_partial = !self.checked.is_empty();
        keys.truncate(COMMITTED_MAX);
        self.request.committed = keys;
    }

    fn send_requests(&mut self, state: &State, actions: &mut Actions, now: Instant) {
        self.repeat_at = now + REPEAT_INTERVAL;
        if self.request.step != Step::Check {
            // Another command of the same scope removes the record when it ends.
            actions.writes.extend(records::start(state, &self.request.scope));
        }
        let members = hash_of_members(state);
        let live = state.members().filter(|member| member.state.is_live());
        let waiting = live.filter(|member| !self.obstacles_of(state, member, members).is_empty());
        actions.requests.extend(waiting.map(|it| (it.id, Message::Request(self.request.clone()))));
    }

    fn obstacles(&self, state: &State) -> Vec<(NodeId, Obstacle)> {
        let (members, mut all) = (hash_of_members(state), Vec::new());
        for member in state.members().filter(|member| !member.state.is_gone()) {
            let obstacles = self.obstacles_of(state, member, members);
            all.extend(obstacles.into_iter().map(|obstacle| (member.id, obstacle)));
        }
        all
    }

    fn obstacles_of(&self, state: &State, member: &Member, members: u64) -> Vec<Obstacle> {
        let report = self.reports.get(&member.id).map(|it| &it.0);
        let is_complete = report.is_some_and(|it| it.members == members && it.obstacles.is_empty());
        // A member that fails after its switch stays encrypted. One that fails before a commit
        // would lose its traffic until it returns.
        if is_complete && (self.is_last_step() || member.state.is_live()) {
            return Vec::new();
        }
        if release::is_unsupported_member(state, member) {
            return vec![Obstacle::OldRelease];
        }
        match report {
            _ if member.state == MemberState::Failed => vec![Obstacle::Unreachable],
            None => vec![Obstacle::Silent],
            Some(report) if report.obstacles.is_empty() => vec![Obstacle::OtherMembers],
            Some(report) => report.obstacles.clone(),
        }
    }

    /// Removes the records of the commands that no longer need to be repeated.
    fn finish(&self, state: &State, outcome: &Outcome) -> Writes {
        let own = &self.request.scope;
        let finished = match outcome {
            Ok(_) if *own == Scope::All => {
                let is_finished = |it: &Scope| {
                    records::is_committed(state, it) || unencrypted_names(state, it).is_empty()
                };
                records::unfinished(state).into_iter().filter(is_finished).collect()
            }
            Err(_) if records::is_committed(state, own) => Vec::new(),
            Ok(_) | Err(_) => vec![own.clone()],
        };
        finished.iter().filter_map(|scope| records::finish(state, scope)).collect()
    }
}

fn unencrypted_names(state: &State, scope: &Scope) -> SortedSet<String> {
    let networks = state.definitions().filter(|it| is_unencrypted_in(scope, it));
    networks.map(|it| it.name.clone()).collect()
}
