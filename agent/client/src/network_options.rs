//! Validates network options. Unsupported options and misspelled known ones are refused, never
//! ignored.

pub mod bridge;

use std::collections::BTreeMap;
use std::net::IpAddr;

use weft_api::Definition;
use weft_api::control::{NetworkCreate, SubnetRequest};
use weft_collections::SortedSet;
use weft_names::NameMode;

use crate::text::nearest;
use weft_api::control::{AgentError, Answer};

/// VNI of each subnet, comma-separated: the IPv4 subnets first, then the IPv6 ones.
pub const VXLAN_IDS: &str = "com.docker.network.driver.overlay.vxlanid_list";
/// MTU of the endpoints, in bytes.
pub const MTU: &str = "com.docker.network.driver.mtu";
/// The option that makes a network internal: its containers cannot reach outside addresses.
pub const INTERNAL: &str = "com.docker.network.internal";
/// The option that selects whether containers get Weft's DNS resolver. The resolver process also
/// writes their load balancing rules for services.
pub const RESOLVER: &str = "weft.resolver";
/// The start of the names of a network's interfaces in Docker's containers.
pub const INTERFACE_PREFIX: &str = "com.docker.network.container_iface_prefix";
/// The prefix of libnetwork's labels.
pub(super) const LABELS: &str = "com.docker.network.";
/// Option names that users may type, each paired with the correct name of the driver option.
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
/// Boolean options.
const BOOLEAN_OPTIONS: [&str; 2] = [Definition::MULTICAST, Definition::FLOATING];
/// Option names that request encryption: `encrypted`, as in Docker's overlay driver, and common
/// variants.
const ENCRYPTION: [&str; 3] = ["encrypted", "encrypt", "encryption"];
/// The prefix of the agent's own options.
const WEFT_PREFIX: &str = "weft.";
/// Values that mean false.
const NO: [&str; 6] = ["false", "f", "0", "no", "n", "off"];
/// Values that mean true, including the empty value.
const YES: [&str; 7] = ["", "true", "t", "1", "yes", "y", "on"];
/// The documented name of the encryption option.
const ENCRYPTED: &str = "encrypted";

/// Whether an option requests encryption.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EncryptionRequest {
    /// The option is unrelated to encryption.
    Unsaid,
    /// The option enables encryption.
    Wanted,
    /// The option disables encryption.
    Unwanted,
    /// The option probably requests encryption, so ignoring it would be unsafe.
    Unclear,
}

/// Returns the error for an option whose value is not the `expected` one.
pub fn invalid_value(key: &str, value: &str, expected: &str) -> AgentError {
    AgentError::invalid(format!("option `{key}` is `{value}`"))
        .with_hint(format!("it must be {expected}"))
}

/// Returns whether a network's containers get Weft's DNS resolver.
pub fn has_resolver(network: &Definition) -> bool {
    network.options.get(RESOLVER).is_none_or(|value| !is_false(value))
}

/// Returns whether an option requests encryption, in Docker's spelling or a similar one.
pub fn encryption(key: &str, value: &str) -> EncryptionRequest {
    let word = key.rsplit('.').next().unwrap_or(key).to_ascii_lowercase();
    if nearest(&word, ENCRYPTION).is_none() {
        EncryptionRequest::Unsaid
    } else if is_false(value) {
        EncryptionRequest::Unwanted
    } else if ENCRYPTION.contains(&word.as_str()) && is_true(value) {
        EncryptionRequest::Wanted
    } else {
        EncryptionRequest::Unclear
    }
}

/// Returns whether a network's options request encryption, or `None` if no option mentions it.
///
/// # Errors
/// An encryption option is ambiguous, or two options conflict.
pub fn encryption_of(options: &BTreeMap<String, String>) -> Answer<Option<bool>> {
    let mut found = None;
    for (key, value) in options {
        let parsed = match encryption(key, value) {
            EncryptionRequest::Unsaid => continue,
            EncryptionRequest::Wanted => true,
            EncryptionRequest::Unwanted => false,
            EncryptionRequest::Unclear => return Err(unclear(key, value)),
        };
        if found.replace(parsed).is_some_and(|before| before != parsed) {
            return Err(AgentError::invalid(
                "one option enables encryption, and another disables it",
            )
            .with_hint("remove one of them"));
        }
    }
    Ok(found)
}

