//! Pool requests: finds the subnet of an existing network, or reserves a pool for a new one.

use std::sync::Arc;

use ipnetwork::IpNetwork;
use weft_agent_client::docker_networks::is_provisioned;
use weft_agent_client::network_options::validate_subnet;
use weft_agent_diagnostics::doctor::overlap;
use weft_api::Definition;
use weft_api::control::{AgentError, NetworkCreate, SubnetRequest};
use weft_api::driver::Scope;
use weft_ipam::BlockWant;
use weft_node::swarm::swarm_network_id;

use super::State;
use super::deletions::Deletions;
use super::network_match::{DOCKER, MADE_BY, is_created_by_docker};
use super::records::{Origin, Reservation, RetryPolicy};
use super::transient::concurrent_change;
use crate::control::Answer;
use crate::core::CoreHandle;
use crate::core::definitions::Definitions;
use crate::drivers::overlay_driver::options::VXLAN_IDS;
use crate::endpoints::docker::{Holds, only_built_in};
use crate::host::{HostRouting, host_routes};
use crate::networks::Networks;
use crate::networks::addresses::Addresses;
use crate::runtime::clock::now_s;

/// Attempts to resolve a network that other nodes create or delete concurrently.
const ATTEMPTS: u32 = 5;

/// Maximum time between the pool requests of one `docker network create`, in seconds.
const COMMAND_S_MAX: u64 = 10;

/// The delay after a failed release, in seconds.
const RETRY_S: u64 = 30;

/// A pool request.
#[derive(Debug, Clone)]
pub(super) struct PoolSpec {
    /// The name of the cluster network.
    pub(super) network: Option<String>,
    pub(super) pool: Option<IpNetwork>,
    pub(super) v6: bool,
    /// Whether the request comes from a Swarm leader.
    pub(super) swarm: bool,
    /// The scope of the driver that received the request.
    pub(super) scope: Scope,
}

/// The pools that engines have requested for networks that they have not created yet.
#[derive(Debug)]
pub(super) struct Pools {
    pub(super) core: CoreHandle,
    pub(super) definitions: Arc<Definitions>,
    pub(super) addresses: Arc<Addresses>,
    pub(super) routing: Arc<HostRouting>,
    pub(super) networks: Arc<Networks>,
    pub(super) holds: Arc<Holds>,
    pub(super) deletions: Arc<Deletions>,
    pub(super) state: Arc<State>,
    /// How long a pool or address may stay reserved without a network or endpoint, in seconds. An
    /// engine needs far less time to use a reservation, so an older one belongs to an aborted call.
    pub(super) unused_s_max: u64,
}

impl Pools {
    /// Finds or reserves a pool. The caller holds the `pools` lock.
    pub(super) async fn take_pool(&self, wanted: &PoolSpec) -> Answer<IpNetwork> {
        if let Some(pool) = wanted.pool {
            validate_subnet(&SubnetRequest::of(pool))?;
        }
        // Publish this host's routes first. Automatically chosen subnets avoid the published routes
        // of all hosts, and this host's routes may have just changed.
        self.routing.publish().await;
        let (pool, origin) = match (&wanted.network, wanted.pool) {
            (Some(name), _) => {
                (self.pool_of_named(name, wanted).await?, Origin::Named(name.clone()))
            }
            (None, Some(pool)) => (pool, self.origin_of(pool).await?),
            (None, None) => (self.default_pool(wanted.v6).await?, Origin::Default),
        };
        let known = self.state.records().reservation(pool).is_some_and(|known| {
            // A Swarm leader's reservation takes precedence over that of its own engine.
            (known.swarm && !wanted.swarm && wanted.scope == Scope::Global)
                || (known.swarm == wanted.swarm && known.origin == origin)
        });
        if !known {
            let since_s = now_s();
            let gateway = None;
            let swarm = wanted.swarm;
            self.persist_reservation(Reservation { pool, origin, gateway, since_s, swarm }).await?;
        }
        Ok(pool)
    }

    pub(super) async fn persist_reservation(&self, reservation: Reservation) -> Answer<()> {
        let write = self.state.records().reserve(reservation);
        self.core.persist([write]).await?;
        self.state.cluster_gc.notify_one();
        Ok(())
    }

    /// Removes a reservation, because its network was created or abandoned.
    pub(super) async fn end_reservation(&self, pool: IpNetwork) -> Answer<Option<Reservation>> {
        let Some((reservation, write)) = self.state.records().unreserve(pool) else {
            return Ok(None);
        };
        self.core.persist([write]).await?;
        Ok(Some(reservation))
    }

