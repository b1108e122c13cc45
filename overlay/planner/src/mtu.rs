//! Tunnel overhead and MTU calculation.

use std::net::IpAddr;

use crate::error::PlanError;
use crate::planner::Host;

/// Outer IPv4, UDP and VXLAN headers and the inner Ethernet header, in bytes (RFC 7348).
pub const ENCAPSULATION_V4: u32 = 20 + 8 + 8 + 14;

/// The VXLAN overhead with an outer IPv6 header, in bytes.
pub const ENCAPSULATION_V6: u32 = 40 + 8 + 8 + 14;

/// The WireGuard overhead in bytes: outer IPv4 and UDP headers, WireGuard header and tag.
pub const WIREGUARD_V4: u32 = 20 + 8 + 16 + 16;

/// The WireGuard overhead with an outer IPv6 header, in bytes.
pub const WIREGUARD_V6: u32 = 40 + 8 + 16 + 16;

/// The minimum link MTU for IPv4 (RFC 791).
pub(crate) const MINIMUM_V4: u32 = 68;

/// The minimum link MTU for IPv6 (RFC 8200).
pub(crate) const MINIMUM_V6: u32 = 1280;

/// The largest MTU of an endpoint on this host, in a network that is not encrypted.
pub fn maximum(host: &Host) -> u32 {
    largest(host, false)
}

/// The largest MTU of an endpoint on this host.
pub(crate) fn largest(host: &Host, is_encrypted: bool) -> u32 {
    host.uplink_mtu.saturating_sub(overhead(host.vtep, is_encrypted))
}

/// The MTU of the WireGuard device.
pub(crate) fn inside_wireguard(host: &Host) -> u32 {
    let overhead = if host.vtep.is_ipv4() { WIREGUARD_V4 } else { WIREGUARD_V6 };
    host.uplink_mtu.saturating_sub(overhead)
}

/// The tunnel overhead per packet in bytes, for the address family of `vtep`.
pub const fn overhead(vtep: IpAddr, is_encrypted: bool) -> u32 {
    match (vtep, is_encrypted) {
        (IpAddr::V4(_), false) => ENCAPSULATION_V4,
        (IpAddr::V6(_), false) => ENCAPSULATION_V6,
        (IpAddr::V4(_), true) => ENCAPSULATION_V4 + WIREGUARD_V4,
        (IpAddr::V6(_), true) => ENCAPSULATION_V6 + WIREGUARD_V6,
    }
}

/// The MTU of a network's endpoints on this host.
pub(crate) fn of_network(asked: Option<u32>, minimum: u32, maximum: u32) -> Result<u32, PlanError> {
    let mtu = asked.unwrap_or(maximum);
    if mtu > maximum {
        return Err(PlanError::MtuTooLarge { asked: mtu, maximum });
    }
    if mtu < minimum {
        return Err(PlanError::MtuTooSmall { mtu, minimum });
    }
    Ok(mtu)
}

#[cfg(test)]
mod tests {
    use super::*;
    use weft_api::NodeId;

    fn host(vtep: &str, uplink_mtu: u32) -> Host {
        Host { node: NodeId::default(), vtep: vtep.parse().unwrap(), vxlan_port: 4789, uplink_mtu }
    }

    #[test]
    fn default_is_uplink_mtu_minus_overhead() {
        let over_v4 = of_network(None, MINIMUM_V6, maximum(&host("192.0.2.1", 1500)));
        assert_eq!(over_v4, Ok(1450));
        let over_v6 = of_network(None, MINIMUM_V6, maximum(&host("2001:db8::1", 1500)));
        assert_eq!(over_v6, Ok(1430));
    }

    #[test]
    fn encryption_reduces_the_mtu() {
        assert_eq!(largest(&host("192.0.2.1", 1500), true), 1390);
        assert_eq!(largest(&host("2001:db8::1", 1500), true), 1350);
    }

    #[test]
    fn an_mtu_that_does_not_fit_is_refused_with_the_maximum() {
        let refused = of_network(Some(1451), MINIMUM_V4, maximum(&host("192.0.2.1", 1500)));
        assert_eq!(refused, Err(PlanError::MtuTooLarge { asked: 1451, maximum: 1450 }));
        assert!(refused.unwrap_err().to_string().contains("at most 1450"));
    }

    #[test]
    fn mtu_below_family_minimum_is_refused() {
        let h = maximum(&host("192.0.2.1", 1500));
        assert_eq!(of_network(Some(68), MINIMUM_V4, h), Ok(68));
        let refused = |mtu, minimum| Err(PlanError::MtuTooSmall { mtu, minimum });
        assert_eq!(of_network(Some(67), MINIMUM_V4, h), refused(67, 68));
        assert_eq!(of_network(Some(1279), MINIMUM_V6, h), refused(1279, 1280));
        assert_eq!(of_network(None, MINIMUM_V4, maximum(&host("192.0.2.1", 10))), refused(0, 68));
    }
}
