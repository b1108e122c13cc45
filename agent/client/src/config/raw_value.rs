//! Raw setting values and their parsers. The file and the environment are parsed in the same way:
//! `7951`, `"7951"` and `WEFT_PORT=7951` are the same port.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;

use ipnetwork::IpNetwork;
use weft_api::driver::Scope;

use super::HostAddress;
use crate::config::LogFormat;
use crate::text;

/// An unparsed value from the file or the environment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum RawValue {
    /// A string.
    Text(String),
    /// An unquoted value, such as a number or a boolean.
    Plain(String),
    /// A list of strings.
    List(Vec<String>),
    /// A value of a type that no configuration key accepts.
    Other(&'static str),
}

impl fmt::Display for RawValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(text) | Self::Plain(text) => f.write_str(text),
            Self::List(items) => write!(f, "[{}]", items.join(", ")),
            Self::Other(kind) => f.write_str(kind),
        }
    }
}

impl RawValue {
    /// Returns the trimmed text of a scalar value.
    pub(super) fn single(&self) -> Option<&str> {
        match self {
            Self::Text(text) | Self::Plain(text) => Some(text.trim()),
            Self::List(_) | Self::Other(_) => None,
        }
    }
}

/// Why a value is invalid. `None` if the error only needs to show the key's description of valid
/// values.
pub(super) type InvalidReason = Option<String>;

/// Parses a scalar value.
pub(super) fn parse<T: FromStr>(given: &RawValue) -> Result<T, InvalidReason> {
    given.single().and_then(|text| text.parse().ok()).ok_or(None)
}

/// Parses a number in an inclusive range.
pub(super) fn between<const MIN: u32, const MAX: u32>(
    given: &RawValue,
) -> Result<u32, InvalidReason> {
    parse(given).ok().filter(|number| (MIN..=MAX).contains(number)).ok_or(None)
}

/// Parses a duration into seconds.
pub(super) fn seconds(given: &RawValue) -> Result<u64, InvalidReason> {
    text::duration_in(given.single().ok_or(None)?, 1000).ok_or(None)
}

/// Parses a duration into units of `UNIT_MS`, in an inclusive range.
pub(super) fn duration_between<const UNIT_MS: u64, const MIN: u32, const MAX: u32>(
    given: &RawValue,
) -> Result<u32, InvalidReason> {
    let count = text::duration_in(given.single().ok_or(None)?, UNIT_MS).ok_or(None)?;
    u32::try_from(count).ok().filter(|count| (MIN..=MAX).contains(count)).ok_or(None)
}

/// Parses an address to listen on.
pub(super) fn listen_address(given: &RawValue) -> Result<SocketAddr, InvalidReason> {
    given.single().and_then(text::listen_address).ok_or(None)
}

/// Parses a path, without trimming it.
pub(super) fn path(given: &RawValue) -> Result<PathBuf, InvalidReason> {
    match given {
        RawValue::Text(text) => Ok(text.into()),
        RawValue::Plain(_) | RawValue::List(_) | RawValue::Other(_) => Err(None),
    }
}

/// Parses an address of this node.
pub(super) fn host_address(given: &RawValue) -> Result<HostAddress, InvalidReason> {
    given.single().ok_or(None)?.parse().map_err(Some)
}

/// Parses a network of one IP family.
pub(super) fn network<T: FromStr>(given: &RawValue) -> Result<T, InvalidReason> {
    let text = given.single().ok_or(None)?;
    if let Ok(network) = text.parse::<IpNetwork>() {
        text::refuse_mapped(network).map_err(Some)?;
    }
    text.parse().map_err(|_| None)
}

/// Parses a log format.
pub(super) fn format(given: &RawValue) -> Result<LogFormat, InvalidReason> {
    match given.single().map(str::to_ascii_lowercase).as_deref() {
        Some("text") => Ok(LogFormat::Text),
        Some("json") => Ok(LogFormat::Json),
        Some(_) | None => Err(None),
    }
}

/// Parses a network scope.
pub(super) fn scope(given: &RawValue) -> Result<Scope, InvalidReason> {
    given.single().and_then(|text| text.to_ascii_lowercase().parse().ok()).ok_or(None)
}

/// Parses a boolean.
pub(super) fn switch(given: &RawValue) -> Result<bool, InvalidReason> {
    match given.single().map(str::to_ascii_lowercase).as_deref() {
        Some("true" | "1" | "yes" | "on") => Ok(true),
        Some("false" | "0" | "no" | "off") => Ok(false),
        Some(_) | None => Err(None),
    }
}

/// Parses a list, or a comma-separated string.
pub(super) fn list(given: &RawValue) -> Result<Vec<String>, InvalidReason> {
    let items: Vec<&str> = match given {
        RawValue::Text(text) => text.split(',').collect(),
        RawValue::List(items) => items.iter().map(String::as_str).collect(),
        RawValue::Plain(_) | RawValue::Other(_) => return Err(None),
    };
    Ok(items
        .into_iter()
        .map(|item| item.trim().to_owned())
        .filter(|item| !item.is_empty())
        .collect())
}

/// Parses a list of addresses.
pub(super) fn addresses(given: &RawValue) -> Result<Vec<IpAddr>, InvalidReason> {
    list(given)?.iter().map(|item| text::address(item).map_err(Some)).collect()
}

/// Parses a list of paths.
pub(super) fn paths(given: &RawValue) -> Result<Vec<PathBuf>, InvalidReason> {
    Ok(list(given)?.into_iter().map(PathBuf::from).collect())
}

/// Parses a list of `HOST[:PORT]`.
pub(super) fn endpoints(given: &RawValue) -> Result<Vec<String>, InvalidReason> {
    let entries = list(given)?;
    crate::mesh::check_endpoints(&entries).map(|()| entries).map_err(Some)
}
