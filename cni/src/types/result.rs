//! A result of any version.

use std::io::{self, Write};

use serde::Serialize;
use serde_json::{Map, Value};

use super::fold::fold_keys_deep;
use super::{v020, v040, v100};
use crate::error::Error;
use crate::version::{CURRENT, DEFAULT_VERSION};

/// The result of ADD, in the format of its version (libcni's `types.Result`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum CniResult {
    /// 0.1.0 and 0.2.0.
    V020(v020::Result),
    /// 0.3.0, 0.3.1 and 0.4.0.
    V040(v040::Result),
    /// 1.0.0 and 1.1.0.
    V100(v100::Result),
}

const KEYS: [&str; 28] = [
    "cniVersion",
    "interfaces",
    "ips",
    "routes",
    "dns",
    "ip4",
    "ip6",
    "name",
    "mac",
    "mtu",
    "sandbox",
    "socketPath",
    "pciID",
    "version",
    "interface",
    "address",
    "gateway",
    "ip",
    "dst",
    "gw",
    "advmss",
    "priority",
    "table",
    "scope",
    "nameservers",
    "domain",
    "search",
    "options",
];

/// The result formats, each shared by several versions.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ResultFormat {
    V020,
    V040,
    V100,
}

impl ResultFormat {
    fn of(version: &str) -> Option<Self> {
        [Self::V020, Self::V040, Self::V100]
            .into_iter()
            .find(|shape| shape.versions().contains(&version))
    }

    fn versions(self) -> &'static [&'static str] {
        match self {
            Self::V020 => &v020::VERSIONS,
            Self::V040 => &v040::VERSIONS,
            Self::V100 => &v100::VERSIONS,
        }
    }
}

impl CniResult {
    /// Decodes a result as the version that it declares, or 0.1.0 if it declares none.
    ///
    /// # Errors
    /// [`Error::DecodeConfVersion`] and [`Error::ParseResult`] if it is malformed,
    /// [`Error::UnsupportedResultVersion`] if its version is unknown.
    pub fn from_slice(bytes: &[u8]) -> Result<Self, Error> {
        let version = crate::version::decode_conf_version(bytes)?;
        Self::decode(&version, serde_json::from_slice(bytes).map_err(Error::ParseResult)?)
    }

    /// Decodes a result in the format of `version`. An empty string means 0.1.0.
    ///
    /// # Errors
    /// [`Error::UnsupportedResultVersion`] if `version` is unknown, [`Error::ParseResult`] if the
    /// value is malformed, [`Error::ResultFamily`] if it declares a version with another format.
    pub fn decode(version: &str, value: Value) -> Result<Self, Error> {
        let version = if version.is_empty() { DEFAULT_VERSION } else { version };
        let shape = ResultFormat::of(version)
            .ok_or_else(|| Error::UnsupportedResultVersion(version.to_owned()))?;
        let members: Map<String, Value> =
            serde_json::from_value(value).map_err(Error::ParseResult)?;
        let mut value = fold_keys_deep(Value::Object(members), &KEYS);
        if let (ResultFormat::V020, Value::Object(members)) = (shape, &mut value) {
            members.entry("cniVersion").or_insert_with(|| Value::from(DEFAULT_VERSION));
        }
        let result = match shape {
            ResultFormat::V020 => serde_json::from_value(value).map(Self::V020),
            ResultFormat::V040 => serde_json::from_value(value).map(Self::V040),
            ResultFormat::V100 => serde_json::from_value(value).map(Self::V100),
        }
        .map_err(Error::ParseResult)?;
        if shape.versions().contains(&result.version()) {
            return Ok(result);
        }
        let version = result.version().to_owned();
        Err(Error::ResultFamily { supported: shape.versions(), version })
    }

    /// Decodes a plugin's output. A result without a version gets the configuration's version, and
    /// `null` is an empty result.
    ///
    /// # Errors
    /// Same as [`CniResult::decode`].
    pub fn from_plugin(conf_version: &str, stdout: &[u8]) -> Result<Self, Error> {
        let printed: Option<Map<String, Value>> =
            serde_json::from_slice(stdout).map_err(Error::ParseResult)?;
        let mut members = printed.unwrap_or_default();
        let stated = members
            .iter()
            .find(|(key, _)| key.eq_ignore_ascii_case("cniVersion"))
            .and_then(|(_, version)| version.as_str())
            .filter(|version| !version.is_empty())
            .map(str::to_owned);
        let version = stated.unwrap_or_else(|| {
            let assumed = if conf_version.is_empty() { DEFAULT_VERSION } else { conf_version };
            members.retain(|key, _| !key.eq_ignore_ascii_case("cniVersion"));
            members.insert("cniVersion".to_owned(), Value::from(assumed));
            assumed.to_owned()
        });
        Self::decode(&version, Value::Object(members))
    }

