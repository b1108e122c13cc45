//! Runs the [`Coordinator`] on the core's state, and executes its steps.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use weft_agent_client::engine::EngineError;
use weft_agent_docker::coordinator::Coordinator;
use weft_agent_docker::orphans::Orphans;
use weft_agent_docker::plan::{Inputs, Query, Step};
use weft_api::NetworkId;
use weft_policy::Selector;

use super::State;
use super::deletions::Deletions;
use super::endpoints::EndpointDriver;
use super::recovery::Recovery;
use crate::control::Answer;
use crate::core::CoreHandle;
use crate::endpoints::docker::EngineEndpoints;
use crate::engine::{EngineApi, EngineState};
use crate::runtime::clock::sleep_until;

/// The minimum interval between rounds, which combines inputs that arrive together.
const ROUND_INTERVAL_MIN: Duration = Duration::from_millis(20);
/// The minimum interval between rounds that only changes in the cluster cause.
const CLUSTER_INTERVAL_MIN: Duration = Duration::from_millis(200);
/// Timeout of a DNS query to the engine. It is below the two seconds between the removal of a task
/// from the engine's DNS and the stop of that task.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// The Swarm network that is created and removed to trigger a retry.
const TRIGGER_NETWORK: &str = "weft-retry-allocation";

/// A query, and its addresses unless it failed.
type Resolved = (Query, Option<Vec<IpAddr>>);

#[derive(Debug)]
pub(crate) struct Reconciler {
    pub(super) core: CoreHandle,
    pub(super) state: Arc<State>,
    pub(super) engine: Arc<EngineApi>,
    pub(super) engine_state: EngineState,
    pub(super) engine_endpoints: Arc<EngineEndpoints>,
    pub(super) endpoints: Arc<EndpointDriver>,
    pub(super) deletions: Arc<Deletions>,
    pub(super) recovery: Arc<Recovery>,
}

impl Reconciler {
    /// Runs until the agent stops.
    pub(crate) async fn run(self: Arc<Self>) -> Answer<()> {
        let (mut coordinator, mut snapshots) =
            (Coordinator::default(), self.engine_state.0.subscribe());
        let mut steps = JoinSet::new();
        let (mut finished, mut revision) = (None, None);
        loop {
            let finished_steps = finished.take().into_iter();
            let answers = finished_steps.chain(std::iter::from_fn(|| steps.try_join_next()));
            for (query, addresses) in answers.flatten().flatten() {
                coordinator.handle_answer(query, addresses);
            }
            let (engine, this) = (snapshots.borrow_and_update().clone(), self.clone());
            let round = self.core.with_core(move |core, now| {
                let current = core.revision();
                let Some(node) = core.node_mut() else {
                    // The engine announces only the nodes that join the Swarm after the plugin.
                    let managers = engine.membership.get().map(|own| own.other_managers());
                    managers.into_iter().flatten().for_each(|address| this.state.discover(address));
                    return (coordinator, Default::default(), None);
                };
                let inputs = Inputs {
                    engine: &engine,
                    is_node_changed: current != revision,
                    selected_names: &|network| this.selected_names(network),
                    serves_swarm: this.state.serves_swarm(),
                    has_refusal: this.state.refusals.take_retriable(),
                };
                let plan = coordinator.decide(node, &inputs, &mut this.state.orphans(), now);
                (coordinator, plan, current)
            });
            let plan;
            (coordinator, plan, revision) = round.await?;
            let earliest = Instant::now() + ROUND_INTERVAL_MIN;
            for step in plan.steps {
                if let Step::Refresh(part, since) = step {
                    self.engine.refresh_later(part, since);
                } else if let Step::RefreshService(id, since) = step {
                    self.engine.update(|follower, now| follower.refresh_service(id, since, now));
                } else {
                    steps.spawn(self.clone().execute(step));
                }
            }
            let cluster_change = async {
                sleep(CLUSTER_INTERVAL_MIN).await;
                self.core.changed_since(revision).await
            };
            tokio::select! {
                changed = cluster_change => changed?,
                _ = snapshots.changed() => {}
                Some(step) = steps.join_next() => finished = Some(step),
                () = self.state.wake.notified() => {}
                () = sleep_until(plan.deadline) => {}
            }
            sleep_until(Some(earliest)).await;
        }
    }

    fn selected_names(&self, network: NetworkId) -> BTreeSet<String> {
        let Some(network) = self.engine_endpoints.policies(network) else { return BTreeSet::new() };
        let selectors = network.policies().flat_map(|policy| policy.selectors());
        let names = selectors.filter_map(|selector| {
            let Selector::Service(name) = selector else { return None };
            selector.prefix().is_none().then(|| name.clone())
        });
        names.collect()
    }

    /// The coordinator repeats a step that has failed, as long as the step is needed.
    async fn execute(self: Arc<Self>, step: Step) -> Option<Resolved> {
        let result = match step {
            Step::Refresh(..) | Step::RefreshService(..) => Ok(()),
            Step::Resolve(query) => {
                let asked = weft_agent_dns::ask_engine(&query.sandbox, &query.name);
                let addresses = timeout(QUERY_TIMEOUT, asked).await.ok().and_then(Result::ok);
                return Some((query, addresses));
            }
            Step::RecoverEngine => {
                self.recovery.run().await;
                Ok(())
            }
            Step::DeleteOrphan(orphan) => {
                self.endpoints.delete_unjoined(&orphan, Orphans::is_orphaned).await
            }
            Step::ReleaseDeleted => self.deletions.release_deleted().await,
            Step::Retire(network) => self.deletions.retire_unlisted(&network).await,
            Step::DeleteDuplicate(network) => self.deletions.delete_duplicate(&network).await,
            Step::RetryAllocations => {
                if let Err(error) = self.trigger_retry().await {
                    tracing::warn!(%error, "cannot make the Swarm retry its allocations");
                    self.state.refusals.set_retriable();
                }
                Ok(())
            }
        };
        if let Err(error) = result {
            tracing::warn!(%error, "cannot remove an endpoint or network that Docker has left");
        }
        None
    }

    /// Creates and removes a network, because the leader retries all failed allocations after a
    /// removal. A bridge network without tasks has no subnet, and exists on no host.
    async fn trigger_retry(&self) -> Result<(), EngineError> {
        tracing::info!("making the Swarm retry its allocations");
        let engine = self.engine.client().await?;
        let network = json!({"Name": TRIGGER_NETWORK, "Driver": "bridge", "Scope": "swarm"});
        // The creation fails if an interrupted attempt has left the network.
        let created = engine.send("/networks/create", &network).await;
        let removed = engine.delete(&format!("/networks/{TRIGGER_NETWORK}")).await;
        removed.map_err(|error| created.err().unwrap_or(error))
    }
}
