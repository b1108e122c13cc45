//! Checks for encrypted networks.

use weft_agent_client::network_options;
use weft_api::Definition;
use weft_api::control::{Check, NetworkResource};
use weft_overlay::netlink::NetlinkError;

/// The first release of Linux that has WireGuard.
const WIREGUARD_SINCE: (u32, u32) = (5, 6);

/// Returns the hint for an encryption error: the port is in use, or the kernel `release` lacks
/// WireGuard.
pub fn remedy(error: &str, release: &str) -> String {
    if error != NetlinkError::NoWireguard.to_string() {
        return "`ss -lunp` shows who has the port; another one is set by `wireguard_port`"
            .to_owned();
    }
    let mut parts = release.split(['.', '-']).map_while(|part| part.parse::<u32>().ok());
    let version = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
    if version < WIREGUARD_SINCE {
        return format!("Linux has it from 5.6 on, and this is {release}: boot a newer kernel");
    }
    format!(
        "install the package with the other modules of this kernel (`linux-modules-extra-{release}` \
         on Ubuntu, `kernel-modules-{release}` on Fedora and RHEL 9), then `modprobe wireguard`; \
         where there is none, boot a kernel with CONFIG_WIREGUARD"
    )
}

/// Evaluates the test of whether this host can join encrypted networks.
pub fn ability(tried: Result<(), String>, release: &str, networks: &[NetworkResource]) -> Check {
    let name = "encryption";
    let encrypted = networks.iter().filter(|network| is_encrypted(network));
    let encrypted: Vec<&str> = encrypted.map(|network| network.name.as_str()).collect();
    match tried {
        Ok(()) => Check::ok(name, format!("works; {} networks are encrypted", encrypted.len())),
        Err(error) if encrypted.is_empty() => {
            Check::ok(name, format!("{error}; there is no such network"))
        }
        Err(error) => {
            let detail =
                format!("no container here can join `{}`: {error}", encrypted.join("`, `"));
            Check::fail(name, detail, remedy(&error, release))
        }
    }
}

/// Reports a failed WireGuard handshake with a peer that shares an encrypted network.
pub fn no_keys(member: &str, port: u16) -> Check {
    Check::fail(
        format!("encrypted tunnel {member}"),
        format!("no keys are agreed on: nothing comes back from its UDP port {port}"),
        format!(
            "let UDP port {port} through on both hosts and in the cloud's security groups; if it is \
             open, see whether the clocks there jumped back"
        ),
    )
}

/// Reports networks that requested encryption but are unencrypted. Releases before 0.2 ignored the
/// option.
pub fn misled(networks: &[NetworkResource]) -> Vec<Check> {
    let asks = |network: &&NetworkResource| {
        !is_encrypted(network) && network_options::encryption_of(&network.options) == Ok(Some(true))
    };
    let misled = networks.iter().filter(asks).map(|network| {
        Check::warn(
            format!("network {}", network.name),
            "it was made with an option that asks for encryption, and is not encrypted: the release \
             that made it did not know how",
            "make another one with `--encrypted`, and move its containers there",
        )
    });
    misled.collect()
}

/// Returns whether the network's traffic between hosts is encrypted.
pub fn is_encrypted(network: &NetworkResource) -> bool {
    network.driver == Definition::ENCRYPTED_OVERLAY
}
