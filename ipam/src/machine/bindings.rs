//! Lookups of allocations by address.

use std::net::IpAddr;

use weft_api::NodeId;

use super::Ipam;
use crate::allocation::Kind;
use crate::pool::Pool;
use crate::request::Purpose;
use crate::space::Space;

impl Ipam {
    /// What an address is allocated for: an endpoint on this node, or a cluster-wide purpose such
    /// as a gateway. `None` if neither applies.
    pub fn purpose(&self, space: Space, address: IpAddr) -> Option<Purpose> {
        let pool = self.pools.get(&space)?;
        let at = space.offset(address)?;
        let endpoint = pool.endpoint(at).map(Purpose::Endpoint);
        endpoint.or_else(|| pool.held(at).map(purpose_of))
    }

    /// The cluster-wide allocation of an address, even if a local endpoint also uses the address.
    /// For example, `Some(Purpose::Swarm)` if a Swarm leader has allocated it.
    pub fn allocation(&self, space: Space, address: IpAddr) -> Option<Purpose> {
        let at = space.offset(address)?;
        self.pools.get(&space)?.held(at).map(purpose_of)
    }

    /// The owner of an address, which is the node that decides on its allocation.
    pub fn owner(&self, space: Space, address: IpAddr) -> Option<NodeId> {
        self.pools.get(&space)?.owner(space.offset(address)?)
    }

    /// A space's allocations without an endpoint, such as gateways, sorted by address. Includes the
    /// addresses that other nodes own.
    pub fn allocations(&self, space: Space) -> Vec<(IpAddr, Purpose)> {
        let allocated = self.pools.get(&space).into_iter().flat_map(Pool::allocated);
        allocated
            .filter_map(|(at, a)| Some((space.address(at)?.ip(), purpose_of(a.held()?))))
            .collect()
    }

    /// All addresses bound to endpoints of this node.
    pub fn endpoint_allocations(&self) -> Vec<(Space, IpAddr, Purpose)> {
        self.pools
            .iter()
            .flat_map(|(space, pool)| {
                pool.endpoint_offsets().filter_map(|(at, endpoint)| {
                    let address = space.address(at)?.ip();
                    Some((*space, address, Purpose::Endpoint(endpoint)))
                })
            })
            .collect()
    }
}

fn purpose_of(kind: &Kind) -> Purpose {
    match kind {
        Kind::Gateway => Purpose::Gateway,
        Kind::Auxiliary(name) => Purpose::Auxiliary(name.clone()),
        Kind::Swarm => Purpose::Swarm,
    }
}
