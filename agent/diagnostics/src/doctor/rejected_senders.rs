//! Explains a silent tunnel by the probes that this host's VXLAN filter rejected.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_api::control::Check;

use super::tunnels::{Outcome, PeerProbe};
use crate::tunnels::{Fault, Path};

/// Maximum number of addresses in a message.
const LISTED_MAX: usize = 4;

/// Extends the check of each peer whose replies did not arrive, if probes from `sources` were
/// rejected meanwhile. Anyone can send a probe, so the check keeps its other explanation.
pub fn explain(checks: &mut [Check], tried: &[PeerProbe], sources: &BTreeSet<IpAddr>) {
    if sources.is_empty() {
        return;
    }
    let listed: Vec<_> = sources.iter().take(LISTED_MAX).map(ToString::to_string).collect();
    let is_silent =
        |peer: &&PeerProbe| peer.outcome == Outcome::Path(Path::Blocked(Fault::Silence));
    for PeerProbe { name, .. } in tried.iter().filter(is_silent) {
        let id = format!("tunnel {name}");
        let Some(check) = checks.iter_mut().find(|check| check.check == id) else { continue };
        check.detail += &format!(
            "; this node rejects VXLAN packets from {}, which no member advertises or uses for \
             gossip",
            listed.join(", ")
        );
        check.hint = Some(format!(
            "if that is a NAT address of `{name}`, give its gossip connections the same address, \
             or set `vxlan_members_only = false` on this host; otherwise {}",
            check.hint.as_deref().unwrap_or_default()
        ));
    }
}
