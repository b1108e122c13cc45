//! The capacity that failed nodes hold, and the command that recovers it. `weft status`, doctor and
//! allocation errors all use this wording.

use std::fmt;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use weft_api::NodeId;
use weft_api::control::MemberState;

use crate::text::listed;

/// The number of nodes that `weft forget --failed` removes with one request. A proposal can name
/// 256, including the removed nodes that still own ranges.
pub const BATCH: usize = 200;
/// The maximum number of nodes or pools that one message names.
const LISTED_MAX: usize = 5;

/// The size of a node's shares, used or not. The counts saturate.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capacity {
    /// Addresses in the networks' IPv4 subnets.
    pub ipv4_addresses: u64,
    /// Addresses in the networks' IPv6 subnets.
    pub ipv6_addresses: u64,
    /// Subnets of the default IPv4 pool.
    pub ipv4_subnets: u64,
    /// Subnets of the default IPv6 pool.
    pub ipv6_subnets: u64,
    /// VXLAN network identifiers.
    pub vnis: u64,
}

impl fmt::Display for Capacity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts = [
            (self.ipv4_addresses, "IPv4 address", "es"),
            (self.ipv6_addresses, "IPv6 address", "es"),
            (self.ipv4_subnets, "default IPv4 subnet", "s"),
            (self.ipv6_subnets, "default IPv6 subnet", "s"),
            (self.vnis, "VNI", "s"),
        ];
        let parts = counts.into_iter().filter_map(|(count, unit, plural)| match count {
            0 => None,
            1 => Some(format!("1 {unit}")),
            2..=1_000_000_000 => Some(format!("{count} {unit}{plural}")),
            _ => Some(format!("over a billion {unit}{plural}")),
        });
        let text = parts.collect::<Vec<_>>().join(", ");
        f.write_str(if text.is_empty() { "no addresses" } else { &text })
    }
}

/// A failed node and its shares.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedNode {
    /// The node's id.
    pub id: NodeId,
    /// The node's name, which other nodes may have too.
    pub name: String,
    /// The node's last address.
    pub address: SocketAddr,
    /// The node's shares.
    pub holds: Capacity,
}

/// The response of `GET /cluster/failed`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedNodes {
    /// The nodes, sorted by name.
    pub nodes: Vec<FailedNode>,
    /// The sum of their shares.
    pub total: Capacity,
    /// Describes each pool of which they hold more than half.
    pub most_of: Vec<String>,
    /// Whether their removal needs `--force`.
    pub needs_force: bool,
}

impl FailedNodes {
    /// Names the nodes and the capacity that they hold. Returns `None` if no node has failed.
    pub fn summary(&self) -> Option<String> {
        let names = self.nodes.iter().map(|node| format!("`{}`", node.name));
        let (names, total) = (abridged(&names.collect::<Vec<_>>()), self.total);
        match self.nodes.len() {
            0 => None,
            1 => Some(format!("failed node {names} holds {total}")),
            count => Some(format!("{count} failed nodes ({names}) hold {total}")),
        }
    }

    /// Like [`Self::summary`], with the pools that are affected most.
    pub fn details(&self) -> Option<String> {
        let summary = self.summary()?;
        if self.most_of.is_empty() {
            return Some(summary);
        }
        Some(format!("{summary}; that includes most of {}", abridged(&self.most_of)))
    }

    /// Returns the hint that recovers the capacity.
    pub const fn remedy(&self) -> &'static str {
        remedy(self.needs_force)
    }
}

/// Returns whether removing all failed nodes needs `--force` if all members must agree.
pub fn needs_force(states: impl IntoIterator<Item = MemberState>) -> bool {
    let (mut failed, mut live) = (0, 0);
    for state in states {
        failed += usize::from(state == MemberState::Failed);
        live += usize::from(state.is_live());
    }
    // Without `--force`, the nodes of a second request would have to accept the first.
    failed >= live || failed > BATCH
}

/// Returns the hint with the command that removes all failed nodes.
pub const fn remedy(needs_force: bool) -> &'static str {
    if needs_force {
        "if all failed nodes are permanently down, and none is running behind a network \
         partition, run `weft forget --failed --force`"
    } else {
        "if all failed nodes are permanently down, run `weft forget --failed`"
    }
}

/// Joins the first few items for a message, and counts the others.
pub fn abridged(items: &[String]) -> String {
    abridged_to(items, LISTED_MAX)
}

/// Like [`abridged`], but lists up to `max` items.
pub fn abridged_to(items: &[impl fmt::Display], max: usize) -> String {
    match items.len().saturating_sub(max) {
        0 => listed(items),
        more => format!("{} and {more} more", listed(&items[..max])),
    }
}
