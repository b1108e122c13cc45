//! Checks for host settings that other programs control.

use weft_agent_client::views::{Condition, Finding};

use weft_datapath::kernel::neighbour_tables::LowThreshold;

/// Warns that the iptables `FORWARD` policy is `ACCEPT`, so other hosts may reach unpublished ports
/// of Docker's containers.
pub fn open_forwarding() -> Finding {
    Finding::warn(
        Condition::FirewallForwardOpen("ip filter FORWARD"),
        "its policy is ACCEPT, so other hosts may reach unpublished ports of Docker's containers",
        "unless this host is a router, run `iptables -P FORWARD DROP` at each boot; egress from \
         Weft's networks keeps working",
    )
}

/// Reports neighbour table limits that are too low.
pub fn neighbour_tables(low: &[LowThreshold]) -> Option<Finding> {
    let first = low.first()?;
    let settings = low.iter().map(|low| {
        // Replacing `/` with `.` is safe, because no component of these keys contains a dot.
        format!(" net.{}={}", low.key.replace('/', "."), low.wanted)
    });
    Some(Finding::warn(
        Condition::NeighbourTablesSmall,
        format!("`{}` is {}: with many containers, ARP entries are evicted", first.key, first.is),
        format!("the agent could not raise it; run `sysctl -w{}`", settings.collect::<String>()),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn low_limits_suggest_a_sysctl_command() {
        assert_eq!(neighbour_tables(&[]), None);
        let key = "ipv4/neigh/default/gc_thresh3".to_owned();
        let check = neighbour_tables(&[LowThreshold { key, is: 1024, wanted: 65_536 }]).unwrap();
        assert!(check.detail.contains("is 1024"), "{check:?}");
        let command = "`sysctl -w net.ipv4.neigh.default.gc_thresh3=65536`";
        assert!(check.hint.unwrap().contains(command));
    }
}
