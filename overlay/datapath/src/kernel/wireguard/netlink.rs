//! Generic netlink messages that configure the kernel's WireGuard devices.

use std::fmt;

use ipnetwork::IpNetwork;
use netlink_packet_core::{
    DecodeError, EmitWriter, Emitable, EncodeError, NLM_F_DUMP, ParseableParametrized,
};
use netlink_packet_generic::{
    GenlCtrlAttr, GenlCtrlCmd, GenlCtrlMessage, GenlFamily, GenlHeader, GenlMessage,
};
use netlink_packet_wireguard::{
    WireguardAddressFamily, WireguardAllowedIp, WireguardAllowedIpAttr, WireguardAttribute,
    WireguardCmd, WireguardMessage, WireguardPeer, WireguardPeerAttribute, WireguardPeerFlags,
};
use nix::libc::NETLINK_GENERIC;
use weft_planner::wireguard::{PublicKey, Secret};
use wireguard_packet_core::{Emitable as _, ParseableParametrized as _};
use wireguard_packet_generic::GenlFamily as _;

use super::config::{Configured, ConfiguredPeer, PeerChange, PeerUpdate, Setting};
use crate::kernel::connection::Channel;
use crate::kernel::error::NetlinkError;
use crate::kernel::namespace::Namespace;

/// A message that contains keys. Its `Debug` output, which the netlink library logs, hides them.
/// It also adapts the WireGuard library, which implements the traits of older netlink crates.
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

    fn outbound_version() -> u8 {
        // `WG_GENL_VERSION` (linux/wireguard.h).
        1
    }
}

impl Emitable for Redacted {
    fn emit_value(&self, out: &mut EmitWriter<'_>) -> Result<(), EncodeError> {
        let mut bytes = vec![0; self.0.buffer_len()];
        self.0.emit(&mut bytes);
        out.append(&bytes);
        Ok(())
    }
}

impl ParseableParametrized<[u8], GenlHeader> for Redacted {
    fn parse_with_param(bytes: &[u8], header: GenlHeader) -> Result<Self, DecodeError> {
        let GenlHeader { cmd, version } = header;
        let header = wireguard_packet_generic::GenlHeader { cmd, version };
        // The library's error can quote an attribute's bytes, and so a key.
        let parsed = WireguardMessage::parse_with_param(bytes, header);
        parsed.map(Self).map_err(|_| "malformed WireGuard message".into())
    }
}

/// A netlink socket for one device.
#[derive(Debug)]
pub(super) struct Client {
    channel: Channel<GenlMessage<Redacted>>,
    family: u16,
    device: String,
}

impl Client {
    /// Opens a WireGuard netlink socket in a namespace. The device must already exist, because the
    /// WireGuard netlink family is registered only while the kernel module is loaded.
    pub(super) async fn open(namespace: &Namespace, device: &str) -> Result<Self, NetlinkError> {
        let generic = NETLINK_GENERIC;
        let mut control =
            Channel::<GenlMessage<GenlCtrlMessage>>::open_protocol(namespace, generic).await?;
        let name = WireguardMessage::family_name().to_owned();
        let request =
            GenlCtrlMessage::new(GenlCtrlCmd::GetFamily, vec![GenlCtrlAttr::FamilyName(name)]);
        let request = GenlMessage::from_payload(request);
        let doing = || "look up the WireGuard netlink family".to_owned();
        let answers = control.request(doing, (request, 0)).await?;
        let family = answers.iter().find_map(|answer| answer.payload.target_family_id());
        let family = family.ok_or(NetlinkError::NoWireguard)?;
        let channel = Channel::open_protocol(namespace, generic).await?;
        Ok(Self { channel, family, device: device.to_owned() })
    }

    fn message(&self, cmd: WireguardCmd, more: Vec<WireguardAttribute>) -> GenlMessage<Redacted> {
        let mut attributes = vec![WireguardAttribute::IfName(self.device.clone())];
        attributes.extend(more);
        let mut message = GenlMessage::from_payload(Redacted(WireguardMessage { cmd, attributes }));
        message.set_resolved_family_id(self.family);
        message
    }

    pub(super) async fn set(&mut self, setting: Setting<'_>) -> Result<(), NetlinkError> {
        let attribute = match setting {
            Setting::PrivateKey(private) => WireguardAttribute::PrivateKey(*private.as_bytes()),
            Setting::Port(port) => WireguardAttribute::ListenPort(port),
            Setting::Peers(changes) => {
                WireguardAttribute::Peers(changes.iter().map(encode).collect())
            }
        };
        let message = self.message(WireguardCmd::SetDevice, vec![attribute]);
        self.channel.change(|| format!("configure `{}`", self.device), (message, 0)).await
    }

