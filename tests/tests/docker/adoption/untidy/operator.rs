//! Performs the steps as an operator who follows every hint, and judges each command's result.

use std::thread::sleep;
use std::time::{Duration, Instant};

use super::command::Outcome;
use super::hint::Hint;
use super::observation::Observation;
use super::plan::{Direction, Interruption, Move, Step, Workload};
use super::swarm::{Swarm, TIMEOUT};
use crate::adoption::stack::NETWORK;

const WEFT: &str = "weft:latest";
/// The number of times that the operator follows doctor's hint for one move.
const REPAIRS_MAX: usize = 4;
/// The number of refusals whose commands the operator runs for one move.
const REMEDIES_MAX: usize = 8;
/// The pause after a refusal whose hint has no command. Its cause may end by itself.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct Operator {
    pub(super) swarm: Swarm,
    /// The number of times that a command has replaced the network.
    pub(super) moves: usize,
    /// The situations that have occurred.
    pub(super) coverage: Vec<String>,
    workloads: Vec<(String, Workload)>,
    has_policy: bool,
}

/// The state before a move, and what the commands have announced since.
struct Expectation {
    before: Observation,
    output: String,
    /// The services that `--force` may damage, because it has named them.
    forfeited: Vec<String>,
}

impl Expectation {
    fn check(&self, swarm: &Swarm) -> Result<Observation, String> {
        let now = swarm.observe()?;
        now.keeps(&self.before, &self.output, &self.forfeited).map(|()| now)
    }
}

impl Operator {
    pub(super) fn new(swarm: Swarm) -> Self {
        let coverage = vec![format!("Swarm with {} managers", swarm.layout.managers)];
        Self { swarm, moves: 0, coverage, workloads: Vec::new(), has_policy: false }
    }

    pub(super) async fn apply(&mut self, number: usize, step: Step) {
        match step {
            Step::Create(_) => panic!("only the first step creates the Swarm"),
            Step::Add(workload) => {
                self.workloads.push((self.swarm.add(number, workload), workload));
            }
            Step::Deploy => self.deploy(),
            Step::Protect => {
                if self.swarm.settled().driver == WEFT {
                    self.swarm.apply_policy();
                    self.has_policy = true;
                }
            }
            Step::Recreate => self.recreate().await,
            Step::Move(planned) => self.perform(planned).await,
        }
    }

    /// Deploying the unchanged file restarts nothing, and keeps the network.
    fn deploy(&mut self) {
        if self.moves == 0 {
            return self.swarm.deploy();
        }
        let before = self.swarm.settled();
        self.swarm.deploy();
        let now = self.swarm.settled();
        assert_eq!((&now.network_id, &now.runs), (&before.network_id, &before.runs));
        for (name, service) in &before.services {
            assert_eq!(now.services[name].tasks, service.tasks, "the tasks of {name}");
        }
        self.coverage.push("deployment of the unchanged file".to_owned());
    }

    async fn recreate(&mut self) {
        self.swarm.remove_all();
        self.workloads.clear();
        self.swarm.deploy();
        let before = self.swarm.settled();
        if !self.has_policy {
            return;
        }
        let operator = self.swarm.layout.operator;
        self.swarm.until("doctor fails, because the policy has ended", &mut || {
            let advice = self.swarm.advice(operator)?;
            advice.filter(|it| it.is_failure).ok_or("doctor does not fail".to_owned())
        });
        self.coverage.push("redeployment that ends a policy".to_owned());
        let mut expected = Expectation { before, output: String::new(), forfeited: Vec::new() };
        let now = self.repair(&mut expected).await;
        assert_eq!(now.driver, WEFT, "the driver after following doctor's hint");
        self.verify(&expected, &now).await;
    }

