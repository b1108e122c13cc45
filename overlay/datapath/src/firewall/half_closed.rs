//! Conntrack timeouts for half-closed TCP connections to published ports.
//!
//! By default conntrack forgets such a connection, and its DNAT, after one or two idle minutes. A
//! client that has shut down its sending side would never receive a slow response.

use netlink_packet_core::NLM_F_CREATE;
use weft_planner::publish::Protocol;

use super::expression::{Expressions, Is, Meta};
use super::message::{Attributes, Family, NftMessage, Verb};
use super::rule::{self, Hook, Place};
use super::{EGRESS_GROUP, Firewall, POSTROUTING_HOOK, TABLE, ours};

/// Name of the timeout policy and of the chain that assigns it.
const NAME: &str = "half-closed";
/// NFT_OBJECT_CT_TIMEOUT.
const OBJECT_TYPE: u32 = 7;
/// `CTA_TIMEOUT_TCP_FIN_WAIT`.
const FIN_WAIT: u16 = 4;
/// `CTA_TIMEOUT_TCP_CLOSE_WAIT`.
const CLOSE_WAIT: u16 = 5;
/// The conntrack timeout while a FIN has not been acknowledged.
const FIN_WAIT_SECONDS: u32 = 300;
/// The conntrack timeout of a half-closed connection. The timeout exceeds TCP's default keepalive
/// time of two hours. It must be finite, because clients that vanish without a FIN leave their
/// entries in the host's conntrack table.
const CLOSE_WAIT_SECONDS: u32 = 7500;

impl Firewall {
    /// Installs the timeout policy. A kernel without `CONFIG_NF_CONNTRACK_TIMEOUT` keeps its
    /// defaults.
    pub(super) async fn keep_half_closed(&mut self) {
        let timeouts = Attributes::default()
            .number(FIN_WAIT, FIN_WAIT_SECONDS)
            .number(CLOSE_WAIT, CLOSE_WAIT_SECONDS);
        // Declare the policy as IPv4, because `nft` cannot load a saved ruleset with `l3proto
        // inet`. The kernel applies the policy to both address families anyway.
        let policy = Attributes::default()
            .bytes(1, &(Family::Ip as u16).to_be_bytes())
            .bytes(2, &[Protocol::Tcp as u8])
            .nest(3, timeouts);
        let object = Attributes::default().text(1, TABLE).text(2, NAME).number(3, OBJECT_TYPE);
        let assign = Expressions::default()
            .group(Meta::OutGroup, Is::Equal, EGRESS_GROUP)
            .redirected()
            .push("objref", Attributes::default().number(1, OBJECT_TYPE).text(2, NAME));
        let chain = ours(NAME);
        let changes = vec![
            (NftMessage::new(Verb::NewObject, Family::Inet, object.nest(4, policy)), NLM_F_CREATE),
            rule::add_chain(&chain, Hook { kind: "filter", number: POSTROUTING_HOOK, priority: 0 }),
            rule::flush_chain(&chain),
            rule::add_rule(&chain, Place::Tail, "weft half-closed", assign),
        ];
        if let Err(error) = self.transact(|| "set conntrack timeouts".to_owned(), changes).await {
            tracing::info!(%error, "cannot set conntrack timeouts; published ports use the host's \
                 timeouts");
        }
    }
}