    /// Releases a pool whose network was not created, and the resources allocated for it.
    pub(super) async fn abandon_pool(&self, pool: IpNetwork) -> Answer<()> {
        let Some(reservation) = self.end_reservation(pool).await? else { return Ok(()) };
        match reservation.origin {
            Origin::Default => {
                if self.definitions.with_subnet(pool).await?.is_none() {
                    self.addresses.return_pool(pool).await?;
                }
            }
            Origin::Named(name) => {
                if let Some(definition) = self.definitions.named(&name).await?
                    && is_created_by_docker(&definition)
                    && !is_provisioned(&definition.options)
                    // Never delete a Swarm network just because its creation failed on one node.
                    && swarm_network_id(&definition).is_none()
                    && !self.holds.is_held(definition.id).await?
                {
                    self.deletions.retire(definition.id, RetryPolicy::Briefly).await?;
                }
            }
            Origin::Found(_) | Origin::Asked => {}
        }
        Ok(())
    }

    /// Returns a subnet of the named network, creating the network if needed.
    async fn pool_of_named(&self, name: &str, wanted: &PoolSpec) -> Answer<IpNetwork> {
        for _ in 0..ATTEMPTS {
            let definition = match self.definitions.named(name).await? {
                Some(definition) => definition,
                None => {
                    let request = self.first_request(name, wanted).await?;
                    match self.networks.get_or_create(request).await {
                        Ok(definition) => definition,
                        // Another engine created the network first, with different settings. The
                        // next attempt looks up that network.
                        Err(error) if error.kind() == crate::control::ErrorKind::Conflict => {
                            continue;
                        }
                        Err(error) => return Err(error),
                    }
                }
            };
            let of_family = |pool: &IpNetwork| pool.is_ipv6() == wanted.v6;
            let mut pools = definition.subnets.iter().map(|subnet| subnet.pool).filter(of_family);
            let found = match wanted.pool {
                Some(pool) => pools.find(|theirs| *theirs == pool),
                None => pools.next(),
            };
            if let Some(pool) = found {
                return self.offered(pool, &definition, wanted).await;
            }
            let grown = self.grown_request(&definition, wanted).await?;
            if !self.deletions.replace(&definition, None).await? {
                return Err(no_such_subnet(&definition, wanted));
            }
            match self.networks.get_or_create(grown).await {
                Ok(_) => {}
                Err(error) if error.kind() == crate::control::ErrorKind::Conflict => {}
                Err(error) => return Err(error),
            }
        }
        Err(concurrent_change(name))
    }

    /// Returns `pool`, or fails if the pool overlaps a host route, because the engine would reject
    /// the pool and retry forever. A pool that the user specified is not checked: the engine
    /// accepts it.
    async fn offered(
        &self,
        pool: IpNetwork,
        definition: &Definition,
        wanted: &PoolSpec,
    ) -> Answer<IpNetwork> {
        only_built_in(definition)?;
        if wanted.pool.is_some() || wanted.swarm {
            return Ok(pool);
        }
        let routes = host_routes::try_read().await.map_err(|error| {
            AgentError::unavailable(format!("cannot read this host's routes: {error}"))
        })?;
        let overlapping = routes.iter().find(|route| overlap(*route, pool));
        match overlapping {
            None => Ok(pool),
            Some(route) => Err(AgentError::conflict(format!(
                "subnet `{pool}` of network `{}` overlaps `{route}`, a route or DNS server of \
                 this host",
                definition.name
            ))
            .with_hint(format!("to use it anyway, add `--subnet {pool}`"))),
        }
    }

    /// Builds the request that creates the named network.
    async fn first_request(&self, name: &str, wanted: &PoolSpec) -> Answer<NetworkCreate> {
        let mut request = NetworkCreate::named(name);
        request.options.insert(MADE_BY.to_owned(), DOCKER.to_owned());
        match wanted.pool.or(self.recent_subnet(name, wanted.v6).await?) {
            Some(pool) => request.subnets.push(SubnetRequest::of(pool)),
            None if wanted.v6 => {
                let pool = self.default_pool(true).await?;
                request.subnets.push(SubnetRequest::of(pool));
            }
            // The request needs no subnet. Either a new network gets an IPv4 subnet automatically,
            // or an existing network of the same name is reused.
            None => {}
        }
        Ok(request)
    }

    /// Builds the request that recreates the network with an additional subnet.
    async fn grown_request(
        &self,
        definition: &Definition,
        wanted: &PoolSpec,
    ) -> Answer<NetworkCreate> {
        let mut request = request_of(definition);
        if definition.subnets.iter().any(|s| s.pool.is_ipv6() == wanted.v6) {
            // One `docker network create` may request several subnets. Keep those, and drop the
            // subnets that earlier commands requested.
            request.subnets.retain(|subnet| self.is_from_current_command(subnet.pool));
            if let Some(first) = definition.subnets.first()
                && !self.is_new_and_unused(definition, first.pool).await?
            {
                return Err(no_such_subnet(definition, wanted));
            }
        } else if !is_created_by_docker(definition) {
            return Err(no_such_subnet(definition, wanted));
        }
        let pool = match wanted.pool.or(self.recent_subnet(&definition.name, wanted.v6).await?) {
            Some(pool) => pool,
            None => self.default_pool(wanted.v6).await?,
        };
        request.subnets.push(SubnetRequest::of(pool));
        Ok(request)
    }

