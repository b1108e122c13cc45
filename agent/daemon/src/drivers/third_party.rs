//! Networks, endpoints, pools and addresses that third-party plugins provide.
//!
//! Each resource is in the durable [`Ledger`] before the next plugin call, and stays there until
//! the plugin has confirmed its release. Releases are retried while a plugin is unreachable.
//!
//! A task must take any [`ResourceLocks`](crate::runtime::locks::ResourceLocks) before this
//! component's locks.
//!
//! IPAM plugins that set `RequiresRequestReplay` keep their state in memory and may have lost it.
//! Earlier requests are replayed to them on their first use after the agent starts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};

use tokio::sync::Notify;
use weft_api::control::AgentError;
use weft_api::discovery::{Discovery, NodeDiscoveryData};
use weft_api::driver::{Driver, NetworkRegistration};
use weft_api::error::Error;
use weft_api::ipam::{GATEWAY, Ipam, IpamError, PoolRequest, REQUEST_ADDRESS_TYPE};
use weft_api::{Definition, EndpointId, Kind, Mac, NetworkId};
use weft_collections::SortedMap;
use weft_networkdb::MemberState;

use super::ipam_driver::{self, MAC_ADDRESS};
use super::registry::{IpamDriver, NetworkDriver, Registry};
use crate::control::Answer;
use crate::core::CoreHandle;
use crate::runtime::errors::{driver_error, kind_of};
use crate::runtime::locks::{KeyedLocks, LockGuard, locked};
use crate::runtime::supervisor::RequestTasks;
use ledger::{HeldAddress, HeldPool, Key, Ledger, PluginNetwork, Record};
use pools::IpamSettings;
use sandbox::plugin_options;

mod ledger;
mod pools;
mod release;
mod sandbox;

pub(crate) use pools::{AllocationError, CHOICE};

/// A resource that can be locked. A task must take locks in the order of these variants.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LockKey {
    /// One resource of a plugin.
    Resource(Key),
    /// An IPAM plugin whose earlier requests are being replayed.
    Replay(String),
}

/// The requests to replay for one network.
struct Replay {
    definition: Definition,
    pools: Vec<HeldPool>,
    endpoints: Vec<(EndpointId, Option<Mac>, Vec<HeldAddress>)>,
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
        let records = self.core.records(&[]).await?;
        self.ledger().restore(&records).map_err(|error| {
            AgentError::internal(format!("cannot decode a stored plugin resource: {error}"))
        })?;
        let plugins = self.core.read(|state| {
            let ipams = state.definitions().map(|definition| definition.ipam.clone());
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
        locked(&self.ledger)
    }

    fn pending_replays(&self) -> MutexGuard<'_, BTreeSet<String>> {
        locked(&self.pending_replays)
    }

    async fn store(&self, record: Record) -> Answer<()> {
        let write = record.to_write();
        self.ledger().put(record);
        self.core.persist([write]).await
    }

    async fn remove(&self, key: Key) {
        self.ledger().remove(key);
        if self.core.persist([key.removal()]).await.is_err() {
            tracing::debug!(
                "the agent is stopping; it releases the plugin's resource again at the next start"
            );
        }
    }

    async fn lock(&self, key: Key) -> LockGuard<LockKey> {
        self.locks.lock(LockKey::Resource(key)).await
    }

