//! Generic netlink messages that configure WireGuard keys and peers.

use std::fmt;
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use netlink_packet_core::{DecodeError, Emitable, NLM_F_DUMP, ParseableParametrized};
use netlink_packet_generic::ctrl::nlas::GenlCtrlAttrs;
use netlink_packet_generic::ctrl::{GenlCtrl, GenlCtrlCmd};
use netlink_packet_generic::{GenlFamily, GenlHeader, GenlMessage};
use netlink_packet_wireguard::{
    WireguardAddressFamily, WireguardAllowedIp, WireguardAllowedIpAttr, WireguardAttribute,
    WireguardCmd, WireguardMessage, WireguardPeer, WireguardPeerAttribute, WireguardPeerFlags,
};
use netlink_proto::sys::protocols::NETLINK_GENERIC;
use weft_collections::SortedMap;
use weft_planner::wireguard::{DEVICE, Peer, PublicKey, Secret};

use super::PeerState;
use crate::kernel::connection::Channel;
use crate::kernel::error::NetlinkError;
use crate::kernel::namespace::Namespace;

/// Peers per message. At about 150 octets each, they stay below an attribute's 64 KiB limit.
const PEERS_PER_MESSAGE: usize = 256;

/// A message that contains keys. Its `Debug` output, which the netlink library logs, hides them.
#[derive(Clone)]
struct Redacted(WireguardMessage);

impl fmt::Debug for Redacted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "WireguardMessage({:?}, ..)", self.0.cmd)
    }
}

impl GenlFamily for Redacted {
    fn family_name() -> &'static str {
        WireguardMessage::family_name()
    }

    fn command(&self) -> u8 {
        self.0.command()
    }

    fn version(&self) -> u8 {
        self.0.version()
    }
}

impl Emitable for Redacted {
    fn buffer_len(&self) -> usize {
        self.0.buffer_len()
    }

    fn emit(&self, buffer: &mut [u8]) {
        self.0.emit(buffer);
    }
}

impl ParseableParametrized<[u8], GenlHeader> for Redacted {
    fn parse_with_param(bytes: &[u8], header: GenlHeader) -> Result<Self, DecodeError> {
        WireguardMessage::parse_with_param(bytes, header).map(Self)
    }
}

/// The device's current configuration.
#[derive(Debug, Default)]
pub(super) struct Configured {
    pub(super) private: Option<Secret>,
    pub(super) port: u16,
    pub(super) peers: SortedMap<PublicKey, (PeerState, Secret)>,
}

/// One change of a peer.
#[derive(Debug)]
pub(super) enum PeerChange {
    Remove(PublicKey),
    Set {
        key: PublicKey,
        peer: Peer,
        /// Set the peer's UDP endpoint to the address that its node advertises.
        seek: bool,
        /// Replace the peer's allowed IP. While the kernel does so, it briefly drops the peer's
        /// packets.
        replace_address: bool,
    },
}

/// Reads and changes the device of one namespace.
#[derive(Debug)]
pub(super) struct Configurator {
    channel: Channel<GenlMessage<Redacted>>,
    family: u16,
}

impl Configurator {
    /// Opens a WireGuard netlink socket in a namespace. The device must already exist, because the
    /// WireGuard netlink family is registered only while the kernel module is loaded.
    pub(super) async fn open(namespace: &Namespace) -> Result<Self, NetlinkError> {
        let generic = NETLINK_GENERIC;
        let mut control =
            Channel::<GenlMessage<GenlCtrl>>::open_protocol(namespace, generic).await?;
        let name = WireguardMessage::family_name().to_owned();
        let request = GenlMessage::from_payload(GenlCtrl {
            cmd: GenlCtrlCmd::GetFamily,
            nlas: vec![GenlCtrlAttrs::FamilyName(name)],
        });
        let doing = || "look up the WireGuard netlink family".to_owned();
        let answers = control.request(doing, (request, 0)).await?;
        let mut attributes = answers.into_iter().flat_map(|answer| answer.payload.nlas);
        let family = attributes.find_map(|attribute| match attribute {
            GenlCtrlAttrs::FamilyId(id) => Some(id),
            _ => None,
        });
        let family = family.ok_or(NetlinkError::NoWireguard)?;
        Ok(Self { channel: Channel::open_protocol(namespace, generic).await?, family })
    }

    fn message(&self, cmd: WireguardCmd, more: Vec<WireguardAttribute>) -> GenlMessage<Redacted> {
        let mut attributes = vec![WireguardAttribute::IfName(DEVICE.to_owned())];
        attributes.extend(more);
        let mut message = GenlMessage::from_payload(Redacted(WireguardMessage { cmd, attributes }));
        message.set_resolved_family_id(self.family);
        message
    }

    async fn set(&mut self, attributes: Vec<WireguardAttribute>) -> Result<(), NetlinkError> {
        let message = self.message(WireguardCmd::SetDevice, attributes);
        self.channel.change(|| format!("configure `{DEVICE}`"), (message, 0)).await
    }

    pub(super) async fn set_private_key(&mut self, private: &Secret) -> Result<(), NetlinkError> {
        self.set(vec![WireguardAttribute::PrivateKey(*private.as_bytes())]).await
    }

