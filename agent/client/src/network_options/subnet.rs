//! Validates a requested subnet.

use std::net::IpAddr;

use weft_api::control::{ControlError, SubnetRequest};
use weft_collections::SortedSet;

use crate::Answer;

/// Checks the subnet's size, and that its gateway, auxiliary addresses and range lie inside it.
///
/// # Errors
/// Names the first invalid part.
pub fn validate_subnet(subnet: &SubnetRequest) -> Answer<()> {
    let pool = subnet.pool;
    if pool.ip() != pool.network() {
        return Err(ControlError::invalid(format!("subnet `{pool}` has host bits set"))
            .with_hint(format!("did you mean {}/{}?", pool.network(), pool.prefix())));
    }
    crate::text::refuse_mapped(pool).map_err(ControlError::invalid)?;
    let longest = if pool.is_ipv4() { 30 } else { 126 };
    let shortest = if pool.is_ipv4() { 8 } else { 48 };
    if pool.prefix() > longest || pool.prefix() < shortest {
        return Err(ControlError::invalid(format!("subnet `{pool}` is too small or too large"))
            .with_hint(format!("use a prefix length from {shortest} to {longest}")));
    }
    let first = pool.network();
    if first.is_multicast() || first.is_loopback() || first.is_unspecified() {
        return Err(ControlError::invalid(format!(
            "subnet `{pool}` is in a multicast, loopback or reserved range"
        )));
    }
    let host = |what: &str, address: IpAddr| {
        let broadcast = pool.is_ipv4() && address == pool.broadcast();
        if !pool.contains(address) || address == pool.network() || broadcast {
            return Err(ControlError::invalid(format!(
                "{what} `{address}` is not a host address of subnet `{pool}`"
            )));
        }
        Ok(())
    };
    if let Some(gateway) = subnet.gateway {
        host("gateway", gateway)?;
    }
    let mut taken = SortedSet::new();
    for (name, address) in &subnet.auxiliary {
        host(&format!("auxiliary address `{name}`"), *address)?;
        if Some(*address) == subnet.gateway || !taken.insert(*address) {
            return Err(ControlError::invalid(format!(
                "auxiliary address `{name}` (`{address}`) duplicates the gateway or another \
                 auxiliary address"
            )));
        }
    }
    match subnet.range {
        Some(range)
            if range.is_ipv4() != pool.is_ipv4()
                || range.prefix() < pool.prefix()
                || !pool.contains(range.ip()) =>
        {
            Err(ControlError::invalid(format!("range `{range}` is not inside subnet `{pool}`")))
        }
        Some(_) | None => Ok(()),
    }
}
