//! `/networks/{id}/tables` and `/networks/{id}/watch`.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use serde::{Deserialize, Serialize};

use crate::control::AgentError;
use crate::id::{NetworkId, NodeId};

/// An entry's value in JSON: text if the bytes are valid UTF-8, otherwise hexadecimal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TableValue {
    /// The bytes as UTF-8 text.
    Text(String),
    /// The bytes as two hexadecimal digits each.
    Hex(String),
}

/// The error for an invalid hexadecimal value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not valid hexadecimal: expected two digits per byte")]
pub struct ParseValueError(pub String);

impl TableValue {
    /// Encodes `bytes` as text if they are valid UTF-8, otherwise as hexadecimal.
    pub fn from_bytes(bytes: &[u8]) -> Self {
        match std::str::from_utf8(bytes) {
            Ok(text) => Self::Text(text.to_owned()),
            Err(_) => Self::Hex(bytes.iter().fold(String::new(), |mut hex, byte| {
                // Writing to a String cannot fail.
                let _ = write!(hex, "{byte:02x}");
                hex
            })),
        }
    }

    /// Returns the bytes.
    ///
    /// # Errors
    /// [`ParseValueError`] when a `Hex` holds anything but pairs of hexadecimal digits.
    pub fn to_bytes(&self) -> Result<Vec<u8>, ParseValueError> {
        match self {
            Self::Text(text) => Ok(text.clone().into_bytes()),
            Self::Hex(hex) => parse_hex(hex.as_bytes()).ok_or_else(|| ParseValueError(hex.clone())),
        }
    }
}

fn parse_hex(digits: &[u8]) -> Option<Vec<u8>> {
    let (pairs, []) = digits.as_chunks() else { return None };
    let digit = |byte: u8| char::from(byte).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
    pairs.iter().map(|&[high, low]| Some(digit(high)? << 4 | digit(low)?)).collect()
}

/// A row of `GET /networks/{id}/tables`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableResource {
    /// The table's name.
    pub name: String,
    /// The number of entries in the table, as listed by this node.
    pub entries: u64,
    /// The driver that registered the table. Entries of such a table cannot be written manually.
    pub driver: Option<String>,
}

/// `POST /networks/{id}/tables/{table}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EntryCreate {
    /// The key. The table must not already have an entry with this key.
    pub key: String,
    /// The value.
    pub value: TableValue,
}

/// `PUT /networks/{id}/tables/{table}/{key}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EntryUpdate {
    /// The new value.
    pub value: TableValue,
}

/// An entry of a table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryResource {
    /// The table's name.
    pub table: String,
    /// The key.
    pub key: String,
    /// The current value.
    pub value: TableValue,
    /// The node that wrote the entry and therefore owns it.
    pub owner: NodeId,
    /// The owner's name, if known.
    pub owner_name: Option<String>,
    /// The output of the driver's `decode_table_entry`; empty if no driver uses the table.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub decoded: BTreeMap<String, String>,
}

/// Query of `GET /networks/{id}/watch`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WatchQuery {
    /// Watches only this table.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub table: Option<String>,
}

/// The kind of change to a table entry.
pub use crate::driver::EventType as TableEventKind;

/// A change to a table entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableEvent {
    /// The kind of change.
    pub event: TableEventKind,
    /// The network's id.
    pub network: NetworkId,
    /// The table's name.
    pub table: String,
    /// The key.
    pub key: String,
    /// The new value; `None` for a delete.
    pub value: Option<TableValue>,
    /// The previous value; `None` for a create.
    pub prev: Option<TableValue>,
    /// The node that wrote the entry and therefore owns it.
    pub owner: NodeId,
    /// The output of the driver's `decode_table_entry` for the new or the deleted value.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub decoded: BTreeMap<String, String>,
}

/// A line of the watch stream (newline-delimited JSON).
///
/// The stream starts with a create event for each existing entry, so a watcher needs no separate
/// read. An error is always the last line.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum WatchLine<T = TableEvent> {
    /// A change.
    Event(T),
    /// The error that ends the stream.
    Error(AgentError),
}
