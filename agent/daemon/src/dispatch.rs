//! Dispatches events from the core and the data path to the drivers and the controller, in order.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use weft_agent_client::views::Severity;
use weft_api::NetworkId;
use weft_api::discovery::{Discovery, NodeDiscoveryData};
use weft_api::driver::{Driver, EventType};
use weft_networkdb::{Cause, Entry, MemberEvent, TableEvent};
use weft_node::Node;
use weft_node::endpoints::Endpoint;
use weft_overlay::PEER_TABLE;

use super::Controller;
use crate::control::Answer;
use crate::core::CoreEvent;
use crate::overlay_driver::Vanished;

/// The tables that drivers subscribe to, and the keys that each driver has received.
#[derive(Default)]
pub(super) struct Registrations {
    all: Mutex<BTreeMap<(NetworkId, String), Registration>>,
    /// Held while a replay or a single event is delivered to a driver. Otherwise a replay could
    /// overwrite a newer event with older data.
    delivery: tokio::sync::Mutex<()>,
}

struct Registration {
    driver: Arc<dyn Driver>,
    keys: BTreeSet<String>,
}

impl std::fmt::Debug for Registrations {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Registrations")
    }
}

impl Registrations {
    fn with<T>(
        &self,
        work: impl FnOnce(&mut BTreeMap<(NetworkId, String), Registration>) -> T,
    ) -> T {
        work(&mut self.all.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Lists the tables of a network that a driver registered.
    pub(super) fn tables(&self, network: NetworkId) -> Vec<String> {
        self.with(|all| {
            all.keys().filter(|(id, _)| *id == network).map(|(_, table)| table.clone()).collect()
        })
    }

    pub(super) fn remove(&self, network: NetworkId) {
        self.with(|all| all.retain(|(id, _), _| *id != network));
    }

    pub(super) fn clear(&self) {
        self.with(BTreeMap::clear);
    }

    fn all(&self) -> Vec<(NetworkId, String)> {
        self.with(|all| all.keys().cloned().collect())
    }

    /// Records that a key was delivered to, or deleted from, the driver that subscribed to a table.
    /// Returns that driver, or `None` if no driver has subscribed.
    fn note(
        &self,
        network: NetworkId,
        table: &str,
        key: &str,
        event: EventType,
    ) -> Option<Arc<dyn Driver>> {
        self.with(|all| {
            let registration = all.get_mut(&(network, table.to_owned()))?;
            match event {
                EventType::Create | EventType::Update => {
                    registration.keys.insert(key.to_owned());
                }
                EventType::Delete => {
                    registration.keys.remove(key);
                }
            }
            Some(registration.driver.clone())
        })
    }
}

/// Returns whether a peer table entry describes a local endpoint. After this host's address
/// changes, the entry has the old address until the endpoint is restored. The overlay driver would
/// treat the endpoint as remote and send local traffic to the old address.
fn is_local_peer_record(node: &Node, entry: &Entry) -> bool {
    &*entry.table == PEER_TABLE
        && entry.key.parse().is_ok_and(|id| node.endpoints().get(id).is_some())
}

impl Controller {
    /// Subscribes a driver to a table. The driver receives the existing entries, then each change.
    pub(super) async fn register_table(
        &self,
        network: NetworkId,
        table: &str,
        driver: Arc<dyn Driver>,
    ) -> Answer<()> {
        self.registrations.with(|all| {
            all.insert((network, table.to_owned()), Registration { driver, keys: BTreeSet::new() })
        });
        self.replay(network, table).await
    }

    /// Resynchronises the driver that subscribed to a table: sends the driver all current entries,
    /// and a deletion for each entry that the driver received earlier but that no longer exists.
    ///
    /// Events that are still queued may deliver older values afterwards. Those events arrive in
    /// order, so the driver ends up with the newest value.
    async fn replay(&self, network: NetworkId, table: &str) -> Answer<()> {
        let _delivery = self.registrations.delivery.lock().await;
        let name = table.to_owned();
        let entries = self.node(move |node, _| {
            let mut entries = node.db().walk_counting(network, &name);
            entries.retain(|entry| !is_local_peer_record(node, entry));
            entries
        });
        let entries = entries.await?;
        let current: BTreeSet<String> = entries.iter().map(|entry| entry.key.to_string()).collect();
        let gone: Vec<String> = self.registrations.with(|all| {
            all.get(&(network, table.to_owned()))
                .map(|registration| registration.keys.difference(&current).cloned().collect())
                .unwrap_or_default()
        });
        for key in gone {
            self.deliver(EventType::Delete, network, table, &key, &[]).await;
        }
        for entry in entries {
            self.deliver(EventType::Create, network, table, &entry.key, &entry.value).await;
        }
        Ok(())
    }

    async fn notify(
        &self,
        event: EventType,
        network: NetworkId,
        table: &str,
        key: &str,
        value: &[u8],
    ) {
        let _delivery = self.registrations.delivery.lock().await;
        self.deliver(event, network, table, key, value).await;
    }

    /// Sends one table change to the driver that subscribed to the table. The caller holds the
    /// `delivery` lock.
    async fn deliver(
        &self,
        event: EventType,
        network: NetworkId,
        table: &str,
        key: &str,
        value: &[u8],
    ) {
        if let Some(driver) = self.registrations.note(network, table, key, event) {
            driver.event_notify(event, network, table, key, value).await;
        }
    }
}

/// Delivers events to the controller until the agent stops.
#[derive(Debug)]
pub struct Dispatcher {
    controller: Arc<Controller>,
    events: mpsc::Receiver<Vec<CoreEvent>>,
    vanished: mpsc::Receiver<Vanished>,
}

impl Dispatcher {
    /// Creates the dispatcher.
    pub const fn new(
        controller: Arc<Controller>,
        events: mpsc::Receiver<Vec<CoreEvent>>,
        vanished: mpsc::Receiver<Vanished>,
    ) -> Self {
        Self { controller, events, vanished }
    }

    /// Runs until `stop`.
    pub async fn run(mut self, stop: CancellationToken) {
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                batch = self.events.recv() => {
                    let Some(batch) = batch else { return };
                    let has_members = batch.iter().any(|one| matches!(one, CoreEvent::Member(_)));
                    for event in batch {
                        self.dispatch(event).await;
                    }
                    if has_members {
                        self.controller.report_unreachable().await;
                    }
                    self.controller.access_changes.send_replace(());
                }
                Some(vanished) = self.vanished.recv() => {
                    self.vanished(vanished).await;
                }
            }
        }
    }

