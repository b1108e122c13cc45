//! The address pools of a cluster that this node creates.

use weft_agent_client::config::Pools;
use weft_agent_client::failure::Failure;
use weft_ipam::{BlockPool, ClusterPools};

pub(super) fn cluster_pools(pools: &Pools) -> Result<ClusterPools, Failure> {
    let default6 = match pools.default6 {
        Some(pool) => pool,
        None => random_ula().map_err(|error| Failure::failed(error.to_string()))?,
    };
    Ok(ClusterPools {
        vnis: pools.vni_first.get()..=pools.vni_last.get(),
        default4: BlockPool { pool: pools.default4.into(), block_prefix: pools.default4_prefix },
        default6: BlockPool { pool: default6.into(), block_prefix: pools.default6_prefix },
    })
}

/// Generates a random unique local /48 prefix (RFC 4193).
fn random_ula() -> anyhow::Result<ipnetwork::Ipv6Network> {
    let mut octets = [0; 16];
    octets[0] = 0xfd;
    octets[1..6].copy_from_slice(&crate::core::identity::random::<5>()?);
    Ok(ipnetwork::Ipv6Network::new(octets.into(), 48)?)
}
