//! Messages for single rules, and the chains and rules of all programs.

use std::fmt;

use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE};
use nix::errno::Errno;

use super::Firewall;
use super::effect::{self, Effect};
use super::expression::Verdict;
use super::message::{Attributes, Change, Family, NftMessage, Verb, find, find_number, find_text};
use crate::kernel::error::NetlinkError;

/// The type of the comment among a rule's user data records (NFTNL_UDATA_RULE_COMMENT).
const COMMENT: u8 = 0;
/// The type of the record with a rule's tag. `nft` ignores the record, and never writes it.
const TAG: u8 = b'w';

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
    pub(crate) handle: u64,
    pub(crate) comment: Option<String>,
    /// Whether `iptables-restore` has stored the comment as a match.
    pub(crate) is_restored: bool,
    pub(crate) effect: Effect,
    /// The first value that the rule compares with, read as an interface name.
    pub(crate) link: Option<String>,
    /// The content of `NFTA_RULE_EXPRESSIONS`.
    pub(crate) expressions: Vec<u8>,
}

/// Where in its chain a new rule goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Place {
    /// Before the rule with this handle.
    Before(u64),
    Tail,
}

/// `nft flush chain FAMILY TABLE NAME`.
pub(super) fn flush_chain(id: &ChainId) -> Change {
    (NftMessage::new(Verb::DelRule, id.family, id.attributes()), 0)
}

/// `nft add rule` or `nft insert rule FAMILY TABLE CHAIN … comment "COMMENT"`.
pub(super) fn add_rule(
    chain: &ChainId,
    place: Place,
    (comment, tag): (&str, Option<u64>),
    expressions: Attributes,
) -> Change {
    let length = u8::try_from(comment.len() + 1).expect("Weft's rule comments are below 255 bytes");
    let mut user_data = vec![COMMENT, length];
    user_data.extend(comment.as_bytes());
    user_data.push(0);
    if let Some(tag) = tag {
        user_data.extend([TAG, 8].into_iter().chain(tag.to_be_bytes()));
    }
    let attributes = chain.attributes().nest(4, expressions).bytes(7, &user_data);
    let (attributes, flags) = match place {
        Place::Before(handle) => (attributes.number64(6, handle), NLM_F_CREATE),
        Place::Tail => (attributes, NLM_F_CREATE | NLM_F_APPEND),
    };
    (NftMessage::new(Verb::NewRule, chain.family, attributes), flags)
}

/// `nft delete rule FAMILY TABLE CHAIN handle NUMBER`.
pub(super) fn delete_rule(chain: &ChainId, handle: u64) -> Change {
    (NftMessage::new(Verb::DelRule, chain.family, chain.attributes().number64(3, handle)), 0)
}

impl Firewall {
    /// Reads the chains of all tables: `nft list chains`.
    pub(crate) async fn chains(&mut self) -> Result<Vec<Chain>, NetlinkError> {
        let request = NftMessage::new(Verb::GetChain, Family::Any, Attributes::default());
        let found = self.socket.dump(|| "list nftables chains".to_owned(), request).await?;
        Ok(found.iter().filter_map(decode_chain).collect())
    }

    /// Reads the rules of a chain; an absent chain has none: `nft -a list chain`.
    pub(crate) async fn rules(&mut self, chain: &ChainId) -> Result<Vec<Rule>, NetlinkError> {
        let request = NftMessage::new(Verb::GetRule, chain.family, chain.attributes());
        match self.socket.dump(|| "list nftables rules".to_owned(), request).await {
            Ok(found) => Ok(found.iter().filter_map(decode_rule).collect()),
            Err(error) if error.is(Errno::ENOENT) => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }
}

fn decode_chain(message: &NftMessage) -> Option<Chain> {
    let id = ChainId {
        family: message.family()?,
        table: message.text(1)?.to_owned(),
        chain: message.text(3)?.to_owned(),
    };
    let hook = message.attribute(4).and_then(|hook| find_number(hook, 1));
    Some(Chain { id, hook, drops: drops(message) })
}

/// Whether a chain has the policy `drop`.
pub(super) fn drops(chain: &NftMessage) -> bool {
    chain.number(5) == Some(Verdict::Drop as u32)
}

fn decode_rule(message: &NftMessage) -> Option<Rule> {
    let expressions = message.attribute(4).unwrap_or_default();
    let data = |wanted| effect::expressions(expressions).find(|(name, _)| *name == wanted);
    let restored = || find_text(data("comment")?.1, 3).map(str::to_owned);
    Some(Rule {
        handle: handle(message.attribute(3)?)?,
        comment: message.attribute(7).and_then(comment).or_else(restored),
        is_restored: data("comment").is_some(),
        effect: Effect::of(expressions),
        link: data("cmp").and_then(|(_, data)| find_text(find(data, 3)?, 1)).map(str::to_owned),
        expressions: expressions.to_vec(),
    })
}

pub(super) fn handle(attribute: &[u8]) -> Option<u64> {
    attribute.try_into().ok().map(u64::from_be_bytes)
}

pub(super) fn comment(user_data: &[u8]) -> Option<String> {
    let value = record(user_data, COMMENT)?;
    std::str::from_utf8(value.strip_suffix(b"\0").unwrap_or(value)).ok().map(str::to_owned)
}

pub(super) fn tag(user_data: &[u8]) -> Option<u64> {
    record(user_data, TAG)?.try_into().ok().map(u64::from_be_bytes)
}

/// Finds a record in a rule's user data, a list of types, lengths and values.
fn record(mut user_data: &[u8], wanted: u8) -> Option<&[u8]> {
    while let [kind, length, rest @ ..] = user_data {
        let (value, others) = rest.split_at_checked(usize::from(*length))?;
        if *kind == wanted {
            return Some(value);
        }
        user_data = others;
    }
    None
}
