//! Keeps the networks of `weft network create --docker` in this host's engine (ADR 61).
//!
//! Each round reads the cluster and the engine (`observation`), decides what to do for each network
//! name (`plan`), and does it. No round depends on an earlier one.

mod admission;
mod connection;
mod creation;
mod observation;
mod plan;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use weft_agent_client::client::segment;
use weft_agent_client::docker_names::SWARM_PLUGIN;
use weft_agent_client::docker_networks::EngineState;
use weft_agent_client::engine::{Engine, EngineError};
use weft_api::control::Check;
use weft_api::driver::Scope;
use weft_collections::SortedMap;

pub(crate) use self::admission::admit;
use self::connection::Connection;
use self::observation::{ClusterView, EngineView};
use self::plan::Step;
use super::Plugin;

/// The delay before each round. An engine still lists a network during its `DeleteNetwork` call.
const DEBOUNCE: Duration = Duration::from_millis(100);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const IDLE_INTERVAL: Duration = Duration::from_secs(30);
/// An engine waits this long for a plugin, or for its Swarm's leader.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(30);

/// The state of each network name, or one state for all if the round could not run.
type Outcome = Result<SortedMap<String, EngineState>, EngineState>;

/// The requests for rounds, and the last round's result.
#[derive(Debug, Default)]
pub(super) struct Provisioner {
    requests: watch::Sender<u64>,
    /// The outcome, with the number of requests that preceded its round.
    report: watch::Sender<Option<(u64, Outcome)>>,
}

impl Provisioner {
    /// Starts a round, which connects to the engine if necessary. Returns the request's number.
    pub(super) fn request_round(&self) -> u64 {
        self.requests.send_modify(|count| *count += 1);
        *self.requests.borrow()
    }
}

impl Plugin {
    /// Runs rounds until `stop`. Leaves the engine alone while no network has `--docker`.
    pub(crate) async fn provision_networks(self: Arc<Self>, stop: CancellationToken) {
        let mut requests = self.state.provisioner.requests.subscribe();
        let mut sessions = self.state.polled_engine.subscribe();
        let (mut connection, mut served) = (Connection::default(), 0);
        // The agent may have connected to the engine before this task started.
        let mut is_idle = sessions.borrow().is_none();
        let rounds = async {
            loop {
                sleep(DEBOUNCE).await;
                let defined = self.definitions.changed();
                let request = *requests.borrow_and_update();
                // An engine that has just started may have networks that were deleted meanwhile.
                if sessions.borrow_and_update().has_changed() || request != served {
                    (connection, served, is_idle) = (Connection::default(), request, false);
                }
                let outcome = match ClusterView::read(&self.core).await {
                    Some(cluster) if is_idle && cluster.is_empty() => Ok(SortedMap::new()),
                    Some(cluster) => {
                        let outcome = self.run_round(&cluster, &mut connection).await;
                        is_idle = outcome.as_ref().is_ok_and(SortedMap::is_empty);
                        outcome
                    }
                    None => Err(EngineState::Pending("its agent is still syncing".to_owned())),
                };
                let interval = if is_settled(&outcome) { IDLE_INTERVAL } else { RETRY_INTERVAL };
                self.state.provisioner.report.send_replace(Some((request, outcome)));
                tokio::select! {
                    () = defined => {}
                    _ = requests.changed() => {}
                    _ = sessions.changed() => sessions.mark_changed(),
                    () = sleep(interval) => {}
                }
            }
        };
        stop.run_until_cancelled(rounds).await;
    }

    /// Runs rounds until a network name's state is no longer pending, for at most `limit`.
    pub(crate) async fn await_provisioned(&self, name: &str, limit: Duration) -> EngineState {
        let mut reports = self.state.provisioner.report.subscribe();
        let mut state = EngineState::Pending("Docker has not responded yet".to_owned());
        let wait = async {
            let mut delay = Duration::ZERO;
            while matches!(state, EngineState::Pending(_)) {
                sleep(delay).await;
                delay += DEBOUNCE;
                let request = self.state.provisioner.request_round();
                let report = reports.wait_for(|it| it.as_ref().is_some_and(|it| it.0 >= request));
                state = match report.await.ok().and_then(|report| report.clone()) {
                    Some((_, Ok(mut states))) => states.remove(name).unwrap_or(EngineState::Ready),
                    Some((_, Err(state))) => state,
                    None => return,
                };
            }
        };
        _ = timeout(limit, wait).await;
        state
    }