    /// Returns whether a pool was requested recently enough to belong to the
    /// `docker network create` command that is in progress.
    fn is_from_current_command(&self, pool: IpNetwork) -> bool {
        let asked_s = self.state.records().reservation(pool).map(|known| known.since_s);
        asked_s.is_some_and(|asked_s| now_s().saturating_sub(asked_s) <= COMMAND_S_MAX)
    }

    /// Returns whether the network was created by this engine's request for `pool`, and no engine
    /// or node uses the network yet.
    pub(super) async fn is_new_and_unused(
        &self,
        definition: &Definition,
        pool: IpNetwork,
    ) -> Answer<bool> {
        let named = self.state.records().reservation(pool).is_some_and(
            |known| matches!(&known.origin, Origin::Named(name) if *name == definition.name),
        );
        Ok(named
            && is_created_by_docker(definition)
            && !self.holds.is_held(definition.id).await?
            && self.definitions.attached_members(definition.id).await?.is_empty())
    }

    /// Releases expired pool reservations, and returns the seconds until the next one expires.
    pub(super) async fn expire_pools(&self) -> Option<u64> {
        let now = now_s();
        let mut next: Option<u64> = None;
        let mut over = Vec::new();
        for reservation in self.state.records().reservations().filter(|r| !r.swarm) {
            let left = (reservation.since_s + self.unused_s_max).saturating_sub(now);
            if left == 0 {
                over.push(reservation.pool);
            } else {
                next = Some(next.map_or(left, |next| next.min(left)));
            }
        }
        for pool in over {
            let _lock = self.state.pools.lock().await;
            tracing::info!(%pool, "releasing pool that no network uses");
            if let Err(error) = self.abandon_pool(pool).await {
                tracing::warn!(%error, %pool, "cannot release unused pool");
                next = Some(RETRY_S);
            }
        }
        next
    }

    /// Classifies a pool that was specified with `--subnet`.
    async fn origin_of(&self, pool: IpNetwork) -> Answer<Origin> {
        let definitions = self.definitions.all().await?;
        let mut subnets = definitions
            .iter()
            .flat_map(|one| one.subnets.iter().map(move |it| (&one.name, it.pool)));
        if let Some((name, _)) = subnets.clone().find(|(_, theirs)| *theirs == pool) {
            return Ok(Origin::Found(name.clone()));
        }
        match subnets.find(|(_, theirs)| overlap(*theirs, pool)) {
            None => Ok(Origin::Asked),
            Some((name, theirs)) => Err(AgentError::forbidden(format!(
                "Pool overlaps with other one on this address space: `{pool}` and `{theirs}` of \
                 network `{name}`"
            ))
            .with_hint(format!(
                "to join that network, use --ipam-opt network={name}; `weft network ls` shows \
                 the pools in use"
            ))),
        }
    }

    async fn default_pool(&self, v6: bool) -> Answer<IpNetwork> {
        let want = if v6 { BlockWant::Default6 } else { BlockWant::Default4 };
        let avoid =
            self.state.records().reservations().map(|reservation| reservation.pool).collect();
        self.addresses.reserve_pool(want, avoid).await
    }
}

/// Builds the request that creates a network with the same settings.
pub(super) fn request_of(definition: &Definition) -> NetworkCreate {
    let subnets = definition.subnets.iter().map(|subnet| SubnetRequest {
        pool: subnet.pool,
        gateway: subnet.gateway,
        range: subnet.range,
        auxiliary: subnet.auxiliary.clone(),
    });
    let mut options = definition.options.clone();
    // VNIs are never reused.
    options.remove(VXLAN_IDS);
    NetworkCreate {
        subnets: subnets.collect(),
        internal: definition.internal,
        mtu: definition.mtu,
        options,
        ..NetworkCreate::named(definition.name.clone())
    }
}

fn no_such_subnet(definition: &Definition, wanted: &PoolSpec) -> AgentError {
    let name = &definition.name;
    let pools: Vec<_> = definition.subnets.iter().map(|s| s.pool.to_string()).collect();
    let what = match (wanted.pool, wanted.v6) {
        (Some(pool), _) => format!("no subnet `{pool}`"),
        (None, true) => "no IPv6 subnet".to_owned(),
        (None, false) => "no IPv4 subnet".to_owned(),
    };
    AgentError::conflict(format!("network `{name}` exists and has {what}")).with_hint(format!(
        "its subnets are {}; use one of them, or choose another name",
        pools.join(", ")
    ))
}
