//! nf_tables messages for tables, chains and rules.

use std::fmt;
use std::net::Ipv4Addr;
use std::time::Duration;

use netlink_packet_core::{NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, NetlinkPayload};
use netlink_proto::ReplyExpectation;
use netlink_proto::sys::protocols;
use nix::errno::Errno;

use super::effect::{self, Effect};
use super::expression::Expressions;
use super::message::{Attributes, Family, NftMessage, Verb, find, find_text};
use crate::kernel::connection::{Channel, message_of};
use crate::kernel::error::{NetlinkError, Refusal};
use crate::kernel::namespace::Namespace;

/// The type number of the comment among a rule's user data records (NFTNL_UDATA_RULE_COMMENT).
const COMMENT: u8 = 0;

/// A netfilter hook and priority (enum nf_inet_hooks, nf_ip_hook_priorities).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Hook {
    pub(crate) kind: &'static str,
    pub(crate) number: u32,
    pub(crate) priority: i32,
}

/// Identifies a chain.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ChainId {
    pub(crate) family: Family,
    pub(crate) table: String,
    pub(crate) chain: String,
}

impl ChainId {
    fn attributes(&self) -> Attributes {
        Attributes::default().text(1, &self.table).text(2, &self.chain)
    }
}

/// Formats the chain in `nft` notation: `ip filter FORWARD`.
impl fmt::Display for ChainId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.family.name(), self.table, self.chain)
    }
}

/// An installed chain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Chain {
    pub(crate) id: ChainId,
    /// The hook of a base chain; `None` for a regular chain.
    pub(crate) hook: Option<u32>,
    pub(crate) drops: bool,
}

/// An installed rule and its comment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Rule {
    pub(crate) chain: ChainId,
    pub(crate) handle: u64,
    pub(crate) comment: Option<String>,
    pub(crate) effect: Effect,
    /// The first value that the rule compares with, read as an interface name.
    pub(crate) link: Option<String>,
}

/// Where in its chain a new rule goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Place {
    /// Before the rule with this handle.
    Before(u64),
    Tail,
}

/// One change in a transaction.
pub(crate) type Change = (NftMessage, u16);

/// `nft add table FAMILY NAME`.
pub(crate) fn add_table(family: Family, name: &str) -> Change {
    (NftMessage::new(Verb::NewTable, family, Attributes::default().text(1, name)), NLM_F_CREATE)
}

/// `nft add table FAMILY NAME { flags owner; }`. Closing the socket deletes the table.
pub(crate) fn add_owned_table(family: Family, name: &str) -> Change {
    const OWNER: u32 = 2;
    let attributes = Attributes::default().text(1, name).number(2, OWNER);
    (NftMessage::new(Verb::NewTable, family, attributes), NLM_F_CREATE)
}

/// `nft delete table FAMILY NAME`.
pub(crate) fn delete_table(family: Family, name: &str) -> Change {
    (NftMessage::new(Verb::DelTable, family, Attributes::default().text(1, name)), 0)
}

/// `nft add chain FAMILY TABLE NAME { type TYPE hook HOOK priority NUMBER; policy accept; }`.
pub(crate) fn add_chain(id: &ChainId, hook: Hook) -> Change {
    add_base_chain(id, hook, Attributes::default())
}

/// Like [`add_chain`], with `device LINK`.
pub(crate) fn add_link_chain(id: &ChainId, hook: Hook, link: &str) -> Change {
    add_base_chain(id, hook, Attributes::default().text(3, link))
}

fn add_base_chain(id: &ChainId, hook: Hook, place: Attributes) -> Change {
    let place = place.number(1, hook.number).bytes(2, &hook.priority.to_be_bytes());
    let attributes = Attributes::default()
        .text(1, &id.table)
        .text(3, &id.chain)
        .nest(4, place)
        .text(7, hook.kind);
    (NftMessage::new(Verb::NewChain, id.family, attributes), NLM_F_CREATE)
}

/// `nft add chain FAMILY TABLE NAME`: a regular chain, without a hook.
pub(crate) fn add_called_chain(id: &ChainId) -> Change {
    let attributes = Attributes::default().text(1, &id.table).text(3, &id.chain);
    (NftMessage::new(Verb::NewChain, id.family, attributes), NLM_F_CREATE)
}

/// `nft delete chain FAMILY TABLE NAME`; it has to be empty.
pub(crate) fn delete_chain(id: &ChainId) -> Change {
    let attributes = Attributes::default().text(1, &id.table).text(3, &id.chain);
    (NftMessage::new(Verb::DelChain, id.family, attributes), 0)
}

/// `nft flush chain FAMILY TABLE NAME`.
pub(crate) fn flush_chain(id: &ChainId) -> Change {
    (NftMessage::new(Verb::DelRule, id.family, id.attributes()), 0)
}

