//! Evaluates the probes of the tunnels to other hosts.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use weft_agent_client::firewall;
use weft_agent_client::views::{Condition, Finding};
use weft_api::NodeId;
use weft_api::control::CheckStatus;
use weft_datapath::routing::uplink::Queue;

use weft_agent_prober::tunnels::{Fault, Path};

/// The parameters of a tunnel probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbeSettings {
    /// The size of a container's largest packet, in bytes.
    pub size: u32,
    /// UDP port of this node's tunnels.
    pub port: u16,
    /// The name of this host's uplink, if known.
    pub uplink: Option<String>,
}

/// The result of probing one peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerProbe {
    /// The peer's id.
    pub id: NodeId,
    /// The peer's name.
    pub name: String,
    /// The probe's outcome.
    pub outcome: Outcome,
}

/// The state of the tunnel to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The tunnel was probed.
    Path(Path),
    /// The peer runs an older Weft release, which does not respond to tunnel probes.
    Older,
    /// The peer uses this VXLAN port, which differs from the local one.
    OtherPort(u16),
    /// The deadline passed before the probe finished.
    Late,
}

/// Reports that this node cannot receive probes.
pub fn broken(why: &str) -> Finding {
    let hint = "see the `port vxlan` check; the agent retries automatically";
    Finding::warn(Condition::TunnelsNotProbed, "not probed", hint).because(why)
}

/// Reports that no network needs the VXLAN port.
pub fn unneeded(port: u16) -> Finding {
    let detail = format!("all networks are encrypted, and none needs UDP port {port}");
    Finding::ok(Condition::TunnelsUnneeded, detail)
}

/// Returns a summary check, and one check for each tunnel that was not probed or does not carry
/// full-size packets.
pub fn judge(settings: &ProbeSettings, tried: &[PeerProbe]) -> Vec<Finding> {
    let whole = tried.iter().filter(|t| matches!(t.outcome, Outcome::Path(Path::Whole(_))));
    let (whole, size) = (whole.count(), settings.size);
    let detail = match tried.len() {
        0 => "no peer is reachable, so no tunnel was probed".to_owned(),
        all => format!("{whole} of {all} tunnels carry packets of {size} bytes"),
    };
    let mut checks: Vec<Finding> =
        tried.iter().filter_map(|tried| peer_check(settings, tried)).collect();
    let summary = if checks.iter().all(|check| check.status == CheckStatus::Ok) {
        Finding::ok(Condition::TunnelsOk, detail)
    } else {
        Finding::warn(Condition::TunnelsFaulty, detail, "see the check of each tunnel")
    };
    checks.insert(0, summary);
    checks
}

/// A probe that takes longer than this may have waited in a queue.
const QUEUED_AFTER: Duration = Duration::from_millis(200);

/// Returns the problem and a hint if a full transmit queue explains a probe's outcome. `queue` has
/// the uplink's state before and after the probe.
pub fn congestion(
    settings: &ProbeSettings,
    outcome: Outcome,
    queue: [Queue; 2],
) -> Option<(String, String)> {
    let is_bad = match outcome {
        Outcome::Path(Path::Whole(time)) => time > QUEUED_AFTER,
        Outcome::Path(Path::Narrow { .. } | Path::Blocked(Fault::Silence)) | Outcome::Late => true,
        Outcome::Path(Path::Blocked(_)) | Outcome::Older | Outcome::OtherPort(_) => false,
    };
    let (uplink, [before, after]) = (settings.uplink.as_deref()?, queue);
    let (backlog, drops) = (after.backlog_bytes, after.drops.wrapping_sub(before.drops));
    (is_bad && backlog > 0 && (drops > 0 || before.backlog_bytes > 0)).then(|| {
        (
            format!("`{uplink}` is congested: {backlog} bytes are queued, {drops} packets dropped"),
            format!(
                "check `tc -s qdisc show dev {uplink}`, and find the sender with `weft traffic`"
            ),
        )
    })
}

/// Reports a tunnel that loses this percentage of its flows.
pub fn lossy(peer: &str, percent: usize) -> Finding {
    let mut finding = Finding::fail(
        Condition::TunnelLossy(peer),
        format!("about {percent} % of flows are lost: only some UDP source ports pass"),
        "check each ECMP path and bond member between the hosts, and firewall rules on source ports",
    );
    finding.arguments.loss_percent = Some(percent);
    finding
}

/// Reports a tunnel that works now, but that new connections avoid.
pub fn flapping(peer: &str) -> Finding {
    Finding::warn(
        Condition::TunnelFlapping(peer),
        "the tunnel has failed repeatedly, so new connections avoid the peer for up to 30 s",
        format!("check the link and the load of both hosts, with `weft ping {peer}`"),
    )
}

/// Returns the problem and a hint if full-size packets do not reach a peer.
pub fn explain(settings: &ProbeSettings, tried: &PeerProbe) -> (Option<String>, Option<String>) {
    if tried.outcome == Outcome::Older {
        let why = "the peer has not announced its tunnel's port yet".to_owned();
        return (Some(why), Some("try again in a few seconds".to_owned()));
    }
    let check = peer_check(settings, tried);
    check.map_or((None, None), |check| (Some(check.detail), check.hint))
}

