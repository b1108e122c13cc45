//! The calls of the IPAM driver.

use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Instant;

use ipnetwork::IpNetwork;
use weft_agent_client::docker_names::SWARM_PLUGIN;
use weft_api::Definition;
use weft_api::control::AgentError;
use weft_api::driver::Scope;
use weft_api::ipam::PoolRequest;
use weft_api::plugin::ipam::{
    AddressSpaces, Capabilities, ReleaseAddressRequest, ReleasePoolRequest, RequestAddressRequest,
    RequestAddressResponse, RequestPoolRequest, RequestPoolResponse,
};
use weft_ipam::{Purpose as Held, Want};
use weft_node::endpoints::AllocatedBy;
use weft_node::first_host;

use super::address_purpose::{Purpose, infer, is_serial};
use super::deletions::Deletions;
use super::endpoints::EndpointDriver;
use super::leader_addresses::address_write;
use super::pool_id::{AddressSpace, PoolId};
use super::pools::{PoolSpec, Pools};
use super::settings::{NETWORK, named_network};
use super::{DEFINITION_TIMEOUT, State};
use crate::control::{Answer, ErrorKind};
use crate::core::CoreHandle;
use crate::core::definitions::Definitions;
use crate::drivers::ipam_driver::{GLOBAL_SPACE, LOCAL_SPACE};
use crate::endpoints::docker::Holds;
use crate::networks::addresses::{Addresses, RequestedAddress};

/// How many addresses at the end of a pool are tried as the gateway if the pool's first address is
/// in use.
const SPARE_GATEWAYS: usize = 16;
/// The option of an address request that has the container's name.
const ENDPOINT_NAME: &str = "com.docker.network.endpoint.name";

/// One of the engine's IPAM drivers.
#[derive(Debug, Clone)]
pub(super) struct IpamDriver {
    pub(super) scope: Scope,
    /// The plugin's name in the engine.
    pub(super) name: String,
    pub(super) core: CoreHandle,
    pub(super) definitions: Arc<Definitions>,
    pub(super) addresses: Arc<Addresses>,
    pub(super) holds: Arc<Holds>,
    pub(super) pools: Arc<Pools>,
    pub(super) deletions: Arc<Deletions>,
    pub(super) endpoints: Arc<EndpointDriver>,
    pub(super) state: Arc<State>,
}

impl IpamDriver {
    pub(super) fn ipam_capabilities() -> Capabilities {
        Capabilities { requires_mac_address: true, requires_request_replay: false }
    }

    pub(super) fn address_spaces() -> AddressSpaces {
        AddressSpaces {
            local_default_address_space: LOCAL_SPACE.to_owned(),
            global_default_address_space: GLOBAL_SPACE.to_owned(),
        }
    }

