//! Runs path selection: sends its probes and messages, and applies its changes (ADR 102).

use std::future::pending;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use tokio::sync::Notify;
use tokio::time::sleep_until;
use weft_agent_client::views::Topic;
use weft_agent_diagnostics::doctor::paths::event;
use weft_agent_diagnostics::peer_messages::PeerMessage;
use weft_agent_prober::paths::{PathProber, Reply};
use weft_api::NodeId;
use weft_collections::{SortedMap, SortedSet};
use weft_node::Observation;
use weft_node::paths::{Message, OBSERVE_INTERVAL, Output, PathStatus, Paths, Topology};

use crate::core::CoreHandle;
use crate::drivers::overlay_driver::OverlayDriver;
use crate::runtime::locks::locked;
use crate::runtime::settings::Settings;

type Statuses = SortedMap<NodeId, PathStatus>;

/// The paths of this node's mesh pairs.
#[derive(Debug)]
pub(crate) struct MeshPaths {
    pub(crate) core: CoreHandle,
    pub(crate) settings: Arc<Settings>,
    pub(crate) overlay: OverlayDriver,
    /// `None` unless the cluster has a mesh node.
    pub(crate) selection: Mutex<Option<Selection>>,
    pub(crate) wake: Notify,
}

#[derive(Debug)]
pub(crate) struct Selection {
    paths: Paths,
    observe_at: Instant,
}

impl MeshPaths {
    /// Call it once the kernel has the topology's layout.
    pub(crate) fn set_topology(&self, topology: Option<Topology>) {
        let (mut selection, now) = (locked(&self.selection), Instant::now());
        *selection = topology.map(|topology| {
            let paths = match selection.take() {
                Some(Selection { mut paths, .. }) => {
                    paths.set_topology(topology, now);
                    paths
                }
                None => Paths::new(topology, now),
            };
            Selection { paths, observe_at: now }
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

    /// Runs until cancelled.
    pub(crate) async fn run(self: Arc<Self>) {
        let (mut prober, mut published) = (None, Statuses::new());
        loop {
            let observes = self.with_selection(|it, now| {
                let is_due = it.observe_at <= now;
                if is_due {
                    it.observe_at = now + OBSERVE_INTERVAL;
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
            Err(error) => tracing::debug!(%error, "cannot read the paths to mesh nodes"),
        }
        let prober = PathProber::update(prober, &self.settings.run_dir.join("netns"));
        prober.inspect_err(|error| tracing::debug!(%error, "cannot probe mesh paths")).ok()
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
            let events = statuses.iter().filter_map(|(id, status)| {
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
