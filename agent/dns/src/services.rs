//! Maintains the nftables rules that load balance service addresses in one container's network
//! namespace, for networks that the agent's eBPF load balancer does not serve. The rules stay when
//! the resolver exits.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use weft_datapath::firewall::services::Services;
use weft_datapath::kernel::error::NetlinkError;
use weft_datapath::kernel::namespace::Namespace;
use weft_names::FlowBackends;

use super::Shared;
use super::namespaces::{is_host_namespace, open_namespace};

/// How long backend changes are batched.
const BATCH_DELAY: Duration = Duration::from_millis(5);
/// Time allowed for a backend change to reach all containers. Connections that are stuck on a
/// removed backend are redirected after this delay.
const PROPAGATION_DELAY: Duration = Duration::from_millis(200);
/// Interval between checks that the rules still exist, since a container may flush them. Failed
/// updates are retried at the same interval.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The reason to update the rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Trigger {
    /// The backends of an address may have changed.
    BackendsChanged,
    /// Connections may be stuck on a backend that was removed, and need to select a new backend or
    /// to be reset.
    PendingConnections,
    /// The periodic check is due.
    Check,
}

/// Keeps a sandbox's rules in sync with the backends of each virtual address.
pub(super) struct Balancer {
    shared: Arc<Shared>,
    namespace: Arc<Namespace>,
    rules_outdated: watch::Receiver<()>,
    services: Option<Services>,
    used: FlowBackends,
    /// The namespace is known to contain no load balancing rules from an earlier resolver process.
    is_clear: bool,
    /// The error of the last update, if it failed.
    fault: Option<String>,
    check_at: Instant,
    /// The first periodic check after this time also renews the conntrack entries of open TCP
    /// connections, so that they do not expire.
    renew_at: Instant,
}

impl Balancer {
    pub(super) fn new(shared: Arc<Shared>, namespace: Arc<Namespace>) -> Self {
        Self {
            rules_outdated: shared.rules_outdated.subscribe(),
            shared,
            namespace,
            services: None,
            used: FlowBackends::default(),
            is_clear: false,
            fault: None,
            check_at: Instant::now() + CHECK_INTERVAL,
            renew_at: Instant::now(),
        }
    }

    /// Waits for the next trigger. Cancel safe.
    pub(super) async fn next_trigger(&mut self) -> Trigger {
        let waits = self.services.as_ref().is_some_and(|services| {
            services.any_waits() || self.used.are_outdated(&self.shared.read())
        });
        tokio::select! {
            changed = self.rules_outdated.changed() => if changed.is_err() {
                // The sender is gone, so there will be no more changes.
                std::future::pending::<()>().await;
            },
            () = sleep(PROPAGATION_DELAY), if waits => return Trigger::PendingConnections,
            () = sleep_until(self.check_at), if self.services.is_some() || self.fault.is_some() => {
                return Trigger::Check;
            }
        }
        self.rules_outdated.mark_changed();
        // Wait briefly, so that changes that arrive together cause only one update of the rules.
        sleep(BATCH_DELAY).await;
        Trigger::BackendsChanged
    }

    /// Updates or checks the rules, as `trigger` requires. Returns `None` if the error status is
    /// unchanged, `Some(None)` after a recovery, and otherwise the new error.
    pub(super) async fn follow(&mut self, trigger: Trigger) -> Option<Option<String>> {
        let done = match trigger {
            Trigger::BackendsChanged => self.write_rules().await,
            Trigger::PendingConnections => self.end_waiting().await,
            Trigger::Check => self.check().await,
        };
        let fault = done.err().map(|error| error.to_string());
        if fault.is_some() {
            // The error may have left the netlink socket unusable, so open a new socket next time.
            self.services = None;
            self.is_clear = false;
        }
        let has_changed_status = fault != self.fault;
        self.fault.clone_from(&fault);
        has_changed_status.then_some(fault)
    }

