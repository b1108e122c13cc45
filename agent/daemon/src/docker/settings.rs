//! Parses a network's options as the engine sends them: libnetwork's labels and the user's `-o`
//! options.

use std::collections::BTreeMap;

use serde_json::Value;
pub(super) use weft_agent_client::docker_networks::CLUSTER_NETWORK_OPTION as CLUSTER_NETWORK;
use weft_agent_client::docker_networks::GATEWAY_OPTION as GATEWAY;
use weft_agent_client::network_options::{self, EncryptionRequest, bridge, invalid_value};
use weft_agent_client::text::nearest;
use weft_api::NetworkId;
use weft_api::control::AgentError;
use weft_api::driver::Options;
use weft_node::endpoints::EgressProvider;

use crate::control::Answer;
use crate::drivers::overlay_driver::options::{INTERNAL, MTU, VXLAN_IDS};

/// The driver option (`-o network=NAME`) that selects a Weft network by name. Docker sends this
/// option only after the subnet is chosen, so the user must also pass `--subnet`. With
/// `--ipam-opt network=NAME`, `--subnet` is not needed.
pub(super) const NETWORK: &str = "network";
/// The key under which libnetwork puts the driver options.
const GENERIC: &str = "com.docker.network.generic";
/// Prefix of the labels that engines add to the user's options.
const LABELS: &str = "com.docker.";
/// Prefix of `enable_ipv4` and `enable_ipv6`, which the engine itself acts on.
const FAMILY_LABELS: &str = "com.docker.network.enable_ipv";
/// Keys that users are likely to try for the cluster network's name.
const NETWORK_KEYS: [&str; 3] = [NETWORK, "name", "network-name"];

/// A network's settings from the engine, other than its pools.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Settings {
    /// The cluster network's name.
    pub(super) network: Option<String>,
    /// The cluster network's id.
    pub(super) cluster_network: Option<NetworkId>,
    pub(super) mtu: Option<u32>,
    /// VNIs, comma-separated.
    pub(super) vnis: Option<String>,
    pub(super) internal: bool,
    /// Whether to encrypt tunnels; `None` if unspecified.
    pub(super) encrypted: Option<bool>,
    pub(super) way_out: EgressProvider,
    /// Options that are not interpreted here. They are stored with the network.
    pub(super) others: BTreeMap<String, String>,
}

impl Settings {
    /// Reads the options of `CreateNetwork`.
    pub(super) fn of_network(options: &Options) -> Answer<Self> {
        let generic = match options.get(GENERIC) {
            None | Some(Value::Null) => BTreeMap::new(),
            Some(Value::Object(map)) => {
                map.iter().map(|(key, value)| (key.clone(), text(value))).collect()
            }
            Some(Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Array(_)) => {
                return Err(AgentError::invalid(format!("`{GENERIC}` is not a set of options")));
            }
        };
        let mut settings = Self::of_driver(&generic)?;
        settings.internal |= options.get(INTERNAL) == Some(&Value::Bool(true));
        let beside = options.iter().filter(|(key, _)| *key != GENERIC);
        let beside = beside.map(|(key, value)| (key.clone(), text(value)));
        beside.for_each(|(key, value)| match network_options::encryption(&key, &value) {
            EncryptionRequest::Wanted => settings.encrypted = Some(true),
            EncryptionRequest::Unclear => drop(settings.others.insert(key, value)),
            EncryptionRequest::Unwanted | EncryptionRequest::Unsaid => {}
        });
        Ok(settings)
    }

    /// Validates the options of a new network. Existing networks are not validated.
    ///
    /// # Errors
    /// An option is unsupported or misspelt, or the network name is empty.
    pub(super) fn check(&self) -> Answer<()> {
        if self.network.as_deref().is_some_and(is_blank) {
            return Err(nameless(&format!("-o {NETWORK}=")));
        }
        for (key, value) in &self.others {
            bridge::check(key, value)?;
            network_options::check_name_mode(key, value)?;
            let wish = network_options::encryption(key, value);
            let is_unclear = self.encrypted == Some(true) && wish == EncryptionRequest::Unwanted;
            if is_unclear || wish == EncryptionRequest::Unclear {
                return Err(network_options::unclear(key, value));
            }
            let meant = nearest(key, NETWORK_KEYS).map(|_| NETWORK);
            let meant = meant.or_else(|| nearest(key, [GATEWAY]));
            if let Some(right) = meant.or_else(|| network_options::misspelt(key)) {
                return Err(network_options::no_such(key, right));
            }
            let is_known = network_options::is_read(key) || wish == EncryptionRequest::Unwanted;
            if !is_known && !key.starts_with(FAMILY_LABELS) {
                tracing::warn!(key, "ignoring unknown option");
            }
        }
        Ok(())
    }

