//! The WireGuard configuration for encrypted networks: one device per host, alone in a namespace.
//!
//! The VXLAN devices of encrypted networks send from that namespace. The namespace has no other
//! link, so plaintext cannot leak. This protection does not depend on a firewall rule, which could
//! be missing or flushed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use weft_api::mesh::is_mesh_pair;

use crate::mtu;
use crate::planner::Host;

/// The name of the WireGuard namespace in the run directory.
pub const NAMESPACE: &str = "weft-wireguard";
/// The name of the WireGuard device.
pub const DEVICE: &str = "wg0";
/// The lifetime of WireGuard session keys.
pub const KEYS_MAX: Duration = Duration::from_secs(180);

/// 32 secret bytes, hidden from `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret([u8; 32]);

impl Secret {
    /// Wraps the bytes unchanged.
    pub const fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Returns the bytes.
    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// The public half of a node's key pair.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PublicKey([u8; 32]);

impl PublicKey {
    /// Wraps the bytes unchanged.
    pub const fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Returns the bytes.
    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let start = u32::from_be_bytes([self.0[0], self.0[1], self.0[2], self.0[3]]);
        write!(f, "PublicKey({start:08x}..)")
    }
}

/// This node's private key, port and peers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Encryption {
    /// This node's WireGuard private key.
    pub private: Secret,
    /// The UDP port for encrypted packets.
    pub port: u16,
    /// The other nodes of the cluster, by their public keys.
    pub peers: BTreeMap<PublicKey, Peer>,
}

/// Another node of the cluster, as a WireGuard peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// The peer's tunnel address, which is its allowed IP.
    pub vtep: IpAddr,
    /// The peer's initial UDP endpoint. WireGuard updates it when the peer roams. It is ignored for
    /// a mesh pair, whose endpoint is found by path selection.
    pub endpoint: SocketAddr,
    /// The preshared key, derived from the cluster key.
    pub preshared: Secret,
}

/// The configuration of a host's WireGuard device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wireguard {
    /// This host's tunnel address.
    pub vtep: IpAddr,
    /// In bytes.
    pub mtu: u32,
    /// Keys and peers.
    pub encryption: Encryption,
}

impl Wireguard {
    pub(crate) fn new(encryption: &Encryption, host: &Host) -> Self {
        let mtu = mtu::inside_wireguard(host);
        Self { vtep: host.vtep, mtu, encryption: encryption.clone() }
    }

    /// Whether the observed device `there` matches this configuration. Peers' UDP endpoints are
    /// ignored, because WireGuard updates them when peers roam.
    fn is(&self, there: &Self) -> bool {
        let (own, other) = (&self.encryption, &there.encryption);
        let same = |(one, other): ((&PublicKey, &Peer), (&PublicKey, &Peer))| {
            one.0 == other.0 && (one.1.vtep, &one.1.preshared) == (other.1.vtep, &other.1.preshared)
        };
        (self.vtep, self.mtu) == (there.vtep, there.mtu)
            && (&own.private, own.port) == (&other.private, other.port)
            && own.peers.len() == other.peers.len()
            && own.peers.iter().zip(&other.peers).all(same)
    }
}

/// The observed WireGuard device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    /// The device's configuration, with each peer's current UDP endpoint.
    pub device: Wireguard,
    /// The peers that have no valid session, because they have not completed a handshake within the
    /// lifetime of WireGuard's session keys.
    pub silent: BTreeSet<PublicKey>,
}

impl Found {
    /// Returns `None` if the device needs no repair. Otherwise returns the peers whose UDP endpoint
    /// must be reset to the advertised one.
    pub(crate) fn repair(&self, wanted: &Wireguard) -> Option<BTreeSet<PublicKey>> {
        let is_stale = |(key, peer): &(&PublicKey, &Peer)| {
            let found = self.device.encryption.peers.get(key);
            self.silent.contains(key) && found.is_some_and(|found| found.endpoint != peer.endpoint)
        };
        let direct =
            wanted.encryption.peers.iter().filter(|it| !is_mesh_pair(wanted.vtep, it.1.vtep));
        let stale = direct.filter(is_stale);
        let stale: BTreeSet<_> = stale.map(|(key, _)| *key).collect();
        (!stale.is_empty() || !wanted.is(&self.device)).then_some(stale)
    }
}

/// The peers whose advertised UDP endpoint has changed.
pub(crate) fn moved(before: Option<&Encryption>, now: &Encryption) -> BTreeSet<PublicKey> {
    let has_moved = |key: &PublicKey, peer: &Peer| {
        let known = before.and_then(|before| before.peers.get(key));
        known.is_some_and(|known| known.endpoint != peer.endpoint)
    };
    now.peers.iter().filter(|(key, peer)| has_moved(key, peer)).map(|(key, _)| *key).collect()
}

#[cfg(test)]
mod tests {

    use super::*;

    fn encryption(endpoint: &str) -> Encryption {
        let peer = Peer {
            vtep: "192.0.2.2".parse().unwrap(),
            endpoint: endpoint.parse().unwrap(),
            preshared: Secret::from_bytes([0xab; 32]),
        };
        let peers = BTreeMap::from([(PublicKey::from_bytes([2; 32]), peer)]);
        Encryption { private: Secret::from_bytes([0xab; 32]), port: 51820, peers }
    }

    #[test]
    fn secrets_do_not_print() {
        let shown = format!("{:?}", encryption("192.0.2.2:51820")).to_lowercase();
        assert!(!shown.contains("171") && !shown.contains("abab"), "{shown}");
    }

    #[test]
    fn repair_resets_a_silent_endpoint_only_in_a_direct_pair() {
        let stale = |vtep: &str| {
            let vtep = vtep.parse().unwrap();
            let device = |endpoint| Wireguard { vtep, mtu: 1440, encryption: encryption(endpoint) };
            let silent = BTreeSet::from([PublicKey::from_bytes([2; 32])]);
            Found { device: device("198.51.100.9:7"), silent }.repair(&device("192.0.2.2:51820"))
        };
        assert_eq!(stale("192.0.2.1").map(|peers| peers.len()), Some(1));
        assert_eq!(stale("0.128.0.1"), None);
    }

    #[test]
    fn roaming_is_not_drift_but_new_advertised_endpoint_is_a_move() {
        let (here, there) = (encryption("192.0.2.2:51820"), encryption("198.51.100.9:7"));
        let device =
            |encryption| Wireguard { vtep: "192.0.2.1".parse().unwrap(), mtu: 1440, encryption };
        assert!(device(here.clone()).is(&device(there.clone())));
        assert!(!device(here.clone()).is(&Wireguard { mtu: 1400, ..device(there.clone()) }));
        assert_eq!(moved(Some(&here), &there).len(), 1);
        assert!(moved(Some(&here), &here).is_empty() && moved(None, &here).is_empty());
    }
}
