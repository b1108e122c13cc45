//! Clusters that encrypt new networks by default (ADR 71), and the risk of unencrypted networks on
//! public addresses.

use std::net::IpAddr;

use hyper::Method;
use serde::{Deserialize, Serialize};
use weft_api::ClusterId;

use crate::client::release::OtherRelease;
use crate::client::{Called, Client, Target};
use crate::failure::Failure;

/// The last bytes of an encrypted cluster's id. A random id has them with probability 2^-48.
const ID_SUFFIX: &[u8] = b"crypto";

/// The end of each hint about unencrypted traffic on public addresses.
pub const ACCEPT_HINT: &str = "to accept the risk, set `accept_plaintext = true` on each node";

/// Turns a new cluster's random id into the id of an encrypted cluster.
pub fn encrypted_cluster_id(random: ClusterId) -> ClusterId {
    let mut bytes = *random.as_bytes();
    let start = bytes.len() - ID_SUFFIX.len();
    bytes[start..].copy_from_slice(ID_SUFFIX);
    ClusterId::from_bytes(bytes)
}

/// Returns whether the cluster has encrypted by default since its creation.
pub fn is_encrypted_cluster(cluster: ClusterId) -> bool {
    cluster.as_bytes().ends_with(ID_SUFFIX)
}

/// Returns whether an address is routable on the internet.
pub fn is_public(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(address) => {
            // "This network", multicast and reserved; carrier-grade NAT, which Tailscale uses;
            // protocol assignments; benchmarks.
            let is_special = matches!(
                address.octets(),
                [0 | 224.., ..] | [100, 64..=127, ..] | [192, 0, 0, _] | [198, 18 | 19, ..]
            );
            let is_local = address.is_private() || address.is_loopback() || address.is_link_local();
            !(is_special || is_local || address.is_documentation())
        }
        IpAddr::V6(address) => match address.segments() {
            // Documentation and benchmarks.
            [0x2001, 0xdb8, ..] | [0x3fff, ..=0xfff, ..] | [0x2001, 2, 0, ..] => false,
            [first, ..] => (0x2000..0x4000).contains(&first),
        },
    }
}

/// `GET /cluster/encryption`: which networks are unencrypted, and whether that is a risk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncryptionStatus {
    /// Whether this node encrypts new networks, by the cluster's default or by its own setting.
    pub by_default: bool,
    /// The sorted names of the unencrypted overlay networks.
    pub unencrypted_networks: Vec<String>,
    /// The lowest public address that a member advertises.
    pub public_address: Option<IpAddr>,
    /// This node's setting of that name.
    pub accept_plaintext: bool,
    /// Whether each unencrypted network is an operator's choice, and not an earlier default.
    #[serde(default)]
    pub plaintext_chosen: bool,
    /// The names that `weft network encrypt` has encrypted, whether or not a network has them.
    #[serde(default)]
    pub encrypted_names: Vec<String>,
    /// The commands that are running or were interrupted.
    #[serde(default)]
    pub unfinished: Vec<EncryptRequest>,
    /// What encrypts this host's traffic. `None` while the host has no WireGuard device.
    #[serde(default)]
    pub wireguard: Option<WireguardKind>,
    /// This node's UDP port for WireGuard. `None` if the agent's release does not report it.
    pub wireguard_port: Option<u16>,
}

/// An implementation of WireGuard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WireguardKind {
    /// The kernel's device.
    Kernel,
    /// The `wireguard-go` process, on a host whose kernel has no WireGuard.
    WireguardGo,
}

/// The body of `POST /cluster/encryption`: the networks to encrypt (ADR 99).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EncryptRequest {
    /// One network, by its name, id or id prefix.
    Network(String),
    /// All networks, and by default all later ones.
    All,
}

impl EncryptRequest {
    /// Returns the command that makes this request.
    pub fn command(&self) -> String {
        match self {
            Self::Network(name) => format!("weft network encrypt {name}"),
            Self::All => "weft network encrypt --all".to_owned(),
        }
    }
}