    async fn end_waiting(&mut self) -> Result<(), NetlinkError> {
        self.renew_at = Instant::now();
        if let Some(services) = &mut self.services {
            services.end_waiting().await?;
        }
        self.end_connections().await
    }

    /// Ends the flows whose backend is gone.
    async fn end_connections(&mut self) -> Result<(), NetlinkError> {
        let Self { shared, services: Some(services), used, .. } = self else { return Ok(()) };
        if !used.are_outdated(&shared.read()) {
            return Ok(());
        }
        let mut remaining = FlowBackends::after_reading();
        let mut is_gone = |virtual_ip, backend| {
            let Some(network) = used.network_of(virtual_ip) else { return false };
            let is_gone = shared.read().is_gone(network, backend);
            if !is_gone {
                remaining.add_virtual_ips(network, &[virtual_ip]);
                remaining.add_backend(network, &[backend]);
            }
            is_gone
        };
        services.end_connections(&mut is_gone).await?;
        self.used = remaining;
        // This adds the current backends again.
        self.write_rules().await
    }

    async fn check(&mut self) -> Result<(), NetlinkError> {
        self.check_at = Instant::now() + CHECK_INTERVAL;
        if let Some(services) = &mut self.services
            && !services.are_gone().await?
        {
            if self.renew_at <= Instant::now() {
                self.renew_at = Instant::now() + services.renew_connections().await?;
            }
            return Ok(());
        }
        self.services = None;
        self.write_rules().await
    }

    /// Writes the rules for the current backends.
    async fn write_rules(&mut self) -> Result<(), NetlinkError> {
        self.rules_outdated.mark_unchanged();
        let (behind, demoted, is_complete) =
            self.shared.backends(self.namespace.inode(), &mut self.used);
        let services = match &mut self.services {
            Some(services) => services,
            None if self.is_clear && behind.is_empty() => return Ok(()),
            None => {
                let mut services = Services::open(&self.namespace).await?;
                // Keep an earlier resolver's rules until this resolver has received all records.
                let is_installed = services.is_installed().await?;
                self.is_clear = !is_installed;
                let is_kept = is_installed && !is_complete;
                if is_kept || (self.is_clear && behind.is_empty()) {
                    return Ok(());
                }
                self.services.insert(services)
            }
        };
        services.set_demoted(demoted);
        services.serve(&behind).await
    }
}

/// Maximum number of polls for the sandbox's previous task to exit.
const EXIT_POLLS_MAX: usize = 200;
/// Maximum number of attempts to remove a detached namespace's rules.
const CLEAR_ATTEMPTS_MAX: usize = 12;

/// Removes the rules from a detached namespace, if it still exists and no other sandbox uses it.
pub(super) async fn clear(shared: Arc<Shared>, path: String) {
    for _ in 0..CLEAR_ATTEMPTS_MAX {
        if try_clear(&shared, &path).await.is_ok() {
            return;
        }
        sleep(CHECK_INTERVAL).await;
    }
}

async fn try_clear(shared: &Shared, path: &str) -> Result<(), NetlinkError> {
    let Some(namespace) = open_namespace(path)?.filter(|one| !is_host_namespace(one)) else {
        return Ok(());
    };
    // Wait for the detached sandbox's task to exit. If the namespace is still served after the
    // wait, another sandbox uses it, so keep the rules.
    let mut polls = 0;
    while shared.places().contains_key(&namespace.inode()) {
        polls += 1;
        if polls > EXIT_POLLS_MAX {
            return Ok(());
        }
        sleep(BATCH_DELAY).await;
    }
    Services::open(&namespace).await?.remove().await
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn cancelled_wait_does_not_lose_a_change() {
        let shared = Arc::new(Shared::default());
        let namespace = Arc::new(Namespace::current().unwrap());
        let mut balancer = Balancer::new(shared.clone(), namespace);
        shared.rules_outdated.send_replace(());
        assert_eq!(balancer.next_trigger().now_or_never(), None, "changes are batched");
        assert!(balancer.rules_outdated.has_changed().unwrap());
    }
}
