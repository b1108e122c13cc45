//! The DNS state that the controller, the Docker plugin, discovery and diagnostics share.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::timeout;
use weft_agent_dns::Report;

use crate::engine_api::Containers;

/// How long an attachment waits for the DNS server. It succeeds without DNS after that.
const READY_TIMEOUT: Duration = Duration::from_secs(5);
/// The same while the DNS server keeps failing, so that attachments stay quick.
const RESTART_TIMEOUT: Duration = Duration::from_secs(1);

/// What is known of names here beside the tables, and who wants to hear of changes.
#[derive(Debug, Default)]
pub(crate) struct DnsState {
    /// Endpoints were joined or have left, or the engine tells of other names.
    pub(crate) moved: Notify,
    /// The tables tell all there is.
    pub(crate) whole: watch::Sender<bool>,
    containers: RwLock<Containers>,
    /// Sandboxes that are served, and those that cannot be, with the reason.
    settled: watch::Sender<Settled>,
    /// Why the last resolver ended, until there is another one.
    ended: Mutex<Option<String>>,
    /// Why services are not reached, by the sandboxes from which they are not.
    unled: Mutex<BTreeMap<String, String>>,
}

/// Why sandboxes are not served, by their paths; nothing for those that are.
pub(crate) type Settled = BTreeMap<String, Option<String>>;

impl DnsState {
    /// Reads what the engine calls its containers; never across an await.
    pub(crate) fn containers(&self) -> RwLockReadGuard<'_, Containers> {
        self.containers.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// The same, to change it.
    pub(crate) fn containers_mut(&self) -> RwLockWriteGuard<'_, Containers> {
        self.containers.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until lookups of a sandbox are answered; not long.
    pub(crate) async fn serves(&self, sandbox: &str) {
        let mut settled = self.settled.subscribe();
        let served = settled.wait_for(|all| all.contains_key(sandbox));
        let limit = if self.ended().is_some() { RESTART_TIMEOUT } else { READY_TIMEOUT };
        if timeout(limit, served).await.is_err() {
            tracing::debug!(sandbox, "its lookups are not answered yet");
        }
    }

    /// Notes what the resolver reports.
    pub(crate) fn note(&self, report: Report) {
        let Report { sandbox, error, services } = report;
        match services {
            Some(reason) => {
                tracing::warn!(sandbox, error = reason, "services are not reached from here");
                self.unled_mut().insert(sandbox.clone(), reason);
            }
            None => drop(self.unled_mut().remove(&sandbox)),
        }
        // It is tried again and again, and is news once.
        if let Some(reason) = &error
            && self.settled.borrow().get(&sandbox) != Some(&error)
        {
            tracing::warn!(sandbox, error = reason, "containers are not found by name here yet");
        }
        self.settled.send_modify(|all| drop(all.insert(sandbox, error)));
    }

    /// Notes that there is a resolver.
    pub(crate) fn begun(&self) {
        *self.ended() = None;
    }

    /// Forgets a sandbox that is served no more.
    pub(crate) fn forget(&self, sandbox: &str) {
        self.settled.send_modify(|all| drop(all.remove(sandbox)));
        self.unled_mut().remove(sandbox);
    }

    /// Notes why the resolver ended: no sandbox is served until there is another one.
    pub(crate) fn lost(&self, reason: String) {
        self.settled.send_modify(Settled::clear);
        *self.ended() = Some(reason);
    }

    /// Tells which sandboxes are served, and why the resolver ended where it did.
    pub(crate) fn state(&self) -> (Settled, Option<String>) {
        (self.settled.borrow().clone(), self.ended().clone())
    }

    /// Tells from which sandboxes services are not reached, and why.
    pub(crate) fn unled(&self) -> BTreeMap<String, String> {
        self.unled_mut().clone()
    }

    fn unled_mut(&self) -> MutexGuard<'_, BTreeMap<String, String>> {
        self.unled.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn ended(&self) -> MutexGuard<'_, Option<String>> {
        self.ended.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