    /// Returns the version that the result declares.
    #[must_use]
    pub fn version(&self) -> &str {
        match self {
            Self::V020(result) => &result.cni_version,
            Self::V040(result) => &result.cni_version,
            Self::V100(result) => &result.cni_version,
        }
    }

    /// Converts the result to another version. An empty string means 0.1.0.
    ///
    /// Downgrading is lossy. Versions before 1.0.0 lose the interface fields added in 1.1.0.
    /// Versions before 0.3.0 lose the interfaces, and all but the first address of each family. A
    /// result without a version is treated as the newest version of its format.
    ///
    /// # Errors
    /// [`Error::NoConverter`] if either version is unknown, [`Error::NoIpAddresses`] if the
    /// result has no address and the version needs one.
    pub fn to_version(&self, version: &str) -> Result<Self, Error> {
        let version = if version.is_empty() { DEFAULT_VERSION } else { version };
        let from = self.stated_or_newest();
        if from == version {
            return Ok(self.relabelled(version));
        }
        let none = || Error::NoConverter { from: from.to_owned(), to: version.to_owned() };
        if ResultFormat::of(from).is_none() {
            return Err(none());
        }
        Ok(match (ResultFormat::of(version).ok_or_else(none)?, self) {
            (ResultFormat::V020, Self::V020(_))
            | (ResultFormat::V040, Self::V040(_))
            | (ResultFormat::V100, Self::V100(_)) => self.relabelled(version),
            (ResultFormat::V040, Self::V020(old)) => Self::V040(old.to_v040(version)),
            (ResultFormat::V100, Self::V020(old)) => {
                Self::V100(old.to_v040("0.4.0").to_v100(version))
            }
            (ResultFormat::V100, Self::V040(old)) => Self::V100(old.to_v100(version)),
            (ResultFormat::V040, Self::V100(new)) => {
                Self::V040(v040::Result::from_v100(new, version))
            }
            (ResultFormat::V020, Self::V040(new)) => {
                Self::V020(v020::Result::from_v040(new, version)?)
            }
            (ResultFormat::V020, Self::V100(new)) => {
                let between = v040::Result::from_v100(new, "0.4.0");
                Self::V020(v020::Result::from_v040(&between, version)?)
            }
        })
    }

    /// Converts the result to the current format and version.
    ///
    /// # Errors
    /// Same as [`CniResult::to_version`].
    pub fn to_current(&self) -> Result<v100::Result, Error> {
        match self.to_version(CURRENT)? {
            Self::V100(result) => Ok(result),
            other @ (Self::V020(_) | Self::V040(_)) => {
                Err(Error::NoConverter { from: other.version().to_owned(), to: CURRENT.into() })
            }
        }
    }

    /// Writes the result as a plugin's output: JSON, indented by four spaces.
    ///
    /// # Errors
    /// If writing to `out` fails.
    pub fn print_to(&self, out: &mut dyn Write) -> io::Result<()> {
        print_indented(self, out)
    }

    fn stated_or_newest(&self) -> &str {
        match self {
            Self::V020(result) if result.cni_version.is_empty() => "0.2.0",
            Self::V040(result) if result.cni_version.is_empty() => "0.4.0",
            Self::V100(result) if result.cni_version.is_empty() => CURRENT,
            Self::V020(_) | Self::V040(_) | Self::V100(_) => self.version(),
        }
    }

    fn relabelled(&self, version: &str) -> Self {
        let mut result = self.clone();
        let label = match &mut result {
            Self::V020(result) => &mut result.cni_version,
            Self::V040(result) => &mut result.cni_version,
            Self::V100(result) => &mut result.cni_version,
        };
        version.clone_into(label);
        result
    }
}

/// Writes JSON indented by four spaces, as the reference plugins do.
pub(crate) fn print_indented<T: Serialize>(value: &T, out: &mut dyn Write) -> io::Result<()> {
    let mut bytes = Vec::new();
    let formatter = serde_json::ser::PrettyFormatter::with_indent(b"    ");
    value.serialize(&mut serde_json::Serializer::with_formatter(&mut bytes, formatter))?;
    out.write_all(&bytes)
}

#[cfg(test)]
mod tests;