/// The response to an [`EncryptRequest`]. Each list has sorted names.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Encrypted {
    /// The networks that the request has encrypted.
    pub encrypted: Vec<String>,
    /// The networks that were encrypted before.
    pub already_encrypted: Vec<String>,
    /// The networks of third-party drivers, which Weft cannot encrypt.
    pub skipped: Vec<String>,
    /// The newly encrypted networks that get another name, and no encryption, if they are deployed
    /// again. Empty for [`EncryptRequest::All`].
    pub generated_names: Vec<String>,
    /// The stacks' networks that `weft swarm adopt` has moved. Their files may still select
    /// Docker's overlay.
    pub adopted: Vec<String>,
    /// For [`EncryptRequest::All`], the unencrypted Docker overlays that this node's engine knows.
    pub docker_overlays: Vec<String>,
}

impl EncryptionStatus {
    /// Returns whether an unencrypted network exists, or the next network will be unencrypted.
    pub fn expects_plaintext(&self) -> bool {
        !self.by_default || !self.unencrypted_networks.is_empty()
    }

    /// Describes the risk of `traffic`, which is unencrypted. Returns `None` if all addresses are
    /// private, or if the operator has chosen plaintext.
    pub fn risk(&self, traffic: &str) -> Option<String> {
        let address = self.public_address.filter(|_| !self.plaintext_chosen)?;
        Some(format!(
            "{traffic} is unencrypted and uses the public address {address}, so others can read or \
             forge it"
        ))
    }
}

impl Client {
    /// Refuses an agent of another release, whose default for a new cluster may be plaintext.
    pub async fn require_this_release(&self) -> Result<(), Failure> {
        match self.other_release().await? {
            None => Ok(()),
            Some(_) => Err(Failure::failed("cannot create a cluster with another release's agent")
                .with_hint(OtherRelease::HINT)),
        }
    }

    /// Encrypts running networks, and returns once no member can send or accept their plaintext.
    pub async fn encrypt(&self, request: &EncryptRequest) -> Called<Encrypted> {
        self.send(Method::POST, Target::new("/cluster/encryption"), request).await
    }

    /// Returns the status as the agent sees it.
    pub async fn encryption_status(&self) -> Called<EncryptionStatus> {
        self.get(Target::new("/cluster/encryption")).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_that_the_internet_routes_are_public() {
        // Most of these are the nearest neighbours of a range below.
        let public = "1.0.0.0 9.255.255.255 11.0.0.0 100.63.255.255 100.128.0.0 172.15.255.255 \
            172.32.0.0 192.0.1.0 192.169.0.0 198.17.255.255 198.20.0.0 223.255.255.255 \
            ::ffff:11.0.0.0 2000:: 2001:db7:: 2001:db9:: 2001:2:1:: 2a00:: 3fff:1000::";
        let private = "0.1.2.3 10.0.0.1 100.64.0.0 100.127.255.255 127.0.0.1 169.254.0.1 \
            172.16.0.0 172.31.255.255 192.0.0.2 192.0.2.1 192.168.0.1 198.18.0.0 198.19.255.255 \
            198.51.100.1 203.0.113.1 224.0.0.1 255.255.255.255 ::ffff:10.0.0.1 :: ::1 \
            2001:db8::1 2001:2::1 3fff:fff::1 fd7a:115c:a1e0::1 fe80::1 ff02::1";
        for (addresses, expected) in [(public, true), (private, false)] {
            for address in addresses.split(' ') {
                assert_eq!(is_public(address.parse().unwrap()), expected, "{address}");
            }
        }
    }

    #[test]
    fn a_risk_needs_a_public_address_that_was_not_accepted() {
        let private = EncryptionStatus::default();
        assert_eq!(private.risk("traffic"), None);
        let public = EncryptionStatus { public_address: Some([11, 0, 0, 1].into()), ..private };
        assert!(public.risk("traffic").unwrap().contains("11.0.0.1"));
        assert_eq!(EncryptionStatus { plaintext_chosen: true, ..public }.risk("traffic"), None);
    }

    #[test]
    fn an_encrypted_cluster_keeps_the_random_start_of_its_id() {
        let random = ClusterId::from_bytes([7; 16]);
        let encrypted = encrypted_cluster_id(random);
        assert!(is_encrypted_cluster(encrypted) && !is_encrypted_cluster(random));
        assert_eq!(encrypted.as_bytes(), b"\x07\x07\x07\x07\x07\x07\x07\x07\x07\x07crypto");
    }
}
