//! Runs `weft doctor` repeatedly in the background, and keeps its reports.

use std::process::Command;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use weft_agent_client::views::{Code, Finding, NodeReport};
use weft_api::control::CheckStatus;

use super::Host;

/// The agent judges its containers' connections at this interval.
const INTERVAL: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(250);
/// The checks that rightly report an overloaded test machine.
const LOAD_CHECKS: [&str; 2] = ["clock", "probes"];
/// The warnings that follow from what clients experience.
pub const CLIENT_WARNINGS: [Code; 3] =
    [Code::ConnectionsFailing, Code::LookupsFailing, Code::NameServerFailing];

/// One run of `weft doctor`.
#[derive(Debug, Clone)]
pub struct Sample {
    /// When the command started.
    pub at: Instant,
    /// The warnings and failures, except for those that an overloaded machine causes.
    pub problems: Vec<Finding>,
    /// The lasting failures that cause no warning.
    pub notes: Vec<String>,
    /// Whether the agent observed its containers' connections.
    pub is_observing: bool,
}

#[derive(Debug, Default)]
struct State {
    samples: Vec<Sample>,
    is_awaited: bool,
}

/// Doctor's reports on one host. The watch ends when it is dropped.
#[derive(Debug)]
pub struct DoctorWatch {
    host: String,
    state: Arc<Mutex<State>>,
    thread: Option<(Sender<()>, JoinHandle<()>)>,
}

/// Returns `None` if the agent was too slow, because that report says nothing about the network.
fn sample(doctor: &mut Command) -> Option<Sample> {
    let at = Instant::now();
    let report: NodeReport = serde_json::from_slice(&doctor.output().ok()?.stdout).ok()?;
    let mut problems = report.checks;
    let has = |code| problems.iter().any(|it| it.code == Some(code));
    if has(Code::AgentUnresponsive) {
        return None;
    }
    let is_observing =
        problems.iter().any(|it| it.check == "connections") && !has(Code::ConnectionsNotObserved);
    let notes = problems.iter().filter(|it| it.is_any(&[Code::ConnectionsNote]));
    let notes = notes.map(|it| it.detail.clone()).collect();
    problems.retain(|it| it.status != CheckStatus::Ok && !LOAD_CHECKS.contains(&&*it.check));
    // Where the tests run in a sandbox, an agent cannot inspect the mount namespace of PID 1.
    problems.retain(|it| !it.is_any(&[Code::MountsUnknown]));
    // The command runs outside the host's namespaces, where it cannot run the host's podman.
    problems.retain(|it| !it.is_any(&[Code::PodmanUnreadable]));
    Some(Sample { at, problems, notes, is_observing })
}

impl DoctorWatch {
    /// Starts watching a host, also across restarts of its agent.
    pub fn start(host: &Host) -> Self {
        Self::with_pause(host, INTERVAL)
    }

    /// As [`Self::start`], with a longer pause while nothing waits for a sample.
    pub fn with_pause(host: &Host, pause: Duration) -> Self {
        let mut doctor = host.command(&["doctor", "--json"]);
        let (state, (running, stopped)) = (Arc::<Mutex<State>>::default(), channel());
        let shared = Arc::clone(&state);
        let thread = thread::spawn(move || {
            let (mut last, lock) = (Instant::now(), || shared.lock().expect("a lock"));
            while stopped.recv_timeout(POLL) == Err(RecvTimeoutError::Timeout) {
                let pause = if lock().is_awaited { INTERVAL } else { pause };
                if last.elapsed() >= pause {
                    last = Instant::now();
                    let new = sample(&mut doctor);
                    let mut state = lock();
                    state.samples.extend(new);
                    state.is_awaited = false;
                }
            }
        });
        Self { host: host.name.clone(), state, thread: Some((running, thread)) }
    }

    /// Returns all samples so far.
    pub fn samples(&self) -> Vec<Sample> {
        self.state.lock().expect("a lock").samples.clone()
    }

    /// Waits for the first sample that starts after `since`.
    ///
    /// # Panics
    /// Doctor prints no report.
    pub fn after(&self, since: Instant) -> Sample {
        thread::sleep(since.saturating_duration_since(Instant::now()));
        let deadline = Instant::now() + super::PATIENCE * 3;
        loop {
            let mut state = self.state.lock().expect("a lock");
            if let Some(sample) = state.samples.iter().find(|it| it.at > since) {
                return sample.clone();
            }
            state.is_awaited = true;
            drop(state);
            assert!(Instant::now() < deadline, "doctor prints no report on {}", self.host);
            thread::sleep(POLL);
        }
    }

    /// Waits until a sample after `since` satisfies `holds`.
    ///
    /// # Errors
    /// None does up to the first sample after `deadline`, which is returned.
    pub fn until(
        &self,
        (mut since, deadline): (Instant, Instant),
        holds: impl Fn(&Sample) -> bool,
    ) -> Result<Sample, Sample> {
        loop {
            let sample = self.after(since);
            if holds(&sample) {
                return Ok(sample);
            } else if sample.at > deadline {
                return Err(sample);
            }
            since = sample.at;
        }
    }

    /// Returns every warning about connections and lookups so far, once for each sample.
    pub fn client_warnings(&self) -> Vec<Finding> {
        let state = self.state.lock().expect("a lock");
        let problems = state.samples.iter().flat_map(|it| &it.problems);
        problems.filter(|it| it.is_any(&CLIENT_WARNINGS)).cloned().collect()
    }

    /// Checks that doctor has never warned about clients, and that it soon reports nothing at all.
    ///
    /// # Panics
    /// Doctor has warned, keeps reporting a problem, or does not observe connections.
    #[track_caller]
    pub fn assert_silent(&self, context: &str) {
        let (host, now) = (&self.host, Instant::now());
        let is_silent = |it: &Sample| it.problems.is_empty() && it.is_observing;
        let last = self.until((now, now + super::PATIENCE), is_silent);
        let warnings = Vec::from_iter(self.client_warnings().into_iter().map(|it| it.detail));
        assert!(warnings.is_empty(), "{context}: doctor warned on {host}: {warnings:#?}");
        assert!(last.is_ok(), "{context}: doctor is not silent on {host}: {last:#?}");
    }
}

impl Drop for DoctorWatch {
    fn drop(&mut self) {
        if let Some((running, thread)) = self.thread.take() {
            drop(running);
            drop(thread.join());
        }
    }
}
