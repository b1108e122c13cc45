//! Detects the endpoints whose sandbox no longer exists, the sandboxes that have lost an endpoint,
//! and the endpoints that share a sandbox. A gateway accepts the source addresses that its
//! containers have in other networks.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use tokio::sync::mpsc;
use weft_agent_client::views::{Severity, Topic};
use weft_agent_docker::engine::{Snapshot, Status};
use weft_api::EndpointId;
use weft_collections::{SortedMap, SortedSet};
use weft_datapath::filters::set_engine_links_down;
use weft_planner::observed::Observed;
use weft_planner::{ContainerEnd, HandOver, names};

use super::{OverlayTask, Vanished};

/// How long a container's interface may stay in the host's namespace before its sandbox counts as
/// gone.
///
/// The engine needs a few hundred milliseconds to move a new interface into the container. The
/// engine also moves the interface back to the host if the container exits while no agent runs.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(60);
/// The longer `HANDOVER_TIMEOUT` while the engine that requested the interface runs. That engine
/// reports a failed start itself, so this only covers a lost call.
const RUNNING_HANDOVER_TIMEOUT: Duration = Duration::from_secs(3600);
/// The shorter `HANDOVER_TIMEOUT` for an interface that was given to Docker before the agent
/// restarted.
const ADOPTED_HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// How to detect whether a sandbox still exists.
#[derive(Debug, Clone, Copy)]
pub(super) enum Sandbox {
    /// Weft configures the sandbox itself. The sandbox still exists if its namespace still has this
    /// inode. `inode` is 0 if it could not be read.
    Managed { inode: u64 },
    /// The engine manages the namespace, so only the endpoint's bridge port is checked. The engine
    /// must move the port's veth peer into the container within this time.
    ///
    /// `session` is the last of the engine's event streams that can belong to the process that
    /// requested the interface. It is `None` for an interface from before the agent's restart.
    Engine { within: Duration, session: Option<u64> },
}

impl Sandbox {
    pub(super) fn of(far: &ContainerEnd, engine: &Snapshot) -> Self {
        match far {
            ContainerEnd::Placed(sandbox) => Self::Managed { inode: inode(&sandbox.path) },
            ContainerEnd::Handed(HandOver::First) => {
                // An agent that does not follow the engine yet connects after the join.
                let session = engine.session + u64::from(engine.status != Status::Running);
                Self::Engine { within: HANDOVER_TIMEOUT, session: Some(session) }
            }
            ContainerEnd::Handed(HandOver::Adopted) => {
                Self::Engine { within: ADOPTED_HANDOVER_TIMEOUT, session: None }
            }
        }
    }
}

/// How long a container's interface may stay in the host's namespace, waiting for the engine to
/// move it.
#[derive(Debug, Clone, Copy)]
pub(super) enum GracePeriod {
    /// The full timeout.
    Full,
    /// Only as long as Docker typically needs to move an interface. Used when another endpoint is
    /// waiting for the host ports that this endpoint has published.
    Short,
}

impl GracePeriod {
    fn with(self, within: Duration) -> Duration {
        match self {
            Self::Full => within,
            // An interface that was given to Docker before the agent restarted gets no further time
            // to be moved.
            Self::Short if within <= ADOPTED_HANDOVER_TIMEOUT => Duration::ZERO,
            Self::Short => within.min(ADOPTED_HANDOVER_TIMEOUT),
        }
    }
}