/// `nft add rule` or `nft insert rule FAMILY TABLE CHAIN … comment "COMMENT"`.
pub(crate) fn add_rule(
    chain: &ChainId,
    place: Place,
    comment: &str,
    expressions: Expressions,
) -> Change {
    let length = u8::try_from(comment.len() + 1).expect("Weft's rule comments are below 255 bytes");
    let mut user_data = vec![COMMENT, length];
    user_data.extend(comment.as_bytes());
    user_data.push(0);
    let attributes = chain.attributes().nest(4, expressions.into_attributes()).bytes(7, &user_data);
    let (attributes, flags) = match place {
        Place::Before(handle) => (attributes.number64(6, handle), NLM_F_CREATE),
        Place::Tail => (attributes, NLM_F_CREATE | NLM_F_APPEND),
    };
    (NftMessage::new(Verb::NewRule, chain.family, attributes), flags)
}

/// `nft add set FAMILY TABLE NAME { type ipv4_addr; flags timeout; }`.
pub(crate) fn add_set_of_addresses(family: Family, table: &str, name: &str) -> Change {
    const TIMEOUT: u32 = 16;
    const IPV4_ADDRESS: u32 = 7;
    let attributes = Attributes::default()
        .text(1, table)
        .text(2, name)
        .number(3, TIMEOUT)
        .number(4, IPV4_ADDRESS)
        .number(5, 4)
        // The set's id in this transaction.
        .number(10, 1);
    (NftMessage::new(Verb::NewSet, family, attributes), NLM_F_CREATE)
}

/// `nft delete set FAMILY TABLE NAME`.
pub(super) fn delete_set(family: Family, table: &str, name: &str) -> Change {
    (NftMessage::new(Verb::DelSet, family, Attributes::default().text(1, table).text(2, name)), 0)
}

/// `nft flush set FAMILY TABLE NAME`.
pub(crate) fn flush_set(family: Family, table: &str, name: &str) -> Change {
    let attributes = Attributes::default().text(1, table).text(2, name);
    (NftMessage::new(Verb::DelElement, family, attributes), 0)
}

/// `nft add element FAMILY TABLE NAME { ADDRESS timeout TIME }`.
pub(crate) fn add_address(
    family: Family,
    table: &str,
    name: &str,
    address: Ipv4Addr,
    lasts: Duration,
) -> Change {
    const ELEMENT: u16 = 1;
    let key = Attributes::default().bytes(1, &address.octets());
    let milliseconds = u64::try_from(lasts.as_millis()).unwrap_or(u64::MAX);
    let element = Attributes::default().nest(1, key).number64(4, milliseconds);
    let attributes = Attributes::default()
        .text(1, table)
        .text(2, name)
        .nest(3, Attributes::default().nest(ELEMENT, element));
    (NftMessage::new(Verb::NewElement, family, attributes), NLM_F_CREATE)
}

/// `nft -a list chain FAMILY TABLE NAME`.
pub(crate) fn list_rules(chain: &ChainId) -> NftMessage {
    NftMessage::new(Verb::GetRule, chain.family, chain.attributes())
}

/// `nft delete rule FAMILY TABLE CHAIN handle NUMBER`.
pub(crate) fn delete_rule(rule: &Rule) -> Change {
    let attributes = rule.chain.attributes().number64(3, rule.handle);
    (NftMessage::new(Verb::DelRule, rule.chain.family, attributes), 0)
}

/// A socket for nftables in one namespace.
#[derive(Debug)]
pub(crate) struct Firewall(pub(super) Channel<NftMessage>);

impl Firewall {
    pub(crate) async fn open(namespace: &Namespace) -> Result<Self, NetlinkError> {
        Channel::open_protocol(namespace, protocols::NETLINK_NETFILTER).await.map(Self)
    }

    pub(crate) const fn port_id(&self) -> u32 {
        self.0.port_id()
    }

    /// Applies all changes atomically: `nft -f`.
    pub(crate) async fn transact(
        &mut self,
        doing: impl Fn() -> String,
        changes: Vec<Change>,
    ) -> Result<(), NetlinkError> {
        if changes.is_empty() {
            return Ok(());
        }
        // Kernels before 6.10 never acknowledge the begin and end messages.
        let mut messages =
            vec![(message_of(NftMessage::begin(), 0), ReplyExpectation::NotExpected)];
        // Only the last change is acknowledged, because thousands of acknowledgements would overrun
        // the socket.
        let last = changes.len() - 1;
        messages.extend(changes.into_iter().enumerate().map(|(index, (message, flags))| {
            if index == last {
                (message_of(message, flags | NLM_F_ACK), ReplyExpectation::Expected)
            } else {
                (message_of(message, flags), ReplyExpectation::NotExpected)
            }
        }));
        messages.push((message_of(NftMessage::end(), 0), ReplyExpectation::NotExpected));
        let last = self.0.exchange(messages).await.map_err(|lost| lost.into_error(doing()))?;
        // The errors of earlier changes and of the commit arrive before that acknowledgement, so
        // they are already queued.
        let mut answers = Vec::from_iter(self.0.unexpected_responses());
        answers.extend(last);
        let refusal = answers.iter().find_map(|answer| match &answer.payload {
            NetlinkPayload::Error(error) => Refusal::decode(error),
            _ => None,
        });
        match refusal {
            Some(refusal) => Err(NetlinkError::Refused { doing: doing(), refusal }),
            None => Ok(()),
        }
    }