    /// Enables encryption, and removes the options that disable it.
    pub(super) fn enable_encryption(&mut self) {
        self.encrypted = Some(true);
        self.others.retain(|key, value| {
            network_options::encryption(key, value) != EncryptionRequest::Unwanted
        });
    }

    /// Lists the settings that differ from `before`. libnetwork's labels are ignored, because they
    /// vary between engine versions.
    pub(super) fn changes_since(&self, before: &Self) -> Vec<String> {
        let now = [
            ("network", self.network != before.network),
            ("weft.network.id", self.cluster_network != before.cluster_network),
            ("MTU", self.mtu != before.mtu),
            ("VNI", self.vnis != before.vnis),
            ("internal", self.internal != before.internal),
            ("gateway", self.way_out != before.way_out),
        ];
        let changed = now.into_iter().filter(|(_, differs)| *differs);
        changed.map(|(what, _)| format!("option `{what}` has changed")).collect()
    }

    /// Parses bare driver options, as sent with `AllocateNetwork`.
    pub(super) fn of_driver(options: &BTreeMap<String, String>) -> Answer<Self> {
        let mut settings = Self::default();
        for (key, value) in options {
            match key.as_str() {
                NETWORK => settings.network = Some(value.clone()),
                CLUSTER_NETWORK => {
                    let id = value
                        .parse()
                        .map_err(|_| invalid_value(key, value, "a Weft network id"))?;
                    settings.cluster_network = Some(id);
                }
                MTU => {
                    let mtu = value
                        .parse()
                        .map_err(|_| invalid_value(key, value, "a number of bytes"))?;
                    // In libnetwork's overlay driver, 0 selects the default.
                    settings.mtu = Some(mtu).filter(|mtu| *mtu > 0);
                }
                VXLAN_IDS => settings.vnis = Some(value.clone()),
                INTERNAL => settings.internal |= value == "true",
                GATEWAY => {
                    settings.way_out = match value.as_str() {
                        "weft" => EgressProvider::Weft,
                        "engine" => EgressProvider::Engine,
                        _ => return Err(invalid_value(key, value, "`weft` or `engine`")),
                    };
                }
                _ => {
                    let said = network_options::encryption(key, value);
                    if said == EncryptionRequest::Wanted {
                        settings.encrypted = Some(true);
                        continue;
                    }
                    if said == EncryptionRequest::Unwanted {
                        settings.encrypted = settings.encrypted.or(Some(false));
                    }
                    settings.others.insert(key.clone(), value.clone());
                }
            }
        }
        Ok(settings)
    }
}

/// Parses the IPAM options. The only one is the cluster network's name.
///
/// # Errors
/// An option is invalid as in [`Settings::check`], or belongs to the network driver.
pub(super) fn named_network(options: &BTreeMap<String, String>) -> Answer<Option<String>> {
    for (key, value) in options.iter().filter(|(key, _)| *key != NETWORK) {
        let is_encryption = network_options::encryption(key, value) != EncryptionRequest::Unsaid;
        if is_encryption || [GATEWAY, MTU, VXLAN_IDS].contains(&key.as_str()) {
            return Err(AgentError::invalid(format!("there is no `--ipam-opt {key}`"))
                .with_hint(format!("use `-o {key}={value}`: it is a network driver option")));
        }
        if key.starts_with(LABELS) {
            continue;
        }
        if nearest(key, NETWORK_KEYS).is_some() {
            return Err(network_options::no_such(&format!("--ipam-opt {key}"), NETWORK));
        }
        // Only warn, because orchestrators add IPAM options of their own to those of the user.
        tracing::warn!(key, "ignoring unknown --ipam-opt; only `{NETWORK}` is supported");
    }
    match options.get(NETWORK) {
        Some(name) if is_blank(name) => Err(nameless(&format!("--ipam-opt {NETWORK}="))),
        name => Ok(name.cloned()),
    }
}

fn is_blank(name: &str) -> bool {
    name.trim().is_empty()
}

fn nameless(option: &str) -> AgentError {
    AgentError::invalid(format!("`{option}` has no network name")).with_hint(
        "specify the cluster network's name (in a compose file, check that the variable is \
         set), or omit the option for a network local to this engine",
    )
}

