//! Options of Docker's bridge driver that restrict or redirect traffic. Weft does not implement
//! them, and ignoring one would leave a network more open than its creator expects.

use std::net::IpAddr;

use weft_api::control::ControlError;

use crate::Answer;

use super::{LABELS, is_false, is_true};

/// Refuses an unsupported bridge option, unless its value describes what Weft does anyway.
pub fn check(key: &str, value: &str) -> Answer<()> {
    let name = key.strip_prefix(LABELS).unwrap_or(key);
    let is_address = value.trim().parse().is_ok_and(|address: IpAddr| !address.is_unspecified());
    let alternative = match name.strip_prefix("bridge.").unwrap_or(name) {
        "enable_icc" | "icc" if !is_true(value) => {
            "put containers that must not reach each other on separate networks"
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
    Err(ControlError::invalid(format!("Weft does not support the bridge option `{key}={value}`"))
        .with_hint(format!("remove the option; {alternative}")))
}
