//! Veth pairs.

use std::os::fd::AsRawFd;

use netlink_packet_route::link::{InfoData, InfoVeth};
use rtnetlink::{LinkMessageBuilder, LinkUnspec, LinkVeth};
use weft_api::Mac;

use super::connection::Connection;
use super::error::NetlinkError;
use super::link;
use super::namespace::Namespace;

/// One end of a pair to create.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct End {
    /// The interface's name in the namespace where it is placed.
    pub name: String,
    /// The interface's MAC; `None` leaves the choice to the kernel.
    pub mac: Option<Mac>,
    /// The link group (`ip link set group`), which identifies Weft's links; 0 is the default.
    pub group: u32,
}

impl End {
    /// An end with only a name set.
    pub fn named(name: impl Into<String>) -> Self {
        Self { name: name.into(), mac: None, group: 0 }
    }

    fn builder<T>(&self, base: LinkMessageBuilder<T>, mtu: u32) -> LinkMessageBuilder<T> {
        let mut builder = base.mtu(mtu);
        if let Some(mac) = self.mac {
            builder = builder.address(mac.octets().to_vec());
        }
        if self.group != 0 {
            builder = builder.link_group(self.group);
        }
        builder
    }
}

/// Creates a pair with both ends down, and `far` directly in its namespace under its final name:
/// `ip link add NEAR mtu BYTES type veth peer name FAR netns NAMESPACE mtu BYTES`.
///
/// # Errors
/// EEXIST when either name is taken. Nothing is created then.
pub async fn create(
    connection: &mut Connection,
    near: &End,
    far: &End,
    far_namespace: &Namespace,
    mtu: u32,
) -> Result<(), NetlinkError> {
    let peer = far.builder(LinkUnspec::new_with_name(&far.name), mtu);
    let peer = peer.setns_by_fd(std::os::fd::AsFd::as_fd(far_namespace).as_raw_fd());
    let pair = near.builder(LinkVeth::new(&near.name, &far.name), mtu);
    let message = pair.set_info_data(InfoData::Veth(vec![InfoVeth::Peer(peer.build())])).build();
    let doing = || format!("create veth pair `{}` and `{}`", near.name, far.name);
    link::create(connection, doing, message).await
}
