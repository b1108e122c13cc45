//! Dispatches events from the core and the data path to the drivers and components, in order.
//!
//! `Reconnections` recognises the table writes that a peer made while it was unreachable. Entries
//! have no causal history, so only the time of arrival separates them from later updates.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use weft_agent_client::views::{Severity, Topic};
use weft_api::discovery::{Discovery, NodeDiscoveryData};
use weft_api::{NetworkId, NodeId};
use weft_collections::SortedMap;
use weft_networkdb::{Cause, MemberEvent, TableEvent};
use weft_node::NAMES_TABLE;
use weft_node::endpoints::Endpoint;

use super::restore::Restorer;
use crate::core::definitions::Definitions;
use crate::core::subscriptions::Subscriptions;
use crate::core::{CoreEvent, CoreHandle};
use crate::drivers::overlay_driver::Vanished;
use crate::drivers::registry::Registry;
use crate::drivers::third_party::ThirdParty;
use crate::endpoints::dns_state::DnsState;
use crate::host::WireGuard;
use crate::networks::addresses::Addresses;
use crate::runtime::journal::Journal;
use crate::runtime::supervisor::RequestTasks;

/// How long the tables may take to merge after a peer has returned.
const MERGE_TIME: Duration = Duration::from_secs(15);
/// Limits the conflicts reported per outage of a peer, so that they cannot fill the journal.
const CONFLICTS_MAX: usize = 100;

/// The task that passes each event to the components that it affects.
#[derive(Debug)]
pub(crate) struct EventRouter {
    pub(crate) core: CoreHandle,
    pub(crate) registry: Arc<Registry>,
    pub(crate) journal: Journal,
    pub(crate) tasks: RequestTasks,
    pub(crate) access_changes: watch::Sender<()>,
    pub(crate) dns: Arc<DnsState>,
    pub(crate) third_party: Arc<ThirdParty>,
    pub(crate) definitions: Arc<Definitions>,
    pub(crate) addresses: Arc<Addresses>,
    pub(crate) subscriptions: Arc<Subscriptions>,
    pub(crate) wireguard: Arc<WireGuard>,
    pub(crate) restorer: Arc<Restorer>,
}

