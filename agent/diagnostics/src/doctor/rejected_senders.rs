//! Explains a silent tunnel by the probes that this host's VXLAN filter rejected.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_agent_client::views::{Code, Condition, Finding};

/// Maximum number of addresses in a message.
const LISTED_MAX: usize = 4;

/// Extends the check of each peer whose replies did not arrive, if probes from `sources` were
/// rejected meanwhile. Anyone can send a probe, so the check keeps its other explanation.
pub fn explain(checks: &mut [Finding], sources: &BTreeSet<IpAddr>) {
    if sources.is_empty() {
        return;
    }
    let listed: Vec<_> = sources.iter().take(LISTED_MAX).map(ToString::to_string).collect();
    for check in checks.iter_mut().filter(|check| check.code == Some(Code::TunnelNoReply)) {
        let name = check.subject_name().unwrap_or_default();
        let detail = format!(
            "{}; this node rejects VXLAN packets from {}, which no member advertises or uses for \
             gossip",
            check.detail,
            listed.join(", ")
        );
        let hint = format!(
            "if that is a NAT address of `{name}`, give its gossip connections the same address, \
             or set `vxlan_members_only = false` on this host; otherwise {}",
            check.hint.as_deref().unwrap_or_default()
        );
        *check = Finding::fail(Condition::TunnelSourceRejected(name), detail, hint);
    }
}
