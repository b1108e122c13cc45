//! Repairs differences (drift) between the kernel's state and the desired state, including the
//! policy filters on Docker's veths.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use weft_agent_client::views::{Severity, Topic};
use weft_api::{EndpointId, Mac};
use weft_datapath::filters::{EngineSandboxes, Trigger};
use weft_datapath::kernel::connection::response_count;
use weft_datapath::kernel::namespace::is_pinned;
use weft_datapath::watch::{Changes, Notification};
use weft_planner::op::KernelOp;
use weft_planner::{Drift, Kind, SyncState, names, wireguard};

use super::schedule::Scan;
use super::{GracePeriod, OverlayTask, Sandbox, inode};
use crate::drivers::overlay_driver::status::kind_names;

/// A closed veth opens again after this time, if the engine never deletes the endpoint.
const CLOSED_MAX: Duration = Duration::from_secs(10);

/// Minimum interval between journal events for repairs of one kind.
const REPAIRS_NOTED_EVERY: Duration = Duration::from_secs(600);
/// The delay before a scan after a rule or route changed, so that all notifications of that change
/// arrive first.
const RULE_DELAY: Duration = Duration::from_millis(20);
/// The delay before a scan after a link changed. It is longer because programs change a link in
/// several steps: they set it down, modify it, and set it up.
const LINK_DELAY: Duration = Duration::from_millis(300);
/// The name prefixes of an endpoint's interfaces: its bridge port (`names::port`), and the `ifb`
/// device that limits its bandwidth (`names::shaper`).
const ENDPOINT_LINKS: [&str; 2] = ["wp", "wi"];
/// How long a peer's tables may take to sync after the peer becomes reachable again.
const SYNC_DELAY: Duration = Duration::from_secs(10);

/// A container that has left its network, and is about to lose its veth on `docker_gwbridge`.
#[derive(Debug)]
pub(crate) struct Departure {
    pub(crate) mac: Mac,
    pub(crate) sandbox_key: String,
    pub(crate) since: Instant,
}

impl OverlayTask {
    /// Returns how soon to scan for drift after a kernel notification. Returns `None` for a link of
    /// a container that was detached or has exited, because there is nothing to repair.
    pub(super) fn repair_delay(&self, notification: &Notification) -> Option<Duration> {
        let Some(link) = &notification.link else { return Some(RULE_DELAY) };
        if !ENDPOINT_LINKS.iter().any(|prefix| link.starts_with(prefix)) {
            return Some(LINK_DELAY);
        }
        // Both names continue with the first digits of the endpoint's id.
        let first: EndpointId = format!("{:0<32}", &link[2..]).parse().ok()?;
        let (id, joined) = self.joined.range(first..).next()?;
        if names::port(*id) != *link && names::shaper(*id) != *link {
            return None;
        }
        let exists = match joined.sandbox {
            Sandbox::Managed { inode: before } => inode(joined.sandbox_key.as_ref()) == before,
            Sandbox::Engine { .. } => true,
        };
        exists.then_some(LINK_DELAY)
    }

    /// Compares the kernel's state with the desired state, and repairs the differences.
    pub(super) async fn reconcile(&mut self) -> Scan {
        let (start, responses) = (Instant::now(), response_count());
        let observed = match self.executor.observe().await {
            Ok(observed) => observed,
            Err(error) => {
                tracing::warn!(%error, "cannot read kernel state");
                return Scan { took: start.elapsed(), networks: 0, failed: true };
            }
        };
        let took = start.elapsed();
        self.leave_vanished(&observed, GracePeriod::Full).await;
        let unreachable = self.unreachable.all();
        if self.sync_state == SyncState::Complete {
            self.planner.note_synced(&observed, &unreachable);
        }
        let compared = self.planner.without_unrestored(&observed, &self.unrestored);
        let repair = self.planner.reconcile_without(&compared, self.sync_state, &unreachable);
        for (kind, drift) in repair.drift.iter().filter(|(kind, _)| **kind != Kind::Wireguard) {
            self.note_repair(*kind, *drift);
        }
        let had_failed = self.executor.wireguard_failure().is_some();
        let mut operations = self.executor.restore_rules(&observed, repair.ops).await;
        // A scan omits a lost or broken device, whose namespace and process would then remain.
        if observed.wireguard.is_none()
            && !self.planner.needs_wireguard()
            && is_pinned(self.executor.pin_path(wireguard::NAMESPACE))
        {
            operations.push(KernelOp::RemoveWireguard);
        }
        let failures = self.apply(operations).await;
        // No other program has changed a device that this host cannot set up.
        let is_retry = had_failed || failures.iter().any(|(_, error)| error.lacks_wireguard());
        if let Some(drift) = repair.drift.get(&Kind::Wireguard).filter(|_| !is_retry) {
            self.note_repair(Kind::Wireguard, *drift);
        }
        self.allow_multihoming().await;
        self.executor.sync_access(&self.planner, true).await;
        self.filter_engine_links(Trigger::Scan).await;
        self.note_conflicts();
        tracing::debug!(netlink_messages = response_count() - responses, "scan complete");
        Scan { took, networks: observed.namespaces.len() as u32, failed: !failures.is_empty() }
    }

