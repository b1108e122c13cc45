//! Evaluates the probes of the tunnels to other hosts.

use weft_api::NodeId;
use weft_api::control::{Check, CheckStatus};

use crate::tunnels::{Fault, Path};

/// The parameters of a tunnel probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Way {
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
    /// The peer's release does not respond to probes.
    Older,
    /// The peer uses this VXLAN port, which differs from the local one.
    OtherPort(u16),
    /// The deadline passed before the probe finished.
    Late,
}

/// Reports that this node cannot receive probes.
pub fn broken(why: &str) -> Check {
    let hint = "`port vxlan` says who has the port; the agent tries again by itself";
    Check::warn("tunnels", format!("not probed: {why}"), hint)
}

/// Reports that the VXLAN port is blocked, but that no network needs it.
pub fn unneeded(port: u16) -> Check {
    let detail = format!("all networks are encrypted, and none needs UDP port {port}");
    Check::ok("tunnels", detail)
}

/// Returns a summary check, and one check for each tunnel that was not probed or does not carry
/// full-size packets.
pub fn judge(way: &Way, tried: &[PeerProbe]) -> Vec<Check> {
    let whole = tried.iter().filter(|t| matches!(t.outcome, Outcome::Path(Path::Whole(_))));
    let (whole, size) = (whole.count(), way.size);
    let detail = match tried.len() {
        0 => "no other member answers".to_owned(),
        all => format!("packets of {size} bytes reach {whole} of {all} members and come back"),
    };
    let mut checks = vec![Check::ok("tunnels", detail)];
    checks.extend(tried.iter().filter_map(|tried| peer_check(way, tried)));
    checks
}

/// Returns the problem and a hint if full-size packets do not reach a peer.
pub fn explain(way: &Way, tried: &PeerProbe) -> (Option<String>, Option<String>) {
    if tried.outcome == Outcome::Older {
        let why = "its release of Weft answers no probes".to_owned();
        return (
            Some(why),
            Some("upgrade it; containers reach each other all the same".to_owned()),
        );
    }
    let check = peer_check(way, tried);
    check.map_or((None, None), |check| (Some(check.detail), check.hint))
}

fn peer_check(way: &Way, tried: &PeerProbe) -> Option<Check> {
    let check = format!("tunnel {}", tried.name);
    let port = way.port;
    let (status, detail, hint) = match tried.outcome {
        Outcome::Path(Path::Whole(_)) => return None,
        Outcome::Older => {
            return Some(Check::ok(check, "older version, not probed"));
        }
        Outcome::Late => (
            CheckStatus::Warn,
            "not probed: too many others did not answer".to_owned(),
            format!("`weft ping {}` probes it", tried.name),
        ),
        Outcome::OtherPort(theirs) => (
            CheckStatus::Fail,
            format!("nothing passes: it takes tunnels at UDP port {theirs}, this node at {port}"),
            format!("start all agents with one port: `weft agent --vxlan-port {port}`"),
        ),
        Outcome::Path(Path::Narrow { passes, in_pieces }) => narrow(way, passes, in_pieces),
        Outcome::Path(Path::Blocked(fault)) => {
            (CheckStatus::Fail, blocked(port, fault), open(port, fault))
        }
    };
    Some(Check { check, status, detail, hint: Some(hint) })
}

fn narrow(way: &Way, passes: usize, in_pieces: bool) -> (CheckStatus, String, String) {
    let Way { size, uplink, .. } = way;
    let passing = format!("packets of up to {passes} bytes pass, containers send {size}");
    let (status, rest) = if in_pieces {
        (CheckStatus::Warn, "larger ones are cut up on the way, which is slow")
    } else {
        (CheckStatus::Fail, "larger ones are lost")
    };
    let uplink = uplink.as_deref().unwrap_or("UPLINK");
    // The encapsulation overhead does not depend on the packet size.
    let less = (*size as usize).saturating_sub(passes);
    let hint = format!(
        "raise the MTU of the path, or lower both hosts' uplinks by {less} (`ip link set dev \
         {uplink} mtu ...`) and start containers anew; new networks can have `--mtu {passes}`"
    );
    (status, format!("{passing}: {rest}"), hint)
}

fn blocked(port: u16, fault: Fault) -> String {
    let why = match fault {
        Fault::Silence | Fault::TooLong => "its agent answers, and nothing comes back from",
        Fault::Closed => "nobody listens there at",
        Fault::Rejected => "a firewall rejects",
        Fault::Forbidden => "this host's own firewall does not let out packets to",
        Fault::Unreachable => "no route leads to its address for",
    };
    format!("no packet passes: {why} UDP port {port}")
}

fn open(port: u16, fault: Fault) -> String {
    match fault {
        Fault::Closed => "run `weft doctor` there: `port vxlan` and `tunnels` say why".to_owned(),
        Fault::Unreachable => "`ip route get` its address, which `weft members` shows".to_owned(),
        Fault::Silence | Fault::TooLong | Fault::Rejected | Fault::Forbidden => format!(
            "let it through on both hosts: `firewall-cmd --add-port={port}/udp`, `ufw allow \
             {port}/udp`, or `iptables -I INPUT -p udp --dport {port} -j ACCEPT`, and in the \
             cloud's security groups; and see that the other host has a route back"
        ),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn judged(outcome: Outcome) -> Vec<Check> {
        let way = Way { size: 1450, port: 4789, uplink: Some("eth0".to_owned()) };
        let tried = PeerProbe { id: NodeId::default(), name: "b".to_owned(), outcome };
        judge(&way, &[tried])
    }

    #[test]
    fn working_tunnel_yields_only_the_summary() {
        let checks = judged(Outcome::Path(Path::Whole(Duration::from_millis(1))));
        let all = "packets of 1450 bytes reach 1 of 1 members and come back";
        assert_eq!(checks, [Check::ok("tunnels", all)]);
    }

    #[test]
    fn each_fault_names_the_peer_and_a_fix() {
        let path = |path| Outcome::Path(path);
        let narrow = |in_pieces| path(Path::Narrow { passes: 1350, in_pieces });
        let cases = [
            (narrow(false), CheckStatus::Fail, "up to 1350 bytes pass", "eth0"),
            (narrow(true), CheckStatus::Warn, "cut up", "--mtu 1350"),
            (Outcome::OtherPort(4790), CheckStatus::Fail, "port 4790", "--vxlan-port 4789"),
            (path(Path::Blocked(Fault::Silence)), CheckStatus::Fail, "port 4789", "4789/udp"),
            (path(Path::Blocked(Fault::Closed)), CheckStatus::Fail, "nobody listens", "doctor"),
            (Outcome::Late, CheckStatus::Warn, "not probed", "weft ping b"),
        ];
        for (outcome, status, detail, hint) in cases {
            let checks = judged(outcome);
            let [_, check] = &checks[..] else { panic!("{checks:?}") };
            assert_eq!((check.check.as_str(), check.status), ("tunnel b", status));
            assert!(check.detail.contains(detail), "{check:?}");
            assert!(check.hint.as_ref().unwrap().contains(hint), "{check:?}");
        }
        let older = judged(Outcome::Older);
        assert_eq!(older[1], Check::ok("tunnel b", "older version, not probed"));
    }
}
