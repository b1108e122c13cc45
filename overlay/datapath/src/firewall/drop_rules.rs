//! Finds out whether a namespace has a third-party firewall that can drop packets.

use super::untracked::legacy_tables;
use super::{FORWARD_HOOK, Firewall, INPUT_HOOK, OUTPUT_HOOK, POSTROUTING_HOOK, PREROUTING_HOOK};
use crate::kernel::namespace::Namespace;

/// The packets that a rule applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Packets {
    /// Those from and to the namespace's own sockets.
    Local,
    /// Those that the namespace routes.
    Forwarded,
}

/// Names a chain that has a drop policy, or a rule that drops or rejects packets. The rule's
/// conditions are not evaluated.
pub async fn dropping_chain(namespace: &Namespace, packets: Packets) -> Option<String> {
    let hooks: &[u32] = match packets {
        Packets::Local => &[PREROUTING_HOOK, INPUT_HOOK, OUTPUT_HOOK, POSTROUTING_HOOK],
        Packets::Forwarded => &[PREROUTING_HOOK, FORWARD_HOOK, POSTROUTING_HOOK],
    };
    let in_nftables = async { Firewall::open(namespace).await?.dropping_chain(hooks).await };
    if let Ok(Some(chain)) = in_nftables.await {
        return Some(chain.to_string());
    }
    let table = legacy_tables(namespace).ok()?.into_iter().find(|name| name != "nat")?;
    Some(format!("iptables-legacy -t {table}"))
}
