//! The checks of exposed networks and published services.

use weft_api::control::Check;
use weft_overlay::netlink::executor::AccessStatus;

/// Reports this host's problems with exposed networks and published service ports. `is_used` is
/// whether the cluster has any exposed network or published service.
pub fn checks(status: &AccessStatus, is_used: bool) -> Vec<Check> {
    let mut checks = Vec::new();
    if let Some(error) = &status.error {
        checks.push(Check::fail(
            "host-access",
            format!("exposed networks and published services do not work here: {error}"),
            "they need eBPF and nftables; the agent retries every few seconds",
        ));
    }
    for port in &status.busy_ports {
        checks.push(Check::fail(
            "host-access",
            format!("published port `{port}` is closed here: another program or service uses it"),
            format!("`ss -lntup 'sport = :{}'` shows the program", port.port),
        ));
    }
    if status.evicted_flows > 0 {
        checks.push(Check::warn(
            "host-access",
            format!(
                "{} TCP segments belonged to connections that were missing from the flow table, \
                 which holds 65536; replies were lost until the client sent again",
                status.evicted_flows
            ),
            "spread the backends over more hosts, or enable TCP keepalive in the clients",
        ));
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
        checks.push(Check::ok("host-access", detail));
    }
    checks
}
