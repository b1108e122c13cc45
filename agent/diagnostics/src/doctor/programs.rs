//! Reports the health of the eBPF programs and their connection tables, and whether the fast path
//! is in use. The bridge path always works, so the fast path's check never fails.

use std::time::Instant;

use weft_agent_client::views::{Condition, ContainerView, Finding};
use weft_datapath::executor::{Eviction, TableKind};
use weft_datapath::filters::{Health, ProgramStatus};
use weft_datapath::programs::fast_path::{Obstacle, Status};

use super::{RECENT, short};

/// Warns about each failing program. A host without eBPF is healthy; the checks of the features
/// that it uses report what it lacks.
pub fn checks(programs: &[ProgramStatus]) -> Vec<Finding> {
    let (mut checks, mut running) = (Vec::new(), Vec::new());
    for ProgramStatus { name, health, refused_resizes, .. } in programs {
        let hint = "raise that setting, or restart the agent when the host is less busy";
        checks.extend(
            refused_resizes
                .iter()
                .map(|it| Finding::warn(Condition::EbpfResizeRefused(name), it.clone(), hint)),
        );
        match health {
            Health::Unused => {}
            Health::Ready => running.push(*name),
            Health::Unsupported(cause) => {
                return vec![Finding::ok(Condition::EbpfUnsupported, cause.clone())];
            }
            Health::Retrying(error) => {
                let hint = "the agent retries; check its limits for open files and memory";
                checks.push(
                    Finding::warn(
                        Condition::EbpfFailed(name),
                        format!("`{name}` has failed"),
                        hint,
                    )
                    .because(error),
                );
            }
        }
    }
    if checks.is_empty() && !running.is_empty() {
        checks.push(Finding::ok(Condition::EbpfOk, format!("running: {}", running.join(", "))));
    }
    checks
}

/// Names the container that filled a table, if it did so recently.
pub fn eviction<'a>(
    (table, eviction): (TableKind, Eviction),
    mut containers: impl Iterator<Item = &'a ContainerView>,
    now: Instant,
) -> Option<Finding> {
    let Eviction { at, network, address, held, evicted } = eviction;
    let ago = Some(now.saturating_duration_since(at)).filter(|ago| *ago < RECENT)?;
    let (condition, purpose) = match table {
        TableKind::Services => (Condition::BalancerTableFull, "services"),
        TableKind::Policies => (Condition::PolicyTableFull, "policies"),
        TableKind::ReturnPath => {
            (Condition::HostAccessTableFull, "exposed networks and published services")
        }
    };
    let user = containers
        .find(|one| Some(one.network_id) == network && one.addresses.contains(&address))
        .map_or_else(
            || address.to_string(),
            |one| format!("container `{}` in `{}` ({address})", one.name, one.network),
        );
    let summary = format!("the connection table for {purpose} was nearly full {} ago", short(ago));
    let usage = format!("{user} had {held} TCP connections, of which {evicted} were evicted");
    let hint = "check that container for leaked connections, or raise `max_connections`";
    Some(Finding::warn(condition, summary, hint).with_specifics(&usage))
}

/// Describes the fast path's status. `failure` is the reason why it is unavailable or restricted.
pub fn shortcut(status: Option<&Status>, failure: Option<&str>) -> Finding {
    let Some(status) = status else {
        return match failure {
            Some(failure) => Finding::ok(
                Condition::FastPathUnavailable,
                format!("the eBPF fast path is unavailable: {failure}"),
            ),
            None => Finding::ok(
                Condition::FastPathOff,
                "the eBPF fast path is off (`fast_path = false`)",
            ),
        };
    };
    let obstacle = status.obstacle.as_ref().map(|obstacle| match obstacle {
        Obstacle::NoUplink => "the uplink is not an Ethernet interface",
        Obstacle::Kernel => "that needs Linux 6.1",
        Obstacle::Firewall => "the firewall has a rule for outgoing VXLAN packets",
        Obstacle::Ipsec => "the host has IPsec policies",
    });
    let Status { ports, peers, .. } = status;
    let detail = match obstacle {
        None => format!("eBPF fast path: on ({ports} local, {peers} remote containers)"),
        Some(why) => format!(
            "eBPF fast path: on for {ports} local containers, but not to other hosts: {why}"
        ),
    };
    // Another program's eBPF hook (tcx) runs before Weft's tc filters, and can consume incoming
    // packets first. The only symptom is that the fast path sends packets but receives none.
    let one_way = status.packets.to_hosts > 0 && status.packets.from_hosts == 0;
    match failure.or(one_way.then_some("the fast path has received no packet from other hosts")) {
        Some(restriction) => {
            Finding::ok(Condition::FastPathRestricted, format!("{detail}; {restriction}"))
        }
        None if obstacle.is_some() => Finding::ok(Condition::FastPathRestricted, detail),
        None => Finding::ok(Condition::FastPathOn, detail),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reason_for_the_bridge_path_is_reported() {
        assert!(shortcut(None, None).detail.contains("fast_path = false"));
        assert!(shortcut(None, Some("no such helper")).detail.ends_with("no such helper"));
        let status = Status { ports: 2, peers: 7, ..Status::default() };
        assert_eq!(
            shortcut(Some(&status), None).detail,
            "eBPF fast path: on (2 local, 7 remote containers)"
        );
        let status = Status { obstacle: Some(Obstacle::Ipsec), ..status };
        assert!(shortcut(Some(&status), None).detail.contains("IPsec"));
    }
}