    pub(super) async fn request_pool(
        &self,
        request: RequestPoolRequest,
    ) -> Answer<RequestPoolResponse> {
        let space = AddressSpace::from_str(&request.address_space)?;
        if space == AddressSpace::Global {
            self.check_serves_swarm()?;
        }
        let asked = PoolRequest::parse(&request.address_space, &request.pool, &request.sub_pool)
            .map_err(|error| {
                let (pool, sub) = (&request.pool, &request.sub_pool);
                AgentError::invalid(format!("{error}: `{pool}`, range `{sub}`"))
            })?;
        let network = match named_network(&request.options) {
            Err(refused) if self.is_swarm_pool(asked.pool).await? => {
                tracing::warn!(
                    error = refused.message,
                    "ignoring invalid option of existing network"
                );
                request.options.get(NETWORK).filter(|name| !name.is_empty()).cloned()
            }
            read => read?,
        };
        let swarm = space == AddressSpace::Global;
        let v6 = asked.pool.map_or(request.v6, |pool| pool.is_ipv6());
        if let (AddressSpace::Local, Scope::Global, Some(pool)) = (space, self.scope, asked.pool) {
            // The Swarm leader has just created this network; wait until this node has it.
            self.awaited_pool(pool).await?;
        }
        if let (AddressSpace::Local, Scope::Global, None, None, true) =
            (space, self.scope, asked.pool, &network, v6)
        {
            return Err(missing_ipv6_subnet());
        }
        // A network may have been deleted or replaced while this agent was down.
        self.definitions.wait_for_sync().await?;
        if swarm {
            self.deletions.delete_predecessors(network.as_deref(), asked.pool).await?;
        }
        self.deletions.finish_deletions(network.as_deref(), asked.pool).await?;
        let wanted =
            PoolSpec { network: network.clone(), pool: asked.pool, v6, swarm, scope: self.scope };
        let taken = {
            let _lock = self.state.pools.lock().await;
            self.pools.take_pool(&wanted).await
        };
        let pool = match taken {
            Ok(pool) => pool,
            Err(error) if swarm => return Err(error),
            Err(error) => {
                let wanted = (network.as_deref(), asked.pool);
                return Err(self.deletions.await_lingering_network(wanted, error).await);
            }
        };
        if asked.pool.is_none() && !swarm {
            let counted = self.state.pool_retries().count(network.as_deref(), v6, Instant::now());
            if counted.is_err() {
                let _lock = self.state.pools.lock().await;
                self.pools.abandon_pool(pool).await?;
            }
            counted?;
        }
        if let Some(sub) = asked.sub_pool
            && asked.pool.is_none()
        {
            return Err(AgentError::invalid(format!("range `{sub}` needs a --subnet")));
        }
        let node = self.core.node_id().await?.short();
        let id = PoolId { space, node, network, pool, sub_pool: asked.sub_pool };
        Ok(RequestPoolResponse {
            pool_id: id.to_string(),
            pool: pool.to_string(),
            ..RequestPoolResponse::default()
        })
    }

    /// Returns whether a Swarm is requesting a pool that an existing network already has. Every new
    /// Swarm leader makes such a request, and so does every node for its first task in the network.
    async fn is_swarm_pool(&self, pool: Option<IpNetwork>) -> Answer<bool> {
        let (Scope::Global, Some(pool)) = (self.scope, pool) else { return Ok(false) };
        Ok(self.definitions.with_subnet(pool).await?.is_some())
    }

    async fn awaited_pool(&self, pool: IpNetwork) -> Answer<Option<Definition>> {
        let has = move |d: &Definition| d.subnets.iter().any(|subnet| subnet.pool == pool);
        self.definitions.wait_for(DEFINITION_TIMEOUT, has).await
    }

    pub(super) async fn release_pool(&self, request: ReleasePoolRequest) -> Answer<()> {
        let id = PoolId::from_str(&request.pool_id)?;
        self.state.pool_retries().end(&id);
        let _lock = self.state.pools.lock().await;
        // The leader's engine may release a removed network's pool while the leader allocates the
        // same subnet again.
        let is_leaders = self.state.records().reservation(id.pool).is_some_and(|known| known.swarm);
        if id.space == AddressSpace::Global || !is_leaders {
            self.pools.abandon_pool(id.pool).await?;
        }
        match id.space {
            AddressSpace::Global => Ok(()),
            AddressSpace::Local => self.release_auxiliaries(id.pool).await,
        }
    }

    pub(super) async fn request_address(
        &self,
        request: RequestAddressRequest,
    ) -> Answer<RequestAddressResponse> {
        let id = PoolId::from_str(&request.pool_id)?;
        self.state.pool_retries().end(&id);
        let address = address_in(&id, &request.address)?;
        let granted = match infer(id.space, &request.options, address)? {
            Purpose::Gateway => self.gateway(&id, address).await?,
            Purpose::Endpoint(mac) => {
                let definition = self.network_of(&id).await?;
                if let Some(address) = address {
                    self.endpoints.delete_orphan_at(definition.id, address).await?;
                }
                // In a Swarm, the leader allocates each task's address, and the task's node then
                // requests that same address again. A request for a specific address therefore
                // refers to an allocation by the leader.
                let by = match (self.scope, address) {
                    (Scope::Global, Some(_)) => AllocatedBy::SwarmLeader,
                    (Scope::Global, None) | (Scope::Local, _) => AllocatedBy::ThisNode,
                };
                let (pool, within) = (id.pool, id.sub_pool);
                let network = definition.id;
                let name = request.options.get(ENDPOINT_NAME).filter(|it| !it.is_empty()).cloned();
                let wanted = RequestedAddress { network, pool, address, within, mac, name, by };
                self.addresses.reserve(wanted).await?
            }
            Purpose::Swarm => {
                let want = match address {
                    Some(address) => Want::Replay(address),
                    None if is_serial(&request.options) => Want::Serial,
                    None => Want::First,
                };
                self.grant(&id, want).await?
            }
            Purpose::Auxiliary => self.auxiliary(&id, address).await?,
        };
        Ok(RequestAddressResponse {
            address: granted.to_string(),
            ..RequestAddressResponse::default()
        })
    }

