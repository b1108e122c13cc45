//! Reads configuration keys. Each error names its key.

use std::fmt::Display;

use cni::types::{Code, PluginError};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

/// Returns the error for a malformed value.
pub(super) fn invalid(key: &str, reason: impl Display) -> PluginError {
    PluginError::new(Code::INVALID_NETWORK_CONFIG, format!("`{key}` of the configuration"))
        .with_details(reason.to_string())
}

/// Returns the error for a setting that Weft does not support.
pub(super) fn unsupported(key: &str, reason: &str) -> PluginError {
    PluginError::new(Code::UNSUPPORTED_FIELD, format!("`{key}` of the configuration"))
        .with_details(reason)
}

/// Reads a key. `null` counts as absent.
pub(super) fn read<T: DeserializeOwned>(
    members: &Map<String, Value>,
    key: &str,
) -> Result<Option<T>, PluginError> {
    match members.get(key) {
        None | Some(Value::Null) => Ok(None),
        Some(value) => T::deserialize(value).map(Some).map_err(|error| invalid(key, error)),
    }
}

/// Reads a key whose value is a string or a list of strings.
pub(super) fn texts(members: &Map<String, Value>, key: &str) -> Result<Vec<String>, PluginError> {
    match members.get(key) {
        Some(Value::String(text)) => Ok(vec![text.clone()]),
        _ => read(members, key).map(Option::unwrap_or_default),
    }
}

/// Parses a key's string value.
pub(super) fn parse<T, E: Display>(
    key: &str,
    text: &str,
    parser: impl FnOnce(&str) -> Result<T, E>,
) -> Result<T, PluginError> {
    parser(text).map_err(|error| invalid(key, format!("`{text}`: {error}")))
}