/// Normalises how a request asks for encryption. Returns whether it asks, or `None` if unspecified.
///
/// An option that enables encryption is removed, and the encrypted driver is selected instead. An
/// agent without encryption support would ignore the option, but refuses the unknown driver.
///
/// # Errors
/// An option is ambiguous, or conflicts with another option or the driver.
pub fn settle_encryption(request: &mut NetworkCreate) -> Answer<Option<bool>> {
    if !Definition::is_built_in(&request.driver) {
        return Ok(None);
    }
    normalise_booleans(&mut request.options)?;
    let parsed = encryption_of(&request.options)?;
    let by_driver = request.driver == Definition::ENCRYPTED_OVERLAY;
    if by_driver && parsed == Some(false) {
        let error =
            format!("driver `{}` encrypts, but an option disables encryption", request.driver);
        return Err(AgentError::invalid(error).with_hint("remove one of them"));
    }
    if by_driver || parsed == Some(true) {
        Definition::ENCRYPTED_OVERLAY.clone_into(&mut request.driver);
        request.options.retain(|key, value| encryption(key, value) == EncryptionRequest::Unsaid);
        return Ok(Some(true));
    }
    Ok(parsed)
}

/// Returns whether a boolean option is enabled.
pub fn wants(options: &BTreeMap<String, String>, switch: &str) -> bool {
    options.get(switch).is_some_and(|value| !is_false(value))
}

/// Normalises boolean options: true values become `true`, and false options are removed.
fn normalise_booleans(options: &mut BTreeMap<String, String>) -> Answer<()> {
    for switch in BOOLEAN_OPTIONS {
        let Some(value) = options.remove(switch) else { continue };
        if is_true(&value) {
            options.insert(switch.to_owned(), "true".to_owned());
        } else if !is_false(&value) {
            return Err(AgentError::invalid(format!("option `{switch}` is `{value}`"))
                .with_hint("set the option to `true`, or remove it"));
        }
    }
    Ok(())
}

/// Returns the error for an ambiguous encryption option.
pub fn unclear(key: &str, value: &str) -> AgentError {
    AgentError::invalid(format!("option `{key}` is `{value}`")).with_hint(format!(
        "to encrypt traffic, use `{ENCRYPTED}=true`; otherwise remove the option"
    ))
}

/// Validates the options of a new network of the overlay driver.
///
/// # Errors
/// An option is probably a misspelling of a known one, or is an unsupported bridge option.
pub fn check(options: &BTreeMap<String, String>) -> Answer<()> {
    for (key, value) in options {
        bridge::check(key, value)?;
        check_name_mode(key, value)?;
        let meant = misspelt(key);
        if meant.unwrap_or(key) == INTERNAL && !is_false(value) {
            return Err(AgentError::invalid(format!("`{key}` cannot be set as an option"))
                .with_hint("to create a network without egress, use --internal"));
        }
        if let Some(right) = meant {
            return Err(no_such(key, right));
        }
    }
    Ok(())
}

/// Validates an option if it is the mode of the network's names.
///
/// # Errors
/// The mode is unknown.
pub fn check_name_mode(key: &str, value: &str) -> Answer<()> {
    if key == NameMode::OPTION && value.parse::<NameMode>().is_err() {
        return Err(invalid_value(key, value, "`project` or `shared`"));
    }
    Ok(())
}

/// Returns the driver option that an unknown key is probably a misspelling of.
pub fn misspelt(key: &str) -> Option<&'static str> {
    if is_read(key) {
        return None;
    }
    let word = key.strip_prefix(LABELS).unwrap_or(key);
    let name = nearest(word, NAMES.iter().map(|(name, _)| *name))?;
    NAMES.iter().find(|(known, _)| *known == name).map(|(_, right)| *right)
}

/// Returns whether the driver or the agent uses an option.
pub fn is_read(key: &str) -> bool {
    NAMES.iter().any(|(_, right)| *right == key)
        || key.starts_with(WEFT_PREFIX)
        || key == INTERFACE_PREFIX
        || bridge::is_icc(key)
}

/// Returns the error for an unknown option, with the correct name as the hint.
pub fn no_such(key: &str, right: &str) -> AgentError {
    AgentError::invalid(format!("there is no option `{key}`"))
        .with_hint(format!("did you mean `{right}`?"))
}

