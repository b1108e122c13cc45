//! Judges what encrypted networks need.

use weft_agent_client::network_options;
use weft_api::Definition;
use weft_api::control::{Check, NetworkResource};
use weft_overlay::netlink::NetlinkError;

/// The first release of Linux that has WireGuard.
const FIRST: (u32, u32) = (5, 6);

/// Says what to do about what stands in the way of encryption here: the port, or a kernel without
/// WireGuard, by its release.
pub fn remedy(error: &str, release: &str) -> String {
    if error != NetlinkError::NoWireguard.to_string() {
        return "`ss -lunp` shows who has the port; another one is set by `wireguard_port`"
            .to_owned();
    }
    let mut parts = release.split(['.', '-']).map_while(|part| part.parse::<u32>().ok());
    let version = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
    if version < FIRST {
        return format!("Linux has it from 5.6 on, and this is {release}: boot a newer kernel");
    }
    format!(
        "install the package with the other modules of this kernel (`linux-modules-extra-{release}` \
         on Ubuntu, `kernel-modules-{release}` on Fedora and RHEL 9), then `modprobe wireguard`; \
         where there is none, boot a kernel with CONFIG_WIREGUARD"
    )
}

/// Judges whether this host can take part in encrypted networks, by what came of trying it.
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

/// Judges a member with whom no keys can be agreed on, though both take part in a network.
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

/// Judges networks that were to be encrypted and are plain: releases before 0.2 passed over the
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

/// Tells whether what leaves a host of a network is encrypted.
pub fn is_encrypted(network: &NetworkResource) -> bool {
    network.driver == Definition::ENCRYPTED_OVERLAY
}
