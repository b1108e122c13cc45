//! Selectors: the expressions that match the ends of a connection.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};
use weft_collections::SortedSet;

const BYTES_MAX: usize = 1024;
const NAME_BYTES_MAX: usize = 253;

/// Matches containers, hosts or addresses. Its text form is the one in policy files.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Selector {
    /// Everything: containers, hosts and the outside.
    All,
    /// Every container of the network.
    Containers,
    /// The addresses of the cluster's nodes, and the network's gateways.
    Host,
    /// Everything that is neither a container of the network nor a host.
    Outside,
    /// The container with this name, in lower case. A final `*` makes the name a prefix.
    Name(String),
    /// The containers that have this DNS name, in lower case. A final `*` makes the name a prefix.
    Service(String),
    /// The containers with a label.
    Label {
        /// The label's key.
        key: String,
        /// The accepted values. Empty accepts any value.
        values: BTreeSet<String>,
    },
    /// Everything with an address in this range.
    Cidr(IpNetwork),
}

/// The operand of a rule's `same`: a selector of the form `label:KEY` (ADR 83).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Selector")]
pub struct SameLabel(Selector);

/// The operand of `same` is another selector than `label:KEY`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`same` takes `label:KEY`, not `{0}`")]
pub struct SameLabelError(Selector);

/// Why a text is not a selector.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SelectorError {
    /// The word before the colon, or the only word, is not in [`Selector::KEYWORDS`].
    #[error("`{0}` is not a kind of selector")]
    Keyword(String),
    /// The text is longer than 1024 bytes.
    #[error("a selector may have at most {BYTES_MAX} bytes")]
    TooLong,
    /// A name is empty, or has characters that DNS names do not have.
    #[error("`{0}` is not a name: use letters, digits, `-`, `_` and `.`; a prefix ends with `*`")]
    Name(String),
    /// A label expression has none of the three supported forms.
    #[error("`{0}` is not a label expression: write KEY, KEY=VALUE or KEY in (VALUE,VALUE)")]
    Label(String),
    /// The text starts like an address.
    #[error("`{0}` is not an IP address or a CIDR")]
    Address(String),
    /// The text, and the range that contains it.
    #[error("`{0}` has bits set after its prefix: write `{1}`, or the address alone")]
    HostBits(String, IpNetwork),
}

impl Selector {
    /// The words with which a selector other than an address starts.
    pub const KEYWORDS: [&str; 7] =
        ["all", "containers", "host", "outside", "name", "service", "label"];

    /// Whether the selector matches by a container's names or labels.
    pub const fn is_identity(&self) -> bool {
        matches!(self, Self::Name(_) | Self::Service(_) | Self::Label { .. })
    }

    /// Returns the text before the `*` of a selector such as `service:shop-*`.
    pub fn prefix(&self) -> Option<&str> {
        let (Self::Name(name) | Self::Service(name)) = self else { return None };
        name.strip_suffix('*')
    }

    /// Whether the selector can match a task by what only a Swarm manager reports: its
    /// `deploy.labels`, or an alias. A worker can look up a whole alias, but not a prefix.
    pub fn needs_manager(&self) -> bool {
        matches!(self, Self::Label { .. }) || matches!(self, Self::Service(it) if it.ends_with('*'))
    }
}

impl SameLabel {
    /// Returns the selector of the containers that have the label.
    pub const fn selector(&self) -> &Selector {
        &self.0
    }

    pub(crate) fn key(&self) -> &str {
        let Selector::Label { key, .. } = &self.0 else { unreachable!("`try_from` checks this") };
        key
    }
}

impl TryFrom<Selector> for SameLabel {
    type Error = SameLabelError;

    fn try_from(selector: Selector) -> Result<Self, SameLabelError> {
        let is_key = matches!(&selector, Selector::Label { values, .. } if values.is_empty());
        if is_key { Ok(Self(selector)) } else { Err(SameLabelError(selector)) }
    }
}

impl FromStr for Selector {
    type Err = SelectorError;

    fn from_str(text: &str) -> Result<Self, SelectorError> {
        let text = text.trim();
        if text.len() > BYTES_MAX {
            return Err(SelectorError::TooLong);
        }
        let (keyword, rest) = text.split_once(':').unwrap_or((text, ""));
        let (keyword, rest) = (keyword.trim().to_ascii_lowercase(), rest.trim());
        let is_address_character = |c: char| c.is_ascii_hexdigit() || ".:/".contains(c);
        match (keyword.as_str(), rest) {
            ("all", "") => Ok(Self::All),
            ("containers", "") => Ok(Self::Containers),
            ("host" | "hosts", "") => Ok(Self::Host),
            ("outside", "") => Ok(Self::Outside),
            ("name", _) => name(rest).map(Self::Name),
            ("service", _) => name(rest).map(Self::Service),
            ("label", _) => label(rest).ok_or_else(|| SelectorError::Label(rest.to_owned())),
            ("cidr", _) => cidr(rest),
            _ if text.contains(['.', ':']) && text.chars().all(is_address_character) => cidr(text),
            ("all" | "containers" | "host" | "hosts" | "outside", _) => {
                Err(SelectorError::Keyword(text.to_owned()))
            }
            _ => Err(SelectorError::Keyword(keyword)),
        }
    }
}

