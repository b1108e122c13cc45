//! Decodes netlink messages without the link attributes that Weft never reads.
//!
//! Most of a link's message consists of its IPv4, IPv6 and bridge port settings. Decoding them
//! would dominate both the CPU time and the memory that a list of links takes.

use std::any::TypeId;
use std::fmt::Debug;
use std::marker::PhantomData;

use netlink_packet_core::{
    DecodeError, DoneMessage, EncodeError, ErrorMessage, NetlinkBuffer, NetlinkDeserializable,
    NetlinkHeader, NetlinkMessage, NetlinkMessagePayload, NetlinkPayload,
};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_proto::{Decoded, NetlinkCodec, NetlinkMessageCodec};
use nix::libc;

use super::message::{NLMSG_DONE, NLMSG_ERROR, each_attribute, number};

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
    fn decode<T>(received: &[u8]) -> Result<Option<(Decoded<T>, usize)>, DecodeError>
    where
        T: NetlinkDeserializable + Debug,
    {
        let is_routing = TypeId::of::<P>() == TypeId::of::<RouteNetlinkMessage>();
        if is_routing && let Some(length) = link_length(received) {
            let decoded = NetlinkCodec::decode(&shorten(&received[..length]))?;
            let consumed = length.next_multiple_of(4).min(received.len());
            return Ok(decoded.map(|(message, _)| (message, consumed)));
        }
        let mut decoded = NetlinkCodec::decode(received)?;
        if let Some((message @ Decoded::Malformed { .. }, _)) = &mut decoded
            && let Some(outcome) = bare_outcome(*message.header(), received)
        {
            *message = Decoded::Message(outcome);
        }
        Ok(decoded)
    }

    fn encode<T>(message: &NetlinkMessage<T>, buffer: &mut Vec<u8>) -> Result<(), EncodeError>
    where
        T: NetlinkMessagePayload + Debug,
    {
        NetlinkCodec::encode(message, buffer)
    }
}

/// Decodes only the error number of a request's outcome. The library rejects the whole message if
/// the kernel's text is not UTF-8, and a skipped refusal would pass for a success.
fn bare_outcome<T>(header: NetlinkHeader, received: &[u8]) -> Option<NetlinkMessage<T>> {
    let code = number(received, NetlinkHeader::LEN)?.cast_signed();
    let payload = match header.message_type {
        NLMSG_ERROR => NetlinkPayload::Error(ErrorMessage::new(code, Vec::new(), Vec::new())),
        NLMSG_DONE => NetlinkPayload::Done(DoneMessage::new(code)),
        _ => return None,
    };
    Some(NetlinkMessage::new(header, payload))
}

/// Returns the length of the first message, if it describes a link.
fn link_length(received: &[u8]) -> Option<usize> {
    let header = NetlinkBuffer::new(received).ok()?;
    let length = header.length() as usize;
    (header.message_type() == libc::RTM_NEWLINK && length >= HEADERS_LEN).then_some(length)
}

fn shorten(message: &[u8]) -> Vec<u8> {
    let (headers, attributes) = message.split_at(HEADERS_LEN);
    let mut short = Vec::with_capacity(message.len());
    short.extend(headers);
    for (kind, value) in each_attribute(attributes) {
        if USED.contains(&kind) {
            put(&mut short, kind, value);
        } else if kind == libc::IFLA_LINKINFO {
            let mut info = Vec::new();
            for (kind, value) in each_attribute(value).filter(|(it, _)| USED_INFO.contains(it)) {
                put(&mut info, kind, value);
            }
            put(&mut short, kind, &info);
        }
    }
    let length = short.len() as u32;
    short[..4].copy_from_slice(&length.to_ne_bytes());
    short
}

/// Appends an attribute. Its value comes from a received attribute, so the length fits.
fn put(buffer: &mut Vec<u8>, kind: u16, value: &[u8]) {
    buffer.extend((4 + value.len() as u16).to_ne_bytes());
    buffer.extend(kind.to_ne_bytes());
    buffer.extend(value);
    buffer.resize(buffer.len().next_multiple_of(4), 0);
}

#[cfg(test)]
mod tests {
    use netlink_packet_core::{DefaultNla, ExtendedAckAttribute, NLM_F_CAPPED};
    use netlink_packet_route::link::{
        InfoBridge, InfoData, InfoKind, InfoPortKind, LinkAttribute, LinkInfo, LinkMessage,
    };

    use super::*;
    use crate::kernel::error::Refusal;

    fn link(attributes: Vec<LinkAttribute>) -> RouteNetlinkMessage {
        let mut link = LinkMessage::default();
        (link.header.index, link.attributes) = (7, attributes);
        RouteNetlinkMessage::NewLink(link)
    }

    /// Encodes the messages as one datagram, and decodes it with the codec for protocol `P`.
    fn round_trip<P: 'static>(messages: &[RouteNetlinkMessage]) -> Vec<RouteNetlinkMessage> {
        let mut datagram = Vec::new();
        for message in messages {
            NetlinkCodec::encode(&NetlinkMessage::from(message.clone()), &mut datagram).unwrap();
        }
        let mut rest = datagram.as_slice();
        let decoded = std::iter::from_fn(|| match Codec::<P>::decode(rest).unwrap()? {
            (
                Decoded::Message(NetlinkMessage {
                    payload: NetlinkPayload::InnerMessage(inner),
                    ..
                }),
                length,
            ) => {
                rest = &rest[length..];
                Some(inner)
            }
            other => panic!("{other:?}"),
        });
        decoded.collect()
    }

    /// Decodes an `EINVAL` response whose text, `NLMSGERR_ATTR_MSG`, follows another attribute.
    fn refusal_with(text: &[u8]) -> Option<Refusal> {
        let text = ExtendedAckAttribute::Other(DefaultNla::new(1, text.to_vec()));
        let mut request = 16_u32.to_ne_bytes().to_vec();
        request.resize(NetlinkHeader::LEN, 0);
        let attributes = vec![ExtendedAckAttribute::Offset(9), text];
        let error = NetlinkPayload::Error(ErrorMessage::new(-libc::EINVAL, request, attributes));
        let message = NetlinkMessage::new(NetlinkHeader::new(NLM_F_CAPPED, 1, 0), error);
        let mut datagram = Vec::new();
        NetlinkCodec::encode::<RouteNetlinkMessage>(&message, &mut datagram).unwrap();
        match Codec::<()>::decode::<RouteNetlinkMessage>(&datagram).unwrap()?.0 {
            Decoded::Message(answer) => Refusal::decode(&answer),
            _ => None,
        }
    }

    #[test]
    fn kernel_message_is_found_after_other_attributes() {
        let message = Some("not!".to_owned());
        assert_eq!(refusal_with(b"not!\0"), Some(Refusal { errno: libc::EINVAL, message }));
    }

    #[test]
    fn refusal_with_a_malformed_message_keeps_its_number() {
        assert_eq!(refusal_with(b"\xff\0"), Some(Refusal { errno: libc::EINVAL, message: None }));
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
