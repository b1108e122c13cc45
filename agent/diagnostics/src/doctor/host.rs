//! Checks for host settings that other programs control.

use std::collections::BTreeSet;

use weft_api::control::{Check, NetworkResource};
use weft_overlay::netlink::neighbour_tables::LowThreshold;

/// Reports that firewalld rejects egress traffic, with the command that allows it.
pub fn firewalld(networks: &[NetworkResource]) -> Check {
    let pools = networks.iter().filter(|n| !n.internal).flat_map(|n| &n.subnets);
    let pools: BTreeSet<String> = pools.map(|subnet| subnet.pool.to_string()).collect();
    let sources: String = if pools.is_empty() {
        " --add-source=SUBNET".to_owned()
    } else {
        pools.iter().map(|pool| format!(" --add-source={pool}")).collect()
    };
    Check::warn(
        format!("firewall {}", "firewalld"),
        "it rejects forwarded packets: endpoints have no way out",
        format!(
            "trust the networks' subnets: `firewall-cmd --permanent --zone=trusted{sources} && \
             firewall-cmd --reload`"
        ),
    )
}

/// Reports that the host forwards all packets that Docker's rules do not match.
pub fn open_forwarding() -> Check {
    Check::warn(
        format!("firewall {}", "ip filter FORWARD"),
        "it accepts by policy: other hosts may reach ports of Docker's containers that were not \
         published",
        "forwarding was on before Docker started, so Docker left it open. Unless this host routes \
         for others, close it at each boot: `iptables -P FORWARD DROP`; Weft's endpoints keep \
         their way out",
    )
}

/// Reports neighbour table limits that are too low.
pub fn neighbour_tables(low: &[LowThreshold]) -> Option<Check> {
    let first = low.first()?;
    let settings = low.iter().map(|low| {
        // These keys contain no dots, which sysctl would need as slashes.
        format!(" net.{}={}", low.key.replace('/', "."), low.wanted)
    });
    Some(Check::warn(
        "neighbour tables",
        format!("`{}` is {}: with many containers, neighbours get lost", first.key, first.is),
        format!("the agent could not raise it: `sysctl -w{}`", settings.collect::<String>()),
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

    #[test]
    fn firewalld_is_opened_by_one_command() {
        let check = firewalld(&[]);
        assert!(check.hint.unwrap().contains("--zone=trusted --add-source=SUBNET"));
    }
}
