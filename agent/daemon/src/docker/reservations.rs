//! Pool requests: finds the subnet of an existing network, or reserves a pool for a new one.

use ipnetwork::IpNetwork;
use weft_agent_client::docker_networks::is_provisioned;
use weft_agent_client::network_options::validate_subnet;
use weft_agent_diagnostics::doctor::overlap;
use weft_api::control::{ControlError, NetworkCreate, SubnetRequest};
use weft_api::driver::Scope;
use weft_api::{Definition, Write};
use weft_ipam::BlockWant;
use weft_node::swarm::swarm_network_id;

use super::Plugin;
use super::network_match::{DOCKER, MADE_BY, has_name_or_subnet, is_created_by_docker};
use super::records::{Origin, Reservation, RetryPolicy};
use super::transient::concurrent_change;
use crate::clock::now_s;
use crate::control::Answer;
use crate::engine::only_built_in;
use crate::overlay_driver::options::VXLAN_IDS;

/// Attempts to resolve a network that other nodes create or delete concurrently.
const ATTEMPTS: u32 = 5;

/// Maximum time between the pool requests of one `docker network create`, in seconds.
const COMMAND_S_MAX: u64 = 10;

/// A pool request.
#[derive(Debug, Clone)]
pub(super) struct PoolSpec {
    /// The name of the cluster network.
    pub(super) network: Option<String>,
    pub(super) pool: Option<IpNetwork>,
    pub(super) v6: bool,
    /// Whether the request comes from a Swarm leader.
    pub(super) swarm: bool,
}

impl Plugin {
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
        let known = self.records().reservation(pool).is_some_and(|known| {
            // A Swarm leader's reservation takes precedence over that of its own engine.
            (known.swarm && !wanted.swarm && self.scope == Scope::Global)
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
        let write = self.records().reserve(reservation);
        self.core.persist([write]).await?;
        self.state.cluster_gc.notify_one();
        Ok(())
    }

    /// Removes a reservation, because its network was created or abandoned.
    pub(super) async fn end_reservation(&self, pool: IpNetwork) -> Answer<Option<Reservation>> {
        let Some((reservation, write)) = self.records().unreserve(pool) else { return Ok(None) };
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
                    self.retire(definition.id, RetryPolicy::Briefly).await?;
                }
            }
            Origin::Found(_) | Origin::Asked => {}
        }
        Ok(())
    }

    /// Schedules a network for deletion once it is unused.
    pub(super) async fn retire(
        &self,
        network: weft_api::NetworkId,
        policy: RetryPolicy,
    ) -> Answer<()> {
        let write: Write = self.records().retire(network, policy);
        self.core.persist([write]).await?;
        self.state.cluster_gc.notify_one();
        Ok(())
    }

    /// Deletes the unused networks with this name or subnet whose deletion is already scheduled or
    /// proposed, so that a new network neither joins them nor conflicts with them.
    pub(super) async fn finish_deletions(
        &self,
        name: Option<&str>,
        pool: Option<IpNetwork>,
    ) -> Answer<()> {
        let retiring = self.records().retiring();
        for old in self.definitions.all().await? {
            if has_name_or_subnet(&old, name, pool)
                && is_created_by_docker(&old)
                && (retiring.contains_key(&old.id) || self.definitions.is_ending(old.id).await?)
            {
                self.networks.delete_if_unused(old.id).await?;
            }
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
                        Err(error) if error.kind == crate::control::ErrorKind::Conflict => continue,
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
            if !self.replace(&definition, None).await? {
                return Err(no_such_subnet(&definition, wanted));
            }
            match self.networks.get_or_create(grown).await {
                Ok(_) => {}
                Err(error) if error.kind == crate::control::ErrorKind::Conflict => {}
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
        let routes = crate::host_routes::read().await;
        match routes.into_iter().find(|route| overlap(*route, pool)) {
            None => Ok(pool),
            Some(route) => Err(ControlError::conflict(format!(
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
            let first = definition.subnets.first().map(|subnet| subnet.pool);
            let is_ours = match first {
                Some(first) => self.is_new_and_unused(definition, first).await?,
                None => false,
            };
            if !is_ours {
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
        let asked_s = self.records().reservation(pool).map(|known| known.since_s);
        asked_s.is_some_and(|asked_s| now_s().saturating_sub(asked_s) <= COMMAND_S_MAX)
    }

    /// Deletes an unused network that was created for Docker, so that it can be recreated with
    /// different settings. Returns `false` if the network is in use or was not created for Docker.
    ///
    /// A Swarm network may be unused only temporarily, while it has no tasks. It is therefore
    /// deleted only if the request is for that same Swarm network, whose id is `swarm`.
    pub(super) async fn replace(
        &self,
        definition: &Definition,
        swarm: Option<&str>,
    ) -> Answer<bool> {
        let is_anothers = swarm_network_id(definition).is_some_and(|theirs| Some(theirs) != swarm);
        if !is_created_by_docker(definition)
            || is_anothers
            || (swarm.is_none() && is_provisioned(&definition.options))
            || self.holds.is_held(definition.id).await?
        {
            return Ok(false);
        }
        if !self.definitions.attached_members(definition.id).await?.is_empty() {
            return Ok(false);
        }
        self.networks.delete_if_unused(definition.id).await
    }

    /// Classifies a pool that was specified with `--subnet`.
    async fn origin_of(&self, pool: IpNetwork) -> Answer<Origin> {
        let definitions = self.definitions.all().await?;
        for definition in &definitions {
            for subnet in &definition.subnets {
                if subnet.pool == pool {
                    return Ok(Origin::Found(definition.name.clone()));
                }
            }
        }
        let overlapping = definitions.iter().find_map(|definition| {
            let subnet = definition.subnets.iter().find(|s| overlap(s.pool, pool))?;
            Some((definition.name.clone(), subnet.pool))
        });
        match overlapping {
            None => Ok(Origin::Asked),
            Some((name, theirs)) => Err(ControlError::forbidden(format!(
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
        let avoid = self.records().reservations().map(|reservation| reservation.pool).collect();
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

fn no_such_subnet(definition: &Definition, wanted: &PoolSpec) -> ControlError {
    let name = &definition.name;
    let pools: Vec<_> = definition.subnets.iter().map(|s| s.pool.to_string()).collect();
    let what = match (wanted.pool, wanted.v6) {
        (Some(pool), _) => format!("no subnet `{pool}`"),
        (None, true) => "no IPv6 subnet".to_owned(),
        (None, false) => "no IPv4 subnet".to_owned(),
    };
    ControlError::conflict(format!("network `{name}` exists and has {what}")).with_hint(format!(
        "its subnets are {}; use one of them, or choose another name",
        pools.join(", ")
    ))
}
