//! Passes each request of a peer to its component.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use serde::Serialize;
use serde_json::Value;
use weft_agent_diagnostics::peer_messages::{Call, PeerMessage};
use weft_api::NodeId;
use weft_api::control::AgentError;
use weft_node::State;

use super::Handlers;
use crate::cluster::relay_check::reached_only_through;
use crate::control::Answer;
use crate::diagnostics::local_endpoints;
use crate::peer_calls::Handler;

const EXPIRY_INTERVAL: Duration = Duration::from_secs(5);

impl Handlers {
    /// Releases the responses and packet captures that peers no longer need.
    pub(crate) async fn expire_requests(self: Arc<Self>) {
        loop {
            tokio::time::sleep(EXPIRY_INTERVAL).await;
            self.peers.expire();
            self.tracer.watches.expire();
        }
    }
}

#[async_trait]
impl Handler for Handlers {
    async fn serve_call(&self, call: Call) -> Answer<Value> {
        match call {
            Call::ProbeStatus => json(Ok(self.prober.status())),
            Call::EngineNetworks => json(self.doctor.networks_by_name().await),
            Call::Volumes => json(self.doctor.volumes().await),
            Call::StoppedContainers(network) => json(self.doctor.stopped_in(&network).await),
            Call::TaskContainers => json(self.doctor.task_containers().await),
            Call::HasSwarmPlugin => json(Ok(self.doctor.has_swarm_plugin().await)),
            Call::StoppedServices => json(self.doctor.stopped_services().await),
            Call::ReachedOnlyThrough(relay) => {
                json(self.core.read(move |state| reached_only_through(state, relay)).await)
            }
            Call::Invite(request) => json(self.cluster.invite(request).await),
            Call::Invitations => json(self.cluster.list_invitations().await),
            Call::RevokeInvitation(id) => json(self.cluster.revoke_invitation(id).await),
            Call::Containers(network) => json(self.listings.attached_containers(network).await),
            Call::Connections => json(self.doctor.outcomes.connections().await),
            Call::Doctor(depth) => json(self.doctor.diagnose(depth).await),
            Call::Resolve(endpoint, name) => {
                json(self.tracer.resolve_in(Some(endpoint), &name).await)
            }
            Call::Connect(from, to) => json(self.tracer.trace_connection(from, to).await),
            Call::Watch(request) => json(self.tracer.start_watch(request).await),
            Call::Collect(id) => json(self.tracer.finish_watch(id).await),
            Call::HostPath(request) => json(self.tracer.host_path_part(request).await),
            Call::Obstacles(traffic) => json(self.doctor.obstacles(traffic).await),
            Call::BridgeOwner(address) => json(self.tracer.bridge_owner(address).await),
            Call::HostAddresses => json(Ok(self.enforcer.perimeter.read_addresses().await.shared)),
            Call::Survey(network, depth) => {
                json(self.policies.surveys.survey(network, depth).await)
            }
            Call::AwaitPolicy(network, name, stamp) => {
                json(self.enforcer.await_edit((network, &name), stamp).await)
            }
            Call::Flows(query) => json(Ok(self.enforcer.flows(&query).await)),
            Call::AwaitEngine(change) => json(self.engines.await_engine(change).await),
            Call::PrefersLocal(network, name) => {
                let read =
                    move |state: &State| state.catalog().network(network).prefers_local(&name);
                json(self.core.read(read).await)
            }
            Call::SharedEndpoints(name) => json(local_endpoints(&self.tracer, &name).await),
            Call::CheckWireguard => {
                let error = self.wireguard.prepare().await.err();
                json(error.map_or(Ok(()), |error| Err(AgentError::forbidden(error.text))))
            }
            Call::CheckAccess(ports) => json(self.access.check_own(ports).await),
        }
    }

    async fn receive(self: Arc<Self>, from: NodeId, message: PeerMessage) {
        let this = self.clone();
        match message {
            PeerMessage::PathRequest { request_id, request } => {
                let side = async move { this.tracer.side(request).await };
                self.peers.handle((from, request_id), side).await;
            }
            PeerMessage::EventsRequest { request_id, query } => {
                let page = async move { Ok(this.events.event_page(query.into()).await) };
                self.peers.handle((from, request_id), page).await;
            }
            PeerMessage::TrafficRequest { request_id } => {
                if self.peers.accept((from, request_id)).await {
                    self.traffic.clone().answer((from, request_id));
                }
            }
            PeerMessage::Subscribe {} => self.events.subscribe(from),
            PeerMessage::Paths { message } => self.wireguard.paths.receive(from, message),
            PeerMessage::Event { event } => self.events.journal.forward(event),
            PeerMessage::Call { .. }
            | PeerMessage::Resend { .. }
            | PeerMessage::Ack { .. }
            | PeerMessage::ResponseChunk { .. }
            | PeerMessage::Failure { .. } => {}
        }
    }
}

fn json(response: Answer<impl Serialize>) -> Answer<Value> {
    serde_json::to_value(response?).map_err(|error| AgentError::internal(error.to_string()))
}