/// Returns the `weft doctor` result for the tunnel to one peer, or `None` if the tunnel carries
/// full-size packets and so has nothing to report.
pub fn peer_check(settings: &ProbeSettings, tried: &PeerProbe) -> Option<Finding> {
    let name = &tried.name;
    let port = settings.port;
    Some(match tried.outcome {
        Outcome::Path(Path::Whole(_)) => return None,
        Outcome::Older => {
            Finding::ok(Condition::TunnelPortUnknown(name), "its port is not known yet, not probed")
        }
        Outcome::Late => Finding::warn(
            Condition::TunnelProbeLate(name),
            "not probed in time: too many tunnels fail, or the peer cannot receive probes",
            format!("run `weft doctor` on the peer, and then `weft ping {name}` here"),
        ),
        Outcome::OtherPort(theirs) => Finding::fail(
            Condition::TunnelPortMismatch(name),
            format!("the path is blocked: the peer uses VXLAN port {theirs}, and this node {port}"),
            format!("start all agents with the same port: `weft agent --vxlan-port {port}`"),
        ),
        Outcome::Path(Path::Narrow { passes, in_pieces }) => {
            narrow(name, settings, passes, in_pieces)
        }
        Outcome::Path(Path::Blocked(fault)) => blocked(name, port, fault),
    })
}

fn narrow(peer: &str, settings: &ProbeSettings, passes: usize, in_pieces: bool) -> Finding {
    let ProbeSettings { size, uplink, .. } = settings;
    let passing = format!("packets of up to {passes} bytes pass, but containers send {size}");
    let (status, rest) = if in_pieces {
        (CheckStatus::Warn, "larger packets are fragmented, which is slow")
    } else {
        (CheckStatus::Fail, "larger packets are lost")
    };
    let uplink = uplink.as_deref().unwrap_or("UPLINK");
    // The peer's uplink may already have this MTU, so the hint gives a value and no difference.
    let [v4, v6] = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()]
        .map(|underlay| passes + weft_planner::mtu::overhead(underlay, false) as usize);
    let hint = format!(
        "raise the path's MTU, or lower the MTU of `{uplink}` to {v4} ({v6} on an IPv6 underlay) \
         on each host where it is higher; new unencrypted networks can use `--mtu {passes}`, and \
         encrypted networks adapt to the path"
    );
    let condition = Condition::TunnelMtuTooSmall(peer);
    let mut finding = Finding::new(condition, status, format!("{passing}: {rest}"), Some(hint));
    finding.arguments.packet_bytes_max = Some(passes);
    finding
}

fn blocked(peer: &str, port: u16, fault: Fault) -> Finding {
    let (condition, why) = match fault {
        Fault::Silence | Fault::TooLong => {
            (Condition::TunnelNoReply(peer), "probes get no reply on the VXLAN port")
        }
        Fault::Closed => {
            (Condition::TunnelPortClosed(peer), "the peer does not listen on the VXLAN port")
        }
        Fault::Rejected => {
            (Condition::TunnelRejected(peer), "a firewall rejects packets to the VXLAN port")
        }
        Fault::Forbidden => (
            Condition::TunnelBlockedLocally(peer),
            "this host's firewall blocks outgoing packets to the VXLAN port",
        ),
        Fault::Unreachable => {
            (Condition::TunnelNoRoute(peer), "this host has no route to the peer's address")
        }
    };
    let detail = format!("the path is blocked: {why} (the tunnel uses UDP port {port})");
    Finding::fail(condition, detail, open(port, fault))
}

fn open(port: u16, fault: Fault) -> String {
    match fault {
        Fault::Closed => "run `weft doctor` on the peer".to_owned(),
        Fault::Unreachable => "run `ip route get` for the address in `weft members`".to_owned(),
        Fault::Forbidden => firewall::allow_outgoing(port),
        Fault::Silence | Fault::TooLong | Fault::Rejected => firewall::allow_incoming(port),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn judged(outcome: Outcome) -> Vec<Finding> {
        let settings = ProbeSettings { size: 1450, port: 4789, uplink: Some("eth0".to_owned()) };
        let tried = PeerProbe { id: NodeId::default(), name: "b".to_owned(), outcome };
        judge(&settings, &[tried])
    }

    #[test]
    fn working_tunnel_yields_only_the_summary() {
        let checks = judged(Outcome::Path(Path::Whole(Duration::from_millis(1))));
        let all = "1 of 1 tunnels carry packets of 1450 bytes";
        assert_eq!(checks, [Finding::ok(Condition::TunnelsOk, all)]);
    }

    #[test]
    fn each_fault_names_the_peer_and_a_fix() {
        let path = |path| Outcome::Path(path);
        let narrow = |in_pieces| path(Path::Narrow { passes: 1350, in_pieces });
        let cases = [
            (narrow(false), CheckStatus::Fail, "up to 1350 bytes pass", "`eth0` to 1400"),
            (narrow(true), CheckStatus::Warn, "fragmented", "--mtu 1350"),
            (Outcome::OtherPort(4790), CheckStatus::Fail, "port 4790", "--vxlan-port 4789"),
            (path(Path::Blocked(Fault::Silence)), CheckStatus::Fail, "port 4789", "from $ip"),
            (path(Path::Blocked(Fault::Closed)), CheckStatus::Fail, "does not listen", "doctor"),
            (path(Path::Blocked(Fault::Forbidden)), CheckStatus::Fail, "outgoing", "-d $ip"),
            (Outcome::Late, CheckStatus::Warn, "not probed", "weft ping b"),
        ];
        for (outcome, status, detail, hint) in cases {
            let checks = judged(outcome);
            let [summary, check] = &checks[..] else { panic!("{checks:?}") };
            assert_eq!(summary.status, CheckStatus::Warn);
            assert_eq!((check.check.as_str(), check.status), ("tunnel b", status));
            assert!(check.detail.contains(detail), "{check:?}");
            assert!(check.hint.as_ref().unwrap().contains(hint), "{check:?}");
        }
        let older = judged(Outcome::Older);
        assert_eq!(
            older[1],
            Finding::ok(Condition::TunnelPortUnknown("b"), "its port is not known yet, not probed")
        );
    }
}
