//! Runs the driver operations that the node requests, and returns their results. The overlay driver
//! is called directly, and other drivers through libnetwork's driver interface
//! ([`crate::drivers::third_party`]).

use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use weft_agent_client::backoff::Backoff;
use weft_agent_client::views::Severity;
use weft_agent_diagnostics::doctor::encryption::{self, Obstacle};
use weft_api::control::{AgentError, ErrorCode};
use weft_api::driver::TableEntry;
use weft_api::{Definition, EndpointId, NetworkId};
use weft_node::endpoints::{Done, Endpoint, Operation, PlacedBy, Sandbox, SetupMode};
use weft_planner::{Addresses, ContainerEnd, DefaultRoute, HandOver, PEER_TABLE, names};

use crate::control::Answer;
use crate::core::subscriptions::Subscriptions;
use crate::core::{CoreHandle, Task, mesh};
use crate::drivers::overlay_driver::options::limits_of;
use crate::drivers::overlay_driver::{OverlayDriver, portmap};
use crate::drivers::third_party::{AllocationError, ThirdParty};
use crate::endpoints::attachments::ports;
use crate::endpoints::dns_state::DnsState;
use crate::endpoints::docker::awaits_name;
use crate::endpoints::{default_routes, find};
use crate::engine::EngineState;
use crate::host::{Uplink, kernel_release};
use crate::networks::requests;
use crate::policies::enforcer::Enforcer;
use crate::runtime::clock::now_s;
use crate::runtime::errors::driver_error;
use crate::runtime::journal::Journal;

/// Number of attempts to rejoin an existing sandbox at start-up.
const JOIN_ATTEMPTS: u32 = 5;
const JOIN_BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(2));

/// The task that runs driver operations.
#[derive(Debug)]
pub(crate) struct Operations {
    pub(crate) core: CoreHandle,
    pub(crate) overlay: OverlayDriver,
    pub(crate) journal: Journal,
    pub(crate) access_changes: watch::Sender<()>,
    pub(crate) dns: Arc<DnsState>,
    pub(crate) engine: EngineState,
    pub(crate) enforcer: Arc<Enforcer>,
    pub(crate) third_party: Arc<ThirdParty>,
    pub(crate) subscriptions: Arc<Subscriptions>,
    pub(crate) uplink: Arc<Uplink>,
}

impl Operations {
    /// Runs driver operations concurrently. When the node's cluster membership ends,
    /// the drivers' state is cleared before any operation of a new membership starts.
    pub(crate) async fn run(self: Arc<Self>, mut tasks: mpsc::UnboundedReceiver<Task>) {
        let mut running = JoinSet::new();
        loop {
            let task = tokio::select! {
                Some(_) = running.join_next() => continue,
                task = tasks.recv() => task,
            };
            match task {
                None => return,
                Some(Task::Work { membership, id, work }) => {
                    let this = self.clone();
                    running.spawn(async move {
                        let outcome = this.clone().perform_isolated(*work).await;
                        let report = move |core: &mut crate::core::Core, now| {
                            core.finish_operation(membership, id, outcome, now);
                        };
                        // This fails only while the agent stops. The result is then lost, and the
                        // agent recovers the state at its next start.
                        let _ = this.core.call(report).await;
                        this.dns.changed.notify_one();
                        this.access_changes.send_replace(());
                    });
                }
                Some(Task::Clear) => {
                    self.overlay.set_synced(false).await;
                    while running.join_next().await.is_some() {}
                    self.subscriptions.clear();
                    self.overlay.clear().await;
                    self.third_party.wake();
                    self.dns.changed.notify_one();
                }
            }
        }
    }

    /// Runs a driver operation on its own task. Returns an error outcome if that task is aborted,
    /// because the node's state machine waits for an outcome.
    async fn perform_isolated(self: Arc<Self>, work: Operation) -> Answer<Done> {
        let mut one = JoinSet::new();
        one.spawn(async move { self.perform(work).await });
        let ended = one.join_next().await.and_then(Result::ok);
        ended.unwrap_or_else(|| Err(AgentError::internal("the driver operation was aborted")))
    }

