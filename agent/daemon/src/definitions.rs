//! Network and address operations for calls from a Docker Engine.

use std::time::Duration;

use ipnetwork::IpNetwork;
use weft_api::control::{ControlError, NetworkCreate};
use weft_api::{Definition, NetworkId, NodeId};
use weft_ipam::{Block, BlockWant, Purpose, Request, ReturnReason, Space, Want};
use weft_node::Node;
use weft_node::endpoints::Reply;
use weft_node::swarm::swarm_network_id;

use crate::control::{Answer, ErrorKind, NetworkRef};
use crate::controller::{Controller, ipam_error, no_cluster};
use crate::ipam_driver;

/// A member that is attached to a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AttachedMember {
    pub(crate) name: String,
    pub(crate) address: std::net::IpAddr,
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

    /// Finds the network with exactly this subnet. After a network partition heals, two networks
    /// may have the same subnet. The network that this host's Docker Engine uses is then preferred.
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

    /// Returns the live members that are attached to a network, including this node.
    pub(crate) async fn live_attached_members(
        &self,
        network: NetworkId,
    ) -> Answer<Vec<AttachedMember>> {
        self.node(move |node, _| {
            let members = node.db().attached(network).into_iter();
            let members = members.filter_map(|id| node.db().member(id));
            let live = members.filter(|member| member.state.is_live());
            live.map(|one| AttachedMember { name: one.name.clone(), address: one.addr.ip() })
                .collect()
        })
        .await
    }

    /// Deletes an unused network. Returns `false` if any node still uses the network. For a Swarm
    /// network, only live nodes count.
    pub(crate) async fn retire_network(&self, network: NetworkId) -> Answer<bool> {
        if self.endpoints(move |all| all.in_use(network)).await? {
            return Ok(false);
        }
        // Do not propose the deletion while a peer is attached. The peer would refuse the proposal,
        // and while the proposal was pending, nothing new could attach to the network.
        let has_peers = move |node: &mut Node, _| {
            let db = node.db();
            let is_swarms = db.definition(network).and_then(swarm_network_id).is_some();
            let is_failed = |id| db.member(id).is_some_and(|member| !member.state.is_live());
            db.attached(network)
                .into_iter()
                .any(|id| id != node.id() && !(is_swarms && is_failed(id)))
        };
        if self.node(has_peers).await? {
            return Ok(false);
        }
        let deletion = async {
            let definition = self.definition(&NetworkRef::new(network.to_string())).await?;
            self.delete_definition(&definition).await
        };
        match deletion.await {
            Ok(()) => Ok(true),
            Err(error) if error.kind == ErrorKind::NotFound => Ok(true),
            Err(error) if error.kind == ErrorKind::Forbidden => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Reserves a subnet from the default pools that overlaps neither `avoid` nor any member's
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

    /// Gives a reserved subnet that no network has used back to the default pools.
    pub(crate) async fn return_pool(&self, pool: IpNetwork) -> Answer<()> {
        self.node(move |node, now| {
            node.with_ipam(now, |ipam| {
                ipam.return_block(Block::Pool(pool), ReturnReason::Unused, now)
            });
        })
        .await
    }

    /// Allocates an address for something other than an endpoint, such as a gateway or an auxiliary
    /// address.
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

    /// Lists the auxiliary addresses that Docker Engines have reserved in a pool. Such a
    /// reservation is recognised by its name, which is the address itself.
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
