//! The checks of exposed networks and published services.

use weft_agent_client::views::{Condition, Finding};
use weft_api::Definition;
use weft_api::access::PortMapping;
use weft_datapath::executor::AccessStatus;

/// Reports this host's problems with exposed networks and published service ports. `is_used` is
/// whether the cluster has any exposed network or published service.
pub fn checks(status: &AccessStatus, is_used: bool) -> Vec<Finding> {
    let mut checks = Vec::new();
    if let Some(error) = &status.error {
        checks.push(
            Finding::fail(
                Condition::HostAccessFailed,
                format!("exposed networks and published services do not work here: {error}"),
                "they need eBPF, nftables and, for an encrypted network, WireGuard; the agent \
                 retries every few seconds",
            )
            .with_error(error),
        );
    }
    for port in &status.busy_ports {
        let (cause, hint) = match status.port_errors.get(port) {
            Some(error) => (
                error.as_str(),
                "the agent needs CAP_NET_BIND_SERVICE for ports below 1024, and two open files \
                 per port"
                    .to_owned(),
            ),
            None => (
                "another program or service uses it",
                format!("`ss -lntup 'sport = :{}'` shows the program", port.port),
            ),
        };
        checks.push(closed_port(&port.to_string(), cause, hint));
    }
    if checks.is_empty() && is_used {
        let detail = match status.port_conflicts {
            0 => "all exposed networks and all published ports are set up".to_owned(),
            count => format!(
                "all exposed networks and all published ports are set up; {count} TCP connection \
                 attempts were dropped because the same client address and port already had a \
                 connection to the backend through another node"
            ),
        };
        checks.push(Finding::ok(Condition::HostAccessOk, detail));
    }
    checks
}

/// Reports a published port that this host has not opened.
pub fn closed_port(port: &str, cause: &str, hint: String) -> Finding {
    let summary = format!("published port `{port}` is closed here");
    Finding::fail(Condition::PublishedPortClosed(port), summary, hint).because(cause)
}

/// Returns the problem and its hint if the port's address is of an IP family that the network
/// lacks. Weft does not translate between families.
pub fn missing_family(network: &Definition, port: &PortMapping) -> Option<(String, &'static str)> {
    let is_ipv4 = port.address?.is_ipv4();
    if network.subnets.iter().any(|subnet| subnet.pool.is_ipv4() == is_ipv4) {
        return None;
    }
    let (family, hint) = if is_ipv4 {
        ("IPv4", "publish on an IPv6 address, or use a network with an IPv4 subnet")
    } else {
        ("IPv6", "publish on an IPv4 address, or use a network created with `--ipv6`")
    };
    let name = &network.name;
    Some((format!("cannot publish `{port}`: network `{name}` has no {family} subnet"), hint))
}