    async fn perform(&self, work: Operation) -> Answer<Done> {
        match work {
            Operation::MakeNetwork(definition) => self.create_network(definition).await?,
            Operation::EndNetwork(network) => self.delete_network(network).await,
            Operation::LetGo(network) => self.overlay.release_network(network).await,
            Operation::Allocate { definition, endpoint, wanted, mac } => {
                return match self.third_party.allocate(&definition, endpoint, *wanted, mac).await {
                    Ok(done) => Ok(done),
                    Err(AllocationError::Refused { requested, error }) => {
                        Err(requests::allocation_error(&self.core, definition.id, requested, error)
                            .await)
                    }
                    Err(AllocationError::Other(error)) => Err(error),
                };
            }
            Operation::MakeEndpoint { definition, endpoint, taken } => {
                if !Definition::is_built_in(&definition.driver) {
                    return self.third_party.create_endpoint(&definition, &endpoint, taken).await;
                }
                if taken == SetupMode::First {
                    self.enforcer.prepare(definition.id).await?;
                }
                self.create_overlay_endpoint(&endpoint).await?;
                return Ok(Done::Made(endpoint.mac));
            }
            Operation::EndEndpoint { network, endpoint } => {
                if !self.third_party.drives(endpoint)
                    && let Err(error) = self.overlay.end_endpoint(network, endpoint).await
                {
                    // Expected for an endpoint that was not restored after a restart, because the
                    // driver does not know such an endpoint.
                    tracing::debug!(%endpoint, %error, "cannot delete endpoint");
                }
                self.third_party.delete_endpoint(endpoint).await;
            }
            Operation::Join { definition, endpoint, mut sandbox, is_named, taken } => {
                if taken == SetupMode::First {
                    sandbox.since_s = Some(self.attachment_time(&sandbox.key, now_s()).await);
                }
                if !Definition::is_built_in(&definition.driver) {
                    return self
                        .third_party
                        .join(&definition, &endpoint, *sandbox, is_named, taken)
                        .await;
                }
                return self.join(&definition, &endpoint, *sandbox, taken).await;
            }
            Operation::Leave { network, endpoint, keep } => {
                self.leave(network, endpoint, keep).await
            }
            Operation::Publish { endpoint, ports } => return self.publish(&endpoint, ports).await,
            Operation::Unpublish { network, endpoint } => {
                self.overlay.unpublish(network, endpoint).await.map_err(driver_error)?;
            }
        }
        Ok(Done::Whole)
    }

    async fn create_network(&self, definition: Box<Definition>) -> Answer<()> {
        let (id, name) = (definition.id, definition.driver.clone());
        let tables = if Definition::is_built_in(&definition.driver) {
            let network = definition.clone();
            self.core
                .with_core(move |core, now| mesh::admit_network(core, &network, now))
                .await??;
            // The policies must be in force before the network has its first device.
            self.enforcer.update().await;
            let made = self.overlay.make_network(definition).await;
            made.map_err(|error| with_encryption_hint(error.into()))?;
            vec![PEER_TABLE.to_owned()]
        } else {
            self.third_party.create_network(&definition).await?
        };
        for table in tables {
            let driver = self.third_party.network_driver(&name).await?.driver;
            self.subscriptions.subscribe(id, &table, driver).await?;
        }
        Ok(())
    }

    async fn delete_network(&self, network: NetworkId) {
        self.subscriptions.remove(network);
        if self.third_party.may_have_network(network) {
            self.third_party.delete_network(network).await;
        } else if let Err(error) = self.overlay.end_network(network).await {
            tracing::warn!(%network, %error, "cannot fully remove the network");
        }
    }

    async fn create_overlay_endpoint(&self, endpoint: &Endpoint) -> Answer<()> {
        let Endpoint { id, network, address: v4, address_ipv6: v6, stamp, .. } = endpoint;
        let mac = endpoint.mac.ok_or_else(|| {
            AgentError::internal(format!("endpoint `{}` has no MAC address", endpoint.name))
        })?;
        let limits = limits_of(&endpoint.options).map_err(|error| driver_error(error.into()))?;
        let replaces = weft_node::swarm::replaced_stamp(endpoint);
        let addresses = Addresses { v4: *v4, v6: *v6, mac, stamp: *stamp, replaces };
        self.overlay.make_endpoint(*network, *id, addresses, limits).await.map_err(driver_error)
    }

