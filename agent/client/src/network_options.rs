//! Validates network options. Unsupported options and misspelled known ones are refused, never
//! ignored.

pub mod bridge;
mod subnet;

use std::collections::BTreeMap;

use weft_api::Definition;
use weft_api::control::{ControlError, NetworkCreate};

use super::Answer;
use crate::text::nearest;
pub use subnet::validate_subnet;

/// VNI of each subnet, comma-separated: the IPv4 subnets first, then the IPv6 ones.
pub const VXLAN_IDS: &str = "com.docker.network.driver.overlay.vxlanid_list";
/// MTU of the endpoints, in bytes.
pub const MTU: &str = "com.docker.network.driver.mtu";
/// No egress.
pub const INTERNAL: &str = "com.docker.network.internal";
/// How libnetwork's labels begin.
pub(super) const LABELS: &str = "com.docker.network.";
/// Names that people look for the driver's options by, and the right ones.
const NAMES: [(&str, &str); 9] = [
    ("driver.mtu", MTU),
    ("mtu", MTU),
    ("driver.overlay.vxlanid_list", VXLAN_IDS),
    ("vxlanid_list", VXLAN_IDS),
    ("vxlanid", VXLAN_IDS),
    ("vni", VXLAN_IDS),
    ("internal", INTERNAL),
    ("multicast", Definition::MULTICAST),
    ("floating", Definition::FLOATING),
];
/// Options that are said or not.
const SWITCHES: [&str; 2] = [Definition::MULTICAST, Definition::FLOATING];
/// Names by which Docker's own overlay, or its users, ask for encryption.
const ENCRYPTION: [&str; 3] = ["encrypted", "encrypt", "encryption"];
/// How the agent's own options begin.
const OURS: &str = "weft.";
/// Values that say no.
const NO: [&str; 6] = ["false", "f", "0", "no", "n", "off"];
/// Values that say yes. An option without one does, too.
const YES: [&str; 7] = ["", "true", "t", "1", "yes", "y", "on"];
/// The option that people are told of.
const ENCRYPTED: &str = "encrypted";

/// What an option says of encryption.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wish {
    /// It is about something else.
    Unsaid,
    /// Tunnels are to be encrypted.
    Wanted,
    /// They are not to be.
    Unwanted,
    /// Probably it asks for it. Nobody is to go without who does.
    Unclear,
}

/// Reads whether an option asks for encrypted tunnels, as Docker's own overlay spells it or not.
pub fn encryption(key: &str, value: &str) -> Wish {
    let word = key.rsplit('.').next().unwrap_or(key).to_ascii_lowercase();
    let value = value.trim().to_ascii_lowercase();
    if nearest(&word, ENCRYPTION).is_none() {
        Wish::Unsaid
    } else if NO.contains(&value.as_str()) {
        Wish::Unwanted
    } else if ENCRYPTION.contains(&word.as_str()) && YES.contains(&value.as_str()) {
        Wish::Wanted
    } else {
        Wish::Unclear
    }
}

/// Reads whether the options of a network ask for encrypted tunnels; `None` where none says so.
///
/// # Errors
/// Invalid when it is not clear.
pub fn encryption_of(options: &BTreeMap<String, String>) -> Answer<Option<bool>> {
    let mut found = None;
    for (key, value) in options {
        let said = match encryption(key, value) {
            Wish::Unsaid => continue,
            Wish::Wanted => true,
            Wish::Unwanted => false,
            Wish::Unclear => return Err(unclear(key, value)),
        };
        if found.replace(said).is_some_and(|before| before != said) {
            return Err(ControlError::invalid("one option says `encrypted`, and another one not")
                .with_hint("leave out one of them"));
        }
    }
    Ok(found)
}

/// Makes of an option that asks for encryption the driver that encrypts, so that an agent which
/// cannot refuses the network. Returns what is asked for; `None` where nothing is said.
///
/// # Errors
/// Invalid when it is not clear.
pub fn settle_encryption(request: &mut NetworkCreate) -> Answer<Option<bool>> {
    if !Definition::is_built_in(&request.driver) {
        return Ok(None);
    }
    settle_switches(&mut request.options)?;
    let said = encryption_of(&request.options)?;
    let by_driver = request.driver == Definition::ENCRYPTED_OVERLAY;
    if by_driver && said == Some(false) {
        let error = format!("driver `{}` encrypts, and an option says not to", request.driver);
        return Err(ControlError::invalid(error).with_hint("leave out one of them"));
    }
    if by_driver || said == Some(true) {
        Definition::ENCRYPTED_OVERLAY.clone_into(&mut request.driver);
        request.options.retain(|key, value| encryption(key, value) == Wish::Unsaid);
        return Ok(Some(true));
    }
    Ok(said)
}

/// Tells whether options ask for something that is said or not.
pub fn wants(options: &BTreeMap<String, String>, switch: &str) -> bool {
    options.get(switch).is_some_and(|value| !says_no(value))
}

/// Makes whatever says yes to a switch one word, and nothing of what says no.
fn settle_switches(options: &mut BTreeMap<String, String>) -> Answer<()> {
    for switch in SWITCHES {
        let Some(value) = options.remove(switch) else { continue };
        let said = value.trim().to_ascii_lowercase();
        if YES.contains(&said.as_str()) {
            options.insert(switch.to_owned(), "true".to_owned());
        } else if !NO.contains(&said.as_str()) {
            return Err(ControlError::invalid(format!("option `{switch}` is `{value}`"))
                .with_hint("say `true`, or leave it out"));
        }
    }
    Ok(())
}

