//! Turns off a device's offload features, through ethtool's generic netlink family.

use std::io;

use netlink_packet_core::{NLA_F_NESTED, NLM_F_ACK, NLM_F_REQUEST};
use netlink_sys::Socket;
use nix::libc::NETLINK_GENERIC;

use super::error::NetlinkError;
use super::message::{NLMSG_ERROR, find_attribute, messages, number};
use super::namespace::{Namespace, visit};

/// The lengths of `struct nlmsghdr` and `struct genlmsghdr`.
const NETLINK_HEADER_LEN: usize = 16;
const GENERIC_HEADER_LEN: usize = 4;

/// An offload feature of a device.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Offload {
    /// The device accepts packets whose data is in several pages.
    ScatterGather,
    /// Generic receive offload (GRO).
    Receive,
}

impl Offload {
    /// The kernel's name of the feature.
    const fn name(self) -> &'static str {
        match self {
            Self::ScatterGather => "tx-scatter-gather",
            Self::Receive => "rx-gro",
        }
    }
}

/// `ethtool -K DEVICE FEATURE off`.
pub(crate) fn disable(
    namespace: &Namespace,
    device: &str,
    offload: Offload,
) -> Result<(), NetlinkError> {
    visit(namespace, || disable_here(device, offload))?.map_err(|error| {
        NetlinkError::io(format!("turn off `{}` on `{device}`", offload.name()), error)
    })
}

/// The numbers are from linux/ethtool_netlink.h.
fn disable_here(device: &str, offload: Offload) -> io::Result<()> {
    const SET_FEATURES: u8 = 12;
    const HEADER: u16 = 1;
    const DEVICE_NAME: u16 = 2;
    const WANTED: u16 = 3;
    const BITS: u16 = 3;
    const BIT: u16 = 1;
    const BIT_NAME: u16 = 2;
    let socket = Socket::new(NETLINK_GENERIC)?;
    socket.set_nonblocking(true)?;
    let family = ethtool_family(&socket)?;
    // A bit that is listed without a value is cleared. Other bits stay as they are.
    let wanted = nest(WANTED, &nest(BITS, &nest(BIT, &text(BIT_NAME, offload.name()))));
    let attributes = [nest(HEADER, &text(DEVICE_NAME, device)), wanted].concat();
    request(&socket, family, SET_FEATURES, &attributes).map(drop)
}

/// The numbers are from linux/genetlink.h.
fn ethtool_family(socket: &Socket) -> io::Result<u16> {
    const CONTROLLER: u16 = 0x10;
    const GET_FAMILY: u8 = 3;
    const ID: u16 = 1;
    const NAME: u16 = 2;
    let family = request(socket, CONTROLLER, GET_FAMILY, &text(NAME, "ethtool"))?;
    let id = find_attribute(&family, ID).and_then(<[u8]>::first_chunk);
    id.copied().map(u16::from_ne_bytes).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// Returns the attributes of the response. The kernel queues the response and the acknowledgement
/// before the send call returns, so the socket need not block.
fn request(socket: &Socket, family: u16, command: u8, attributes: &[u8]) -> io::Result<Vec<u8>> {
    const VERSION: u8 = 1;
    let length = NETLINK_HEADER_LEN + GENERIC_HEADER_LEN + attributes.len();
    let mut message = u32::try_from(length).map_err(io::Error::other)?.to_ne_bytes().to_vec();
    message.extend(family.to_ne_bytes());
    message.extend((NLM_F_REQUEST | NLM_F_ACK).to_ne_bytes());
    message.resize(NETLINK_HEADER_LEN, 0);
    message.extend([command, VERSION, 0, 0]);
    message.extend(attributes);
    socket.send(&message, 0)?;
    let mut response = Vec::new();
    loop {
        let (datagram, _) = socket.recv_from_full()?;
        for (kind, _, body) in messages(&datagram) {
            if kind != NLMSG_ERROR {
                response = body.get(GENERIC_HEADER_LEN..).unwrap_or_default().to_vec();
                continue;
            }
            return match number(body, 0).ok_or(io::ErrorKind::InvalidData)?.cast_signed() {
                0 => Ok(response),
                negated => Err(io::Error::from_raw_os_error(negated.wrapping_neg())),
            };
        }
    }
}

fn text(kind: u16, value: &str) -> Vec<u8> {
    attribute(kind, format!("{value}\0").as_bytes())
}

fn nest(kind: u16, attributes: &[u8]) -> Vec<u8> {
    attribute(kind | NLA_F_NESTED, attributes)
}

fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = u16::try_from(4 + value.len()).expect("names are short");
    let mut encoded = [&length.to_ne_bytes(), &kind.to_ne_bytes(), value].concat();
    encoded.resize(encoded.len().next_multiple_of(4), 0);
    encoded
}
