//! Parses CIDR notation as strictly as libnetwork does.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;

use crate::error::Error;

/// Parses `ADDRESS/LENGTH` and keeps the address's host bits (libnetwork's `types.ParseCIDR`).
///
/// Stricter than `IpNetwork`'s parser, which also accepts a bare address or a dotted netmask.
///
/// # Errors
/// [`Kind::InvalidParameter`](crate::error::Kind::InvalidParameter) for any other text.
///
/// ```
/// let gateway = weft_api::cidr::parse_cidr("10.128.0.1/20").unwrap();
/// assert_eq!(gateway.to_string(), "10.128.0.1/20");
/// assert!(weft_api::cidr::parse_cidr("10.128.0.1").is_err());
/// ```
pub fn parse_cidr(text: &str) -> Result<IpNetwork, Error> {
    read(text).ok_or_else(|| Error::invalid_parameter(format!("invalid CIDR address: {text}")))
}

fn read(text: &str) -> Option<IpNetwork> {
    let (address, length) = text.split_once('/')?;
    if length.is_empty() || !length.bytes().all(|digit| digit.is_ascii_digit()) {
        return None;
    }
    let address: IpAddr = address.parse().ok()?;
    IpNetwork::new(address, length.parse().ok()?).ok()
}

/// Returns whether two prefixes share an address.
pub fn overlap(one: IpNetwork, other: IpNetwork) -> bool {
    one.contains(other.network()) || other.contains(one.network())
}

/// Returns `0.0.0.0` or `::`, in the family of `address`.
pub fn unspecified(address: IpAddr) -> IpAddr {
    if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() }
}

/// Returns the destination of the default route in the family of `address`.
pub fn default_prefix(address: IpAddr) -> IpNetwork {
    IpNetwork::new(unspecified(address), 0).expect("0 is a prefix length of both families")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_cidr_is_rejected() {
        for text in [
            "",
            "/",
            "10.0.0.1",
            "10.0.0.0/",
            "10.0.0.0/33",
            "10.0.0.0/+8",
            "10.0.0.0/-1",
            "::/129",
        ]
        .into_iter()
        .chain([
            "10.0.0.0/255.0.0.0",
            "10.0.0/8",
            "fe80::1%eth0/64",
            "10.0.0.0/8/8",
            " ::/0",
        ]) {
            let error = parse_cidr(text).unwrap_err();
            assert_eq!(error.text, format!("invalid CIDR address: {text}"));
        }
    }

    #[test]
    fn host_bits_are_kept() {
        assert_eq!(parse_cidr("2001:db8::33/64").unwrap().to_string(), "2001:db8::33/64");
    }
}