    pub(super) async fn release_address(&self, request: ReleaseAddressRequest) -> Answer<()> {
        let id = PoolId::from_str(&request.pool_id)?;
        let Some(address) = address_in(&id, &request.address)? else {
            return Err(AgentError::invalid("`Address` is missing in the request"));
        };
        // There is nothing to release if no network has this pool: the network was deleted, or was
        // never created.
        let Some(definition) = self.definitions.with_subnet(id.pool).await? else {
            return Ok(());
        };
        let network = definition.id;
        match id.space {
            AddressSpace::Global => {
                let write = self.state.granted().revoke(id.pool, address);
                self.core.persist(write).await?;
                self.addresses.release_held(network, id.pool, address, Held::Swarm).await
            }
            AddressSpace::Local => {
                self.addresses.cancel_reservation(network, address).await?;
                self.release_auxiliary(&definition, id.pool, address).await
            }
        }
    }

    /// Allocates an address at the Swarm leader's request, for a task or service on any node. A
    /// second request for the same address fails until the address is released.
    async fn grant(&self, id: &PoolId, want: Want) -> Answer<IpNetwork> {
        let definition = self.network_of(id).await?;
        let named = match want {
            Want::Replay(address) | Want::Exact(address) => Some(address),
            Want::First | Want::Serial => None,
        };
        if let Some(address) = named
            && !self.state.granted().grant(id.pool, address)
        {
            return Err(AgentError::forbidden(format!(
                "address `{address}` of network `{}`: Address already in use: allocated to the \
                 Swarm",
                definition.name
            ))
            .with_hint("choose another --ip, or omit it"));
        }
        let (network, purpose) = (definition.id, Held::Swarm);
        let allocated =
            self.addresses.allocate_held(network, id.pool, want, id.sub_pool, purpose).await;
        match (&allocated, named) {
            (Ok(allocated), _) => {
                self.state.granted().grant(id.pool, allocated.ip());
                self.core.persist([address_write(id.pool, allocated.ip())]).await?;
            }
            (Err(_), Some(address)) => {
                // The allocation failed, so remove the address from the set of granted addresses.
                // The address was only added in memory, so there is no record on disk to delete.
                drop(self.state.granted().revoke(id.pool, address));
            }
            (Err(_), None) => {}
        }
        allocated
    }

    /// Refuses a Swarm leader's request to the host-local driver `weft` if the Swarm plugin
    /// `weft:latest` is also installed. The leader can call any driver that its engine has loaded,
    /// but the other nodes would not accept addresses from the host-local driver.
    fn check_serves_swarm(&self) -> Answer<()> {
        if self.scope == Scope::Local && self.state.serves_swarm() {
            let error = format!("IPAM driver `{}` serves only local networks", self.name);
            let hint = format!("omit --ipam-driver, or use `--ipam-driver {SWARM_PLUGIN}`");
            return Err(AgentError::invalid(error).with_hint(hint));
        }
        Ok(())
    }