pub(super) fn is_true(value: &str) -> bool {
    YES.contains(&value.trim().to_ascii_lowercase().as_str())
}

pub(super) fn is_false(value: &str) -> bool {
    NO.contains(&value.trim().to_ascii_lowercase().as_str())
}

/// Checks the subnet's size, and that its gateway, auxiliary addresses and range lie inside it.
///
/// # Errors
/// Names the first invalid part.
pub fn validate_subnet(subnet: &SubnetRequest) -> Answer<()> {
    let pool = subnet.pool;
    if pool.ip() != pool.network() {
        return Err(AgentError::invalid(format!("subnet `{pool}` has host bits set"))
            .with_hint(format!("did you mean {}/{}?", pool.network(), pool.prefix())));
    }
    crate::text::refuse_mapped(pool).map_err(AgentError::invalid)?;
    let longest = if pool.is_ipv4() { 30 } else { 126 };
    let shortest = if pool.is_ipv4() { 8 } else { 48 };
    if pool.prefix() > longest || pool.prefix() < shortest {
        return Err(AgentError::invalid(format!("subnet `{pool}` is too small or too large"))
            .with_hint(format!("use a prefix length from {shortest} to {longest}")));
    }
    let first = pool.network();
    if first.is_multicast() || first.is_loopback() || first.is_unspecified() {
        return Err(AgentError::invalid(format!(
            "subnet `{pool}` is in a multicast, loopback or reserved range"
        )));
    }
    let host = |what: &str, address: IpAddr| {
        let broadcast = pool.is_ipv4() && address == pool.broadcast();
        if !pool.contains(address) || address == pool.network() || broadcast {
            return Err(AgentError::invalid(format!(
                "{what} `{address}` is not a host address of subnet `{pool}`"
            )));
        }
        Ok(())
    };
    if let Some(gateway) = subnet.gateway {
        host("gateway", gateway)?;
    }
    let mut taken = SortedSet::new();
    for (name, address) in &subnet.auxiliary {
        host(&format!("auxiliary address `{name}`"), *address)?;
        if Some(*address) == subnet.gateway || !taken.insert(*address) {
            return Err(AgentError::invalid(format!(
                "auxiliary address `{name}` (`{address}`) duplicates the gateway or another \
                 auxiliary address"
            )));
        }
    }
    match subnet.range {
        Some(range)
            if range.is_ipv4() != pool.is_ipv4()
                || range.prefix() < pool.prefix()
                || !pool.contains(range.ip()) =>
        {
            Err(AgentError::invalid(format!("range `{range}` is not inside subnet `{pool}`")))
        }
        Some(_) | None => Ok(()),
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    fn checked(key: &str, value: &str) -> Answer<()> {
        check(&BTreeMap::from([(key.to_owned(), value.to_owned())]))
    }

    #[test]
    fn boolean_options_are_normalised() {
        for switch in BOOLEAN_OPTIONS {
            let settled = |value: &str| {
                let mut options = BTreeMap::from([(switch.to_owned(), value.to_owned())]);
                normalise_booleans(&mut options).map(|()| options.remove(switch))
            };
            for yes in ["", "true", "Yes", "1"] {
                assert_eq!(settled(yes).unwrap().as_deref(), Some("true"), "{yes}");
            }
            assert_eq!(settled("off").unwrap(), None);
            assert!(settled("224.0.0.251").is_err());
        }
        assert!(checked("mutlicast", "true").is_err(), "a misspelled option must not be ignored");
    }

    #[test]
    fn every_spelling_of_encryption_encrypts_or_is_refused() {
        let parsed = |key: &str, value: &str| {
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
                assert_eq!(parsed(key, value), Ok(Some(true)), "{key}={value}");
            }
            for value in ["false", "False", "0", "off"] {
                assert_eq!(parsed(key, value), Ok(Some(false)), "{key}={value}");
            }
            let refused = parsed(key, "aes").unwrap_err();
            assert!(
                refused.message.contains(key) && refused.hint.unwrap().contains("encrypted=true")
            );
        }
        assert!(parsed("encypted", "true").is_err());
        assert_eq!(parsed("foo", "true"), Ok(None));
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
    fn engine_labels_and_third_party_options_are_accepted() {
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
