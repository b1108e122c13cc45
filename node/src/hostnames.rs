//! The per-network table of endpoints' DNS names.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use weft_names::Membership;
use weft_policy::{LabelHashes, Labels};

use crate::backend_reports::Report;

/// The table of host names. Key: the endpoint's id as text. Value: [`Hostnames`] as JSON. An entry
/// exists while its endpoint is in a sandbox.
pub const HOSTNAMES_TABLE: &str = "hostnames";

/// The maximum number of names per endpoint. One further name is kept, by which policies recognise
/// that others may have been dropped.
pub(crate) const NAMES_MAX: usize = 64;
/// The maximum number of virtual IPs per endpoint. Further addresses are dropped.
pub const SERVES_MAX: usize = 64;
/// The maximum length of a name in bytes (RFC 1035, section 3.1, without the length octets).
const NAME_BYTES_MAX: usize = 253;
/// The maximum length of a label, in bytes.
const LABEL_BYTES_MAX: usize = 63;

/// An endpoint's names and addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hostnames {
    /// The endpoint's DNS names. The first is the display name.
    pub names: Vec<String>,
    /// The endpoint's addresses, at most one of each family.
    pub addresses: Vec<IpAddr>,
    /// The time at which the endpoint joined its sandbox, in seconds since 1970.
    #[serde(default)]
    pub since_s: Option<u64>,
    /// The virtual IPs for which the endpoint is a backend.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub serves: Vec<IpAddr>,
}

/// The value of an entry in the table of host names.
#[derive(Serialize, Deserialize)]
pub(crate) struct Value {
    #[serde(flatten)]
    pub(crate) hostnames: Hostnames,
    pub(crate) sandbox: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) host_boot: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) labels: Option<Labels>,
    /// Apart from `labels`, so that earlier releases see no change when this node is upgraded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) extensions: Option<Labels>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) hashes: Option<LabelHashes>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) is_ready: Option<bool>,
    #[serde(default, skip_serializing_if = "Report::is_empty")]
    pub(crate) report: Report,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) membership: Option<Membership>,
}

impl Value {
    /// Decodes an entry. A container with unreadable labels keeps its names, but is unidentified.
    pub(crate) fn decode(value: &[u8]) -> Option<Self> {
        let bare = |hostnames| Self {
            hostnames,
            sandbox: None,
            host_boot: None,
            labels: None,
            extensions: None,
            hashes: None,
            is_ready: None,
            report: Report::default(),
            membership: None,
        };
        let mut value: Self =
            serde_json::from_slice(value).ok().or_else(|| Hostnames::decode(value).map(bare))?;
        if let Some(extensions) = value.extensions.take() {
            value.labels = value.labels.and_then(|labels| labels.with(&extensions));
        }
        value.labels = value.labels.map(|labels| labels.with_hashes(value.hashes.take()));
        Some(value)
    }

    pub(crate) fn container_id(&self) -> Option<String> {
        let is_id =
            |name: &&String| name.len() == 12 && name.bytes().all(|c| c.is_ascii_hexdigit());
        self.sandbox.as_ref().or_else(|| self.hostnames.names.iter().rfind(is_id)).cloned()
    }
}

impl Hostnames {
    /// Returns an id that all endpoints of one container share on their node, read from the value
    /// of a table entry.
    ///
    /// This is the sandbox's id. An entry written by an earlier release has no sandbox id, so the
    /// container's short id is returned if it is among the names.
    pub fn container_id(value: &[u8]) -> Option<String> {
        Value::decode(value)?.container_id()
    }

    /// Decodes the value of an entry in the table of host names. Returns `None` if it is malformed.
    pub fn decode(value: &[u8]) -> Option<Self> {
        serde_json::from_slice(value).ok()
    }
}

/// Keeps the valid DNS names, without duplicates.
pub(crate) fn usable(names: Vec<String>) -> Vec<String> {
    let mut kept: Vec<String> = Vec::new();
    for name in names {
        let is_new = !kept.iter().any(|one| one.eq_ignore_ascii_case(&name));
        if kept.len() <= NAMES_MAX && is_new && is_hostname(&name) {
            kept.push(name);
        }
    }
    kept
}

/// Whether a name is valid in DNS.
pub fn is_hostname(name: &str) -> bool {
    let fits = |label: &str| {
        (1..=LABEL_BYTES_MAX).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    name.len() <= NAME_BYTES_MAX && name.split('.').all(fits)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_that_can_be_looked_up_are_kept() {
        let long = "a".repeat(LABEL_BYTES_MAX + 1);
        let given = ["web", "Web", "a_b-c.d", "", "a..b", "two words", "wéb", "<b>", &long];
        let given = given.into_iter().map(ToOwned::to_owned).collect();
        assert_eq!(usable(given), ["web", "a_b-c.d"]);
        let many = (0..100).map(|number| number.to_string()).collect();
        assert_eq!(usable(many).len(), NAMES_MAX + 1);
    }
}
