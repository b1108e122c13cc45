//! Parses, compares and negotiates specification versions.
//!
//! ```
//! use cni::version;
//!
//! assert!(version::greater_than_or_equal_to("1.0.0", "0.4.0")?);
//! // An empty version means 0.1.0.
//! assert_eq!(version::Version::parse("")?, version::Version::parse("0.1.0")?);
//! # Ok::<(), cni::Error>(())
//! ```

mod plugin;

use std::cmp::Ordering;

use serde_json::{Map, Value};

pub use plugin::{ErrorIncompatible, PluginInfo, reconcile};

use crate::error::Error;
use crate::types::{CniResult, NetConf, fold_keys};

/// The newest version of the specification this library implements.
pub const CURRENT: &str = "1.1.0";

/// Every version this library implements, oldest first.
pub const ALL: [&str; 7] = ["0.1.0", "0.2.0", "0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"];

/// The versions that a runtime written for 0.1.0 can use.
pub const LEGACY: [&str; 2] = ["0.1.0", "0.2.0"];

/// The version that is assumed if none is declared.
pub(crate) const DEFAULT_VERSION: &str = "0.1.0";

/// Returns the newest version of the specification that this library implements.
#[must_use]
pub fn current() -> &'static str {
    CURRENT
}

/// A parsed version. Versions are compared by major, minor, then micro number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version {
    /// The major number.
    pub major: i64,
    /// The minor number; 0 if omitted.
    pub minor: i64,
    /// The micro (patch) number; 0 if omitted.
    pub micro: i64,
}

impl Version {
    /// Parses one to three dot-separated numbers. An empty string means 0.1.0.
    ///
    /// Signs are accepted, as in libcni.
    ///
    /// # Errors
    /// [`Error::InvalidVersion`] for more than three parts or a non-numeric part.
    pub fn parse(text: &str) -> Result<Self, Error> {
        let invalid = |reason| Error::InvalidVersion { version: text.to_owned(), reason };
        if text.is_empty() {
            return Ok(Self { major: 0, minor: 1, micro: 0 });
        }
        let mut numbers = [0_i64; 3];
        for (index, part) in text.split('.').enumerate() {
            let number = numbers.get_mut(index).ok_or_else(|| invalid("too many parts"))?;
            *number = part.parse().map_err(|_| invalid("failed to convert a part to a number"))?;
        }
        let [major, minor, micro] = numbers;
        Ok(Self { major, minor, micro })
    }
}

/// Returns whether `version` is `other` or newer.
///
/// # Errors
/// [`Error::InvalidVersion`] if either is malformed.
pub fn greater_than_or_equal_to(version: &str, other: &str) -> Result<bool, Error> {
    compare(version, other).map(Ordering::is_ge)
}

/// Returns whether `version` is newer than `other`.
///
/// # Errors
/// [`Error::InvalidVersion`] if either is malformed.
pub fn greater_than(version: &str, other: &str) -> Result<bool, Error> {
    compare(version, other).map(Ordering::is_gt)
}

fn compare(version: &str, other: &str) -> Result<Ordering, Error> {
    Ok(Version::parse(version)?.cmp(&Version::parse(other)?))
}

/// Returns a configuration's `cniVersion`, or 0.1.0 if it has none.
///
/// # Errors
/// [`Error::DecodeConfVersion`] if the bytes are not a JSON object or the version is not a string.
pub fn decode_conf_version(bytes: &[u8]) -> Result<String, Error> {
    /// The only configuration field that is needed to find the version.
    #[derive(serde::Deserialize)]
    struct Conf {
        #[serde(default, rename = "cniVersion")]
        version: String,
    }
    let members: Map<String, Value> =
        serde_json::from_slice(bytes).map_err(Error::DecodeConfVersion)?;
    let conf: Conf = serde_json::from_value(fold_keys(members, &["cniVersion"]))
        .map_err(Error::DecodeConfVersion)?;
    Ok(if conf.version.is_empty() { DEFAULT_VERSION.to_owned() } else { conf.version })
}

/// Decodes a configuration's `prevResult` into [`NetConf::prev_result`]. Does nothing if there is
/// no previous result.
///
/// A previous result without a version is assumed to have the configuration's version.
///
/// # Errors
/// [`Error::PrevResult`] if it is malformed, of an unknown version, or of another version than
/// the configuration.
pub fn parse_prev_result(conf: &mut NetConf) -> Result<(), Error> {
    let Some(mut raw) = conf.raw_prev_result.take() else { return Ok(()) };
    let version = raw.get("cniVersion").and_then(Value::as_str).unwrap_or_default();
    if version.is_empty() {
        raw.insert("cniVersion".to_owned(), Value::String(conf.cni_version.clone()));
    }
    let result = CniResult::decode(&conf.cni_version, Value::Object(raw))
        .map_err(|cause| Error::PrevResult(Box::new(cause)))?;
    conf.prev_result = Some(result);
    Ok(())
}

#[cfg(test)]
mod tests;
