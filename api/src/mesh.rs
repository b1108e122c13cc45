//! The addresses of mesh nodes, which exist only inside WireGuard (ADR 101).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::NodeId;

/// The number of entries in the setting `endpoints`.
pub const CONFIGURED_ENDPOINTS_MAX: usize = 4;
/// The length of a DNS name in bytes, with which one endpoint fits into any tunnel record.
pub const HOST_BYTES_MAX: usize = 100;
/// The first 64 bits of an IPv6 mesh address.
const PREFIX_V6: u64 = 0xfd77_6566_746d_0000;

/// The IP version of a cluster's advertised addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Family {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

impl Family {
    /// Returns the family of an address.
    pub const fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }
}

/// Returns whether an address is in 0.128.0.0/9 or fd77:6566:746d::/64.
pub const fn is_mesh_address(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => matches!(address.octets(), [0, 128..=255, ..]),
        IpAddr::V6(address) => (address.to_bits() >> 64) as u64 == PREFIX_V6,
    }
}

/// Returns whether two nodes with these addresses communicate only through WireGuard.
pub const fn is_mesh_pair(one: IpAddr, other: IpAddr) -> bool {
    is_mesh_address(one) || is_mesh_address(other)
}

/// Returns whether an address is outside of the ranges for private networks.
pub fn is_global(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => {
            let is_special = matches!(address.octets(), [0 | 224.., ..] | [100, 64..=127, ..]);
            !(is_special
                || address.is_private()
                || address.is_loopback()
                || address.is_link_local())
        }
        IpAddr::V6(address) => (0x2000..0x4000).contains(&address.segments()[0]),
    }
}

/// Derives a node's mesh address from its random id.
pub fn mesh_address(node: NodeId, family: Family) -> IpAddr {
    let random = u128::from_be_bytes(*node.as_bytes()) as u64;
    match family {
        Family::V4 => Ipv4Addr::from_bits(0x0080_0000 | (random as u32 & 0x007f_ffff)).into(),
        Family::V6 => Ipv6Addr::from_bits(u128::from(PREFIX_V6) << 64 | u128::from(random)).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_derived_addresses_are_mesh_addresses() {
        for (byte, family) in [(0, Family::V4), (0xff, Family::V4), (0xff, Family::V6)] {
            let address = mesh_address(NodeId::from_bytes([byte; 16]), family);
            assert!(is_mesh_address(address) && Family::of(address) == family, "{address}");
        }
        for other in ["0.127.255.255", "1.128.0.0", "240.0.0.1", "fd77:6566:746d:1::1", "::1"] {
            assert!(!is_mesh_address(other.parse().unwrap()), "{other}");
        }
    }
}
