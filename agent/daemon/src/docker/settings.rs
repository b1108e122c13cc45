//! The options of a network, as an engine passes them on: libnetwork's labels and what the user
//! gave with `-o`.

use std::collections::BTreeMap;

use serde_json::Value;
use weft_agent_client::network_options::bridge;
use weft_agent_client::network_options::{self, Wish};
use weft_agent_client::text::nearest;
use weft_api::NetworkId;
use weft_api::control::ControlError;
use weft_api::driver::Options;
use weft_node::endpoints::WayOutBy;

use crate::control::Answer;
use crate::overlay_driver::options::{INTERNAL, MTU, VXLAN_IDS};

/// Driver option: the cluster's network of this name. It comes after the pool was chosen, so it
/// needs a `--subnet`; `--ipam-opt network=NAME` does not.
pub(super) const NETWORK: &str = "network";
/// Driver option: who leads packets out, `engine` (the default) or `weft`.
const GATEWAY: &str = "gateway";
/// What a Swarm's leader is answered, and every node told: the cluster's network by its id.
pub(super) const CLUSTER_NETWORK: &str = "weft.network.id";
/// Where libnetwork puts the driver options.
const GENERIC: &str = "com.docker.network.generic";
/// How labels begin that engines put beside the user's options.
const LABELS: &str = "com.docker.";
/// Prefix of `enable_ipv4` and `enable_ipv6`, which the engine itself acts on.
const FAMILY_LABELS: &str = "com.docker.network.enable_ipv";
/// Names that people look for the cluster's network by.
const NETWORKS: [&str; 3] = [NETWORK, "name", "network-name"];

/// What an engine says about a network, besides its pools.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Settings {
    /// The cluster's network, by name.
    pub(super) network: Option<String>,
    /// The cluster's network, by id.
    pub(super) cluster_network: Option<NetworkId>,
    pub(super) mtu: Option<u32>,
    /// VNIs, comma-separated.
    pub(super) vnis: Option<String>,
    pub(super) internal: bool,
    /// Whether tunnels are to be encrypted; `None` where nothing is said.
    pub(super) encrypted: Option<bool>,
    pub(super) way_out: WayOutBy,
    /// Options that are nobody's here; they are kept with the network.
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
                return Err(ControlError::invalid(format!("`{GENERIC}` is not a set of options")));
            }
        };
        let mut settings = Self::of_driver(&generic)?;
        settings.internal |= options.get(INTERNAL) == Some(&Value::Bool(true));
        let beside = options.iter().filter(|(key, _)| *key != GENERIC);
        let beside = beside.map(|(key, value)| (key.clone(), text(value)));
        beside.for_each(|(key, value)| match network_options::encryption(&key, &value) {
            Wish::Wanted => settings.encrypted = Some(true),
            Wish::Unclear => drop(settings.others.insert(key, value)),
            Wish::Unwanted | Wish::Unsaid => {}
        });
        Ok(settings)
    }

    /// Checks what a network is made with. One that is there goes on, whatever it was made with.
    ///
    /// # Errors
    /// Invalid when an option asks for what there is not, is a known one misspelt, or names no
    /// network.
    pub(super) fn check(&self) -> Answer<()> {
        if self.network.as_deref().is_some_and(is_blank) {
            return Err(nameless(&format!("-o {NETWORK}=")));
        }
        for (key, value) in &self.others {
            bridge::check(key, value)?;
            let wish = network_options::encryption(key, value);
            let is_unclear = self.encrypted == Some(true) && wish == Wish::Unwanted;
            if is_unclear || wish == Wish::Unclear {
                return Err(network_options::unclear(key, value));
            }
            let meant = nearest(key, NETWORKS).map(|_| NETWORK);
            let meant = meant.or_else(|| nearest(key, [GATEWAY]));
            if let Some(right) = meant.or_else(|| network_options::misspelt(key)) {
                return Err(network_options::no_such(key, right));
            }
            if !network_options::is_read(key) && !key.starts_with(FAMILY_LABELS) {
                tracing::warn!(key, "option is not one of Weft's; it changes nothing");
            }
        }
        Ok(())
    }

    /// Says in what these settings are others than before. Labels of libnetwork do not count: each
    /// version of an engine has its own.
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
        changed.map(|(what, _)| format!("its option `{what}` was another")).collect()
    }

    /// Reads driver options alone, as `AllocateNetwork` has them.
    pub(super) fn of_driver(options: &BTreeMap<String, String>) -> Answer<Self> {
        let mut settings = Self::default();
        for (key, value) in options {
            match key.as_str() {
                NETWORK => settings.network = Some(value.clone()),
                CLUSTER_NETWORK => {
                    let id = value.parse().map_err(|_| refused(key, value, "an id of Weft's"))?;
                    settings.cluster_network = Some(id);
                }
                MTU => {
                    let mtu =
                        value.parse().map_err(|_| refused(key, value, "a number of bytes"))?;
                    // libnetwork's overlay takes 0 for its default.
                    settings.mtu = Some(mtu).filter(|mtu| *mtu > 0);
                }
                VXLAN_IDS => settings.vnis = Some(value.clone()),
                INTERNAL => settings.internal |= value == "true",
                GATEWAY => {
                    settings.way_out = match value.as_str() {
                        "weft" => WayOutBy::Weft,
                        "engine" => WayOutBy::Engine,
                        _ => return Err(refused(key, value, "`weft` or `engine`")),
                    };
                }
                _ => {
                    let said = network_options::encryption(key, value);
                    if said == Wish::Wanted {
                        settings.encrypted = Some(true);
                        continue;
                    }
                    if said == Wish::Unwanted {
                        settings.encrypted = settings.encrypted.or(Some(false));
                    }
                    settings.others.insert(key.clone(), value.clone());
                }
            }
        }
        Ok(settings)
    }
}