    pub(super) async fn read(&mut self) -> Result<Configured, NetlinkError> {
        let message = self.message(WireguardCmd::GetDevice, Vec::new());
        let doing = || format!("read `{}`", self.device);
        let answers = self.channel.request(doing, (message, NLM_F_DUMP)).await?;
        let mut found = Configured::default();
        for attribute in answers.into_iter().flat_map(|answer| answer.payload.0.attributes) {
            match attribute {
                WireguardAttribute::PrivateKey(key) if key != [0; 32] => {
                    found.private = Some(Secret::from_bytes(key));
                }
                WireguardAttribute::ListenPort(port) => found.port = port,
                WireguardAttribute::Peers(peers) => {
                    // The kernel can split a peer across messages. The later parts then hold more
                    // of the peer's allowed IPs.
                    for peer in peers {
                        if let Some(key) = key_of(&peer) {
                            decode(peer, found.peers.entry(key).or_default());
                        }
                    }
                }
                _ => {}
            }
        }
        Ok(found)
    }
}

fn encode(change: &PeerChange) -> WireguardPeer {
    let (PeerChange::Remove(key) | PeerChange::Set(PeerUpdate { key, .. })) = change;
    let mut attributes = vec![WireguardPeerAttribute::PublicKey(*key.as_bytes())];
    let PeerChange::Set(update) = change else {
        attributes.push(WireguardPeerAttribute::Flags(WireguardPeerFlags::RemoveMe));
        return WireguardPeer(attributes);
    };
    attributes.push(WireguardPeerAttribute::PresharedKey(*update.preshared.as_bytes()));
    attributes.extend(update.endpoint.map(WireguardPeerAttribute::Endpoint));
    attributes.extend(update.keepalive_s.map(WireguardPeerAttribute::PersistentKeepalive));
    if update.allowed.is_some() {
        attributes.push(WireguardPeerAttribute::Flags(WireguardPeerFlags::ReplaceAllowedIps));
    }
    let allowed: Vec<_> = update.prefixes().map(encode_prefix).collect();
    if !allowed.is_empty() {
        attributes.push(WireguardPeerAttribute::AllowedIps(allowed));
    }
    WireguardPeer(attributes)
}

fn encode_prefix(prefix: &IpNetwork) -> WireguardAllowedIp {
    let family = match prefix {
        IpNetwork::V4(_) => WireguardAddressFamily::Ipv4,
        IpNetwork::V6(_) => WireguardAddressFamily::Ipv6,
    };
    WireguardAllowedIp(vec![
        WireguardAllowedIpAttr::Family(family),
        WireguardAllowedIpAttr::IpAddr(prefix.ip()),
        WireguardAllowedIpAttr::Cidr(prefix.prefix()),
    ])
}

fn key_of(peer: &WireguardPeer) -> Option<PublicKey> {
    peer.0.iter().find_map(|attribute| match attribute {
        WireguardPeerAttribute::PublicKey(bytes) => Some(PublicKey::from_bytes(*bytes)),
        _ => None,
    })
}

fn decode(message: WireguardPeer, peer: &mut ConfiguredPeer) {
    for attribute in message.0 {
        match attribute {
            WireguardPeerAttribute::PresharedKey(key) => peer.preshared = Secret::from_bytes(key),
            WireguardPeerAttribute::Endpoint(endpoint) => peer.endpoint = Some(endpoint),
            WireguardPeerAttribute::PersistentKeepalive(seconds) => peer.keepalive_s = seconds,
            WireguardPeerAttribute::LastHandshake(at) => {
                peer.set_last_handshake(u64::try_from(at.seconds).unwrap_or_default());
            }
            WireguardPeerAttribute::RxBytes(bytes) => peer.received_bytes = bytes,
            WireguardPeerAttribute::TxBytes(bytes) => peer.sent_bytes = bytes,
            WireguardPeerAttribute::AllowedIps(allowed) => {
                peer.allowed.extend(allowed.iter().filter_map(decode_prefix));
            }
            _ => {}
        }
    }
}

fn decode_prefix(allowed: &WireguardAllowedIp) -> Option<IpNetwork> {
    let (mut address, mut length) = (None, None);
    for attribute in &allowed.0 {
        match attribute {
            WireguardAllowedIpAttr::IpAddr(ip) => address = Some(*ip),
            WireguardAllowedIpAttr::Cidr(cidr) => length = Some(*cidr),
            _ => {}
        }
    }
    IpNetwork::new(address?, length?).ok()
}
