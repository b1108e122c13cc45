//! Keeps the networks of `weft network create --docker` in this host's engine (ADR 61).
//!
//! Each round reads the cluster and then the engine, and executes the next step for each network
//! name. No round depends on an earlier one.

mod admission;
mod creation;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use weft_agent_client::backoff::Backoff;
use weft_agent_client::client::segment;
use weft_agent_client::docker_networks::EngineState;
use weft_agent_client::engine::EngineError;
use weft_agent_client::views::{Condition, Finding};
use weft_agent_docker::engine::{Failure, FailureKind, Part};
use weft_agent_docker::provisioning::{self, ClusterView, Drivers, EngineView, Step, SwarmRole};
use weft_api::control::AgentError;
use weft_collections::SortedMap;

pub(crate) use self::admission::admit;
use super::recovery::Recovery;
use crate::core::CoreHandle;
use crate::core::definitions::Definitions;
use crate::endpoints::docker::Holds;
use crate::engine::{EngineApi, describe};
use crate::host::HostRouting;
use crate::runtime::journal::Journal;

/// The delay before each round. An engine still lists a network during its `DeleteNetwork` call.
const DEBOUNCE: Duration = Duration::from_millis(100);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const IDLE_INTERVAL: Duration = Duration::from_secs(30);
/// An engine waits this long for a plugin, or for its Swarm's leader.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(30);

/// The state of each network name, or one state for all if the round could not run.
type Outcome = Result<SortedMap<String, EngineState>, EngineState>;

#[derive(Debug)]
pub(crate) struct Provisioner {
    pub(super) core: CoreHandle,
    pub(super) journal: Journal,
    pub(super) definitions: Arc<Definitions>,
    pub(super) routing: Arc<HostRouting>,
    pub(super) holds: Arc<Holds>,
    pub(super) engine: Arc<EngineApi>,
    pub(super) recovery: Arc<Recovery>,
    pub(super) drivers: Drivers,
    /// The number of requests for a round.
    pub(super) requests: watch::Sender<u64>,
    /// The last outcome, with the number of requests that preceded its round.
    pub(super) report: watch::Sender<Option<(u64, Outcome)>>,
}

impl Provisioner {
    /// Starts a round, which connects to the engine if necessary. Returns the request's number.
    pub(super) fn request_round(&self) -> u64 {
        self.requests.send_modify(|count| *count += 1);
        *self.requests.borrow()
    }

    /// Runs rounds for ever. Leaves the engine alone while no network has `--docker`.
    pub(crate) async fn run(self: Arc<Self>) {
        let (mut requests, mut snapshots) = (self.requests.subscribe(), self.engine.subscribe());
        // The request and the engine session at which there was nothing to do. An engine that has
        // started since may have networks that were deleted meanwhile.
        let mut idle_at = Some((0, 0));
        loop {
            sleep(DEBOUNCE).await;
            let defined = self.definitions.changed();
            let (request, session) = (*requests.borrow_and_update(), snapshots.borrow().session);
            let cluster = self.core.read_snapshot(|snapshot| match snapshot.state() {
                Some(state) => state.is_ready().then(|| ClusterView::of(state)),
                None => Some(ClusterView::default()),
            });
            let outcome = match cluster.await.ok().flatten() {
                Some(cluster) if cluster.is_empty() && idle_at == Some((request, session)) => {
                    Ok(SortedMap::new())
                }
                Some(cluster) => self.run_round(&cluster).await,
                None => Err(EngineState::Pending("its agent is still syncing".to_owned())),
            };
            if !matches!(outcome, Err(EngineState::Pending(_))) {
                idle_at =
                    outcome.as_ref().is_ok_and(SortedMap::is_empty).then_some((request, session));
            }
            let interval = if is_settled(&outcome) { IDLE_INTERVAL } else { RETRY_INTERVAL };
            self.report.send_replace(Some((request, outcome)));
            tokio::select! {
                () = defined => {}
                _ = requests.changed() => {}
                _ = snapshots.wait_for(|it| it.session != session) => {}
                () = sleep(interval) => {}
            }
        }
    }

