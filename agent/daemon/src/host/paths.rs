//! Runs path selection: sends its probes and messages, and applies its changes (ADR 102 and 105).

use std::future::pending;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use tokio::time::{sleep, sleep_until};
use weft_agent_client::views::Topic;
use weft_agent_diagnostics::doctor::paths::event;
use weft_agent_diagnostics::peer_messages::PeerMessage;
use weft_agent_prober::paths::{PathProber, Reply};
use weft_api::NodeId;
use weft_api::control::AgentError;
use weft_api::mesh::is_mesh_address;
use weft_collections::{SortedMap, SortedSet};
use weft_datapath::watch::Changes;
use weft_node::Observation;
use weft_node::paths::{Message, Output, PathStatus, Paths, Topology};

use crate::control::Answer;
use crate::core::{CoreHandle, Snapshot};
use crate::drivers::overlay_driver::OverlayDriver;
use crate::runtime::locks::locked;
use crate::runtime::settings::Settings;

/// The interval at which a test reads its results.
const TEST_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The least time between two reactions to the host's changes, which come in bursts.
const HOST_CHANGE_INTERVAL: Duration = Duration::from_millis(200);

type Statuses = SortedMap<NodeId, PathStatus>;

/// The WireGuard paths from this node to its peers.
#[derive(Debug)]
pub(crate) struct TunnelPaths {
    pub(crate) core: CoreHandle,
    pub(crate) settings: Arc<Settings>,
    pub(crate) overlay: OverlayDriver,
    /// `None` unless the host has a device for the cluster.
    pub(crate) selection: Mutex<Option<Selection>>,
    pub(crate) wake: Notify,
}

#[derive(Debug)]
pub(crate) struct Selection {
    topology: Topology,
    paths: Paths,
    observe_at: Instant,
}

impl TunnelPaths {
    /// Call it once the kernel has the topology's layout.
    pub(crate) fn set_topology(&self, topology: Option<Topology>) {
        let (mut selection, now) = (locked(&self.selection), Instant::now());
        // Most updates change nothing, and an observation reads every peer.
        if selection.as_ref().map(|it| &it.topology) == topology.as_ref() {
            return;
        }
        *selection = topology.map(|topology| {
            let paths = match selection.take() {
                Some(Selection { mut paths, .. }) => {
                    paths.set_topology(topology.clone(), now);
                    paths
                }
                None => Paths::new(topology.clone(), now),
            };
            Selection { topology, paths, observe_at: now }
        });
        self.wake.notify_one();
    }

    /// Sets the peers whose backends this host uses.
    pub(crate) fn set_used(&self, used: &SortedSet<NodeId>) {
        self.with_selection(|it, _| it.paths.set_used(used));
    }

    pub(crate) fn receive(&self, from: NodeId, message: Message) {
        self.with_selection(|it, now| it.paths.handle_message(from, message, now));
        self.wake.notify_one();
    }

    /// Measures the paths of direct pairs, unless they were measured after `since`. Returns those
    /// that have carried large packets within `timeout`.
    pub(crate) async fn test(
        &self,
        peers: &[NodeId],
        since: Instant,
        timeout: Duration,
    ) -> Statuses {
        let (deadline, mut measured) = (Instant::now() + timeout, Statuses::new());
        loop {
            self.with_selection(|it, now| {
                let test = |peer: &NodeId| Some((*peer, it.paths.test(*peer, since, now)?));
                measured.extend(peers.iter().filter_map(test));
            });
            if measured.len() == peers.len() || Instant::now() >= deadline {
                return measured;
            }
            self.wake.notify_one();
            sleep(TEST_POLL_INTERVAL).await;
        }
    }

    /// Follows the addresses and routes of a mesh node's host, until the core stops.
    pub(crate) async fn follow_host(self: Arc<Self>) -> Answer<()> {
        let is_mesh_node = |it: &Snapshot| is_mesh_address(it.local.settings.advertise.ip());
        loop {
            self.core.wait_for_snapshot(Duration::MAX, is_mesh_node).await?;
            let mut changes =
                Changes::listen().map_err(|error| AgentError::internal(error.to_string()))?;
            // The first round covers a change while no agent ran.
            while self.core.read_snapshot(is_mesh_node).await? {
                self.with_selection(|it, _| it.paths.handle_host_change());
                self.wake.notify_one();
                sleep(HOST_CHANGE_INTERVAL).await;
                changes.next().await;
            }
        }
    }

