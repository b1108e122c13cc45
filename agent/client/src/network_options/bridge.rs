//! Options of Docker's bridge driver that restrict or redirect traffic. Weft implements only
//! `enable_icc`. Ignoring another would leave a network more open than its creator expects.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weft_api::control::{AgentError, Answer};

use super::{LABELS, is_false, is_true};

fn bare(key: &str) -> &str {
    let name = key.strip_prefix(LABELS).unwrap_or(key);
    name.strip_prefix("bridge.").unwrap_or(name)
}

/// Returns whether a key is the option for connections between containers, `enable_icc`.
pub fn is_icc(key: &str) -> bool {
    ["enable_icc", "icc"].contains(&bare(key))
}

/// Returns whether a network's options forbid connections between its containers.
pub fn disables_icc(options: &BTreeMap<String, String>) -> bool {
    options.iter().any(|(key, value)| is_icc(key) && is_false(value))
}

/// Refuses an unsupported bridge option, unless its value describes what Weft does anyway.
pub fn check(key: &str, value: &str) -> Answer<()> {
    let is_address = value.trim().parse().is_ok_and(|address: IpAddr| !address.is_unspecified());
    let alternative = match bare(key) {
        "enable_icc" | "icc" if !is_true(value) && !is_false(value) => {
            return Err(AgentError::invalid(format!("option `{key}` is `{value}`"))
                .with_hint("set the option to `true` or `false`"));
        }
        "enable_ip_masquerade" if !is_true(value) => "to block egress, use `--internal`",
        "inhibit_ipv4" if !is_false(value) => "for a network without a gateway, use `--internal`",
        "gateway_mode_ipv4" | "gateway_mode_ipv6" if value != "nat" => {
            "egress always uses NAT, and `--internal` blocks it"
        }
        "host_binding_ipv4" if is_address => "name the address in each `-p ADDRESS:PORT:PORT`",
        "host_ipv4" | "host_ipv6" if is_address => {
            "remove the option: the host's routes select the source address for egress"
        }
        "trusted_host_interfaces" if !value.is_empty() => "publish ports with `-p`",
        _ => return Ok(()),
    };
    Err(AgentError::invalid(format!("Weft does not support the bridge option `{key}={value}`"))
        .with_hint(format!("remove the option; {alternative}")))
}