    /// Runs rounds until a network name's state is no longer pending, for at most `limit`.
    pub(crate) async fn await_provisioned(&self, name: &str, limit: Duration) -> EngineState {
        let mut reports = self.report.subscribe();
        let mut state = EngineState::Pending("Docker has not responded yet".to_owned());
        let wait = async {
            let mut backoff = Backoff::new(DEBOUNCE, Duration::from_secs(1));
            loop {
                let request = self.request_round();
                let report = reports.wait_for(|it| it.as_ref().is_some_and(|it| it.0 >= request));
                state = match report.await.ok().and_then(|report| report.clone()) {
                    Some((_, Ok(mut states))) => states.remove(name).unwrap_or(EngineState::Ready),
                    Some((_, Err(state))) => state,
                    None => return,
                };
                if !matches!(state, EngineState::Pending(_)) {
                    return;
                }
                backoff.wait().await;
            }
        };
        _ = timeout(limit, wait).await;
        state
    }

    /// Returns the last round's failures, for `weft doctor`.
    pub(crate) fn checks(&self) -> Vec<Finding> {
        let Some((_, Ok(states))) = self.report.borrow().clone() else {
            return Vec::new();
        };
        let failures = states.into_iter().filter_map(|(name, state)| {
            let EngineState::Failed(reason) = state else { return None };
            let hint = "remove the Docker network or container that is in the way; Weft then \
                        retries by itself";
            Some(
                Finding::warn(Condition::DockerNetworkBlocked(&name), &reason, hint)
                    .with_error(&reason),
            )
        });
        failures.collect()
    }

    async fn read_engine(&self, cluster: &ClusterView) -> Result<EngineView, Failure> {
        let listed = self.engine.refresh(&[Part::Networks]).await.networks.require()?.clone();
        let drivers = self.drivers.clone();
        let view = self
            .core
            .read_snapshot(move |snapshot| EngineView::of(&listed, &drivers, snapshot.state()));
        let stopping =
            |error: AgentError| Failure { kind: FailureKind::Stopped, reason: error.message };
        let mut view = view.await.map_err(stopping)?;
        if view.needs_role(cluster) {
            view.swarm = self.read_role().await?;
        }
        Ok(view)
    }

    async fn read_role(&self) -> Result<Option<SwarmRole>, Failure> {
        // Only an engine that is known to be a manager is asked for the nodes.
        self.engine.refresh(&[Part::Membership]).await.membership.require()?;
        SwarmRole::of(&self.engine.refresh(&[Part::Plugins, Part::Nodes]).await, &self.drivers)
    }

    async fn run_round(&self, cluster: &ClusterView) -> Outcome {
        let engine = match timeout(ENGINE_TIMEOUT, self.read_engine(cluster)).await {
            Ok(read) => read.map_err(|failure| EngineState::Unavailable(failure.reason))?,
            Err(_) => return Err(EngineState::Unavailable("Docker does not respond".to_owned())),
        };
        for id in provisioning::stale_holds(cluster, &engine) {
            // The next round repeats a failed release.
            drop(self.holds.release(id).await);
        }
        let mut states = SortedMap::new();
        for (name, step) in provisioning::steps(cluster, &engine) {
            let verb = if matches!(step, Step::Remove(_)) { "remove" } else { "create" };
            let state = match timeout(ENGINE_TIMEOUT, self.execute(step)).await {
                Ok(Ok(state)) => state,
                Ok(Err(EngineError::Absent { .. })) => EngineState::Failed(format!(
                    "cannot {verb} the network: Docker cannot find Weft's plugin"
                )),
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
                let engine = self.engine.client().await?;
                self.recovery.load_local_driver(&engine).await;
                engine
                    .send("/networks/create", &creation::local(network, &self.recovery.name))
                    .await?;
                self.journal.note_network(&network.name, "was created in Docker");
            }
            Step::CreateInSwarm(network) => {
                let engine = self.engine.client().await?;
                let request = creation::in_swarm(network, &self.drivers.swarm);
                if let Err(error) = engine.send("/networks/create", &request).await {
                    // Another manager may have been faster.
                    let all = engine.swarm_networks().await?;
                    all.iter().find(|one| one.name == network.name).ok_or(error)?;
                }
            }
            Step::Remove(network) => {
                let engine = self.engine.client().await?;
                let path = format!("/networks/{}", segment(&network.id));
                match engine.delete(&path).await {
                    Ok(()) => self.journal.note_network(&network.name, "was removed from Docker"),
                    Err(error)
                        if !matches!(engine.get(&path).await, Err(EngineError::Absent { .. })) =>
                    {
                        return Err(error);
                    }
                    Err(_) => {}
                }
            }
        }
        Ok(EngineState::Pending("Docker is applying the change".to_owned()))
    }
}

fn is_settled(outcome: &Outcome) -> bool {
    let is_final = |state| matches!(state, &EngineState::Ready | &EngineState::Unavailable(_));
    outcome.as_ref().is_ok_and(|states| states.values().all(is_final))
}
