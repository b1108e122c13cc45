//! Detects that the host's IPsec policies discard the probes to a peer.

use weft_api::control::{HopState, TraceHop};

use super::access::fault;

/// The counters of packets that an IPsec policy discarded, each with its cause.
const COUNTERS: [(&str, &str); 4] = [
    ("XfrmOutPolBlock", "blocks outgoing packets"),
    ("XfrmOutNoStates", "captures outgoing packets, and has no security association"),
    ("XfrmInPolBlock", "blocks incoming packets"),
    ("XfrmInTmplMismatch", "discards unencrypted incoming packets"),
];

/// The values of [`COUNTERS`]. A kernel without `CONFIG_XFRM_STATISTICS` has none.
pub(super) struct Drops([Option<u64>; COUNTERS.len()]);

impl Drops {
    pub(super) fn read() -> Self {
        let text = std::fs::read_to_string("/proc/thread-self/net/xfrm_stat").unwrap_or_default();
        let value =
            |name| text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
        Self(COUNTERS.map(|(name, _)| value(name)))
    }

    /// Returns a fault if the path between the hosts failed, and a counter has risen meanwhile.
    pub(super) fn explain(&self, hops: &[TraceHop]) -> Option<TraceHop> {
        let is_failed_tunnel = |hop: &&TraceHop| {
            hop.state == HopState::Fault && ["underlay", "encryption"].contains(&&*hop.hop)
        };
        let host = &hops.iter().find(is_failed_tunnel)?.host;
        let mut all = COUNTERS.into_iter().zip(self.0.into_iter().zip(Self::read().0));
        let ((name, cause), _) =
            all.find(|(_, (before, after))| before.is_some() && after > before)?;
        let detail = format!("the tunnel fails while an IPsec policy {cause} (`{name}` rose)");
        let hint = "if a policy in `ip xfrm policy` covers the peer's address, restore its tunnel \
                    or exempt the peer; otherwise check that the peer is up";
        Some(fault(host, "ipsec", detail, hint.to_owned()))
    }
}