impl OverlayTask {
    /// Removes endpoints from sandboxes that no longer exist.
    ///
    /// A sandbox that Weft manages is gone if the endpoint's bridge port is missing, and the
    /// sandbox path is missing or refers to another namespace.
    ///
    /// An engine's sandbox is gone if the bridge port is missing, or if the container's interface
    /// has stayed on the host too long. In the second case, the engine never moved the interface,
    /// or moved it back while no agent ran.
    ///
    /// No request is served between reading `observed` from the kernel and this call, so `observed`
    /// covers every joined endpoint.
    pub(super) async fn leave_vanished(&mut self, observed: &Observed, grace_period: GracePeriod) {
        let ports: SortedSet<_> = observed
            .namespaces
            .values()
            .flat_map(|namespace| namespace.ports.keys().map(String::as_str))
            .collect();
        let handed: SortedSet<_> =
            self.planner.vanished(observed).into_iter().map(|(_, endpoint)| endpoint).collect();
        let engine = self.engine.snapshot();
        let gone: Vec<_> = self
            .joined
            .iter()
            .filter(|(endpoint, joined)| match joined.sandbox {
                Sandbox::Managed { inode: before } => {
                    !ports.contains(names::port(**endpoint).as_str())
                        && (before == 0 || inode(joined.sandbox_key.as_ref()) != before)
                }
                Sandbox::Engine { within, session } => {
                    let waits = observed.handed.contains(&names::handed(**endpoint));
                    let runs = engine.status == Status::Running && Some(engine.session) <= session;
                    let within =
                        grace_period.with(if runs { RUNNING_HANDOVER_TIMEOUT } else { within });
                    handed.contains(*endpoint) || (waits && joined.since.elapsed() >= within)
                }
            })
            .map(|(endpoint, joined)| Vanished {
                network: joined.network,
                endpoint: *endpoint,
                sandbox_key: joined.sandbox_key.clone(),
            })
            .collect();
        for vanished in gone {
            tracing::info!(endpoint = %vanished.endpoint, "sandbox vanished");
            // An engine that disconnects a container moves the interface, and leaves the port.
            if !handed.contains(&vanished.endpoint) {
                self.connected.remove(&vanished.endpoint);
            }
            self.joined.remove(&vanished.endpoint);
            if self.planner.leave(vanished.network, vanished.endpoint).is_ok() {
                let operations = self.take_operations();
                self.apply(operations).await;
            }
            self.unreported.push_back(vanished);
        }
        // Never block on a full channel, because the receiver may be waiting for this task.
        while let Some(vanished) = self.unreported.front() {
            if let Err(mpsc::error::TrySendError::Full(_)) =
                self.vanished.try_send(vanished.clone())
            {
                break;
            }
            self.unreported.pop_front();
        }
    }

    /// Sets down the Docker veths of the containers that Weft has detached from a guarded network,
    /// because they have no identity for its policy. Unlike a filter, that state needs no record to
    /// outlast the agent, and ends with the veth.
    pub(super) async fn close_detached(&mut self) {
        let unrestored = SortedSet::from_iter(self.unrestored.iter().map(|(_, id)| *id));
        let mut detached = Vec::new();
        self.connected.retain(|id, (network, key)| {
            if self.joined.contains_key(id) || unrestored.contains(id) {
                return true;
            }
            if !self.guarded.contains(network) {
                return false;
            }
            let opened = weft_agent_dns::open_namespace(key).transpose();
            opened.map(|sandbox| detached.push((*id, sandbox))).is_some()
        });
        let sandboxes = Vec::from_iter(detached.iter().filter_map(|(_, it)| it.as_ref().ok()));
        let closed = set_engine_links_down(&sandboxes).await;
        for (id, sandbox) in &detached {
            match (sandbox, &closed) {
                (Err(error), _) | (_, Err(error)) => {
                    tracing::warn!(%error, "a detached container can bypass its policy; retrying");
                }
                (Ok(sandbox), Ok(closed)) => {
                    self.connected.remove(id);
                    if closed.contains(&sandbox.inode()) {
                        let subject = format!("the container of endpoint {}", id.short());
                        let text = "was detached under `interfaces: all`, and has no published \
                                    ports or egress until it restarts";
                        self.journal.record(
                            (Severity::Warning, Topic::Repair),
                            None,
                            &subject,
                            text,
                        );
                    }
                }
            }
        }
    }

    /// Call it before an endpoint is recorded as joined.
    pub(super) fn note_multihoming(&mut self, endpoint: EndpointId, sandbox_key: &str) {
        let is_shared = self.joined.values().any(|other| other.sandbox_key == sandbox_key);
        self.multihomed.take_if(|known| is_shared || known.contains(&endpoint));
    }

    /// Updates the gateways if a container on several networks has changed.
    pub(super) async fn update_multihoming(&mut self) {
        let has_left = |endpoint| !self.joined.contains_key(endpoint);
        if self.multihomed.as_ref().is_none_or(|known| known.iter().any(has_left)) {
            self.allow_multihoming().await;
        }
    }

    pub(super) async fn allow_multihoming(&mut self) {
        let sandboxes: BTreeMap<_, _> =
            self.joined.iter().map(|(id, one)| (*id, one.sandbox_key.as_str())).collect();
        let mut endpoints = SortedMap::<&str, Vec<EndpointId>>::new();
        for (id, key) in &sandboxes {
            endpoints.entry(key).or_default().push(*id);
        }
        self.multihomed =
            Some(endpoints.into_values().filter(|all| all.len() > 1).flatten().collect());
        self.executor.allow_multihoming(&self.planner, &sandboxes).await;
    }
}

pub(super) fn inode(path: &std::path::Path) -> u64 {
    std::fs::metadata(path).map_or(0, |metadata| metadata.ino())
}