    /// Joins a sandbox. After a restart, failures are retried while the namespace exists, so that a
    /// transient kernel error does not cost the container its endpoint.
    async fn join(
        &self,
        definition: &Definition,
        endpoint: &Endpoint,
        mut sandbox: Sandbox,
        taken: SetupMode,
    ) -> Answer<Done> {
        let is_ours = sandbox.placed_by == PlacedBy::Driver;
        if taken == SetupMode::First && is_ours {
            default_routes::choose(definition, endpoint, &mut sandbox).await?;
        }
        let mut left = if taken == SetupMode::Again && is_ours { JOIN_ATTEMPTS } else { 1 };
        let mut backoff = JOIN_BACKOFF;
        let value = loop {
            let (key, end) = (sandbox.key.clone(), container_end(&sandbox, taken));
            let entered = self.overlay.join_endpoint(endpoint.network, endpoint.id, key, end).await;
            left -= 1;
            match entered {
                Ok(record) => break record,
                Err(error) if left > 0 && !matches!(find(&sandbox.key), Ok(Err(_))) => {
                    tracing::warn!(
                        endpoint = %endpoint.id, %error,
                        "cannot join sandbox; will retry"
                    );
                    backoff.wait().await;
                }
                Err(error) => return Err(with_encryption_hint(error.into())),
            }
        };
        if let Err(error) = ports::publish(&self.overlay, endpoint, &sandbox).await {
            if taken == SetupMode::First {
                // Undo the join here, because the node's state machine assumes that a failed
                // operation leaves nothing behind.
                if let Err(error) = self.overlay.leave_sandbox(endpoint.network, endpoint.id).await
                {
                    tracing::warn!(endpoint = %endpoint.id, %error, "cannot undo the join");
                }
                return Err(error);
            }
            tracing::warn!(endpoint = %endpoint.id, %error, "cannot restore published ports");
        }
        if !is_ours {
            sandbox.ifname = names::handed(endpoint.id);
        }
        sandbox.mtu =
            Some(definition.mtu.unwrap_or_else(|| self.uplink.largest_mtu(&definition.driver)));
        if taken == SetupMode::First && !awaits_name(&self.engine, endpoint) {
            self.journal.note_join(endpoint);
        }
        let (table, key) = (PEER_TABLE.to_owned(), endpoint.id.to_string());
        Ok(Done::Joined(Box::new(sandbox), vec![TableEntry { table, key, value }]))
    }

    async fn leave(&self, network: NetworkId, endpoint: EndpointId, keep: bool) {
        let known = self.core.read_endpoints(move |all| all.get(endpoint).cloned()).await;
        if let Ok(Some(known)) = known {
            if awaits_name(&self.engine, &known) {
                self.journal.note_join(&known);
            }
            self.journal.note_endpoint(Severity::Info, &known, "left");
        }
        if self.third_party.drives(endpoint) {
            return self.third_party.leave(endpoint).await;
        }
        if keep {
            self.overlay.retain_network(network).await;
        }
        if let Err(error) = self.overlay.leave_sandbox(network, endpoint).await {
            tracing::warn!(%endpoint, %error, "cannot fully remove the endpoint from its sandbox");
        }
    }

    /// Publishes ports, and returns the resulting bindings.
    async fn publish(&self, endpoint: &Endpoint, ports: Value) -> Answer<Done> {
        let (network, id) = (endpoint.network, endpoint.id);
        let bindings = portmap::bindings_of(&ports).map_err(|error| driver_error(error.into()))?;
        self.overlay.publish_ports(network, id, bindings).await?;
        let published = self.overlay.published(network, id).await.map_err(driver_error)?;
        let settled = if published.is_empty() { ports } else { portmap::to_value(&published) };
        Ok(Done::Published(settled))
    }

    /// Returns the timestamp to store for a new attachment to a sandbox.
    ///
    /// The timestamps also determine the sandbox's DNS search order. Each is therefore later than
    /// the sandbox's earlier ones, even if the clock was set back.
    async fn attachment_time(&self, sandbox: &str, now_s: u64) -> u64 {
        let key = sandbox.to_owned();
        let last = self.core.read_endpoints(move |all| {
            all.in_sandbox(&key).filter_map(|(_, sandbox)| sandbox.since_s).max()
        });
        last.await.ok().flatten().map_or(now_s, |last| now_s.max(last.saturating_add(1)))
    }
}

/// Adds a hint if this host cannot encrypt.
fn with_encryption_hint(error: AgentError) -> AgentError {
    let obstacle = match error.code {
        ErrorCode::WireguardMissing => Obstacle::Kernel,
        ErrorCode::WireguardPortInUse => Obstacle::Port,
        ErrorCode::MtuTooLarge { .. } | ErrorCode::PortInUse | ErrorCode::General(_) => {
            return error;
        }
    };
    error.with_hint(encryption::remedy(obstacle, &kernel_release()))
}

fn container_end(sandbox: &Sandbox, taken: SetupMode) -> ContainerEnd {
    match (sandbox.placed_by, taken) {
        (PlacedBy::Engine, SetupMode::First) => ContainerEnd::Handed(HandOver::First),
        (PlacedBy::Engine, SetupMode::Again) => ContainerEnd::Handed(HandOver::Adopted),
        (PlacedBy::Driver, _) => ContainerEnd::Placed(weft_planner::Sandbox {
            path: sandbox.key.clone().into(),
            ifname: sandbox.ifname.clone(),
            default_route: if sandbox.default_route {
                DefaultRoute::Gateway
            } else {
                DefaultRoute::Elsewhere
            },
            routes: default_routes::of(sandbox),
        }),
    }
}
