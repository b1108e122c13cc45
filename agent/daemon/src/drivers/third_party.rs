//! Networks, endpoints, pools and addresses that third-party plugins provide.
//!
//! Each resource is in the durable [`Ledger`] before the next plugin call, and stays there until
//! the plugin has confirmed its release. Releases are retried while a plugin is unreachable.
//!
//! A task must take any [`ResourceLocks`](crate::runtime::locks::ResourceLocks) before this component's
//! locks.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;
use weft_api::control::ControlError;
use weft_api::error::Error;
use weft_api::{EndpointId, Kind, NetworkId, Space};

use crate::control::Answer;
use crate::core::CoreHandle;
use crate::drivers::ipam_driver;
use crate::drivers::registry::{IpamDriver, NetworkDriver, Registry};
use crate::runtime::errors::kind_of;
use crate::runtime::locks::{KeyedLocks, LockGuard};
use crate::runtime::supervisor::RequestTasks;

mod ledger;
mod networks;
mod pools;
mod release;
mod replay;
mod sandbox;

use ledger::{HeldAddress, Key, Ledger, Record};
pub(crate) use pools::{AllocationError, CHOICE};

/// A resource that can be locked. A task must take locks in the order of these variants.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LockKey {
    /// One resource of a plugin.
    Resource(Key),
    /// An IPAM plugin whose earlier requests are being replayed.
    Replay(String),
}

/// The resources that this node holds in third-party plugins.
#[derive(Debug)]
pub(crate) struct ThirdParty {
    core: CoreHandle,
    registry: Arc<Registry>,
    tasks: RequestTasks,
    locks: KeyedLocks<LockKey>,
    ledger: Mutex<Ledger>,
    /// Notified when a resource may have become unused.
    release_due: Notify,
    /// IPAM plugins that the previous run used, and that this run has not called yet.
    pending_replays: Mutex<BTreeSet<String>>,
}

impl ThirdParty {
    pub(crate) fn new(core: CoreHandle, registry: Arc<Registry>, tasks: RequestTasks) -> Self {
        Self {
            core,
            registry,
            tasks,
            locks: KeyedLocks::default(),
            ledger: Mutex::default(),
            release_due: Notify::new(),
            pending_replays: Mutex::default(),
        }
    }

    /// Loads the ledger of the previous run. Fails with `Unavailable` outside a cluster.
    pub(crate) async fn restore(&self) -> Answer<()> {
        let records = self.core.with_core(|core, _| core.load(Space::Controller)).await?;
        let records = records.map_err(|error| ControlError::internal(error.to_string()))?;
        self.ledger().restore(&records).map_err(|error| {
            ControlError::internal(format!("cannot decode a stored plugin resource: {error}"))
        })?;
        let plugins = self.core.with_node(|node, _| {
            let ipams = node.db().definitions().map(|definition| definition.ipam.clone());
            ipams.filter(|ipam| ipam != ipam_driver::NAME).collect()
        });
        let plugins = plugins.await?;
        *self.pending_replays() = plugins;
        Ok(())
    }

    /// Returns a network driver, built-in or third-party.
    pub(crate) async fn network_driver(&self, name: &str) -> Answer<NetworkDriver> {
        self.registry.network(name).await.map_err(|error| self.lookup_error(&error))
    }

    /// Returns an IPAM driver, built-in or third-party, after replaying earlier requests to it.
    pub(crate) async fn ipam_driver(&self, name: &str) -> Answer<IpamDriver> {
        self.replayed_ipam(name).await.map_err(|error| self.lookup_error(&error))
    }

    /// Schedules a search for unused resources.
    pub(crate) fn wake(&self) {
        self.release_due.notify_one();
    }

    /// Whether a third-party driver serves the endpoint.
    pub(crate) fn drives(&self, id: EndpointId) -> bool {
        self.ledger().endpoint(id).is_some_and(|endpoint| endpoint.driver.is_some())
    }

    /// Whether the network may exist in a third-party driver on this node.
    pub(crate) fn may_have_network(&self, id: NetworkId) -> bool {
        self.ledger().network(id).is_some()
    }

    /// Whether a third-party driver has confirmed the network's creation.
    fn has_network(&self, id: NetworkId) -> bool {
        self.ledger().network(id).is_some_and(|network| network.made)
    }

    fn holds(&self, id: EndpointId, held: &HeldAddress) -> bool {
        self.ledger().endpoint(id).is_some_and(|endpoint| endpoint.held.contains(held))
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn pending_replays(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.pending_replays.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn store(&self, record: Record) -> Answer<()> {
        let write = record.to_write();
        self.ledger().put(record);
        self.core.with_core(move |core, _| core.persist([write])).await
    }

    async fn remove(&self, key: Key) {
        self.ledger().remove(key);
        if self.core.call(move |core, _| core.persist([key.removal()])).await.is_err() {
            tracing::debug!(
                "the agent is stopping; it releases the plugin's resource again at the next start"
            );
        }
    }

    async fn lock(&self, key: Key) -> LockGuard<LockKey> {
        self.locks.lock(LockKey::Resource(key)).await
    }

    fn lookup_error(&self, error: &Error) -> ControlError {
        let control = ControlError::new(kind_of(error.kind), error.to_string());
        match error.kind {
            Kind::NotFound => control.with_hint(format!(
                "available drivers: {}; plugin discovery runs again on each call",
                [self.registry.network_types(), self.registry.ipam_names()].concat().join(", ")
            )),
            Kind::Unavailable | Kind::Forbidden => {
                control.with_hint("check that the plugin is running, and read its log")
            }
            Kind::InvalidParameter | Kind::NotImplemented | Kind::Internal => control,
        }
    }
}