    /// Returns the last round's failures, for `weft doctor`.
    pub(crate) fn provisioning_checks(&self) -> Vec<Check> {
        let Some((_, Ok(states))) = self.state.provisioner.report.borrow().clone() else {
            return Vec::new();
        };
        let failures = states.into_iter().filter_map(|(name, state)| {
            let EngineState::Failed(reason) = state else { return None };
            let hint = "remove the Docker network or container that is in the way; Weft then \
                        retries by itself";
            Some(Check::warn(format!("docker network {name}"), reason, hint))
        });
        failures.collect()
    }

    async fn run_round(&self, cluster: &ClusterView, connection: &mut Connection) -> Outcome {
        let read = async { EngineView::read(&connection.open(self).await?, self, cluster).await };
        let engine = match timeout(ENGINE_TIMEOUT, read).await {
            Ok(Ok(engine)) => engine,
            failure => {
                connection.close_if_broken().await;
                let reason = failure.ok().and_then(Result::err).map(describe);
                let reason = reason.unwrap_or_else(|| "Docker does not respond".to_owned());
                return Err(EngineState::Unavailable(reason));
            }
        };
        for id in plan::stale_holds(cluster, &engine) {
            // The next round repeats a failed release.
            drop(self.holds.release(id).await);
        }
        let mut states = SortedMap::new();
        for (name, step) in plan::steps(cluster, &engine) {
            let verb = if matches!(step, Step::Remove(_)) { "remove" } else { "create" };
            let state = match timeout(ENGINE_TIMEOUT, self.execute(step)).await {
                Ok(Ok(state)) => state,
                Ok(Err(error)) => {
                    EngineState::Failed(format!("cannot {verb} the network: {}", describe(error)))
                }
                Err(_) => EngineState::Pending("Docker has not responded yet".to_owned()),
            };
            states.insert(name.to_owned(), state);
        }
        Ok(states)
    }

    async fn execute(&self, step: Step<'_>) -> Result<EngineState, EngineError> {
        match step {
            Step::Report(state) => return Ok(state),
            Step::CreateLocal(network) => {
                let engine = Engine::connect(&self.engine).await?;
                self.activate_local_driver(&engine).await;
                engine.send("/networks/create", &creation::local(network, &self.name)).await?;
                self.journal.note_network(&network.name, "was created in Docker");
            }
            Step::CreateInSwarm(network) => {
                let engine = Engine::connect(&self.engine).await?;
                let request = creation::in_swarm(network, self.swarm_driver());
                if let Err(error) = engine.send("/networks/create", &request).await {
                    // Another manager may have been faster.
                    let all = engine.swarm_networks().await?;
                    all.iter().find(|one| one.name == network.name).ok_or(error)?;
                }
            }
            Step::Remove(network) => {
                let engine = Engine::connect(&self.engine).await?;
                let path = format!("/networks/{}", segment(&network.id));
                match engine.delete(&path).await {
                    Ok(()) => self.journal.note_network(&network.name, "was removed from Docker"),
                    Err(error) if engine.get(&path).await.is_ok() => return Err(error),
                    Err(_) => {}
                }
            }
        }
        Ok(EngineState::Pending("Docker is applying the change".to_owned()))
    }

    /// The name under which a Swarm reaches this agent.
    fn swarm_driver(&self) -> &str {
        if self.scope == Scope::Global { &self.name } else { SWARM_PLUGIN }
    }
}

fn is_settled(outcome: &Outcome) -> bool {
    let is_final = |state| matches!(state, &EngineState::Ready | &EngineState::Unavailable(_));
    outcome.as_ref().is_ok_and(|states| states.values().all(is_final))
}

fn describe(error: EngineError) -> String {
    match error {
        EngineError::Socket { path, .. } => {
            format!("Docker is not running at `{}`", path.display())
        }
        EngineError::Absent { .. } => "Docker cannot find Weft's plugin".to_owned(),
        EngineError::Answer { reason, .. } => reason,
    }
}