    async fn dispatch(&self, event: CoreEvent) {
        match event {
            CoreEvent::Table(event) => self.table(event).await,
            CoreEvent::Defined(_) => self.controller.defined.notify_waiters(),
            CoreEvent::Deleted(network) => {
                self.deleted(network).await;
                self.controller.defined.notify_waiters();
            }
            CoreEvent::Member(event) => {
                self.controller.note_member(&event).await;
                self.member(event);
            }
            CoreEvent::Ready => {
                // Publish this host's tunnel ports and WireGuard key before waking the requests
                // that wait for the sync. Such a request may attach a container at once, and peers
                // must be able to reach the container.
                self.controller.publish_tunnel_end().await;
                self.controller.defined.notify_waiters();
                self.controller.became_ready().await;
            }
            CoreEvent::TunnelEnds => self.controller.tunnel_ends.notify_one(),
            // The node's cluster membership has ended. The drivers' state is not cleared here, but
            // by `Task::Clear` in the operation queue.
            CoreEvent::Ended => {
                self.controller.third_party.wake();
                self.controller.defined.notify_waiters();
            }
            CoreEvent::Missed => self.resync().await,
        }
    }

    /// Passes a table change to the driver that subscribed to the table.
    ///
    /// A node's table entries are hidden while the node is failed, and reappear when it returns.
    /// Those two changes are not passed on: the node's containers keep running while its agent is
    /// down, so the driver must keep the data path to them.
    async fn table(&self, event: TableEvent) {
        match event.cause {
            Cause::Hidden | Cause::Returned => return,
            Cause::Written | Cause::Left | Cause::Superseded | Cause::Detached => {}
        }
        let TableEvent { change, network, table, key, value, .. } = event;
        self.controller.notify(change, network, &table, &key, &value).await;
    }

    async fn vanished(&self, Vanished { endpoint, sandbox_key, .. }: Vanished) {
        let vanished = self.controller.node(move |node, now| {
            let was_there = |one: &&Endpoint| one.sandbox.iter().any(|its| its.key == sandbox_key);
            let lost = node.endpoints().get(endpoint).filter(was_there).cloned();
            node.sandbox_vanished(endpoint, sandbox_key, now);
            lost
        });
        match vanished.await {
            Ok(Some(lost)) => {
                self.controller.note_endpoint(Severity::Warning, &lost, "lost its container");
            }
            Ok(None) => {}
            Err(error) => tracing::debug!(%error, "not in a cluster; ignoring a deleted namespace"),
        }
        self.controller.dns.moved.notify_one();
        self.controller.engines.notify_one();
    }

    async fn deleted(&self, network: NetworkId) {
        let here = self.controller.endpoints(move |all| all.of(network).count());
        let here = here.await.unwrap_or_default();
        if here > 0 {
            tracing::warn!(
                %network,
                endpoints = here,
                "network was deleted by a peer; its local endpoints keep running"
            );
        }
        self.controller.registrations.remove(network);
        self.controller.third_party.wake();
        self.controller.engines.notify_one();
    }

    /// Sends libnetwork's node discovery notification to every driver.
    fn member(&self, event: MemberEvent) {
        let MemberEvent::Up(member) = event else { return };
        let address = member.addr.ip().to_string();
        for name in self.controller.registry.network_types() {
            let Some(driver) = self.controller.registry.registered_network(&name) else {
                continue;
            };
            let discovery = Discovery::Node(NodeDiscoveryData {
                bind_address: address.clone(),
                address: address.clone(),
                is_self: false,
            });
            let notify = async move {
                if let Err(error) = driver.driver.discover_new(&discovery).await {
                    tracing::debug!(driver = name, %error, "driver refused discovery");
                }
            };
            // A slow plugin must not delay events for the other drivers.
            self.controller.tasks.spawn(notify);
        }
    }

    async fn resync(&self) {
        tracing::warn!("events were dropped; replaying all tables to the drivers");
        for (network, table) in self.controller.registrations.all() {
            if let Err(error) = self.controller.replay(network, &table).await {
                tracing::warn!(%network, table, %error, "cannot replay table");
            }
        }
        self.controller.tunnel_ends.notify_one();
        self.controller.became_ready().await;
    }
}