impl EventRouter {
    /// Runs until `stop`.
    pub(crate) async fn run(
        self: Arc<Self>,
        mut events: mpsc::Receiver<Vec<CoreEvent>>,
        mut vanished: mpsc::Receiver<Vanished>,
        stop: CancellationToken,
    ) {
        let mut reconnections = Reconnections::default();
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                batch = events.recv() => {
                    let Some(batch) = batch else { return };
                    let has_members = batch.iter().any(|one| matches!(one, CoreEvent::Member(_)));
                    for event in batch {
                        self.dispatch(event, &mut reconnections).await;
                    }
                    if has_members {
                        self.restorer.report_unreachable().await;
                    }
                    self.access_changes.send_replace(());
                }
                Some(vanished) = vanished.recv() => {
                    self.vanished(vanished).await;
                }
            }
        }
    }

    async fn dispatch(&self, event: CoreEvent, reconnections: &mut Reconnections) {
        match event {
            CoreEvent::Table(event) => {
                if reconnections.count_conflict(&event, Instant::now()) {
                    self.note_lost_value(&event).await;
                }
                self.table(event).await;
            }
            CoreEvent::Defined(_) => {
                self.definitions.notify_changed();
                self.wireguard.wake();
                // The search order depends on whether a network is encrypted.
                self.dns.changed.notify_one();
            }
            CoreEvent::Deleted(network) => {
                self.deleted(network).await;
                self.wireguard.wake();
                self.definitions.notify_changed();
            }
            CoreEvent::Member(event) => {
                reconnections.on_member(&event, Instant::now());
                self.note_member(&event).await;
                self.member(event);
            }
            CoreEvent::Ready => {
                // Publish this host's tunnel ports and WireGuard key before waking the requests
                // that wait for the sync. Such a request may attach a container at once, and peers
                // must be able to reach the container.
                self.wireguard.publish_tunnel_end().await;
                self.definitions.notify_changed();
                self.restorer.became_ready().await;
            }
            CoreEvent::TunnelEnds => {
                self.wireguard.wake();
                // This event also follows a change to the records of Swarm services.
                self.dns.changed.notify_one();
            }
            // The node's cluster membership has ended. The drivers' state is not cleared here, but
            // by `Task::Clear` in the operation queue.
            CoreEvent::Ended => {
                self.wireguard.wake();
                self.third_party.wake();
                self.definitions.notify_changed();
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
            Cause::Superseded if &*event.table == NAMES_TABLE => self.note_lost_name(&event).await,
            Cause::Written | Cause::Left | Cause::Superseded | Cause::Detached => {}
        }
        let TableEvent { change, network, table, key, value, .. } = event;
        self.subscriptions.notify(change, network, &table, &key, &value).await;
    }

    async fn note_lost_value(&self, event: &TableEvent) {
        let TableEvent { network, owner, .. } = *event;
        let names =
            self.core.read(move |state| (state.network_name(network), state.member_name(owner)));
        let Ok((network, winner)) = names.await else { return };
        let subject = format!("entry {}/{}", event.table.escape_debug(), event.key.escape_debug());
        let text = format!("was also written on `{winner}`, whose value is in force");
        self.journal.record((Severity::Warning, Topic::Conflict), Some(&network), &subject, &text);
    }

    /// Reports a local endpoint whose name a peer gave to another endpoint during a partition.
    async fn note_lost_name(&self, event: &TableEvent) {
        let TableEvent { prev, owner, .. } = event.clone();
        let lost = self.core.read(move |state| {
            let endpoint =
                state.endpoints().get(std::str::from_utf8(&prev?).ok()?.parse().ok()?)?;
            Some((endpoint.network_name.clone(), state.member_name(owner)))
        });
        if let Ok(Some((network, winner))) = lost.await {
            let text = format!(
                "also exists on `{winner}`, which owns the name; both endpoints keep running"
            );
            let class = (Severity::Warning, Topic::Conflict);
            self.journal.record(class, Some(&network), &format!("endpoint {}", event.key), &text);
        }
    }

    async fn vanished(&self, Vanished { endpoint, sandbox_key, .. }: Vanished) {
        let vanished = self.core.with_node(move |node, now| {
            let was_there = |one: &&Endpoint| one.sandbox.iter().any(|its| its.key == sandbox_key);
            let lost = node.endpoints().get(endpoint).filter(was_there).cloned();
            node.sandbox_vanished(endpoint, sandbox_key, now);
            lost
        });
        match vanished.await {
            Ok(Some(lost)) => {
                self.journal.note_endpoint(Severity::Warning, &lost, "lost its container");
            }
            Ok(None) => {}
            Err(error) => tracing::debug!(%error, "not in a cluster; ignoring a deleted namespace"),
        }
        self.dns.changed.notify_one();
        self.addresses.wake_gc();
    }

    async fn deleted(&self, network: NetworkId) {
        let here = self.core.read_endpoints(move |all| all.of(network).count());
        let here = here.await.unwrap_or_default();
        if here > 0 {
            tracing::info!(
                %network,
                endpoints = here,
                "network was deleted; its local endpoints keep running"
            );
        }
        self.subscriptions.remove(network);
        self.third_party.wake();
        self.addresses.wake_gc();
    }

    /// Sends libnetwork's node discovery notification to every driver.
    fn member(&self, event: MemberEvent) {
        let MemberEvent::Up(member) = event else { return };
        let address = member.addr.ip().to_string();
        for name in self.registry.network_types() {
            let Some(driver) = self.registry.registered_network(&name) else {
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
            self.tasks.spawn(notify);
        }
    }

    async fn resync(&self) {
        tracing::warn!("events were dropped; replaying all tables to the drivers");
        self.subscriptions.replay_all().await;
        self.dns.changed.notify_one();
        self.wireguard.wake();
        self.restorer.became_ready().await;
    }

    async fn note_member(&self, event: &MemberEvent) {
        let (member, severity, text) = match event {
            MemberEvent::Up(member) => (member.id, Severity::Info, "is reachable"),
            MemberEvent::Renamed(member) => {
                (member.id, Severity::Info, "is the new name of a node that was renamed")
            }
            MemberEvent::Failed(id) => (*id, Severity::Error, "is unreachable"),
            MemberEvent::Left(id) => (*id, Severity::Info, "left the cluster"),
            MemberEvent::Forgotten(id) => (*id, Severity::Info, "was forgotten"),
        };
        let name = self.core.read(move |state| state.member_name(member)).await;
        let name = name.unwrap_or_else(|_| member.short());
        self.journal.record((severity, Topic::Member), None, &name, text);
    }
}

#[derive(Debug, Default)]
struct Outage {
    ended: Option<Instant>,
    conflicts: usize,
}

/// The last outage of each peer.
#[derive(Debug, Default)]
struct Reconnections(SortedMap<NodeId, Outage>);

impl Reconnections {
    fn on_member(&mut self, event: &MemberEvent, now: Instant) {
        match event {
            MemberEvent::Failed(id) => {
                self.0.insert(*id, Outage::default());
            }
            MemberEvent::Up(member) => {
                if let Some(outage) = self.0.get_mut(&member.id) {
                    outage.ended.get_or_insert(now);
                }
            }
            MemberEvent::Left(id) | MemberEvent::Forgotten(id) => {
                self.0.remove(id);
            }
            MemberEvent::Renamed(_) => {}
        }
    }

    /// Returns whether to report a change as a conflict. Endpoint names have their own event.
    fn count_conflict(&mut self, event: &TableEvent, now: Instant) -> bool {
        let Some(outage) = self.0.get_mut(&event.owner) else { return false };
        let is_conflict = event.cause == Cause::Superseded
            && &*event.table != NAMES_TABLE
            && event.prev.as_ref() != Some(&event.value)
            && outage.ended.is_none_or(|ended| now < ended + MERGE_TIME)
            && outage.conflicts < CONFLICTS_MAX;
        outage.conflicts += usize::from(is_conflict);
        is_conflict
    }
}
