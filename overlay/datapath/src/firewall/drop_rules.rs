//! Finds out whether a namespace has a third-party firewall that can drop packets.

use std::fs;
use std::sync::OnceLock;

use super::rule::Chain;
use super::untracked::{DROPS, has};
use super::{FORWARD_HOOK, Firewall, INPUT_HOOK, OUTPUT_HOOK, POSTROUTING_HOOK, PREROUTING_HOOK};
use crate::kernel::namespace::{Namespace, run_in};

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
    in_nftables(namespace, hooks).await.or_else(|| legacy_table(namespace))
}

async fn in_nftables(namespace: &Namespace, hooks: &[u32]) -> Option<String> {
    let (mut firewall, found) = (Firewall::open(namespace).await.ok()?, OnceLock::new());
    let drops = |chain: &Chain, rule: &[u8]| {
        DROPS.iter().any(|drop| has(rule, drop)) && found.set(chain.id.to_string()).is_ok()
    };
    if firewall.any_rule(hooks, drops).await.ok()? {
        return found.into_inner();
    }
    let by_policy = |chain: &Chain| chain.drops && chain.hook.is_some_and(|at| hooks.contains(&at));
    firewall.chains().await.ok()?.into_iter().find(by_policy).map(|chain| chain.id.to_string())
}

/// Legacy rules cannot be read, but their tables exist only once a program has used them.
fn legacy_table(namespace: &Namespace) -> Option<String> {
    let read = |family| fs::read_to_string(format!("/proc/thread-self/net/{family}_tables_names"));
    let lists = run_in(namespace, || ["ip", "ip6"].map(read)).ok()?;
    let table = lists.iter().flatten().flat_map(|list| list.lines()).find(|name| *name != "nat")?;
    Some(format!("iptables-legacy -t {table}"))
}