    /// Returns the gateway, which is the same on every host for the network's lifetime.
    async fn gateway(&self, id: &PoolId, asked: Option<IpAddr>) -> Answer<IpNetwork> {
        let Some(definition) = self.definitions.with_subnet(id.pool).await? else {
            return self.reserved_gateway(id, asked).await;
        };
        let subnet = definition.subnets.iter().find(|subnet| subnet.pool == id.pool);
        let theirs = match subnet.and_then(|subnet| subnet.gateway) {
            Some(gateway) => gateway,
            // An internal network may have no gateway, but the engine requires one.
            None => return self.spare_gateway(&definition, id.pool, asked).await,
        };
        match asked {
            // The requested gateway differs from the network's gateway. However, this engine's pool
            // request has just created the network and nothing uses it yet, so recreate the network
            // with the requested gateway.
            Some(asked)
                if asked != theirs
                    && self.pools.is_new_and_unused(&definition, id.pool).await? =>
            {
                self.reserved_gateway(id, Some(asked)).await
            }
            Some(asked) if asked != theirs => Err(AgentError::conflict(format!(
                "gateway `{asked}` does not match network `{}`, which uses `{theirs}` on every \
                 host",
                definition.name
            ))
            .with_hint(format!("use --gateway {theirs}, or omit the option"))),
            Some(_) | None => with_prefix(theirs, id.pool),
        }
    }

    /// Allocates a gateway for a network without one. All engines get the same address.
    async fn spare_gateway(
        &self,
        definition: &Definition,
        pool: IpNetwork,
        asked: Option<IpAddr>,
    ) -> Answer<IpNetwork> {
        let there = self.addresses.held_for(definition.id, pool, |_| Held::Gateway).await?;
        if let (Some(there), None) = (there.first(), asked) {
            return with_prefix(*there, pool);
        }
        let take = async |want| {
            self.addresses.allocate_held(definition.id, pool, want, None, Held::Gateway).await
        };
        if let Some(asked) = asked {
            return take(Want::Exact(asked)).await;
        }
        let mut taken = take(Want::Exact(first_host(pool))).await;
        // If an endpoint has the pool's first address, try the pool's last addresses. All engines
        // try them in the same order, so all get the same gateway.
        for address in last_hosts(pool).take(SPARE_GATEWAYS) {
            match &taken {
                Err(error) if error.kind() == ErrorKind::Forbidden => {
                    taken = take(Want::Exact(address)).await;
                }
                Ok(_) | Err(_) => break,
            }
        }
        taken
    }

    async fn reserved_gateway(&self, id: &PoolId, asked: Option<IpAddr>) -> Answer<IpNetwork> {
        let _lock = self.state.pools.lock().await;
        let Some(mut reservation) = self.state.records().reservation(id.pool).cloned() else {
            return Err(unknown_pool(id));
        };
        let gateway = asked.or(reservation.gateway).unwrap_or_else(|| first_host(id.pool));
        if reservation.gateway != Some(gateway) {
            reservation.gateway = Some(gateway);
            self.pools.persist_reservation(reservation).await?;
        }
        with_prefix(gateway, id.pool)
    }

    /// Reserves an auxiliary address (`--aux-address`). The reservation is named after the address,
    /// so all engines that request the address share one reservation.
    async fn auxiliary(&self, id: &PoolId, address: Option<IpAddr>) -> Answer<IpNetwork> {
        let address =
            address.ok_or_else(|| AgentError::invalid("`Address` is missing in the request"))?;
        let Some(definition) = self.definitions.with_subnet(id.pool).await? else {
            // The network does not exist yet, so only check that its pool is reserved. The address
            // is reserved when the network is created.
            if self.state.records().reservation(id.pool).is_none() {
                return Err(unknown_pool(id));
            }
            return with_prefix(address, id.pool);
        };
        self.reserve_auxiliary(&definition, id.pool, Want::Exact(address)).await
    }

    /// Reserves an auxiliary address, or returns the existing reservation.
    pub(super) async fn reserve_auxiliary(
        &self,
        definition: &Definition,
        pool: IpNetwork,
        want: Want,
    ) -> Answer<IpNetwork> {
        let (Want::Exact(address) | Want::Replay(address)) = want else {
            return Err(AgentError::internal("no auxiliary address specified"));
        };
        let subnet = definition.subnets.iter().find(|subnet| subnet.pool == pool);
        if subnet.is_some_and(|subnet| subnet.auxiliary.values().any(|one| *one == address)) {
            return with_prefix(address, pool);
        }
        let held = Held::Auxiliary(address.to_string());
        self.addresses.allocate_held(definition.id, pool, want, None, held).await
    }