    /// Reads the chains of all tables: `nft list chains`.
    pub(crate) async fn chains(&mut self) -> Result<Vec<Chain>, NetlinkError> {
        let request = NftMessage::new(Verb::GetChain, Family::Any, Attributes::default());
        let found = self.0.dump(|| "list nftables chains".to_owned(), request).await?;
        Ok(found.iter().filter_map(decode_chain).collect())
    }

    /// Counts the rules of a table; an absent table has none.
    pub(crate) async fn count_rules(
        &mut self,
        family: Family,
        table: &str,
    ) -> Result<usize, NetlinkError> {
        let request = NftMessage::new(Verb::GetRule, family, Attributes::default().text(1, table));
        match self.0.dump(|| "list nftables rules".to_owned(), request).await {
            Err(error) if error.is(Errno::ENOENT) => Ok(0),
            found => Ok(found?.iter().filter(|rule| rule.text(1) == Some(table)).count()),
        }
    }

    /// Reads the rules of a chain; an absent chain has none: `nft -a list chain`.
    pub(crate) async fn rules(&mut self, chain: &ChainId) -> Result<Vec<Rule>, NetlinkError> {
        self.dump_rules(list_rules(chain)).await
    }

    /// Reads the rules of all chains in a table: `nft -a list table`.
    pub(super) async fn table_rules(
        &mut self,
        family: Family,
        table: &str,
    ) -> Result<Vec<Rule>, NetlinkError> {
        let request = NftMessage::new(Verb::GetRule, family, Attributes::default().text(1, table));
        self.dump_rules(request).await
    }

    async fn dump_rules(&mut self, request: NftMessage) -> Result<Vec<Rule>, NetlinkError> {
        match self.0.dump(|| "list nftables rules".to_owned(), request).await {
            Ok(found) => Ok(found.iter().filter_map(decode_rule).collect()),
            Err(error) if error.is(Errno::ENOENT) => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }
}

pub(super) fn decode_chain(message: &NftMessage) -> Option<Chain> {
    let id = ChainId {
        family: message.family()?,
        table: message.text(1)?.to_owned(),
        chain: message.text(3)?.to_owned(),
    };
    let number = |bytes: &[u8]| <[u8; 4]>::try_from(bytes).ok().map(u32::from_be_bytes);
    let hook = message.attribute(4).and_then(|hook| find(hook, 1)).and_then(number);
    let policy = message.attribute(5).and_then(number);
    Some(Chain { id, hook, drops: policy == Some(super::expression::Verdict::Drop as u32) })
}

fn decode_rule(message: &NftMessage) -> Option<Rule> {
    let chain = ChainId {
        family: message.family()?,
        table: message.text(1)?.to_owned(),
        chain: message.text(2)?.to_owned(),
    };
    let expressions = message.attribute(4).unwrap_or_default();
    let data = |wanted| effect::expressions(expressions).find(|(name, _)| *name == wanted);
    // `iptables-restore` stores a comment as a match.
    let restored = || find_text(data("comment")?.1, 3).map(str::to_owned);
    Some(Rule {
        chain,
        handle: handle(message.attribute(3)?)?,
        comment: message.attribute(7).and_then(comment).or_else(restored),
        effect: Effect::of(expressions),
        link: data("cmp").and_then(|(_, data)| find_text(find(data, 3)?, 1)).map(str::to_owned),
    })
}

pub(super) fn handle(attribute: &[u8]) -> Option<u64> {
    attribute.try_into().ok().map(u64::from_be_bytes)
}

/// Finds the comment among a rule's user data, a list of type-length-value records.
pub(super) fn comment(mut user_data: &[u8]) -> Option<String> {
    while let [kind, length, rest @ ..] = user_data {
        let value = rest.get(..usize::from(*length))?;
        if *kind == COMMENT {
            let text = value.strip_suffix(b"\0").unwrap_or(value);
            return std::str::from_utf8(text).ok().map(str::to_owned);
        }
        user_data = &rest[usize::from(*length)..];
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::firewall::TABLE;
    use crate::firewall::maps;
    use crate::firewall::ours;
    use crate::kernel::namespace::make_anonymous;

    #[tokio::test]
    async fn a_transaction_succeeds_only_if_it_is_committed_as_root() {
        let mut firewall = Firewall::open(&make_anonymous().unwrap()).await.unwrap();
        let mut changes = vec![add_table(Family::Inet, TABLE), add_called_chain(&ours("probe"))];
        // Provoke a failed commit. Current kernels acknowledge an anonymous map that no rule uses,
        // and then fail the commit.
        let addresses = [Ipv4Addr::LOCALHOST.into()].into_iter();
        changes.extend(maps::map_to_addresses(Family::Inet, TABLE, 1, addresses));
        let outcome = firewall.transact(String::new, changes).await;
        assert_eq!(outcome.is_err(), firewall.chains().await.unwrap().is_empty(), "{outcome:?}");
    }
}
