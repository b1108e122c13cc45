//! Counts the addresses, default subnets and VNIs that failed nodes hold.

use weft_agent_client::failed_nodes::{self, Capacity, FailedNode, FailedNodes};
use weft_agent_client::quorum::RECONNECT;
use weft_api::control::Answer;
use weft_api::{NetworkId, NodeId};
use weft_collections::{SharedSort, SortedMap};
use weft_ipam::{BlockWant, Error, Holding, Space};
use weft_networkdb::{Member, MemberState};
use weft_node::State;
use weft_node::swarm::has_swarm_ipam;

use crate::core::CoreHandle;
use crate::core::quorum;

/// The pools from which a request allocates.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Pools {
    One(Space),
    Network(NetworkId),
    Blocks(BlockWant),
}

impl Pools {
    fn contains(self, space: Space) -> bool {
        match (self, space) {
            (Self::One(one), _) => one == space,
            (Self::Network(id), Space::Subnet { network, .. }) => id == network,
            (Self::Blocks(BlockWant::Default4), Space::Blocks(blocks)) => blocks.pool.is_ipv4(),
            (Self::Blocks(BlockWant::Default6), Space::Blocks(blocks)) => blocks.pool.is_ipv6(),
            (Self::Blocks(BlockWant::Vni | BlockWant::ExactVni(_)), Space::Vni) => true,
            (Self::Network(_) | Self::Blocks(_), _) => false,
        }
    }
}

/// Returns the failed nodes with their shares of all pools.
pub(crate) async fn all(core: &CoreHandle) -> Answer<FailedNodes> {
    let state = core.state().await?;
    Ok(count(&state, &holdings(core, &state).await?))
}

/// Returns all nodes' shares of all pools, or nothing if no node has failed.
pub(crate) async fn holdings(core: &CoreHandle, state: &State) -> Answer<Vec<Holding>> {
    let has_failed = state.members().any(|member| member.state == MemberState::Failed);
    if has_failed { core.holdings().await } else { Ok(Vec::new()) }
}

/// Returns the hint with the command that removes all failed nodes.
pub(crate) fn remedy(state: &State) -> &'static str {
    failed_nodes::remedy(needs_force(state))
}

/// Returns the hint for an allocation that failed because other nodes are unreachable.
pub(crate) async fn allocation_hint(
    core: &CoreHandle,
    error: &Error,
    pools: Pools,
) -> Option<String> {
    let owners = if let Error::NoAvailableIps(shortage) | Error::NoMoreBlocks(shortage) = error {
        shortage.away.clone()
    } else if let Error::OwnerAway { owner, .. } = error {
        vec![*owner]
    } else {
        return quorum::is_pause(core, error).await.then(|| RECONNECT.to_owned());
    };
    let state = core.state().await.ok()?;
    let mut holdings = holdings(core, &state).await.ok()?;
    holdings.retain(|holding| pools.contains(holding.space));
    let failed = count(&state, &holdings);
    failed.nodes.iter().find(|one| owners.contains(&one.id))?;
    Some(format!("{}; {}", failed.summary()?, failed.remedy()))
}

fn needs_force(state: &State) -> bool {
    let is_failed = |member: &Member| member.state == MemberState::Failed;
    let states = state.members().map(|member| member.state);
    quorum::lacks_voters(state, is_failed)
        || (!quorum::decides(state) && failed_nodes::needs_force(states))
}

fn count(state: &State, holdings: &[Holding]) -> FailedNodes {
    let failed = state.members().filter(|member| member.state == MemberState::Failed);
    let failed = failed.map(|member| {
        let (id, name, address) = (member.id, member.name.clone(), member.addr);
        (id, FailedNode { id, name, address, holds: Capacity::default() })
    });
    let mut nodes: SortedMap<NodeId, FailedNode> = failed.collect();
    if nodes.is_empty() {
        return FailedNodes::default();
    }
    let (mut total, mut pools) = (Capacity::default(), SortedMap::<Space, (u128, u128)>::new());
    for holding in holdings {
        let (held, size) = pools.entry(holding.space).or_default();
        *size = size.saturating_add(holding.owned);
        if let Some(owner) = nodes.get_mut(&holding.owner) {
            *held = held.saturating_add(holding.owned);
            add(&mut owner.holds, holding);
            add(&mut total, holding);
        }
    }
    let most = pools.into_iter().filter(|(_, (held, size))| *held > size / 2);
    let most_of = most.filter_map(|(space, counts)| describe(state, space, counts)).collect();
    let mut nodes: Vec<FailedNode> = nodes.into_values().collect();
    nodes.shared_sort_by(|one, other| one.name.cmp(&other.name));
    FailedNodes { nodes, total, most_of, needs_force: needs_force(state) }
}

fn add(capacity: &mut Capacity, holding: &Holding) {
    let count = match holding.space {
        Space::Subnet { pool, .. } if pool.is_ipv4() => &mut capacity.ipv4_addresses,
        Space::Subnet { .. } => &mut capacity.ipv6_addresses,
        Space::Blocks(blocks) if blocks.pool.is_ipv4() => &mut capacity.ipv4_subnets,
        Space::Blocks(_) => &mut capacity.ipv6_subnets,
        Space::Vni => &mut capacity.vnis,
    };
    *count = count.saturating_add(u64::try_from(holding.owned).unwrap_or(u64::MAX));
}

/// Names a pool, unless the Swarm allocates from it regardless of the nodes' shares.
fn describe(state: &State, space: Space, (held, size): (u128, u128)) -> Option<String> {
    let name = match space {
        Space::Subnet { network, pool } => {
            let network = state.definition(network).filter(|one| !has_swarm_ipam(one))?;
            format!("{pool} in `{}`", network.name)
        }
        Space::Blocks(blocks) => format!("the default pool {}", blocks.pool),
        Space::Vni => "the VNIs".to_owned(),
    };
    Some(if u32::try_from(size).is_ok() { format!("{name} ({held} of {size})") } else { name })
}
