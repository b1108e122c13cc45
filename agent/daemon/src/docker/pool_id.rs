//! Pool ids of the IPAM plugin protocol. An id encodes the pool's context, because the engine's
//! release calls identify a pool only by its id.

use std::fmt;
use std::str::FromStr;

use ipnetwork::IpNetwork;
use weft_api::control::AgentError;

use crate::drivers::ipam_driver::{GLOBAL_SPACE, LOCAL_SPACE};

/// The requester of a pool: a single engine, or the Swarm leader for all engines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum AddressSpace {
    /// Requests of one engine for its own node.
    Local,
    /// Requests of the Swarm leader for the whole cluster.
    Global,
}

impl AddressSpace {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Local => LOCAL_SPACE,
            Self::Global => GLOBAL_SPACE,
        }
    }
}

impl FromStr for AddressSpace {
    type Err = AgentError;

    fn from_str(text: &str) -> Result<Self, AgentError> {
        match text {
            LOCAL_SPACE => Ok(Self::Local),
            GLOBAL_SPACE => Ok(Self::Global),
            _ => Err(AgentError::invalid(format!("invalid address space `{text}`"))
                .with_hint(format!("use `{LOCAL_SPACE}` or `{GLOBAL_SPACE}`"))),
        }
    }
}

/// A pool id of the form `SPACE/NODE/NETWORK/POOL[/SUBPOOL]`. `NETWORK` is `-` if no name was
/// requested.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PoolId {
    pub(super) space: AddressSpace,
    /// The short id of the requesting engine's node.
    pub(super) node: String,
    pub(super) network: Option<String>,
    pub(super) pool: IpNetwork,
    pub(super) sub_pool: Option<IpNetwork>,
}

impl fmt::Display for PoolId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let network = self.network.as_deref().unwrap_or("-");
        write!(f, "{}/{}/{network}/{}", self.space.as_str(), self.node, self.pool)?;
        match self.sub_pool {
            Some(sub_pool) => write!(f, "/{sub_pool}"),
            None => Ok(()),
        }
    }
}

impl FromStr for PoolId {
    type Err = AgentError;

    fn from_str(text: &str) -> Result<Self, AgentError> {
        parse(text).ok_or_else(|| {
            AgentError::invalid(format!("`{text}` is not a Weft pool id"))
                .with_hint("remove and recreate the Docker network")
        })
    }
}

fn parse(text: &str) -> Option<PoolId> {
    let parts: Vec<&str> = text.split('/').collect();
    let (head, sub_pool) = match parts.as_slice() {
        [head @ .., ip, prefix] if parts.len() == 7 => {
            (head, Some(format!("{ip}/{prefix}").parse().ok()?))
        }
        head => (head, None),
    };
    let [space, node, network, ip, prefix] = head else { return None };
    Some(PoolId {
        space: space.parse().ok()?,
        node: (*node).to_owned(),
        network: (*network != "-").then(|| (*network).to_owned()),
        pool: format!("{ip}/{prefix}").parse().ok()?,
        sub_pool,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pool_id_round_trips() {
        let node = weft_api::NodeId::from_bytes([7; 16]);
        for (network, pool, sub_pool) in [
            (Some("blue"), "10.1.0.0/16", Some("10.1.3.0/24")),
            (None, "10.1.0.0/16", None),
            (Some("a-b"), "fd00:1::/64", Some("fd00:1::/80")),
            (None, "fd00:1::/64", None),
        ] {
            for space in [AddressSpace::Local, AddressSpace::Global] {
                let id = PoolId {
                    space,
                    node: node.short(),
                    network: network.map(ToOwned::to_owned),
                    pool: pool.parse().unwrap(),
                    sub_pool: sub_pool.map(|sub_pool| sub_pool.parse().unwrap()),
                };
                assert_eq!(id.to_string().parse::<PoolId>().unwrap(), id);
            }
        }
    }

    #[test]
    fn invalid_pool_id_is_rejected() {
        for text in [
            "",
            "weft-local",
            "LocalDefault/10.0.0.0/8",
            "weft-global/10.77.0.0/16",
            "other/1/-/10.0.0.0/8",
            "weft-local/1/-/10.0.0.0/8/x",
            "weft-local/1/-/10.0.0.0/8/10.0.0.0/33",
            "weft-local/1/-/10.0.0.0/8/10.0.0.0/9/x",
        ] {
            assert!(text.parse::<PoolId>().is_err(), "{text}");
        }
    }
}
