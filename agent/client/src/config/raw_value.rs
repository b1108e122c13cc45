//! A value as its source has it, and what it stands for. The file and the environment are read
//! alike: `7951`, `"7951"` and `WEFT_PORT=7951` are one port.

use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::str::FromStr;

use ipnetwork::IpNetwork;
use weft_api::driver::Scope;

use crate::config::LogFormat;
use crate::text;

/// A value as its source has it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Given {
    /// A text.
    Text(String),
    /// A number or a switch, which no quotes are around.
    Plain(String),
    /// A list of texts.
    List(Vec<String>),
    /// What no key takes.
    Other(&'static str),
}

impl fmt::Display for Given {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(text) | Self::Plain(text) => f.write_str(text),
            Self::List(items) => write!(f, "[{}]", items.join(", ")),
            Self::Other(kind) => f.write_str(kind),
        }
    }
}

impl Given {
    /// The text of a single value.
    fn single(&self) -> Option<&str> {
        match self {
            Self::Text(text) | Self::Plain(text) => Some(text.trim()),
            Self::List(_) | Self::Other(_) => None,
        }
    }
}

/// Why a value cannot be taken; nothing where what the key expects says all.
pub(super) type Refusal = Option<String>;

/// Reads a single value.
pub(super) fn parse<T: FromStr>(given: &Given) -> Result<T, Refusal> {
    given.single().and_then(|text| text.parse().ok()).ok_or(None)
}

/// Reads a path, to the letter.
pub(super) fn path(given: &Given) -> Result<PathBuf, Refusal> {
    match given {
        Given::Text(text) => Ok(text.into()),
        Given::Plain(_) | Given::List(_) | Given::Other(_) => Err(None),
    }
}

/// Reads an address of this node.
pub(super) fn address(given: &Given) -> Result<IpAddr, Refusal> {
    text::address(given.single().ok_or(None)?).map_err(Some)
}

/// Reads a network of one family.
pub(super) fn network<T: FromStr>(given: &Given) -> Result<T, Refusal> {
    let text = given.single().ok_or(None)?;
    if let Ok(network) = text.parse::<IpNetwork>() {
        text::refuse_mapped(network).map_err(Some)?;
    }
    text.parse().map_err(|_| None)
}

/// Reads how log lines look.
pub(super) fn format(given: &Given) -> Result<LogFormat, Refusal> {
    match given.single().map(str::to_ascii_lowercase).as_deref() {
        Some("text") => Ok(LogFormat::Text),
        Some("json") => Ok(LogFormat::Json),
        Some(_) | None => Err(None),
    }
}

/// Reads where networks are known.
pub(super) fn scope(given: &Given) -> Result<Scope, Refusal> {
    given.single().and_then(|text| text.to_ascii_lowercase().parse().ok()).ok_or(None)
}

/// Reads a switch.
pub(super) fn switch(given: &Given) -> Result<bool, Refusal> {
    match given.single().map(str::to_ascii_lowercase).as_deref() {
        Some("true" | "1" | "yes" | "on") => Ok(true),
        Some("false" | "0" | "no" | "off") => Ok(false),
        Some(_) | None => Err(None),
    }
}

/// Reads a list, or a text of items that are parted by commas.
pub(super) fn list(given: &Given) -> Result<Vec<String>, Refusal> {
    let items: Vec<&str> = match given {
        Given::Text(text) => text.split(',').collect(),
        Given::List(items) => items.iter().map(String::as_str).collect(),
        Given::Plain(_) | Given::Other(_) => return Err(None),
    };
    Ok(items
        .into_iter()
        .map(|item| item.trim().to_owned())
        .filter(|item| !item.is_empty())
        .collect())
}

/// Reads a list of addresses.
pub(super) fn addresses(given: &Given) -> Result<Vec<IpAddr>, Refusal> {
    list(given)?.iter().map(|item| text::address(item).map_err(Some)).collect()
}

/// Reads a list of paths.
pub(super) fn paths(given: &Given) -> Result<Vec<PathBuf>, Refusal> {
    Ok(list(given)?.into_iter().map(PathBuf::from).collect())
}