    fn note_repair(&mut self, kind: Kind, drift: Drift) {
        let ((kind, objects), Drift { missing, wrong, stray }) = (kind_names(kind), drift);
        tracing::warn!(kind, missing, wrong, stray, "drift repaired");
        // Rate-limit the journal events, because another program may make the same change
        // repeatedly.
        let noted = self.repairs_noted.get(kind);
        if noted.is_none_or(|noted| noted.elapsed() >= REPAIRS_NOTED_EVERY) {
            let text = format!("were repaired: {missing} missing, {wrong} wrong, {stray} orphaned");
            let severity = if missing + wrong > 0 { Severity::Warning } else { Severity::Info };
            self.journal.record((severity, Topic::Repair), None, objects, &text);
            self.repairs_noted.insert(kind, Instant::now());
        }
        if drift.missing > 0 || drift.wrong > 0 {
            self.status.repaired_at = Some(Instant::now());
        }
        let parts = [("missing", drift.missing), ("wrong", drift.wrong), ("stray", drift.stray)];
        for (part, count) in parts.into_iter().filter(|(_, count)| *count > 0) {
            *self.status.repairs.entry(format!("{kind}_{part}")).or_default() += count;
        }
    }

    pub(super) async fn filter_engine_links(&mut self, trigger: Trigger) {
        if self.restoring.is_some() {
            return;
        }
        let joined = self.joined.iter().filter(|it| matches!(it.1.sandbox, Sandbox::Engine { .. }));
        let endpoints = joined.map(|(id, it)| (it.network, *id, it.sandbox_key.as_str())).collect();
        self.departures.retain(|_, it| it.since.elapsed() < CLOSED_MAX);
        let closed = self.departures.values().map(|it| (it.mac, it.sandbox_key.as_str())).collect();
        let sandboxes = EngineSandboxes { endpoints, closed, open: weft_agent_dns::open_namespace };
        self.executor.sync_engine_links(&sandboxes, trigger).await;
        if !self.executor.filters().follows_engine_links() {
            self.link_events = None;
        } else if self.link_events.is_none() {
            // If the subscription fails, the periodic scan finds new veths.
            self.link_events = Changes::of_links().ok();
            self.executor.sync_engine_links(&sandboxes, Trigger::LinkEvent).await;
        }
    }
}

/// The hosts whose agents do not respond. This node may lack the records of their containers.
#[derive(Debug, Default)]
pub(in super::super) struct UnreachableHosts {
    current: BTreeSet<IpAddr>,
    returned: Vec<(IpAddr, Instant)>,
}

impl UnreachableHosts {
    /// Replaces the set of unreachable hosts. A host that leaves the set has recovered if it is in
    /// `alive`; otherwise it was removed from the cluster.
    pub(in super::super) fn set(
        &mut self,
        unreachable: BTreeSet<IpAddr>,
        alive: &BTreeSet<IpAddr>,
    ) {
        self.returned.retain(|(_, at)| at.elapsed() < SYNC_DELAY);
        self.returned.extend(self.current.intersection(alive).map(|host| (*host, Instant::now())));
        self.current = &unreachable - alive;
    }

    pub(super) fn all(&self) -> BTreeSet<IpAddr> {
        let returned = self.returned.iter().filter(|(_, at)| at.elapsed() < SYNC_DELAY);
        returned.map(|(host, _)| host).chain(&self.current).copied().collect()
    }
}

/// Waits for a change of the host's links, or forever without a subscription.
pub(super) async fn link_event(changes: &mut Option<Changes>) {
    match changes {
        Some(changes) => changes.next().await,
        None => std::future::pending().await,
    }
}