    pub(super) async fn listen(&mut self, port: u16) -> Result<(), NetlinkError> {
        self.set(vec![WireguardAttribute::ListenPort(port)]).await
    }

    pub(super) async fn change(&mut self, changes: Vec<PeerChange>) -> Result<(), NetlinkError> {
        let mut peers = changes.into_iter().map(encode).peekable();
        while peers.peek().is_some() {
            let some = peers.by_ref().take(PEERS_PER_MESSAGE).collect();
            self.set(vec![WireguardAttribute::Peers(some)]).await?;
        }
        Ok(())
    }

    pub(super) async fn read(&mut self) -> Result<Configured, NetlinkError> {
        let message = self.message(WireguardCmd::GetDevice, Vec::new());
        let doing = || format!("read `{DEVICE}`");
        let answers = self.channel.request(doing, (message, NLM_F_DUMP)).await?;
        let mut found = Configured::default();
        for attribute in answers.into_iter().flat_map(|answer| answer.payload.0.attributes) {
            match attribute {
                WireguardAttribute::PrivateKey(key) if key != [0; 32] => {
                    found.private = Some(Secret::from_bytes(key));
                }
                WireguardAttribute::ListenPort(port) => found.port = port,
                WireguardAttribute::Peers(peers) => {
                    for (key, (state, preshared)) in peers.into_iter().filter_map(decode) {
                        match found.peers.get_mut(&key) {
                            // The kernel can split a peer across two messages. The second part then
                            // holds the peer's allowed IP.
                            Some((known, _)) => known.vtep = state.vtep,
                            None => drop(found.peers.insert(key, (state, preshared))),
                        }
                    }
                }
                _ => {}
            }
        }
        Ok(found)
    }
}

fn encode(change: PeerChange) -> WireguardPeer {
    match change {
        PeerChange::Remove(key) => WireguardPeer(vec![
            WireguardPeerAttribute::PublicKey(*key.as_bytes()),
            WireguardPeerAttribute::Flags(WireguardPeerFlags::RemoveMe),
        ]),
        PeerChange::Set { key, peer, seek, replace_address } => {
            let (family, cidr) = match peer.vtep {
                IpAddr::V4(_) => (WireguardAddressFamily::Ipv4, 32),
                IpAddr::V6(_) => (WireguardAddressFamily::Ipv6, 128),
            };
            let allowed = WireguardAllowedIp(vec![
                WireguardAllowedIpAttr::Family(family),
                WireguardAllowedIpAttr::IpAddr(peer.vtep),
                WireguardAllowedIpAttr::Cidr(cidr),
            ]);
            let mut attributes = vec![
                WireguardPeerAttribute::PublicKey(*key.as_bytes()),
                WireguardPeerAttribute::PresharedKey(*peer.preshared.as_bytes()),
            ];
            if seek {
                attributes.push(WireguardPeerAttribute::Endpoint(peer.endpoint));
            }
            if replace_address {
                attributes
                    .push(WireguardPeerAttribute::Flags(WireguardPeerFlags::ReplaceAllowedIps));
                attributes.push(WireguardPeerAttribute::AllowedIps(vec![allowed]));
            }
            WireguardPeer(attributes)
        }
    }
}

/// Decodes a peer. Weft gives each peer exactly one allowed IP. Any other peer gets the unspecified
/// address as its `vtep`, so that it differs from the desired state.
fn decode(peer: WireguardPeer) -> Option<(PublicKey, (PeerState, Secret))> {
    let (mut key, mut preshared) = (None, Secret::from_bytes([0; 32]));
    let mut state = PeerState {
        vtep: std::net::Ipv4Addr::UNSPECIFIED.into(),
        endpoint: None,
        last_handshake: None,
        received_bytes: 0,
        sent_bytes: 0,
    };
    for attribute in peer.0 {
        match attribute {
            WireguardPeerAttribute::PublicKey(bytes) => key = Some(PublicKey::from_bytes(bytes)),
            WireguardPeerAttribute::PresharedKey(bytes) => preshared = Secret::from_bytes(bytes),
            WireguardPeerAttribute::Endpoint(endpoint) => state.endpoint = Some(endpoint),
            WireguardPeerAttribute::LastHandshake(at) => {
                let seconds = u64::try_from(at.seconds).unwrap_or_default();
                let at = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
                state.last_handshake = Some(at).filter(|_| seconds > 0);
            }
            WireguardPeerAttribute::RxBytes(bytes) => state.received_bytes = bytes,
            WireguardPeerAttribute::TxBytes(bytes) => state.sent_bytes = bytes,
            WireguardPeerAttribute::AllowedIps(allowed) => {
                let mut all = allowed.iter().flat_map(|one| &one.0);
                let address = all.find_map(|attribute| match attribute {
                    WireguardAllowedIpAttr::IpAddr(address) => Some(*address),
                    _ => None,
                });
                if let (Some(address), 1) = (address, allowed.len()) {
                    state.vtep = address;
                }
            }
            _ => {}
        }
    }
    key.map(|key| (key, (state, preshared)))
}
