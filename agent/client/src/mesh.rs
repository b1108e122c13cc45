//! Mesh nodes (ADR 101): the setting `endpoints`, and the networks that they can use.

use std::net::IpAddr;

use weft_api::mesh::{CONFIGURED_ENDPOINTS_MAX, HOST_BYTES_MAX, is_mesh_address};

use crate::seed::Seed;
use crate::text::split_port;

/// Explains why a mesh node cannot use a network.
pub fn unencrypted_network(name: &str) -> String {
    format!(
        "network `{name}` is not encrypted, and a mesh node can use only encrypted networks; run \
         `weft network encrypt {name}`"
    )
}

/// Parses `HOST[:PORT]`, where the port is WireGuard's.
///
/// # Errors
/// The reason why the text is invalid.
pub fn parse_endpoint(text: &str) -> Result<(String, Option<u16>), String> {
    let invalid = || format!("`{text}` is not like 192.0.2.1, [2001:db8::1] or home.example:4000");
    text.parse::<Seed>().map_err(|_| invalid())?;
    let (host, port) = split_port(text);
    let port = port.map(str::parse).transpose().map_err(|_| invalid())?;
    match host.parse::<IpAddr>().map(|ip| ip.to_canonical()) {
        Ok(ip) if ip.is_unspecified() || ip.is_multicast() || is_mesh_address(ip) => {
            Err(format!("no host can be reached at `{ip}`"))
        }
        Ok(ip) => Ok((ip.to_string(), port)),
        Err(_) if host.len() > HOST_BYTES_MAX => {
            Err(format!("a name has at most {HOST_BYTES_MAX} characters"))
        }
        Err(_) => Ok((host.to_ascii_lowercase(), port)),
    }
}

/// Validates the setting `endpoints`.
pub(crate) fn check_endpoints(entries: &[String]) -> Result<(), String> {
    if entries.len() > CONFIGURED_ENDPOINTS_MAX {
        return Err(format!("at most {CONFIGURED_ENDPOINTS_MAX} are allowed"));
    }
    entries.iter().try_for_each(|entry| parse_endpoint(entry).map(drop))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_is_an_address_or_a_name_with_an_optional_port() {
        let valid = [
            ("192.0.2.1", "192.0.2.1", None),
            ("2001:db8::1", "2001:db8::1", None),
            ("[2001:db8::1]:4000", "2001:db8::1", Some(4000)),
            ("Home.example:4000", "home.example", Some(4000)),
        ];
        for (text, host, port) in valid {
            assert_eq!(parse_endpoint(text), Ok((host.to_owned(), port)));
        }
        let long = ["a".repeat(60), "b".repeat(60)].join(".");
        for text in ["", "a:0", "a:70000", "http://a", "0.0.0.0", "0.128.0.1", "224.0.0.1", &long] {
            assert!(parse_endpoint(text).is_err(), "{text}");
        }
        assert!(check_endpoints(&vec!["a.example".to_owned(); 5]).is_err());
    }
}
