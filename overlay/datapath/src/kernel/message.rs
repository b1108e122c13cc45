//! Subscribes to netlink notifications, and reads the fields of undecoded messages.

use std::io;

use netlink_packet_core::{NLA_F_NESTED, NetlinkHeader};
use netlink_proto::sys::{AsyncSocket, SocketAddr, TokioSocket};
use nix::libc;
use nix::sys::socket::{setsockopt, sockopt};

use super::error::NetlinkError;
use super::namespace::{Namespace, visit};

/// The type of an acknowledgement or a refusal.
pub(crate) const NLMSG_ERROR: u16 = libc::NLMSG_ERROR as u16;
/// The type of a dump's last message.
pub(crate) const NLMSG_DONE: u16 = libc::NLMSG_DONE as u16;
/// The maximum number of messages per read, so that a flood cannot delay the caller forever.
pub(crate) const DRAIN_MAX: usize = 1024;
/// NFNLGRP_NFTABLES, as a bit.
pub(crate) const NFTABLES_GROUP: u32 = 1 << 6;
/// The size of the socket's receive buffer in bytes. An overflow only causes one extra full check
/// of the kernel state.
const RECEIVE_BUFFER: usize = 1 << 20;

/// Opens a socket that receives these multicast groups in a namespace. Needs a tokio runtime.
pub(crate) fn subscribe(
    namespace: &Namespace,
    protocol: i32,
    groups: u32,
) -> Result<TokioSocket, NetlinkError> {
    let runtime = tokio::runtime::Handle::current();
    let opened = visit(namespace, || -> io::Result<TokioSocket> {
        let _runtime = runtime.enter();
        let socket = TokioSocket::new(protocol)?;
        socket.socket_ref().bind(&SocketAddr::new(0, groups))?;
        // Ignore a failure. The default buffer size also works, but overflows more often.
        let _ = setsockopt(socket.socket_ref(), sockopt::RcvBufForce, &RECEIVE_BUFFER);
        Ok(socket)
    });
    opened?.map_err(|error| NetlinkError::io("subscribe to kernel notifications", error))
}

/// Splits a datagram into the type, the requester's port ID and the body of each message.
pub(crate) fn messages(mut datagram: &[u8]) -> impl Iterator<Item = (u16, u32, &[u8])> {
    std::iter::from_fn(move || {
        let length = number(datagram, 0)? as usize;
        let body = datagram.get(NetlinkHeader::LEN..length)?;
        let message = (u16::from_ne_bytes([datagram[4], datagram[5]]), number(datagram, 12)?, body);
        datagram = datagram.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(message)
    })
}

pub(crate) fn number(bytes: &[u8], offset: usize) -> Option<u32> {
    bytes.get(offset..)?.first_chunk().copied().map(u32::from_ne_bytes)
}

/// Finds an attribute by type.
pub(crate) fn find_attribute(attributes: &[u8], wanted: u16) -> Option<&[u8]> {
    each_attribute(attributes).find(|(kind, _)| *kind == wanted).map(|(_, value)| value)
}

/// Iterates over attributes as (type, value), up to the first malformed one.
pub(crate) fn each_attribute(mut attributes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let [l0, l1, k0, k1, ..] = *attributes else { return None };
        let length = usize::from(u16::from_ne_bytes([l0, l1]));
        let value = attributes.get(4..length)?;
        attributes = attributes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((u16::from_ne_bytes([k0, k1]) & !NLA_F_NESTED, value))
    })
}
