//! The default subnet pools and VNI range of a cluster created on this node.

use ipnetwork::{IpNetwork, Ipv4Network, Ipv6Network};
use weft_api::Vni;

use crate::config::{ConfigError, Layer};

/// Longest prefix of a default IPv6 subnet: four addresses. The default is /64, for
/// autoconfiguration.
const PREFIX6_MAX: u8 = 126;
/// Longest prefix of a default IPv4 subnet: two hosts, plus the network and broadcast addresses.
const PREFIX4_MAX: u8 = 30;
const DEFAULT4: Ipv4Network =
    Ipv4Network::new_checked(std::net::Ipv4Addr::new(10, 64, 0, 0), 12).expect("12 is a prefix");

/// The default subnet pools and VNI range of a cluster created on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pools {
    /// Pool of the default IPv4 subnets; 10.64.0.0/12 by default.
    pub default4: Ipv4Network,
    /// Prefix length of each IPv4 subnet; 20 by default.
    pub default4_prefix: u8,
    /// Pool of the default IPv6 subnets; `None` means a random ULA /48.
    pub default6: Option<Ipv6Network>,
    /// Prefix length of each IPv6 subnet; 64 by default.
    pub default6_prefix: u8,
    /// First VNI; 8388608 by default.
    pub vni_first: Vni,
    /// Last VNI, inclusive; 16777215 by default.
    pub vni_last: Vni,
}

impl Pools {
    /// Validates the configured subnet pools and VNI range, and fills in the defaults.
    pub(crate) fn checked(layer: &Layer) -> Result<Self, ConfigError> {
        let default4 = layer.default4.unwrap_or(DEFAULT4);
        let default4_prefix = layer.default4_prefix.unwrap_or(20);
        let default6_prefix = layer.default6_prefix.unwrap_or(64);
        check_pool("default4", default4.into(), "default4_prefix", default4_prefix, PREFIX4_MAX)?;
        match layer.default6.map(IpNetwork::V6) {
            Some(pool) => {
                check_pool("default6", pool, "default6_prefix", default6_prefix, PREFIX6_MAX)?;
            }
            None if !(48..=PREFIX6_MAX).contains(&default6_prefix) => {
                return Err(refused(
                    "default6_prefix",
                    default6_prefix,
                    "a random pool is a /48, so the prefix length must be 48 to 126",
                ));
            }
            None => {}
        }
        let vni_first = checked_vni("vni_first", layer.vni_first.unwrap_or(8_388_608))?;
        let vni_last = checked_vni("vni_last", layer.vni_last.unwrap_or(Vni::MAX))?;
        if vni_first > vni_last {
            return Err(refused("vni_last", vni_last, "it is less than `vni_first`"));
        }
        Ok(Self {
            default4,
            default4_prefix,
            default6: layer.default6,
            default6_prefix,
            vni_first,
            vni_last,
        })
    }
}

fn refused(key: &'static str, value: impl ToString, reason: &'static str) -> ConfigError {
    ConfigError::Pool { key, value: value.to_string(), reason }
}

fn check_pool(
    key: &'static str,
    pool: IpNetwork,
    prefix_key: &'static str,
    prefix: u8,
    max: u8,
) -> Result<(), ConfigError> {
    if pool.ip() != pool.network() {
        return Err(refused(key, pool, "it has host bits set"));
    }
    if pool.ip().is_multicast() || pool.ip().is_loopback() || pool.prefix() == 0 {
        return Err(refused(key, pool, "no host can have an address in that range"));
    }
    if prefix > max {
        return Err(refused(prefix_key, prefix, "subnets this small have no room for hosts"));
    }
    if prefix < pool.prefix() {
        return Err(refused(prefix_key, prefix, "the subnets would be larger than their pool"));
    }
    Ok(())
}

fn checked_vni(key: &'static str, value: u32) -> Result<Vni, ConfigError> {
    Vni::new(value).map_err(|_| refused(key, value, "a VNI is 1 to 16777215"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Address ranges that clouds, container engines, Kubernetes and VPNs use by default. Weft's
    /// default pool must not overlap them (ADR 21).
    const TAKEN: [&str; 26] = [
        "10.128.0.0/9",
        "172.16.0.0/12",
        "192.168.0.0/16",
        "10.0.0.0/15",
        "10.88.0.0/16",
        "10.89.0.0/16",
        "10.90.0.0/15",
        "10.92.0.0/14",
        "10.96.0.0/11",
        "10.244.0.0/16",
        "10.42.0.0/15",
        "10.152.183.0/24",
        "10.233.0.0/17",
        "10.100.0.0/16",
        "10.16.0.0/16",
        "10.32.0.0/12",
        "10.8.0.0/24",
        "100.64.0.0/10",
        "10.0.2.0/24",
        "10.4.0.0/14",
        "10.10.0.0/16",
        "10.13.0.0/16",
        "10.217.0.0/16",
        "10.245.0.0/16",
        "169.254.0.0/16",
        "198.18.0.0/15",
    ];

    #[test]
    fn default_pool_overlaps_no_common_range() {
        let pool = DEFAULT4;
        for taken in TAKEN {
            assert!(!pool.overlaps(taken.parse().unwrap()), "{pool} overlaps {taken}");
        }
    }
}
