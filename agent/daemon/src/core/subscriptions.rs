//! Delivers the entries of replicated tables to the drivers that subscribed to them.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use weft_api::NetworkId;
use weft_api::driver::{Driver, EventType};
use weft_collections::SortedMap;
use weft_networkdb::Entry;
use weft_node::State;
use weft_planner::PEER_TABLE;

use crate::control::Answer;
use crate::core::CoreHandle;
use crate::core::queries::Entries;
use crate::runtime::locks::locked;

/// The tables that drivers subscribe to, and the keys that each driver has received.
pub(crate) struct Subscriptions {
    core: CoreHandle,
    all: Mutex<SortedMap<(NetworkId, String), Subscription>>,
    /// Held while a replay or a single event is delivered to a driver. Otherwise a replay could
    /// overwrite a newer event with older data.
    delivery: tokio::sync::Mutex<()>,
}

struct Subscription {
    driver: Arc<dyn Driver>,
    keys: BTreeSet<String>,
}

impl std::fmt::Debug for Subscriptions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Subscriptions")
    }
}

impl Subscriptions {
    pub(crate) fn new(core: CoreHandle) -> Self {
        Self { core, all: Mutex::default(), delivery: tokio::sync::Mutex::default() }
    }

    /// Lists the tables of a network that a driver registered.
    pub(crate) fn tables(&self, network: NetworkId) -> Vec<String> {
        let all = locked(&self.all);
        all.keys().filter(|(id, _)| *id == network).map(|(_, table)| table.clone()).collect()
    }

    pub(crate) fn remove(&self, network: NetworkId) {
        locked(&self.all).retain(|(id, _), _| *id != network);
    }

    pub(crate) fn clear(&self) {
        locked(&self.all).clear();
    }

    /// Subscribes a driver to a table. The driver receives the existing entries, then each change.
    pub(crate) async fn subscribe(
        &self,
        network: NetworkId,
        table: &str,
        driver: Arc<dyn Driver>,
    ) -> Answer<()> {
        let subscription = Subscription { driver, keys: BTreeSet::new() };
        locked(&self.all).insert((network, table.to_owned()), subscription);
        self.replay(network, table).await
    }

    /// Resynchronises all drivers, after events were dropped.
    pub(crate) async fn replay_all(&self) {
        let tables: Vec<_> = locked(&self.all).keys().cloned().collect();
        for (network, table) in tables {
            if let Err(error) = self.replay(network, &table).await {
                tracing::warn!(%network, table, %error, "cannot replay table");
            }
        }
    }

    /// Resynchronises the driver that subscribed to a table: sends the driver all current entries,
    /// and a deletion for each entry that the driver received earlier but that no longer exists.
    ///
    /// Events that are still queued may deliver older values afterwards. Those events arrive in
    /// order, so the driver ends up with the newest value.
    async fn replay(&self, network: NetworkId, table: &str) -> Answer<()> {
        let _delivery = self.delivery.lock().await;
        let mut entries = self.core.table(network, table, Entries::OfDriver).await?;
        let state = self.core.state().await?;
        entries.retain(|entry| !is_local_peer_record(&state, entry));
        let current: BTreeSet<String> = entries.iter().map(|entry| entry.key.to_string()).collect();
        let gone: Vec<String> = locked(&self.all)
            .get(&(network, table.to_owned()))
            .map(|subscription| subscription.keys.difference(&current).cloned().collect())
            .unwrap_or_default();
        for key in gone {
            self.deliver(EventType::Delete, network, table, &key, &[]).await;
        }
        for entry in entries {
            self.deliver(EventType::Create, network, table, &entry.key, &entry.value).await;
        }
        Ok(())
    }

    pub(crate) async fn notify(
        &self,
        event: EventType,
        network: NetworkId,
        table: &str,
        key: &str,
        value: &[u8],
    ) {
        let _delivery = self.delivery.lock().await;
        self.deliver(event, network, table, key, value).await;
    }

    /// Sends one table change to the driver that subscribed to the table, and records which keys
    /// that driver has. The caller holds the `delivery` lock.
    async fn deliver(
        &self,
        event: EventType,
        network: NetworkId,
        table: &str,
        key: &str,
        value: &[u8],
    ) {
        let driver = {
            let mut all = locked(&self.all);
            let Some(subscription) = all.get_mut(&(network, table.to_owned())) else { return };
            match event {
                EventType::Create | EventType::Update => subscription.keys.insert(key.to_owned()),
                EventType::Delete => subscription.keys.remove(key),
            };
            subscription.driver.clone()
        };
        driver.event_notify(event, network, table, key, value).await;
    }
}

/// Returns whether a peer table entry describes a local endpoint. After this host's address
/// changes, the entry has the old address until the endpoint is restored. The overlay driver would
/// treat the endpoint as remote and send local traffic to the old address.
fn is_local_peer_record(state: &State, entry: &Entry) -> bool {
    &*entry.table == PEER_TABLE
        && entry.key.parse().is_ok_and(|id| state.endpoints().get(id).is_some())
}