fn name(text: &str) -> Result<String, SelectorError> {
    let start = text.strip_suffix('*').unwrap_or(text);
    let is_valid = (1..=NAME_BYTES_MAX).contains(&start.len())
        && start.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    if is_valid { Ok(text.to_ascii_lowercase()) } else { Err(SelectorError::Name(text.to_owned())) }
}

fn label(text: &str) -> Option<Selector> {
    let is_key_character = |c: char| c.is_alphanumeric() || "-_./".contains(c);
    let (key, rest) = text.split_at(text.find(|c| !is_key_character(c)).unwrap_or(text.len()));
    let values: SortedSet<&str> = match rest.trim_start() {
        "" => SortedSet::new(),
        rest => match rest.strip_prefix('=') {
            Some(value) => SortedSet::from([value.trim()]),
            None => {
                let list = rest.strip_prefix("in")?.trim_start().strip_prefix('(')?;
                list.strip_suffix(')')?.split(',').map(str::trim).collect()
            }
        },
    };
    // `a=1,b=2` and `a==1` have a meaning in Kubernetes, and would match nothing here.
    let is_value = |value: &&str| !value.contains(|c: char| c == '=' || c.is_control());
    let is_valid = !key.is_empty() && values.iter().all(is_value);
    let values = values.into_iter().map(str::to_owned).collect();
    is_valid.then(|| Selector::Label { key: key.to_owned(), values })
}

fn cidr(text: &str) -> Result<Selector, SelectorError> {
    let parse = || {
        let (address, length) = text.split_once('/').map_or((text, None), |(a, l)| (a, Some(l)));
        let address = address.parse::<IpAddr>().ok().filter(|ip| *ip == ip.to_canonical())?;
        length.map_or(Some(address.into()), |bits| IpNetwork::new(address, bits.parse().ok()?).ok())
    };
    let given = parse().ok_or_else(|| SelectorError::Address(text.to_owned()))?;
    let range = IpNetwork::new(given.network(), given.prefix()).expect("the prefix is valid");
    if range.ip() != given.ip() {
        return Err(SelectorError::HostBits(text.to_owned(), range));
    }
    Ok(Selector::Cidr(range))
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::All => f.write_str("all"),
            Self::Containers => f.write_str("containers"),
            Self::Host => f.write_str("host"),
            Self::Outside => f.write_str("outside"),
            Self::Name(name) => write!(f, "name:{name}"),
            Self::Service(name) => write!(f, "service:{name}"),
            Self::Label { key, values } => {
                match values.iter().map(String::as_str).collect::<Vec<_>>()[..] {
                    [] => write!(f, "label:{key}"),
                    [value] => write!(f, "label:{key}={value}"),
                    ref values => write!(f, "label:{key} in ({})", values.join(",")),
                }
            }
            Self::Cidr(range) if *range == IpNetwork::from(range.ip()) => range.ip().fmt(f),
            Self::Cidr(range) => range.fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selectors_are_parsed_as_people_type_them() {
        for (text, canonical) in [
            (" ALL ", "all"),
            ("hosts", "host"),
            ("Service: Web", "service:web"),
            ("service:Shop-*", "service:shop-*"),
            ("label:role", "label:role"),
            ("label: role = Back end", "label:role=Back end"),
            ("label:role in( b, a )", "label:role in (a,b)"),
            ("label:role in (a)", "label:role=a"),
            ("192.0.2.7/32", "192.0.2.7"),
            ("cidr:192.0.2.0/24", "192.0.2.0/24"),
            ("FD00::/8", "fd00::/8"),
            ("::/0", "::/0"),
        ] {
            let selector: Selector = text.parse().unwrap();
            assert_eq!(selector.to_string(), canonical);
            assert_eq!(canonical.parse(), Ok(selector));
        }
    }

    #[test]
    fn texts_that_would_silently_match_something_else_are_refused() {
        let long = format!("label:a={}", "b".repeat(BYTES_MAX));
        for text in [
            "",
            "db",
            "host:h1",
            "name:",
            "name:*",
            "name:*-web",
            "service:shop-*-db",
            "service:shop**",
            "label:a!=b",
            "label:a==b",
            "label:a=1,b=2",
            "label:a notin (b)",
            "10.0.0.1/8",
            "10.0/8",
            "10.0.0.0/33",
            "::ffff:10.0.0.1",
            "example.com",
            &long,
        ] {
            assert!(text.parse::<Selector>().is_err(), "{text}");
        }
    }
}
