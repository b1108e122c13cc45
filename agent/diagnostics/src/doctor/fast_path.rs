//! Reports whether the eBPF fast path is in use. The bridge path always works, so this check never
//! fails.

use weft_api::control::Check;
use weft_datapath::programs::fast_path::{Obstacle, Status};

/// Describes the fast path's status. `failure` is the reason why it is unavailable or restricted.
pub fn shortcut(status: Option<&Status>, failure: Option<&str>) -> Check {
    let name = "shortcut";
    let Some(status) = status else {
        let detail = match failure {
            Some(failure) => format!("the eBPF fast path is unavailable: {failure}"),
            None => "the eBPF fast path is off (`fast_path = false`)".to_owned(),
        };
        return Check::ok(name, detail);
    };
    let taken =
        format!("eBPF fast path: on ({} local, {} remote containers)", status.ports, status.peers);
    let within =
        format!("eBPF fast path: on for {} local containers, but not to other hosts", status.ports);
    let detail = match status.obstacle {
        None => taken,
        Some(Obstacle::NoUplink) => format!("{within}: the uplink is not an Ethernet interface"),
        Some(Obstacle::Kernel) => format!("{within}: that needs Linux 6.1"),
        Some(Obstacle::Firewall) => {
            format!("{within}: the firewall has a rule for outgoing VXLAN packets")
        }
        Some(Obstacle::Ipsec) => {
            format!("{within}: the host has IPsec policies")
        }
    };
    // Another program's eBPF hook (tcx) runs before Weft's tc filters, and can consume incoming
    // packets first. The only symptom is that the fast path sends packets but receives none.
    let one_way = status.packets.to_hosts > 0 && status.packets.from_hosts == 0;
    match failure.or(one_way.then_some("the fast path has received no packet from other hosts")) {
        Some(restriction) => Check::ok(name, format!("{detail}; {restriction}")),
        None => Check::ok(name, detail),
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