/// Reads the options of the IPAM driver: the cluster's network by name, and nothing else.
///
/// # Errors
/// Invalid for what [`Settings::check`] refuses, and for an option of the network driver.
pub(super) fn named_network(options: &BTreeMap<String, String>) -> Answer<Option<String>> {
    for (key, value) in options.iter().filter(|(key, _)| *key != NETWORK) {
        let is_encryption = network_options::encryption(key, value) != Wish::Unsaid;
        if is_encryption || [GATEWAY, MTU, VXLAN_IDS].contains(&key.as_str()) {
            return Err(ControlError::invalid(format!("there is no `--ipam-opt {key}`"))
                .with_hint(format!("say `-o {key}={value}`: it is the network driver's")));
        }
        if key.starts_with(LABELS) {
            continue;
        }
        if nearest(key, NETWORKS).is_some() {
            return Err(network_options::no_such(&format!("--ipam-opt {key}"), NETWORK));
        }
        // Orchestrators put options of their own beside the user's.
        tracing::warn!(key, "--ipam-opt is not one of Weft's; it has `{NETWORK}` alone");
    }
    match options.get(NETWORK) {
        Some(name) if is_blank(name) => Err(nameless(&format!("--ipam-opt {NETWORK}="))),
        name => Ok(name.cloned()),
    }
}

fn is_blank(name: &str) -> bool {
    name.trim().is_empty()
}

fn nameless(option: &str) -> ControlError {
    ControlError::invalid(format!("`{option}` names no network")).with_hint(
        "give the name of the cluster's network (in a compose file, look whether the variable is \
         set), or leave the option out for a network of this engine alone",
    )
}

fn refused(key: &str, value: &str, expected: &str) -> ControlError {
    ControlError::invalid(format!("option `{key}` is `{value}`"))
        .with_hint(format!("it has to be {expected}"))
}

/// Options are texts; engines write a few of their own as booleans and numbers.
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
                way_out: WayOutBy::Weft,
                others: BTreeMap::from([("foo".into(), "bar".into())]),
            }
        );
        assert_eq!(read(json!({})).unwrap(), Settings::default());
        assert_eq!(read(json!({GENERIC: null})).unwrap(), Settings::default());
    }

    #[test]
    fn what_cannot_be_met_is_refused_and_named() {
        for (options, named) in [
            (json!({GENERIC: {MTU: "large"}}), MTU),
            (json!({GENERIC: {"gateway": "mine"}}), "gateway"),
            (json!({GENERIC: {CLUSTER_NETWORK: "x"}}), CLUSTER_NETWORK),
            (json!({GENERIC: 7}), GENERIC),
        ] {
            let error = read(options).unwrap_err();
            assert!(error.error.contains(named), "{error}");
        }
    }
    /// What is said of a network that is made with this driver option.
    fn told(key: &str, value: &str) -> String {
        let checked = read(json!({GENERIC: {key: value}})).and_then(|settings| settings.check());
        checked.err().map_or_else(String::new, |told| {
            format!("{} (hint: {})", told.error, told.hint.unwrap_or_default())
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
                assert!(hint.contains("network driver's"), "--ipam-opt {key}={value}: {hint}");
            }
            assert_eq!((encrypted("false"), told(key, "false")), (Some(false), String::new()));
            assert!(told(key, "aes").contains("encrypted=true"));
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
    fn a_misspelt_option_is_refused_with_the_right_one() {
        for (key, right) in [
            ("netwrok", "`network`"),
            ("Network", "`network`"),
            ("gatway", "`gateway`"),
            ("mtu", MTU),
        ] {
            let told = told(key, "x");
            assert!(told.contains(right) && told.contains(key), "{key}: {told}");
        }
        // Labels of engines, and what recorded engines were given.
        for key in ["com.docker.network.enable_ipv4", "weft.network", "foo", "com.example.x"] {
            assert_eq!(told(key, "x"), "");
        }
        assert!(told("network", " ").contains("names no network"));
    }

    #[test]
    fn an_ipam_option_is_the_networks_name_or_refused_where_it_may_have_been_meant() {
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
        assert!(read("network", "").unwrap_err().error.contains("names no network"));
    }
}
