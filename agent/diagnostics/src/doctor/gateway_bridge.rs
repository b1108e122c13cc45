//! Reports faults of the egress through `docker_gwbridge`, which Weft cannot repair.

use weft_api::control::Check;
use weft_collections::SortedSet;
use weft_datapath::routing::host_paths::{BridgeFault, Outcome, Probe, Subject};

use super::host_paths::{UNMANAGED_HINT, listed};

const RESTART: &str = "restart Docker (`systemctl restart docker`)";

/// Reports a fault that cuts these containers off from the bridge.
pub fn broken(fault: BridgeFault, containers: &SortedSet<String>) -> Check {
    let cause = match fault {
        BridgeFault::Down => "`docker_gwbridge` is down or missing".to_owned(),
        BridgeFault::NoAddress(gateway) => format!("`docker_gwbridge` lacks its address {gateway}"),
        BridgeFault::Detached => "a veth is down or detached from `docker_gwbridge`".to_owned(),
    };
    let containers = listed(&containers.iter().map(|name| format!("`{name}`")).collect());
    let detail = format!("{cause}, so there is no egress from {containers}");
    let hint = format!("{UNMANAGED_HINT}; then {RESTART} and the containers");
    Check::fail("docker gateway", detail, hint)
}

/// Reports a probe that shows that Docker's rules for the bridge are missing.
pub fn missing_rules(probe: &Probe) -> Option<Check> {
    let Subject::Egress(subnet) = probe.subject else { return None };
    let effect = match &probe.outcome {
        Outcome::NotMasqueraded => "are not masqueraded, so they get no replies",
        // Docker's rules accept all requests from the bridge ahead of this chain's policy.
        Outcome::Dropped { chain, handle: None } if chain == "ip filter FORWARD" => {
            "are dropped by the policy of `ip filter FORWARD`"
        }
        Outcome::Dropped { .. }
        | Outcome::DroppedByLegacyRules
        | Outcome::Forwarded
        | Outcome::Unknown => return None,
    };
    let detail = format!(
        "Docker's firewall rules for `docker_gwbridge` are missing: outgoing packets from {subnet} \
         {effect}"
    );
    let hint = format!(
        "{RESTART}, because only a restart restores its rules after `nft flush ruleset` or a \
         firewall reload; if /etc/docker/daemon.json has `\"iptables\": false`, first remove that \
         setting, or accept and masquerade {subnet} in your own rules"
    );
    probe.uses_bridge.then(|| Check::fail("docker gateway", detail, hint))
}

/// Keeps the check `repairs` from suggesting that egress works again while `checks` show otherwise.
pub fn qualify_repairs(mut repairs: Check, checks: &[Check]) -> Check {
    if repairs.hint.is_some() && checks.iter().any(|check| check.check == "docker gateway") {
        repairs.detail += "; Weft repairs only its own objects, so see also `docker gateway`";
    }
    repairs
}