    async fn perform(&mut self, planned: Move) {
        if let Some(outage) = planned.outage {
            // A task cannot start in a Weft network without its node's agent.
            self.swarm.settled();
            self.swarm.begin(outage);
        }
        let (before, outcome) = self.attempt(planned).await;
        let Outcome { code, output, interruption } = outcome;
        let mut forfeited = Vec::new();
        for (name, workload) in &self.workloads {
            use Workload::{Finished, Job, Paused, Updating};
            let is_refusable = [Updating, Paused, Finished, Job].contains(workload);
            let is_named = output.lines().any(|it| it.contains("warning") && it.contains(name));
            if planned.direction == Direction::ForcedUndo && is_refusable && is_named {
                forfeited.push(name.clone());
            }
        }
        self.record(planned, &before, code, interruption);
        let mut expected = Expectation { before, output, forfeited };
        let target = if planned.direction == Direction::Adopt { WEFT } else { "overlay" };
        let now = if code == 0 {
            // Success needs no further wait.
            let now = expected.check(&self.swarm);
            let now = now.unwrap_or_else(|error| self.swarm.fail(&format!("success, but {error}")));
            assert_eq!(now.driver, target, "the driver after a success");
            now
        } else {
            if interruption == Some(Interruption::KillAndReverse) {
                let opposite = if target == WEFT { Direction::Undo } else { Direction::Adopt };
                expected.output += &self.adopt(opposite, None).output;
            }
            self.repair(&mut expected).await
        };
        if matches!(interruption, Some(Interruption::Hangup | Interruption::ClosedTerminal)) {
            assert_eq!(code, 0, "a lost terminal has interrupted the move");
        }
        self.verify(&expected, &now).await;
    }

    fn adopt(&self, direction: Direction, interruption: Option<(Interruption, usize)>) -> Outcome {
        let flags = match direction {
            Direction::Adopt => "",
            Direction::Undo => " --undo",
            Direction::ForcedUndo => " --undo --force",
        };
        let line = format!("swarm adopt {NETWORK}{flags}");
        self.swarm.weft(self.swarm.layout.operator, &line, interruption)
    }

    /// Repeats the command until it is not refused. Returns the state before its last run.
    async fn attempt(&mut self, planned: Move) -> (Observation, Outcome) {
        let (mut remedies, mut deadline) = (0, Instant::now() + TIMEOUT);
        loop {
            let before = self.swarm.settled();
            let outcome = self.adopt(planned.direction, planned.interruption);
            let is_refusal = outcome.code == 1 && outcome.interruption.is_none();
            if !is_refusal || self.swarm.observe().as_ref() != Ok(&before) {
                return (before, outcome);
            }
            let hint = Hint::of_output(&outcome.output);
            let hint = hint.unwrap_or_else(|| self.swarm.fail("the refusal has no hint"));
            let (remedy, _) = self.follow(&hint).await;
            self.coverage.push(format!("{:?} refused, then: {remedy}", planned.direction));
            if !hint.commands.is_empty() {
                (remedies, deadline) = (remedies + 1, Instant::now() + TIMEOUT);
            }
            if remedies > REMEDIES_MAX || Instant::now() > deadline {
                self.swarm.fail("the hints do not resolve the refusal");
            }
        }
    }

    /// Returns the kind of the remedy, and the output of its `weft` commands.
    async fn follow(&mut self, hint: &Hint) -> (String, String) {
        if (hint.says_start || hint.commands.is_empty()) && self.swarm.has_outage() {
            self.swarm.end_outage().await;
            return ("start what is down".to_owned(), String::new());
        }
        // A rollback starts tasks, which cannot join a Weft network without their node's agent.
        if hint.commands.iter().any(|(command, _)| command.starts_with("docker service rollback")) {
            self.swarm.end_outage().await;
        }
        let Some((first, _)) = hint.commands.first() else {
            sleep(RETRY_INTERVAL);
            return ("wait".to_owned(), String::new());
        };
        let mut output = String::new();
        for (command, host) in &hint.commands {
            let host = host.unwrap_or(self.swarm.layout.operator);
            if let Some(line) = command.strip_prefix("weft ") {
                output += &self.swarm.weft(host, line, None).output;
            } else {
                let arguments = Vec::from_iter(command.split(' ').skip(1));
                let ran = self.swarm.docker.engines[host].docker(&arguments);
                self.swarm.log(&format!("h{}# {command}\n{}", host + 1, ran.stderr));
            }
        }
        (Vec::from_iter(first.split(' ').take(3)).join(" "), output)
    }