/// Refuses an option that may ask for encryption.
pub fn unclear(key: &str, value: &str) -> ControlError {
    ControlError::invalid(format!("option `{key}` is `{value}`"))
        .with_hint(format!("for encrypted tunnels say `{ENCRYPTED}=true`, else leave it out"))
}

/// Checks the options that a network of the overlay driver is made with.
///
/// # Errors
/// Invalid when one is probably a known one misspelt, or an unsupported bridge option.
pub fn check(options: &BTreeMap<String, String>) -> Answer<()> {
    for (key, value) in options {
        bridge::check(key, value)?;
        let meant = misspelt(key);
        if meant.unwrap_or(key) == INTERNAL && !says_no(value) {
            return Err(ControlError::invalid(format!("`{key}` is not given as an option"))
                .with_hint("a network without a way out is made with --internal"));
        }
        if let Some(right) = meant {
            return Err(no_such(key, right));
        }
    }
    Ok(())
}

/// Returns the option of the driver that was probably meant by one that it does not know.
pub fn misspelt(key: &str) -> Option<&'static str> {
    if is_read(key) {
        return None;
    }
    let word = key.strip_prefix(LABELS).unwrap_or(key);
    let name = nearest(word, NAMES.iter().map(|(name, _)| *name))?;
    NAMES.iter().find(|(known, _)| *known == name).map(|(_, right)| *right)
}

/// Tells whether the driver reads an option, or the agent that made it.
pub fn is_read(key: &str) -> bool {
    NAMES.iter().any(|(_, right)| *right == key) || key.starts_with(OURS)
}

/// Refuses an option that there is not, and names the one there is.
pub fn no_such(key: &str, right: &str) -> ControlError {
    ControlError::invalid(format!("there is no option `{key}`"))
        .with_hint(format!("did you mean `{right}`?"))
}

pub(super) fn says_yes(value: &str) -> bool {
    YES.contains(&value.trim().to_ascii_lowercase().as_str())
}

pub(super) fn says_no(value: &str) -> bool {
    NO.contains(&value.trim().to_ascii_lowercase().as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checked(key: &str, value: &str) -> Answer<()> {
        check(&BTreeMap::from([(key.to_owned(), value.to_owned())]))
    }

    #[test]
    fn what_is_said_or_not_is_asked_for_in_one_word() {
        for switch in SWITCHES {
            let settled = |value: &str| {
                let mut options = BTreeMap::from([(switch.to_owned(), value.to_owned())]);
                settle_switches(&mut options).map(|()| options.remove(switch))
            };
            for yes in ["", "true", "Yes", "1"] {
                assert_eq!(settled(yes).unwrap().as_deref(), Some("true"), "{yes}");
            }
            assert_eq!(settled("off").unwrap(), None);
            assert!(settled("224.0.0.251").is_err());
        }
        assert!(checked("mutlicast", "true").is_err(), "nobody is to go without who misspells it");
    }

    #[test]
    fn every_spelling_of_encryption_encrypts_or_is_refused() {
        let said = |key: &str, value: &str| {
            encryption_of(&BTreeMap::from([(key.to_owned(), value.to_owned())]))
        };
        for key in [
            "encrypted",
            "Encrypted",
            "ENCRYPTED",
            "encrypt",
            "encryption",
            "com.docker.network.driver.overlay.encrypted",
        ] {
            for value in ["", "true", "1", "yes", "TRUE"] {
                assert_eq!(said(key, value), Ok(Some(true)), "{key}={value}");
            }
            for value in ["false", "False", "0", "off"] {
                assert_eq!(said(key, value), Ok(Some(false)), "{key}={value}");
            }
            let refused = said(key, "aes").unwrap_err();
            assert!(
                refused.error.contains(key) && refused.hint.unwrap().contains("encrypted=true")
            );
        }
        assert!(said("encypted", "true").is_err());
        assert_eq!(said("foo", "true"), Ok(None));
        let both = [("encrypted", "true"), ("encryption", "0")];
        let both = both.map(|(key, value)| (key.to_owned(), value.to_owned()));
        assert!(encryption_of(&BTreeMap::from(both)).is_err());
    }

    #[test]
    fn a_known_option_under_a_wrong_name_is_refused_with_the_right_one() {
        for (key, right) in [
            ("mtu", MTU),
            ("com.docker.network.driver.mut", MTU),
            ("vni", VXLAN_IDS),
            ("vxlan-id", VXLAN_IDS),
            ("com.docker.network.driver.overlay.vxlanid-list", VXLAN_IDS),
        ] {
            let hint = checked(key, "1400").unwrap_err().hint.unwrap();
            assert!(hint.contains(right), "{key}: {hint}");
        }
        assert!(checked(INTERNAL, "true").unwrap_err().hint.unwrap().contains("--internal"));
    }

    #[test]
    fn labels_of_engines_and_options_of_others_pass() {
        for key in [
            MTU,
            VXLAN_IDS,
            "com.docker.network.enable_ipv4",
            "com.docker.network.enable_ipv6",
            "com.docker.network.bridge.name",
            "com.docker.network.endpoint.ifname",
            "com.docker.network.ipam.serial",
            "com.docker.network.container_iface_prefix",
            "com.docker.network.host_ipv4",
            "weft.made_by",
            "com.example.team",
            "foo",
        ] {
            assert!(checked(key, "1").is_ok(), "{key}");
        }
    }
}
