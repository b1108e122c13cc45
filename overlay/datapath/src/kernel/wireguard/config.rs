//! The keys and peers of a WireGuard device, in the kernel or in `wireguard-go`.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, SystemTime};

use ipnetwork::IpNetwork;
use weft_collections::{SortedMap, SortedSet};
use weft_planner::mesh::{Layout, is_path_address};
use weft_planner::wireguard::{PublicKey, Secret};

use super::process::Process;
use super::{Implementation, netlink, uapi};
use crate::kernel::error::NetlinkError;
use crate::kernel::link::Link;
use crate::kernel::namespace::Namespace;

/// The device's current configuration.
#[derive(Debug, Default)]
pub(super) struct Configured {
    pub(super) private: Option<Secret>,
    pub(super) port: u16,
    pub(super) peers: SortedMap<PublicKey, ConfiguredPeer>,
}

/// A peer's current configuration and session.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ConfiguredPeer {
    pub(super) preshared: Secret,
    pub(super) endpoint: Option<SocketAddr>,
    /// In no particular order.
    pub(super) allowed: Vec<IpNetwork>,
    /// 0 if the peer gets no persistent keepalives.
    pub(super) keepalive_s: u16,
    pub(super) last_handshake: Option<SystemTime>,
    pub(super) received_bytes: u64,
    pub(super) sent_bytes: u64,
}

impl Default for ConfiguredPeer {
    fn default() -> Self {
        Self {
            preshared: Secret::from_bytes([0; 32]),
            endpoint: None,
            allowed: Vec::new(),
            keepalive_s: 0,
            last_handshake: None,
            received_bytes: 0,
            sent_bytes: 0,
        }
    }
}

impl ConfiguredPeer {
    /// Weft gives each peer exactly one allowed IP apart from path addresses. Any other peer gets
    /// the unspecified address, so that it differs from the desired state.
    pub(super) fn vtep(&self) -> IpAddr {
        let mut others = self.allowed.iter().filter(|it| !is_path_address(it.ip()));
        match (others.next(), others.next()) {
            (Some(only), None) => only.ip(),
            // A host's own address can be in that range. Weft sets it before the path addresses.
            (None, _) if !self.allowed.is_empty() => self.allowed[0].ip(),
            _ => Ipv4Addr::UNSPECIFIED.into(),
        }
    }

    /// Sets the time of the last handshake, in seconds since the Unix epoch. 0 stands for none.
    pub(super) fn set_last_handshake(&mut self, seconds: u64) {
        let at = SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds));
        self.last_handshake = at.filter(|_| seconds > 0);
    }
}

/// One change of a peer.
#[derive(Debug)]
pub(super) enum PeerChange {
    Remove(PublicKey),
    Set(PeerUpdate),
}

/// Adds or updates a peer. A field that is `None` keeps its value.
#[derive(Debug)]
pub(super) struct PeerUpdate {
    pub(super) key: PublicKey,
    pub(super) preshared: Secret,
    pub(super) endpoint: Option<SocketAddr>,
    /// Replaces the peer's allowed IPs, during which the peer's packets are briefly dropped.
    pub(super) allowed: Option<Vec<IpNetwork>>,
    /// 0 turns persistent keepalives off.
    pub(super) keepalive_s: Option<u16>,
    /// Further allowed IPs, which are added without a gap.
    pub(super) added: Vec<IpNetwork>,
}

impl PeerUpdate {
    /// An update that sets only the preshared key.
    pub(super) fn new(key: PublicKey, preshared: &Secret) -> Self {
        let preshared = preshared.clone();
        Self { key, preshared, endpoint: None, allowed: None, keepalive_s: None, added: Vec::new() }
    }

    /// Allows the peer's tunnel address and its path addresses. Outdated path addresses are
    /// harmless, and are removed only in bulk, because a removal drops packets.
    pub(super) fn set_allowed(
        &mut self,
        known: Option<&ConfiguredPeer>,
        vtep: IpAddr,
        layout: &Layout,
    ) {
        const OUTDATED_MAX: usize = 64;
        let wanted = layout.allowed.get(&self.key).map_or(&[][..], Vec::as_slice);
        let kept = known.filter(|known| {
            let is_cluttered = known.allowed.len() > 1 + wanted.len() + OUTDATED_MAX;
            let is_left_over = known.allowed.len() > 1 && layout.is_empty();
            known.vtep() == vtep && !is_cluttered && !is_left_over
        });
        let present: SortedSet<_> = kept.iter().flat_map(|known| &known.allowed).collect();
        let wanted = wanted.iter().map(|address| IpNetwork::from(IpAddr::from(*address)));
        self.added = wanted.filter(|address| !present.contains(&address)).collect();
        self.allowed = kept.is_none().then(|| vec![vtep.into()]);
    }

    /// Whether the update sets more than the preshared key.
    pub(super) fn has_changes(&self) -> bool {
        self.endpoint.is_some() || self.keepalive_s.is_some() || self.prefixes().next().is_some()
    }

    /// The allowed IPs to send.
    pub(super) fn prefixes(&self) -> impl Iterator<Item = &IpNetwork> {
        self.allowed.iter().flatten().chain(&self.added)
    }
}

/// One request to change a device.
#[derive(Debug, Clone, Copy)]
pub(super) enum Setting<'a> {
    PrivateKey(&'a Secret),
    Port(u16),
    Peers(&'a [PeerChange]),
}

/// Reads and changes one device.
#[derive(Debug)]
pub(super) enum Configurator {
    Kernel(Box<netlink::Client>),
    Userspace(uapi::Client),
}

impl Configurator {
    /// Connects to the implementation of `device`, which is a link in `namespace`.
    pub(super) async fn open(namespace: &Namespace, device: &Link) -> Result<Self, NetlinkError> {
        Ok(match Implementation::of(device) {
            Implementation::Kernel => {
                Self::Kernel(Box::new(netlink::Client::open(namespace, &device.name).await?))
            }
            Implementation::Userspace => Self::Userspace(Process::behind(device).connect().await?),
        })
    }

    /// `wg show DEVICE`.
    pub(super) async fn read(&mut self) -> Result<Configured, NetlinkError> {
        match self {
            Self::Kernel(client) => client.read().await,
            Self::Userspace(client) => client.read().await,
        }
    }

    pub(super) async fn set_private_key(&mut self, private: &Secret) -> Result<(), NetlinkError> {
        self.set(Setting::PrivateKey(private)).await
    }

    pub(super) async fn listen(&mut self, port: u16) -> Result<(), NetlinkError> {
        self.set(Setting::Port(port)).await
    }

    pub(super) async fn change(&mut self, changes: Vec<PeerChange>) -> Result<(), NetlinkError> {
        /// A peer takes up to about 150 octets, and each further allowed IP 28. A request thus
        /// stays below a netlink attribute's 64 KiB limit.
        const ITEMS_PER_REQUEST: usize = 256;
        let (mut first, mut items) = (0, 0);
        for (index, change) in changes.iter().enumerate() {
            items += match change {
                PeerChange::Remove(_) => 1,
                PeerChange::Set(update) => update.prefixes().count().max(1),
            };
            if items >= ITEMS_PER_REQUEST || index + 1 == changes.len() {
                self.set(Setting::Peers(&changes[first..=index])).await?;
                (first, items) = (index + 1, 0);
            }
        }
        Ok(())
    }

    async fn set(&mut self, setting: Setting<'_>) -> Result<(), NetlinkError> {
        match self {
            Self::Kernel(client) => client.set(setting).await,
            Self::Userspace(client) => client.set(setting).await,
        }
    }
}
