//! Segments. A segment is one broadcast domain of a network, with one VNI, one bridge and one VXLAN
//! device.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use weft_api::cidr::overlap;
use weft_api::{Definition, Mac, Vni};

use crate::error::PlanError;
use crate::names;
use crate::op::{Bridge, Flooded, Origin, Vxlan};
use crate::planner::Host;

/// An address pool of a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Pool {
    pub(crate) net: IpNetwork,
    pub(crate) gateway: Option<IpAddr>,
}

/// Why an endpoint cannot have an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Misplaced {
    Outside,
    Gateway,
}

impl Pool {
    fn new(net: IpNetwork, gateway: Option<IpAddr>) -> Result<Self, PlanError> {
        let net = IpNetwork::new(net.network(), net.prefix())
            .expect("the prefix length of a network suits its own family");
        let pool = Self { net, gateway: None };
        if let Some(gateway) = gateway
            && (!net.contains(gateway) || pool.is_reserved(gateway))
        {
            return Err(PlanError::GatewayOutside { gateway, pool: net });
        }
        Ok(Self { gateway, ..pool })
    }

    /// Whether this is the network address or the IPv4 broadcast address. A pool of one or two
    /// addresses reserves neither (RFC 3021, RFC 6164).
    fn is_reserved(&self, ip: IpAddr) -> bool {
        match self.net {
            IpNetwork::V4(net) => {
                net.prefix() < 31 && (ip == net.network() || ip == net.broadcast())
            }
            IpNetwork::V6(net) => net.prefix() < 127 && ip == net.network(),
        }
    }

    /// Checks that an endpoint may use this address in the pool.
    pub(crate) fn place(&self, ip: IpAddr) -> Result<(), Misplaced> {
        if Some(ip) == self.gateway {
            return Err(Misplaced::Gateway);
        }
        if !self.net.contains(ip) || self.is_reserved(ip) {
            return Err(Misplaced::Outside);
        }
        Ok(())
    }

    /// Combines an IP address with this pool's prefix length.
    pub(crate) fn address(&self, ip: IpAddr) -> IpNetwork {
        IpNetwork::new(ip, self.net.prefix())
            .expect("an address that was placed in the pool is of its family")
    }

    pub(crate) fn same_family(&self, other: &Self) -> bool {
        self.net.is_ipv4() == other.net.is_ipv4()
    }
}

/// One broadcast domain of a network, as this host builds it.
#[derive(Debug, Clone)]
pub(crate) struct Segment {
    pub(crate) pools: Vec<Pool>,
    pub(crate) bridge: Bridge,
    pub(crate) vxlan: Vxlan,
}

/// Groups a definition's subnets by VNI, in order of first appearance.
pub(crate) fn of_definition(
    definition: &Definition,
    host: &Host,
    mac: Mac,
    mtu: u32,
) -> Result<Vec<Segment>, PlanError> {
    let mut segments: Vec<Segment> = Vec::new();
    for subnet in &definition.subnets {
        let pool = Pool::new(subnet.pool, subnet.gateway)?;
        let clash = segments.iter().flat_map(|s| &s.pools).find(|p| overlap(p.net, pool.net));
        if let Some(other) = clash {
            return Err(PlanError::PoolsOverlap(other.net, pool.net));
        }
        let at = segments.iter().position(|s| s.vxlan.vni == subnet.vni).unwrap_or_else(|| {
            segments.push(Segment::empty(subnet.vni, definition, host, mac, mtu));
            segments.len() - 1
        });
        segments[at].add(pool);
    }
    Ok(segments)
}

impl Segment {
    fn empty(vni: Vni, definition: &Definition, host: &Host, mac: Mac, mtu: u32) -> Self {
        let name = names::bridge(vni);
        let vxlan = Vxlan {
            name: names::vxlan(vni),
            vni,
            port: host.vxlan_port,
            local: host.vtep,
            mtu,
            bridge: name.clone(),
            origin: if definition.is_encrypted() { Origin::Wireguard } else { Origin::Host },
            floods: flooded(definition),
        };
        let bridge = Bridge { name, mac, mtu, addresses: Vec::new() };
        Self { pools: Vec::new(), bridge, vxlan }
    }

    fn add(&mut self, pool: Pool) {
        self.bridge.addresses.extend(pool.gateway.map(|gateway| pool.address(gateway)));
        self.bridge.addresses.sort_unstable();
        self.pools.push(pool);
    }
}

fn flooded(definition: &Definition) -> Flooded {
    if definition.is_multicast() {
        Flooded::Everything
    } else if definition.is_floating() {
        Flooded::Addresses
    } else {
        Flooded::Nothing
    }
}
