//! The fields common to all plugin configurations.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::fold::fold_keys;
use super::result::CniResult;

/// The fields of a plugin configuration that the specification defines. Others are available only
/// in the raw bytes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NetConf {
    /// Version of the specification the configuration is written for; empty means 0.1.0.
    #[serde(rename = "cniVersion", skip_serializing_if = "String::is_empty")]
    pub cni_version: String,
    /// The network's name.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The plugin's type, which is the name of its executable.
    #[serde(rename = "type", skip_serializing_if = "String::is_empty")]
    pub plugin_type: String,
    /// The capabilities that the plugin accepts in `runtimeConfig`. Only those set to true apply.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub capabilities: BTreeMap<String, bool>,
    /// The IPAM plugin to delegate address allocation to.
    #[serde(skip_serializing_if = "Ipam::is_empty")]
    pub ipam: Ipam,
    /// DNS settings.
    #[serde(skip_serializing_if = "Dns::is_empty")]
    pub dns: Dns,
    /// The previous plugin's raw result, which
    /// [`parse_prev_result`](crate::version::parse_prev_result) consumes.
    #[serde(rename = "prevResult", skip_serializing_if = "Option::is_none")]
    pub raw_prev_result: Option<Map<String, Value>>,
    /// The previous plugin's decoded result.
    #[serde(skip)]
    pub prev_result: Option<CniResult>,
    /// For GC, the attachments still in use. `None` means that the runtime sent no list, which
    /// differs from an empty list.
    #[serde(rename = "cni.dev/valid-attachments", skip_serializing_if = "Option::is_none")]
    pub valid_attachments: Option<Vec<GcAttachment>>,
}

const KEYS: [&str; 8] = [
    "cniVersion",
    "name",
    "type",
    "capabilities",
    "ipam",
    "dns",
    "prevResult",
    "cni.dev/valid-attachments",
];

/// The key that libcni before 1.2.3 used for the list of valid attachments.
const FORMER_VALID_ATTACHMENTS: &str = "cni.dev/attachments";

impl NetConf {
    /// Decodes a plugin configuration.
    ///
    /// Keys are matched case-insensitively, as in Go. The list of valid attachments is also
    /// accepted under its old key, `cni.dev/attachments`. Under either key, `null` means an empty
    /// list, because Go encodes a nil slice as `null`.
    ///
    /// # Errors
    /// If the bytes are not a JSON object or a field has the wrong type.
    pub fn decode(bytes: &[u8]) -> Result<Self, serde_json::Error> {
        let mut members: Map<String, Value> = serde_json::from_slice(bytes)?;
        let name = *KEYS.last().unwrap_or(&"");
        let listed = members.remove(name).or_else(|| members.remove(FORMER_VALID_ATTACHMENTS));
        if let Some(list) = listed {
            let list = if list.is_null() { Value::Array(Vec::new()) } else { list };
            members.insert(name.to_owned(), list);
        }
        serde_json::from_value(fold_keys(members, &KEYS))
    }

    /// Returns whether the specification defines this key, ignoring case. Other keys are
    /// plugin-specific.
    #[must_use]
    pub fn names(member: &str) -> bool {
        member == FORMER_VALID_ATTACHMENTS
            || KEYS.iter().any(|known| known.eq_ignore_ascii_case(member))
    }
}

/// The IPAM plugin's configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Ipam {
    /// The name of the plugin's executable; empty if there is none.
    #[serde(rename = "type", skip_serializing_if = "String::is_empty")]
    pub plugin_type: String,
}

impl Ipam {
    /// Returns whether no plugin is set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.plugin_type.is_empty()
    }
}

/// DNS settings, as in resolv.conf.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Dns {
    /// Name servers, in order.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub nameservers: Vec<String>,
    /// The local domain.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub domain: String,
    /// Domains to search.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub search: Vec<String>,
    /// Resolver options.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub options: Vec<String>,
}

impl Dns {
    /// Returns whether no field is set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// An attachment in use, as listed in a GC request.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct GcAttachment {
    /// The container's id.
    #[serde(rename = "containerID")]
    pub container_id: String,
    /// The interface's name.
    #[serde(rename = "ifname")]
    pub if_name: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn valid(text: &str) -> Option<usize> {
        NetConf::decode(text.as_bytes()).unwrap().valid_attachments.map(|list| list.len())
    }

    #[test]
    fn keys_are_case_insensitive() {
        let conf = NetConf::decode(br#"{"TYPE":"x","cniversion":"1.0.0","dns":null}"#).unwrap();
        assert_eq!((conf.plugin_type.as_str(), conf.cni_version.as_str()), ("x", "1.0.0"));
    }

    #[test]
    fn missing_list_of_valid_attachments_is_not_an_empty_one() {
        assert_eq!(valid("{}"), None);
        assert_eq!(valid(r#"{"cni.dev/valid-attachments":[]}"#), Some(0));
        assert_eq!(valid(r#"{"cni.dev/valid-attachments":null}"#), Some(0));
    }

    #[test]
    fn valid_attachments_are_found_under_their_old_name() {
        let text = r#"{"cni.dev/attachments":[{"containerID":"c","ifname":"eth0"}]}"#;
        assert_eq!(valid(text), Some(1));
    }

    #[test]
    fn wrong_types_are_errors_not_panics() {
        for text in ["[]", "3", "", r#"{"name":5}"#, r#"{"capabilities":{"a":"b"}}"#] {
            assert!(NetConf::decode(text.as_bytes()).is_err(), "{text}");
        }
    }
}
