//! Network and address operations for calls from a Docker Engine.

use std::time::Duration;

use ipnetwork::IpNetwork;
use weft_api::control::{ControlError, NetworkCreate};
use weft_api::{Definition, NetworkId, NodeId};
use weft_ipam::{Block, BlockWant, Purpose, Request, ReturnReason, Space, Want};
use weft_node::Node;
use weft_node::endpoints::Reply;

use crate::control::{Answer, ErrorKind, NetworkRef};
use crate::controller::{Controller, ipam_error, no_cluster};
use crate::ipam_driver;

/// The names of the members that are attached to a network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct AttachedMembers {
    /// Members that this node considers live.
    pub(crate) here: Vec<String>,
    /// Unreachable members. They stay attached until they return.
    pub(crate) away: Vec<String>,
}

impl Controller {
    /// Lists the cluster's networks.
    pub(crate) async fn definitions(&self) -> Answer<Vec<Definition>> {
        self.node(|node, _| node.db().definitions().cloned().collect()).await
    }

    /// Finds a network by its id.
    pub(crate) async fn definition_of(&self, network: NetworkId) -> Answer<Option<Definition>> {
        self.node(move |node, _| node.db().definition(network).cloned()).await
    }

    /// Finds a network by its name.
    pub(crate) async fn definition_named(&self, name: &str) -> Answer<Option<Definition>> {
        let name = name.to_owned();
        self.node(move |node, _| node.db().definition_by_name(&name).cloned()).await
    }

    /// Finds the network with exactly this subnet. After a partition heals, two networks may have
    /// it; the one that this host's engine holds is preferred.
    pub(crate) async fn definition_with(&self, pool: IpNetwork) -> Answer<Option<Definition>> {
        self.node(move |node, _| {
            let has = |d: &&Definition| d.subnets.iter().any(|subnet| subnet.pool == pool);
            let is_held =
                |d: &&Definition| node.endpoints().holds().any(|hold| hold.network == d.id);
            node.db().definitions().filter(has).max_by_key(is_held).cloned()
        })
        .await
    }

    /// Finds a network, and waits for it in case a peer has just created it.
    pub(crate) async fn awaited(
        &self,
        timeout: Duration,
        find: impl Fn(&Definition) -> bool + Send + Sync + Clone + 'static,
    ) -> Answer<Option<Definition>> {
        let look = || {
            let find = find.clone();
            self.node(move |node, _| node.db().definitions().find(|d| find(d)).cloned())
        };
        self.once_defined(timeout, look).await
    }

    /// Creates a network, or returns the existing one with the same name and matching settings.
    pub(crate) async fn get_or_create(&self, request: NetworkCreate) -> Answer<Definition> {
        let made = self.define_network(request).await?;
        self.definition(&NetworkRef::new(made.id.to_string())).await
    }

    /// Returns the members that are attached to a network, including this node.
    pub(crate) async fn attached_members(&self, network: NetworkId) -> Answer<Vec<NodeId>> {
        self.node(move |node, _| node.db().attached(network).into_iter().collect()).await
    }

    /// Returns the names of the members that are attached to a network, including this node.
    pub(crate) async fn attached_member_names(
        &self,
        network: NetworkId,
    ) -> Answer<AttachedMembers> {
        self.node(move |node, _| {
            let mut part = AttachedMembers::default();
            for id in node.db().attached(network) {
                let member = node.db().member(id);
                let name = member.map_or_else(|| id.short(), |member| member.name.clone());
                match member.map(|member| member.state) {
                    Some(state) if state.is_live() => part.here.push(name),
                    Some(_) | None => part.away.push(name),
                }
            }
            part
        })
        .await
    }

