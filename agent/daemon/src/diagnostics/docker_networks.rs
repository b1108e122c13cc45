//! Waits for the engines of all nodes to create or remove a network with `--docker`.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::time::Instant;
use weft_agent_client::docker_networks::{DockerNetwork, EngineState, NodeEngine};
use weft_agent_diagnostics::peer_messages::{Call, NetworkChange};
use weft_agent_docker::provisioning::has_docker_flag;
use weft_collections::SharedSort;
use weft_networkdb::Member;
use weft_node::State;

use crate::control::Answer;
use crate::core::CoreHandle;
use crate::docker::Plugin;
use crate::peer_calls::{PeerCalls, Timeouts};
use crate::runtime::settings::Settings;

const TIMEOUTS: Timeouts = Timeouts::from_millis(5000, 16_000);
/// How long one call waits for the engine. It is below the time limit for a peer's request.
const CALL_DURATION: Duration = Duration::from_secs(12);
const CALLS_MAX: usize = 3;
const CONCURRENT_NODES: usize = 128;

/// Waits for the Docker Engines of this node and of its peers.
#[derive(Debug)]
pub(crate) struct EngineWaiter {
    pub(crate) core: CoreHandle,
    pub(crate) settings: Arc<Settings>,
    pub(crate) docker: Option<Arc<Plugin>>,
    pub(crate) peers: Arc<PeerCalls>,
}

impl EngineWaiter {
    /// Returns whether the Docker plugin is enabled, and the engine's socket exists.
    pub(crate) fn serves_docker(&self) -> bool {
        self.settings.docker.as_ref().is_some_and(|it| it.engine.exists())
    }

    pub(crate) async fn await_all_engines(
        &self,
        network: DockerNetwork,
    ) -> Answer<Vec<NodeEngine>> {
        let id = network.id;
        let read = self.core.read(move |state| {
            let members = state.members().filter(|member| !member.state.is_gone());
            let members: Vec<_> = members.cloned().collect();
            (members, state.is_deleted(id))
        });
        let (mut members, is_deleted) = read.await?;
        members.shared_sort_by(|one, other| one.name.cmp(&other.name));
        let change = &NetworkChange { id, name: network.name, is_deleted };
        let calls = stream::iter(members).map(|member| async move {
            let state = self.await_engine_of(&member, change).await;
            NodeEngine { state, node: member.name }
        });
        Ok(calls.buffered(CONCURRENT_NODES).collect().await)
    }

    async fn await_engine_of(&self, member: &Member, change: &NetworkChange) -> EngineState {
        let unreachable = || EngineState::Unavailable("it is unreachable".to_owned());
        let mut state = unreachable();
        if !member.state.is_live() {
            return state;
        }
        for _ in 0..CALLS_MAX {
            let response =
                self.peers.call(member.id, TIMEOUTS, Call::AwaitEngine(change.clone())).await;
            state = response.unwrap_or_else(|_| unreachable());
            if !matches!(state, EngineState::Pending(_)) {
                break;
            }
        }
        state
    }

    /// Waits until a change has reached this node and its engine.
    pub(crate) async fn await_engine(&self, change: NetworkChange) -> Answer<EngineState> {
        let NetworkChange { id, name, is_deleted } = change;
        let is_held = self.core.read_endpoints(move |all| all.holds().any(|it| it.network == id));
        if is_deleted && !self.serves_docker() && !is_held.await? {
            return Ok(EngineState::Ready);
        }
        let Some(plugin) = &self.docker else {
            return Ok(EngineState::Unavailable("`docker_socket` is not set there".to_owned()));
        };
        let deadline = Instant::now() + CALL_DURATION;
        let has_arrived = move |state: &State| {
            if is_deleted {
                state.is_deleted(id)
            } else {
                state.definition(id).is_some_and(|it| has_docker_flag(state, it))
            }
        };
        if !self.core.wait_until(CALL_DURATION, has_arrived).await? {
            return Ok(EngineState::Pending("its agent has not received the change".to_owned()));
        }
        Ok(plugin.provisioner.await_provisioned(&name, deadline - Instant::now()).await)
    }
}
