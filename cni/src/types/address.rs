//! Addresses in the specification's text format.

use std::net::{AddrParseError, IpAddr};

use ipnetwork::{IpNetwork, IpNetworkError};
use serde::{Deserialize, Deserializer, de::Error};

/// Parses `address/prefix` and keeps the host bits: `10.1.2.3/24` is unchanged.
///
/// Stricter than [`IpNetwork`]'s parser: a numeric prefix length is required.
///
/// # Errors
/// If either part is missing or malformed.
pub fn parse_cidr(text: &str) -> Result<IpNetwork, IpNetworkError> {
    let invalid = || IpNetworkError::InvalidCidrFormat(text.to_owned());
    let (address, prefix) = text.split_once('/').ok_or_else(invalid)?;
    if prefix.is_empty() || !prefix.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(invalid());
    }
    let prefix = prefix.parse().map_err(|_| IpNetworkError::InvalidPrefix)?;
    let address: IpAddr = address.parse().map_err(|_: AddrParseError| invalid())?;
    IpNetwork::new(address, prefix)
}

/// Returns whether an address is IPv4 or IPv4-mapped IPv6.
pub(crate) fn is_ipv4(address: IpAddr) -> bool {
    address.to_canonical().is_ipv4()
}

/// Deserialises `address/prefix` with [`parse_cidr`].
pub(crate) fn cidr<'de, D: Deserializer<'de>>(deserializer: D) -> Result<IpNetwork, D::Error> {
    parse_cidr(&String::deserialize(deserializer)?).map_err(D::Error::custom)
}

/// Deserialises an optional address. As in Go, an empty string means none.
pub(crate) fn optional<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<IpAddr>, D::Error> {
    let text = String::deserialize(deserializer)?;
    if text.is_empty() {
        return Ok(None);
    }
    text.parse().map(Some).map_err(D::Error::custom)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_bits_are_kept() {
        for text in ["1.2.3.4/24", "2001:db8::5/64"] {
            assert_eq!(parse_cidr(text).unwrap().to_string(), text);
        }
    }

    #[test]
    fn addresses_without_a_numeric_prefix_are_refused() {
        let bad = ["1.2.3/13", "10.0.0.1", "10.0.0.1/", "10.0.0.0/255.0.0.0", "10.0.0.1/+8"];
        for text in bad.into_iter().chain(["1.2.3.4/33", "::1/129", "/8", "", "1.2.3.4/256"]) {
            assert!(parse_cidr(text).is_err(), "{text}");
        }
    }
}
