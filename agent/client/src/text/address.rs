//! Parses addresses and networks that users type or paste.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ipnetwork::IpNetwork;

/// Parses an IP address. Ignores surrounding whitespace and a trailing prefix length or netmask, as
/// printed by `ip address` and `weft attach`.
pub fn address(text: &str) -> Result<IpAddr, String> {
    let text = text.trim();
    if let Ok(socket) = text.parse::<SocketAddr>() {
        return Err(format!("it has a port; the address alone is `{}`", socket.ip()));
    }
    let (bare, prefix) =
        text.split_once('/').map_or((text, None), |(bare, rest)| (bare, Some(rest)));
    let address: IpAddr =
        bare.parse().map_err(|_| "an address looks like 10.1.0.9 or fd00:1::9".to_owned())?;
    let longest = if address.is_ipv4() { 32 } else { 128 };
    let is_length = |prefix: &str| {
        prefix.parse::<u8>().is_ok_and(|length| length <= longest)
            || prefix.parse::<IpAddr>().is_ok()
    };
    if prefix.is_some_and(|prefix| !is_length(prefix)) {
        return Err(format!("the prefix length is invalid; `{bare}` is the address"));
    }
    match address.to_canonical() {
        canonical if canonical == address => Ok(address),
        canonical => Err(format!("it is the IPv4 address `{canonical}`, written in IPv6")),
    }
}

/// Returns whether a Linux interface can have this name: 1 to 15 bytes, with no slash, whitespace
/// or colon, and neither `.` nor `..`.
pub fn is_interface_name(text: &str) -> bool {
    (1..=15).contains(&text.len())
        && !matches!(text, "." | "..")
        && text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'/' && byte != b':')
}

/// Returns whether text in place of an address is an interface's name, and not a mistyped address.
pub fn names_interface(text: &str) -> bool {
    is_interface_name(text) && text.starts_with(|first: char| first.is_ascii_alphabetic())
}

/// Splits `HOST[:PORT]` without validating either part. An IPv6 address needs brackets before a
/// port, and is returned without them.
pub fn split_port(text: &str) -> (&str, Option<&str>) {
    fn unbracketed(host: &str) -> &str {
        let inside = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
        inside.filter(|inside| inside.parse::<Ipv6Addr>().is_ok()).unwrap_or(host)
    }

    match text.rsplit_once(':').filter(|_| unbracketed(text).parse::<IpAddr>().is_err()) {
        Some((host, port)) => (unbracketed(host), Some(port)),
        None => (unbracketed(text), None),
    }
}

/// Parses an address to listen on. `:PORT` means all IPv4 addresses, and `localhost` is 127.0.0.1.
pub fn listen_address(text: &str) -> Option<SocketAddr> {
    let (host, port) = split_port(text);
    let address = match host.to_ascii_lowercase().as_str() {
        "" => Ipv4Addr::UNSPECIFIED,
        "localhost" => Ipv4Addr::LOCALHOST,
        _ => return text.parse().ok(),
    };
    Some(SocketAddr::new(address.into(), port?.parse().ok()?))
}

/// Parses a network in CIDR notation. The host bits must be zero.
pub fn network(text: &str) -> Result<IpNetwork, String> {
    let text = text.trim();
    let network: IpNetwork = match text.contains('/') {
        true => text.parse().map_err(|_| "a network looks like 10.1.0.0/16 or fd00:1::/64")?,
        false => return Err(format!("a prefix length is missing, as in {text}/24")),
    };
    refuse_mapped(network)?;
    if network.ip() != network.network() {
        return Err(format!(
            "it has host bits set; {}/{} is the network",
            network.network(),
            network.prefix()
        ));
    }
    Ok(network)
}

/// Refuses an IPv4-mapped IPv6 network. Programs treat its addresses as IPv4, so they would be
/// unreachable.
pub fn refuse_mapped(network: IpNetwork) -> Result<(), String> {
    let IpAddr::V4(canonical) = network.ip().to_canonical() else { return Ok(()) };
    match network.prefix().checked_sub(96) {
        Some(prefix) if network.is_ipv6() => {
            Err(format!("`{network}` is the IPv4 network `{canonical}/{prefix}`, written in IPv6"))
        }
        Some(_) | None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_may_have_a_prefix_length_or_netmask() {
        for text in ["10.1.0.9", " 10.1.0.9 ", "10.1.0.9/20", "10.1.0.9/255.255.240.0\n"] {
            assert_eq!(address(text), Ok(IpAddr::from([10, 1, 0, 9])), "{text}");
        }
        assert_eq!(address("fd00::9/64"), Ok("fd00::9".parse().unwrap()));
        let rows = [
            ("10.1.0.9:7950", "the address alone is `10.1.0.9`"),
            ("[fd00::9]:7950", "the address alone is `fd00::9`"),
            ("::ffff:10.1.0.9", "the IPv4 address `10.1.0.9`"),
            ("10.1.0.9/33", "`10.1.0.9` is the address"),
            ("10.1.0.9/", "`10.1.0.9` is the address"),
            ("10.1.0", "looks like"),
        ];
        for (text, words) in rows {
            assert!(address(text).unwrap_err().contains(words), "{text}");
        }
    }

    #[test]
    fn invalid_network_error_suggests_the_correct_one() {
        assert_eq!(network(" 10.9.1.0/24").unwrap().to_string(), "10.9.1.0/24");
        let rows = [
            ("::ffff:10.9.6.0/120", "`10.9.6.0/24`"),
            ("10.9.1.1/24", "10.9.1.0/24 is the network"),
            ("10.9.1.0", "10.9.1.0/24"),
            ("10.9.1.0/33", "looks like"),
        ];
        for (text, words) in rows {
            assert!(network(text).unwrap_err().contains(words), "{text}");
        }
    }
}
