//! Decodes netlink messages without the link attributes that Weft never reads.
//!
//! Most of a link's message consists of its IPv4, IPv6 and bridge port settings. Decoding them
//! would dominate both the CPU time and the memory that a list of links takes.

use std::any::TypeId;
use std::fmt::Debug;
use std::io;
use std::marker::PhantomData;

use bytes::{BufMut, BytesMut};
use netlink_packet_core::{
    NetlinkBuffer, NetlinkDeserializable, NetlinkMessage, NetlinkSerializable, NlasIterator,
};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_proto::{NetlinkCodec, NetlinkMessageCodec};
use nix::libc;

/// The length of `struct nlmsghdr` and `struct ifinfomsg` together.
const HEADERS_LEN: usize = 32;
/// The link attributes that `link.rs` and `traffic.rs` read, apart from `IFLA_LINKINFO`.
const USED: [u16; 8] = [
    libc::IFLA_ADDRESS,
    libc::IFLA_IFNAME,
    libc::IFLA_MTU,
    libc::IFLA_LINK,
    libc::IFLA_MASTER,
    libc::IFLA_STATS64,
    libc::IFLA_GROUP,
    libc::IFLA_LINK_NETNSID,
];
/// The attributes within `IFLA_LINKINFO` that `link.rs` reads.
const USED_INFO: [u16; 2] = [libc::IFLA_INFO_KIND, libc::IFLA_INFO_DATA];

/// The codec of a socket for messages of type `P`. Only routing messages are shortened, because
/// other protocols use the number of `RTM_NEWLINK` for other messages.
pub(crate) struct Codec<P>(PhantomData<fn() -> P>);

impl<P: 'static> NetlinkMessageCodec for Codec<P> {
    fn decode<T>(received: &mut BytesMut) -> io::Result<Option<NetlinkMessage<T>>>
    where
        T: NetlinkDeserializable + Debug,
    {
        let is_routing = TypeId::of::<P>() == TypeId::of::<RouteNetlinkMessage>();
        while is_routing && let Some(length) = link_length(received) {
            let mut message = shorten(&received.split_to(length));
            // The library logs and skips a message that it cannot decode.
            if let Some(decoded) = NetlinkCodec::decode(&mut message)? {
                return Ok(Some(decoded));
            }
        }
        NetlinkCodec::decode(received)
    }

    fn encode<T>(message: NetlinkMessage<T>, buffer: &mut BytesMut) -> io::Result<()>
    where
        T: NetlinkSerializable + Debug,
    {
        NetlinkCodec::encode(message, buffer)
    }
}

/// Returns the length of the first message, if it describes a link.
fn link_length(received: &[u8]) -> Option<usize> {
    let header = NetlinkBuffer::new_checked(received).ok()?;
    let length = header.length() as usize;
    (header.message_type() == libc::RTM_NEWLINK && length >= HEADERS_LEN).then_some(length)
}

fn shorten(message: &[u8]) -> BytesMut {
    let (headers, attributes) = message.split_at(HEADERS_LEN);
    let mut short = BytesMut::with_capacity(message.len());
    short.put_slice(headers);
    for attribute in NlasIterator::new(attributes).map_while(Result::ok) {
        if USED.contains(&attribute.kind()) {
            put(&mut short, attribute.kind(), attribute.value());
        } else if attribute.kind() == libc::IFLA_LINKINFO {
            let mut info = BytesMut::new();
            let parts = NlasIterator::new(attribute.value()).map_while(Result::ok);
            for part in parts.filter(|part| USED_INFO.contains(&part.kind())) {
                put(&mut info, part.kind(), part.value());
            }
            put(&mut short, libc::IFLA_LINKINFO, &info);
        }
    }
    let length = short.len() as u32;
    NetlinkBuffer::new(&mut short[..]).set_length(length);
    short
}

/// Appends an attribute. Its value comes from a received attribute, so the length fits.
fn put(buffer: &mut BytesMut, kind: u16, value: &[u8]) {
    buffer.put_u16_ne(4 + value.len() as u16);
    buffer.put_u16_ne(kind);
    buffer.put_slice(value);
    buffer.resize(buffer.len().next_multiple_of(4), 0);
}

#[cfg(test)]
mod tests {
    use netlink_packet_core::NetlinkPayload;
    use netlink_packet_route::link::{
        InfoBridge, InfoData, InfoKind, InfoPortKind, LinkAttribute, LinkInfo, LinkMessage,
    };

    use super::*;

    fn link(attributes: Vec<LinkAttribute>) -> RouteNetlinkMessage {
        let mut link = LinkMessage::default();
        (link.header.index, link.attributes) = (7, attributes);
        RouteNetlinkMessage::NewLink(link)
    }

    /// Encodes the messages as one datagram, and decodes it with the codec for protocol `P`.
    fn round_trip<P: 'static>(messages: &[RouteNetlinkMessage]) -> Vec<RouteNetlinkMessage> {
        let mut datagram = BytesMut::new();
        for message in messages {
            let mut message = NetlinkMessage::from(message.clone());
            message.finalize();
            NetlinkCodec::encode(message, &mut datagram).unwrap();
        }
        let decoded = std::iter::from_fn(|| match Codec::<P>::decode(&mut datagram).unwrap()? {
            NetlinkMessage { payload: NetlinkPayload::InnerMessage(inner), .. } => Some(inner),
            other => panic!("{other:?}"),
        });
        decoded.collect()
    }

    #[test]
    fn only_unused_link_attributes_are_dropped() {
        let name = LinkAttribute::IfName("br".to_owned());
        let mut info = vec![
            LinkInfo::Kind(InfoKind::Bridge),
            LinkInfo::Data(InfoData::Bridge(vec![InfoBridge::MulticastSnooping(true)])),
        ];
        let short = link(vec![name.clone(), LinkAttribute::LinkInfo(info.clone())]);
        info.push(LinkInfo::PortKind(InfoPortKind::Bond));
        let full = link(vec![name, LinkAttribute::TxQueueLen(9), LinkAttribute::LinkInfo(info)]);
        let other = RouteNetlinkMessage::NewAddress(Default::default());
        let sent = [full.clone(), other.clone(), full];
        assert_eq!(round_trip::<RouteNetlinkMessage>(&sent), [short.clone(), other, short]);
        assert_eq!(round_trip::<()>(&sent), sent, "other protocols are left alone");
    }
}