    /// Releases an auxiliary address, but only if no engine uses the network. Weft does not record
    /// which engines reserved the address.
    async fn release_auxiliary(
        &self,
        definition: &Definition,
        pool: IpNetwork,
        address: IpAddr,
    ) -> Answer<()> {
        if self.is_used_by_engines(definition).await? {
            return Ok(());
        }
        let held = Held::Auxiliary(address.to_string());
        self.addresses.release_held(definition.id, pool, address, held).await
    }

    /// Releases all engines' auxiliary addresses once no engine uses the network.
    async fn release_auxiliaries(&self, pool: IpNetwork) -> Answer<()> {
        let Some(definition) = self.definitions.with_subnet(pool).await? else { return Ok(()) };
        if self.is_used_by_engines(&definition).await? {
            return Ok(());
        }
        let subnet = definition.subnets.iter().find(|subnet| subnet.pool == pool);
        // An engine's reservation is recognised by its name, which is the address itself.
        let of_engine = |address: IpAddr| Held::Auxiliary(address.to_string());
        for address in self.addresses.held_for(definition.id, pool, of_engine).await? {
            if subnet.is_some_and(|s| s.auxiliary.values().any(|one| *one == address)) {
                continue;
            }
            self.addresses.release_held(definition.id, pool, address, of_engine(address)).await?;
        }
        Ok(())
    }

    async fn is_used_by_engines(&self, definition: &Definition) -> Answer<bool> {
        if self.holds.is_held(definition.id).await? {
            return Ok(true);
        }
        let own = self.core.node_id().await?;
        let attached = self.definitions.attached_members(definition.id).await?;
        Ok(attached.iter().any(|node| *node != own))
    }

    /// Returns a pool's network, waiting for one that was just created on another node.
    pub(super) async fn network_of(&self, id: &PoolId) -> Answer<Definition> {
        if let Some(definition) = self.definitions.with_subnet(id.pool).await? {
            return Ok(definition);
        }
        if self.state.records().reservation(id.pool).is_some() && id.space == AddressSpace::Local {
            return Err(AgentError::forbidden(format!(
                "cannot allocate an endpoint address: subnet `{}` has no network yet",
                id.pool
            )));
        }
        self.awaited_pool(id.pool).await?.ok_or_else(|| unknown_pool(id))
    }
}

/// Builds the error for a Swarm network with `--ipv6` but no IPv6 subnet. The Swarm leader does not
/// request a subnet in that case, so each node would pick a different one.
fn missing_ipv6_subnet() -> AgentError {
    AgentError::invalid(
        "the network was created with --ipv6 but no IPv6 subnet, and Swarm does not allocate one",
    )
    .with_hint("recreate the network with an IPv4 and an IPv6 --subnet, or without --ipv6")
}

/// Returns a pool's host addresses in descending order.
fn last_hosts(pool: IpNetwork) -> impl Iterator<Item = IpAddr> {
    (1_u32..).map_while(move |below| {
        let address: IpAddr = match pool.broadcast() {
            IpAddr::V4(last) => IpAddr::V4(u32::from(last).checked_sub(below)?.into()),
            IpAddr::V6(last) => IpAddr::V6(u128::from(last).checked_sub(below.into())?.into()),
        };
        (pool.contains(address) && address != pool.network()).then_some(address)
    })
}

fn address_in(id: &PoolId, text: &str) -> Answer<Option<IpAddr>> {
    if text.is_empty() {
        return Ok(None);
    }
    let address: IpAddr = text.parse().map_err(|_| {
        AgentError::invalid(format!("`{text}` is not an address without a prefix length"))
    })?;
    if !id.pool.contains(address) {
        return Err(AgentError::invalid(format!(
            "requested address is out of range: `{address}` is not in subnet `{}`",
            id.pool
        )));
    }
    Ok(Some(address))
}

fn with_prefix(address: IpAddr, pool: IpNetwork) -> Answer<IpNetwork> {
    IpNetwork::new(address, pool.prefix())
        .map_err(|error| AgentError::internal(format!("address `{address}`: {error}")))
}

fn unknown_pool(id: &PoolId) -> AgentError {
    AgentError::not_found(format!(
        "address space does not contain specified address pool: no network has subnet `{}`",
        id.pool
    ))
    .with_hint("remove and recreate the Docker network")
}