    /// Follows doctor's hints until doctor no longer fails, and the expectation holds.
    async fn repair(&mut self, expected: &mut Expectation) -> Observation {
        let managers = 0..self.swarm.layout.managers;
        for _ in 0..REPAIRS_MAX {
            // Without its agent, a manager's doctor can only ask for that agent.
            if managers.clone().all(|host| !self.swarm.docker.testbed.hosts[host].runs()) {
                self.swarm.end_outage().await;
            }
            let swarm = &self.swarm;
            let verdict = swarm.until("doctor fails, or everything runs as before", &mut || {
                let mut hints = Vec::new();
                for host in managers.clone().filter(|it| swarm.docker.testbed.hosts[*it].runs()) {
                    hints.push(swarm.advice(host)?.filter(|it| it.is_failure).map(|it| it.hint));
                }
                hints.dedup();
                match hints.as_slice() {
                    [None] => expected.check(swarm).map(Verdict::Intact),
                    [Some(hint)] => Ok(Verdict::Failure(hint.clone())),
                    _ => Err(format!("the managers' doctors disagree: {hints:?}")),
                }
            });
            let hint = match verdict {
                Verdict::Intact(now) => return now,
                Verdict::Failure(hint) => hint,
            };
            self.swarm.log(&format!("doctor fails: {hint}"));
            self.coverage.push("doctor's hint followed".to_owned());
            let (_, output) = self.follow(&Hint::parse(&hint)).await;
            expected.output += &output;
            if let Some(next) = Hint::of_output(&output) {
                self.coverage.push("doctor's hint led to another hint".to_owned());
                expected.output += &self.follow(&next).await.1;
            }
        }
        self.swarm.fail("doctor's hints do not repair the Swarm")
    }

    /// Checks that the network works and stays up, also after the end of an outage.
    async fn verify(&mut self, expected: &Expectation, now: &Observation) {
        self.moves += usize::from(now.network_id != expected.before.network_id);
        self.swarm.check_connectivity(now);
        self.swarm.check_stopped_containers(now);
        let later = self.swarm.settled();
        for (name, service) in now.services.iter().filter(|it| !expected.forfeited.contains(it.0)) {
            if service.tasks.iter().any(|task| !later.services[name].tasks.contains(task)) {
                self.swarm.fail(&format!("a task of {name} has not stayed up"));
            }
        }
        self.swarm.end_outage().await;
        self.swarm.settled();
        let now = expected.check(&self.swarm).unwrap_or_else(|error| self.swarm.fail(&error));
        if self.has_policy && now.driver == WEFT {
            self.swarm.check_policy_is_enforced(&now);
        }
        let warns = self.has_policy && now.driver != WEFT;
        self.swarm.until("doctor warns only about a policy that `--undo` has ended", &mut || {
            match self.swarm.advice(self.swarm.layout.operator)? {
                None if !warns => Ok(()),
                Some(advice) if warns && !advice.is_failure => Ok(()),
                advice => Err(format!("{advice:?}")),
            }
        });
        self.coverage.extend(warns.then(|| "warning about an undone policy".to_owned()));
    }

    /// Records the circumstances of a command that was not refused.
    fn record(&mut self, planned: Move, before: &Observation, code: i32, by: Option<Interruption>) {
        let kind = |text: String| text.replace(char::is_numeric, "").replace("()", "");
        let direction = planned.direction;
        let result = if code == 0 { "succeeded" } else { "ended early" };
        let by = by.map(|it| format!(" after {it:?}")).unwrap_or_default();
        self.coverage.push(format!("{direction:?} {result}{by}"));
        if let Some(outage) = planned.outage.filter(|_| self.swarm.has_outage()) {
            self.coverage.push(kind(format!("{direction:?} during the outage {outage:?}")));
        }
        for (name, workload) in &self.workloads {
            if before.services.contains_key(name) || before.containers.contains_key(name) {
                self.coverage.push(kind(format!("move with {workload:?}")));
            }
        }
    }
}

enum Verdict {
    Intact(Observation),
    /// Doctor fails on all managers, with this hint.
    Failure(String),
}
