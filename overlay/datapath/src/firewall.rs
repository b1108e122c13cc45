//! Weft's nftables rules. Each feature describes its table as a value (`table`), which one
//! reconciler applies, verifies and repairs (`reconcile`). Only `accept_rules` writes into the
//! chains of other programs.

mod accept_rules;
pub(crate) mod access;
mod balancing;
pub(crate) mod claims;
mod connections;
pub mod dns_aliases;
pub mod dns_redirect;
pub mod drop_rules;
mod effect;
mod expression;
pub mod firewalld;
pub(crate) mod foreign;
pub mod forward_policy;
pub(crate) mod forwarded_backends;
mod fragments;
pub(crate) mod gateway;
pub(crate) mod guard;
mod installed;
mod matches;
mod message;
pub(crate) mod peers;
mod pool_index;
mod published;
mod reconcile;
pub(crate) mod relay;
pub(crate) mod removed_ports;
mod resets;
mod retries;
mod rule;
pub mod senders;
pub mod services;
mod set;
mod socket;
pub(crate) mod stale_flows;
pub mod swarm_gossip;
mod table;
pub(crate) mod trace;
pub(crate) mod untracked;
pub(crate) mod wireguard;

use std::collections::BTreeSet;

pub use connections::forget_translated_flows;
pub(crate) use socket::Firewall;

use crate::kernel::error::NetlinkError;
use crate::kernel::identifiers::EGRESS_GROUP;
use crate::kernel::namespace::Namespace;

/// Weft's table.
const TABLE: &str = "weft";
/// The iptables chain for forwarded packets.
const FORWARD: &str = "FORWARD";
/// Docker jumps to this chain first and never changes its rules.
const DOCKER_USER: &str = "DOCKER-USER";
/// The number of the netfilter hook `forward`. Hook numbers are the same in each family.
const FORWARD_HOOK: u32 = 2;
const PREROUTING_HOOK: u32 = 0;
const INPUT_HOOK: u32 = 1;
const OUTPUT_HOOK: u32 = 3;
const POSTROUTING_HOOK: u32 = 4;
/// The name prefix of egress links on the host (`names::host_link`).
const LINK_PREFIX: &str = "weft-";

/// A third-party chain that drops forwarded packets.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Obstacle {
    /// The chain in `nft` notation: `ip filter FORWARD`.
    pub chain: String,
    /// Whether Weft adds accept rules for this chain. Weft does so only for the iptables FORWARD
    /// chain. For any other chain, the operator must add the accept rules.
    pub handled: Handled,
}

/// Whether Weft adds accept rules for a third-party chain that drops forwarded packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Handled {
    /// Weft adds its own accept rules to the chain, and keeps them while any network has egress.
    ByUs,
    /// Weft does not know this chain and adds no rules.
    ByNobody,
}

impl Firewall {
    /// The third-party chains that drop forwarded packets.
    pub(crate) async fn obstacles(&mut self) -> Result<BTreeSet<Obstacle>, NetlinkError> {
        let dropping = self.chains().await?.into_iter().filter(|chain| {
            chain.drops && chain.hook == Some(FORWARD_HOOK) && chain.id.table != TABLE
        });
        let obstacles = dropping.map(|chain| {
            let is_handled = accept_rules::is_iptables_forward(&chain.id);
            let handled = if is_handled { Handled::ByUs } else { Handled::ByNobody };
            Obstacle { chain: chain.id.to_string(), handled }
        });
        Ok(obstacles.collect())
    }
}

/// Whether an nftables notification is about a table that the reconciler repairs.
pub(crate) fn affects_our_rules(body: &[u8]) -> bool {
    let repaired = [TABLE, guard::TABLE, access::TABLE, untracked::TABLE, wireguard::TABLE];
    table_of(body).is_some_and(|table| repaired.contains(&table))
}

/// The table that an nftables notification is about.
fn table_of(body: &[u8]) -> Option<&str> {
    message::find_text(body.get(message::HEADER_LEN..)?, 1)
}

/// Returns the number that the kernel increases with each change of a host's nftables ruleset.
///
/// # Errors
/// When the kernel has no nftables.
pub async fn ruleset_generation(host: &Namespace) -> Result<u32, NetlinkError> {
    installed::generation(&mut Firewall::open(host).await?).await
}