    /// Deletes an unused network. Returns `false` if it is in use on any node.
    pub(crate) async fn retire_network(&self, network: NetworkId) -> Answer<bool> {
        if self.endpoints(move |all| all.in_use(network)).await? {
            return Ok(false);
        }
        // The peer would refuse, but until it has, the proposal bars new users of the network.
        let has_peers = move |node: &mut Node, _| {
            node.db().attached(network).into_iter().any(|user| user != node.id())
        };
        if self.node(has_peers).await? {
            return Ok(false);
        }
        match self.undefine_network(&NetworkRef::new(network.to_string())).await {
            Ok(()) => Ok(true),
            Err(error) if error.kind == ErrorKind::NotFound => Ok(true),
            Err(error) if error.kind == ErrorKind::Forbidden => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Reserves a block from the default pools that overlaps neither `avoid` nor any member's
    /// on-link subnets.
    pub(crate) async fn reserve_pool(
        &self,
        want: BlockWant,
        avoid: Vec<IpNetwork>,
    ) -> Answer<IpNetwork> {
        let reserve = move |node: &mut Node, call, now| node.reserve_pool(want, avoid, call, now);
        let Reply::Block(Block::Pool(pool)) = self.ask(reserve).await? else {
            return Err(ControlError::internal("unexpected reply to a pool request"));
        };
        Ok(pool)
    }

    /// Returns a reserved block that no network has used.
    pub(crate) async fn return_pool(&self, pool: IpNetwork) -> Answer<()> {
        self.node(move |node, now| {
            node.with_ipam(now, |ipam| {
                ipam.return_block(Block::Pool(pool), ReturnReason::Unused, now)
            });
        })
        .await
    }

    /// Allocates an address that does not belong to an endpoint.
    pub(crate) async fn allocate_held(
        &self,
        network: NetworkId,
        pool: IpNetwork,
        want: Want,
        within: Option<IpNetwork>,
        purpose: Purpose,
    ) -> Answer<IpNetwork> {
        let request = Request { space: Space::Subnet { network, pool }, want, within, purpose };
        let allocated =
            ipam_driver::allocate(&self.core, request).await.map_err(|_| no_cluster())?;
        match (allocated, want) {
            (Ok(address), _) => Ok(address),
            (Err(error), Want::Exact(address) | Want::Replay(address)) => {
                Err(self.address_refused(network, address, error).await)
            }
            (Err(error), Want::First | Want::Serial) => Err(ipam_error(error)),
        }
    }

    /// Lists the addresses of a pool that are allocated for `purpose`.
    pub(crate) async fn held_for(
        &self,
        network: NetworkId,
        pool: IpNetwork,
        purpose: &Purpose,
    ) -> Answer<Vec<std::net::IpAddr>> {
        let held = self.allocations(network, pool).await?;
        Ok(held.into_iter().filter(|(_, one)| one == purpose).map(|(address, _)| address).collect())
    }

    /// Lists a pool's auxiliary addresses whose name is the address itself.
    pub(crate) async fn set_aside(
        &self,
        network: NetworkId,
        pool: IpNetwork,
    ) -> Answer<Vec<std::net::IpAddr>> {
        let held = self.allocations(network, pool).await?;
        let under_own_text = held.into_iter().filter_map(|(address, purpose)| match purpose {
            Purpose::Auxiliary(text) => (text == address.to_string()).then_some(address),
            Purpose::Endpoint(_) | Purpose::Gateway | Purpose::Swarm => None,
        });
        Ok(under_own_text.collect())
    }

    async fn allocations(
        &self,
        network: NetworkId,
        pool: IpNetwork,
    ) -> Answer<Vec<(std::net::IpAddr, Purpose)>> {
        let space = Space::Subnet { network, pool };
        self.node(move |node, _| node.ipam().allocations(space)).await
    }

    /// Releases an address that does not belong to an endpoint, if it is allocated for `purpose`.
    pub(crate) async fn release_held(
        &self,
        network: NetworkId,
        pool: IpNetwork,
        address: std::net::IpAddr,
        purpose: Purpose,
    ) -> Answer<()> {
        let space = Space::Subnet { network, pool };
        self.node(move |node, now| {
            node.with_ipam(now, |ipam| ipam.release(space, address, &purpose, now));
        })
        .await
    }
}