    /// Runs until cancelled.
    pub(crate) async fn run(self: Arc<Self>) {
        let (mut prober, mut published) = (None, Statuses::new());
        loop {
            let observes = self.with_selection(|it, now| {
                let is_due = it.observe_at <= now;
                if is_due {
                    it.observe_at = now + it.paths.observe_interval();
                }
                is_due
            });
            match observes {
                Some(true) => prober = self.observe(prober).await,
                Some(false) => {}
                None => prober = None,
            }
            let has_changed = match &prober {
                Some(prober) => self.step(prober).await,
                None => false,
            };
            if observes == Some(true) {
                self.announce().await;
            }
            if has_changed || observes != Some(false) {
                self.publish(&mut published).await;
            }
            let deadline = self.with_selection(|it, now| {
                let due = it.paths.poll_timeout(now).filter(|_| prober.is_some());
                due.map_or(it.observe_at, |due| due.min(it.observe_at))
            });
            let reply = async {
                match &prober {
                    Some(prober) => prober.readable().await,
                    None => pending().await,
                }
            };
            tokio::select! {
                () = reply => {}
                () = self.wake.notified() => {}
                () = sleep_until(deadline.unwrap_or_else(Instant::now).into()),
                    if deadline.is_some() => {}
            }
        }
    }

    fn with_selection<T>(&self, work: impl FnOnce(&mut Selection, Instant) -> T) -> Option<T> {
        locked(&self.selection).as_mut().map(|selection| work(selection, Instant::now()))
    }

    /// Reads the kernel's state, and returns a prober in the current namespace. The overlay task
    /// reports and repairs a missing device.
    async fn observe(&self, prober: Option<PathProber>) -> Option<PathProber> {
        match self.overlay.observe_paths().await {
            Ok(observed) => {
                self.with_selection(|it, now| it.paths.handle_observation(&observed, now));
            }
            Err(error) => tracing::debug!(%error, "cannot read the paths to the peers"),
        }
        let pins = self.settings.run_dir.join("netns");
        let prober =
            PathProber::update(prober, &pins, self.with_selection(|it, _| it.paths.own_address())?);
        prober.inspect_err(|error| tracing::debug!(%error, "cannot probe the paths")).ok()
    }

    /// Passes the replies, and executes the outputs. Returns whether the kernel has changed.
    async fn step(&self, prober: &PathProber) -> bool {
        let outputs = self.with_selection(|Selection { paths, .. }, now| {
            while let Some(Reply { from, size, age }) = prober.receive() {
                paths.handle_reply(from, size, age, now);
            }
            paths.handle_timeout(now)
        });
        let (mut changes, mut probes, mut messages) = (Vec::new(), Vec::new(), Vec::new());
        for output in outputs.unwrap_or_default() {
            match output {
                Output::Change { peer, key, change } => {
                    tracing::debug!(peer = peer.short(), %change, "changing a path");
                    changes.push((key, change));
                }
                Output::Probe { to, size } => probes.push((to, size)),
                Output::Send { to, message } => {
                    messages.push((to, PeerMessage::Paths { message }.encode()));
                }
            }
        }
        let has_changes = !changes.is_empty();
        if has_changes && let Err(error) = self.overlay.change_paths(changes).await {
            tracing::warn!(%error, "cannot change the path to a peer; will retry");
        }
        // A probe that cannot be sent counts as lost, as a container's packet would be.
        probes.into_iter().for_each(|(to, size)| drop(prober.send(to, size)));
        for (to, bytes) in messages {
            self.core.send_to_peer(to, bytes).await;
        }
        has_changes
    }

    async fn announce(&self) {
        if let Some(new) = self.with_selection(|it, now| it.paths.announcement(now)).flatten() {
            self.core.notify(Observation::Paths(new)).await;
        }
    }

    /// Passes changed statuses to the table of peers, and records their events.
    async fn publish(&self, published: &mut Statuses) {
        let statuses = self.with_selection(|it, now| it.paths.statuses(now)).unwrap_or_default();
        if statuses == *published {
            return;
        }
        let before = std::mem::replace(published, statuses.clone());
        let events = self.core.read(|state| {
            // The tunnel monitor reports the outages of direct pairs.
            let events =
                statuses.iter().filter(|it| it.1.is_mesh_pair).filter_map(|(id, status)| {
                    let before = before.get(id).map(|before| before.selected);
                    Some((state.member_name(*id), event(state, *id, before, status)?))
                });
            Vec::from_iter(events)
        });
        let events = events.await.unwrap_or_default();
        self.core.notify(Observation::PathStatuses(statuses)).await;
        for (name, (severity, text)) in events {
            let subject = format!("path to {name}");
            self.settings.journal.record((severity, Topic::Tunnel), None, &subject, &text);
        }
    }
}