/// Converts an option to a string. Engines send a few of their own as booleans and numbers.
fn text(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Null => String::new(),
        Value::Bool(_) | Value::Number(_) | Value::Array(_) | Value::Object(_) => value.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn read(options: Value) -> Answer<Settings> {
        Settings::of_network(&serde_json::from_value(options).unwrap())
    }

    #[test]
    fn the_known_options_are_read_and_others_kept() {
        let settings = read(json!({
            "com.docker.network.enable_ipv6": true,
            "com.docker.network.internal": true,
            GENERIC: {MTU: "1400", VXLAN_IDS: "5000", "gateway": "weft", "network": "blue",
                      "foo": "bar"},
        }))
        .unwrap();
        assert_eq!(
            settings,
            Settings {
                network: Some("blue".into()),
                cluster_network: None,
                mtu: Some(1400),
                vnis: Some("5000".into()),
                internal: true,
                encrypted: None,
                way_out: EgressProvider::Weft,
                others: BTreeMap::from([("foo".into(), "bar".into())]),
            }
        );
        assert_eq!(read(json!({})).unwrap(), Settings::default());
        assert_eq!(read(json!({GENERIC: null})).unwrap(), Settings::default());
    }

    #[test]
    fn invalid_option_is_named_in_the_error() {
        for (options, named) in [
            (json!({GENERIC: {MTU: "large"}}), MTU),
            (json!({GENERIC: {"gateway": "mine"}}), "gateway"),
            (json!({GENERIC: {CLUSTER_NETWORK: "x"}}), CLUSTER_NETWORK),
            (json!({GENERIC: 7}), GENERIC),
        ] {
            let error = read(options).unwrap_err();
            assert!(error.message.contains(named), "{error}");
        }
    }
    /// Returns the error for creating a network with this driver option, or an empty string.
    fn error_text(key: &str, value: &str) -> String {
        let checked = read(json!({GENERIC: {key: value}})).and_then(|settings| settings.check());
        checked.err().map_or_else(String::new, |error_text| {
            format!("{} (hint: {})", error_text.message, error_text.hint.unwrap_or_default())
        })
    }

    #[test]
    fn encryption_is_read_in_every_spelling_and_place() {
        let overlays = "com.docker.network.driver.overlay.encrypted";
        for key in ["encrypted", "Encrypted", "encryption", overlays] {
            let encrypted = |value: &str| read(json!({GENERIC: {key: value}})).unwrap().encrypted;
            for value in ["", "true", "1"] {
                assert_eq!(encrypted(value), Some(true), "-o {key}={value}");
                let options = BTreeMap::from([(key.to_owned(), value.to_owned())]);
                let hint = named_network(&options).unwrap_err().hint.unwrap();
                assert!(hint.contains("network driver option"), "--ipam-opt {key}={value}: {hint}");
            }
            assert_eq!(
                (encrypted("false"), error_text(key, "false")),
                (Some(false), String::new())
            );
            assert!(error_text(key, "aes").contains("encrypted=true"));
        }
        for options in [
            json!({"encrypted": "true", "encryption": "off"}),
            json!({"encrypted": "off", "encryption": "true"}),
        ] {
            assert!(read(json!({GENERIC: options})).unwrap().check().is_err());
        }
        assert_eq!(read(json!({overlays: true})).unwrap().encrypted, Some(true));
        assert_eq!(read(json!({overlays: false})).unwrap().encrypted, None);
    }

    #[test]
    fn misspelt_option_is_rejected_with_a_suggestion() {
        for (key, right) in [
            ("netwrok", "`network`"),
            ("Network", "`network`"),
            ("gatway", "`gateway`"),
            ("mtu", MTU),
        ] {
            let error_text = error_text(key, "x");
            assert!(error_text.contains(right) && error_text.contains(key), "{key}: {error_text}");
        }
        // These keys are accepted: Docker's own labels, and options seen in recordings of real
        // Docker sessions.
        for key in ["com.docker.network.enable_ipv4", "weft.network", "foo", "com.example.x"] {
            assert_eq!(error_text(key, "x"), "");
        }
        assert!(error_text("network", " ").contains("has no network name"));
    }

    #[test]
    fn misspelt_or_misplaced_ipam_options_are_rejected() {
        let read = |key: &str, value: &str| {
            named_network(&BTreeMap::from([(key.to_owned(), value.to_owned())]))
        };
        assert_eq!(read("network", "blue").unwrap().as_deref(), Some("blue"));
        for key in ["io", "com.docker.network.ipam.serial", "com.example.x"] {
            assert_eq!(read(key, "1").unwrap(), None, "{key}");
        }
        for (key, word) in [
            ("netwrok", "did you mean `network`"),
            ("NETWORK", "did you mean `network`"),
            ("name", "did you mean `network`"),
            ("gateway", "-o gateway=blue"),
            (MTU, "-o com.docker.network.driver.mtu=blue"),
        ] {
            let hint = read(key, "blue").unwrap_err().hint.unwrap();
            assert!(hint.contains(word), "{key}: {hint}");
        }
        assert!(read("network", "").unwrap_err().message.contains("has no network name"));
    }
}