    fn lookup_error(&self, error: &Error) -> AgentError {
        let control = AgentError::new(kind_of(error.kind), error.to_string());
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

    /// Creates a network in its plugin, unless it exists there. Returns the tables that the plugin
    /// subscribes to.
    pub(crate) async fn create_network(&self, definition: &Definition) -> Answer<Vec<String>> {
        let (id, name) = (definition.id, definition.driver.clone());
        let _lock = self.lock(Key::Network(id)).await;
        if self.has_network(id) {
            return Ok(Vec::new());
        }
        let found = self.network_driver(&definition.driver).await?;
        let driver = found.driver;
        let record = |made| Record::Network(PluginNetwork { id, driver: name.clone(), made });
        self.store(record(false)).await?;
        let mut registration = NetworkRegistration::new(found.capability.data_scope);
        let (options, v4, v6) = plugin_options(definition);
        let created = driver.create_network(id, &options, &mut registration, &v4, &v6).await;
        if let Err(error) = created {
            // The plugin may have created the network anyway, so schedule its deletion.
            self.wake();
            return Err(driver_error(error));
        }
        self.store(record(true)).await?;
        self.announce_nodes(driver).await?;
        Ok(registration.tables().keys().cloned().collect())
    }

    /// Sends a driver the current nodes. The dispatcher sends those that join later.
    async fn announce_nodes(&self, driver: Arc<dyn Driver>) -> Answer<()> {
        let nodes: Vec<NodeDiscoveryData> = self
            .core
            .read(|state| {
                let own = state.id();
                state
                    .members()
                    .filter(|member| member.state == MemberState::Alive)
                    .map(|member| NodeDiscoveryData {
                        address: member.addr.ip().to_string(),
                        bind_address: member.addr.ip().to_string(),
                        is_self: member.id == own,
                    })
                    .collect()
            })
            .await?;
        // Send the nodes in the background, so that a slow plugin does not delay the creation of
        // its first endpoint.
        self.tasks.spawn(async move {
            for node in nodes {
                if let Err(error) = driver.discover_new(&Discovery::Node(node)).await {
                    tracing::debug!(driver = driver.network_type(), %error, "discovery refused");
                    return;
                }
            }
        });
        Ok(())
    }

    /// Returns an IPAM driver, after replaying the previous run's requests if necessary.
    async fn replayed_ipam(&self, name: &str) -> Result<IpamDriver, Error> {
        let found = self.registry.ipam(name).await?;
        if !self.pending_replays().contains(name) {
            return Ok(found);
        }
        let _lock = self.locks.lock(LockKey::Replay(name.to_owned())).await;
        if self.pending_replays().contains(name) {
            if found.capability.requires_request_replay {
                self.repeat_requests(name, &*found.driver).await?;
            }
            self.pending_replays().remove(name);
        }
        Ok(found)
    }

    /// Repeats the earlier pool and address requests to each IPAM plugin that requires this after
    /// an agent restart. For an unreachable plugin, this happens on its next use instead.
    async fn replay_to_plugins(&self) {
        let pending = self.pending_replays().clone();
        for name in pending {
            if let Err(error) = self.replayed_ipam(&name).await {
                tracing::warn!(
                    plugin = name,
                    %error,
                    "cannot repeat earlier requests to the IPAM plugin; will retry on its next use"
                );
            }
        }
    }

    /// Repeats the previous run's pool and address requests to an IPAM plugin. Fails if the plugin
    /// is unreachable. Refusals are ignored, because the plugin may still have the allocations.
    async fn repeat_requests(&self, name: &str, ipam: &dyn Ipam) -> Result<(), Error> {
        for Replay { definition, pools, endpoints } in self.replays_of(name).await? {
            let choice = IpamSettings::of(&definition);
            let gateways: BTreeSet<IpAddr> =
                definition.subnets.iter().filter_map(|subnet| subnet.gateway).collect();
            for pool in &pools {
                let subnet = definition.subnets.iter().find(|subnet| subnet.pool == pool.pool);
                let request = choice.request(Some(pool.pool), subnet.and_then(|it| it.range));
                replay_pool(ipam, request, &pool.id).await?;
                for address in &pool.addresses {
                    let kind = [(REQUEST_ADDRESS_TYPE.to_owned(), GATEWAY.to_owned())];
                    let is_gateway = gateways.contains(address);
                    let options = BTreeMap::from_iter(kind.into_iter().filter(|_| is_gateway));
                    let replayed = ipam.request_address(&pool.id, Some(*address), &options).await;
                    replayed.map(drop).or_else(|error| refused(error, &pool.id))?;
                }
            }
            for (id, mac, held) in endpoints {
                let mac = mac.map(|mac| (MAC_ADDRESS.to_owned(), mac.to_string()));
                let options: BTreeMap<_, _> = mac.into_iter().collect();
                for one in held.iter().filter(|one| self.holds(id, one)) {
                    let replayed = ipam.request_address(&one.pool_id, Some(one.address), &options);
                    replayed.await.map(drop).or_else(|error| refused(error, &one.pool_id))?;
                    // If the endpoint was deleted while its address was being requested again, the
                    // plugin may now have an allocation that nothing uses. Release the address once
                    // more.
                    if !self.holds(id, one) {
                        drop(ipam.release_address(&one.pool_id, one.address).await);
                    }
                }
            }
        }
        Ok(())
    }

    /// Collects the requests to repeat to a restarted IPAM plugin: the pools of the networks that
    /// use the plugin, and the addresses of those networks' local endpoints.
    async fn replays_of(&self, name: &str) -> Result<Vec<Replay>, Error> {
        let ipam = name.to_owned();
        let definitions = self.core.read(move |state| {
            let of = |definition: &&Definition| definition.ipam == ipam;
            state.definitions().filter(of).cloned().collect::<Vec<_>>()
        });
        let definitions = definitions.await.map_err(|error| Error::unavailable(error.message))?;
        let macs = self
            .core
            .read_endpoints(|all| all.all().map(|e| (e.id, e.mac)).collect::<SortedMap<_, _>>());
        let macs = macs.await.map_err(|error| Error::unavailable(error.message))?;
        let ledger = self.ledger();
        let replay_of = |definition: Definition| {
            let mut pools = IpamSettings::of(&definition).pools;
            if pools.is_empty() {
                pools = ledger.pools(definition.id).map(|record| record.pools).unwrap_or_default();
            }
            let endpoints = ledger.endpoints().filter(|endpoint| endpoint.network == definition.id);
            let mac = |id: EndpointId| macs.get(&id).copied().flatten();
            let endpoints = endpoints.map(|it| (it.id, mac(it.id), it.held.clone())).collect();
            Replay { definition, pools, endpoints }
        };
        Ok(definitions.into_iter().map(replay_of).collect())
    }
}

async fn replay_pool(ipam: &dyn Ipam, request: PoolRequest, id: &str) -> Result<(), Error> {
    let pool = request.pool;
    match ipam.request_pool(request).await {
        Ok(answer) if answer.pool_id == id => Ok(()),
        Ok(answer) => {
            let other = answer.pool_id;
            let pool = pool.map(|pool| pool.to_string());
            tracing::warn!(pool, id, other, "IPAM plugin returned a different pool than before");
            drop(ipam.release_pool(&other).await);
            Ok(())
        }
        Err(error) => refused(error, id),
    }
}

fn refused(error: IpamError, pool_id: &str) -> Result<(), Error> {
    if error.kind() == Kind::Unavailable {
        return Err(Error::unavailable(error));
    }
    tracing::debug!(%error, pool_id, "replayed request was refused");
    Ok(())
}
