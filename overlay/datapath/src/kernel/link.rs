//! Links of any kind.

use std::os::fd::{AsFd, AsRawFd};
use std::time::Duration;

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{
    InfoData, LinkAttribute, LinkExtMask, LinkFlags, LinkInfo, LinkMessage,
};
use netlink_packet_route::nsid::{NsIdAttribute, NsIdMessage};
use nix::errno::Errno;
use rtnetlink::{LinkMessageBuilder, LinkUnspec};
use weft_api::Mac;

use super::cache::Cache;
use super::connection::Connection;
use super::error::{NetlinkError, Tolerate};
use super::namespace::Namespace;

/// The interval for polling whether a link is gone or running.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The kernel processes carrier changes at least once a second.
const RUNNING_POLLS_MAX: usize = 1000;

/// Above this number, or for most of the links, a dump is cheaper than a request for each link.
const SINGLE_READS_MAX: usize = 32;

/// The attributes of a link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Link {
    /// Index in its namespace.
    pub index: u32,
    /// Name in its namespace.
    pub name: String,
    /// Kind, for example `bridge`; empty for a physical device.
    pub kind: String,
    /// The link's MAC address; `None` if the link has no 6-byte hardware address.
    pub mac: Option<Mac>,
    /// In bytes.
    pub mtu: u32,
    /// Administratively up.
    pub up: bool,
    /// The link has a carrier. For a veth, both ends are up.
    pub carrier: bool,
    /// The index of the bridge that the link is attached to, if any.
    pub master: Option<u32>,
    /// Index of the lower link, or of a veth's peer, which may be in another namespace.
    pub peer: Option<u32>,
    /// The id of the peer's namespace; `None` if both ends are in the same one.
    pub peer_namespace: Option<i32>,
    /// Group (`ip link set group`); 0 by default.
    pub group: u32,
    /// The link uses ARP or neighbour discovery, unlike a tunnel.
    pub(crate) resolves: bool,
    /// The kernel has processed the link's carrier, so a bridge forwards frames on the link.
    is_running: bool,
    pub(crate) data: Option<InfoData>,
}

/// A step between the creation of a link and setting it up, which leaves the link down if it fails.
pub(crate) trait PrepareLink {
    async fn prepare(self, connection: &mut Connection, name: &str) -> Result<(), NetlinkError>;
}

impl PrepareLink for () {
    async fn prepare(self, _: &mut Connection, _: &str) -> Result<(), NetlinkError> {
        Ok(())
    }
}

impl Link {
    /// Decodes a kernel message. It has only the attributes that `codec.rs` lists.
    fn decode(message: LinkMessage) -> Self {
        let flags = message.header.flags;
        let mut link = Self {
            index: message.header.index,
            name: String::new(),
            kind: String::new(),
            mac: None,
            mtu: 0,
            up: flags.contains(LinkFlags::Up),
            carrier: flags.contains(LinkFlags::LowerUp),
            master: None,
            peer: None,
            peer_namespace: None,
            group: 0,
            resolves: !flags.contains(LinkFlags::NoArp),
            is_running: flags.contains(LinkFlags::Running),
            data: None,
        };
        for attribute in message.attributes {
            match attribute {
                LinkAttribute::IfName(name) => link.name = name,
                LinkAttribute::Address(octets) => {
                    link.mac = <[u8; 6]>::try_from(octets).ok().map(Mac::from_bytes);
                }
                LinkAttribute::Mtu(mtu) => link.mtu = mtu,
                LinkAttribute::Controller(index) if index != 0 => link.master = Some(index),
                LinkAttribute::Link(index) => link.peer = Some(index),
                LinkAttribute::LinkNetNsId(number) => link.peer_namespace = Some(number),
                LinkAttribute::Group(group) => link.group = group,
                LinkAttribute::LinkInfo(infos) => link.decode_info(infos),
                _ => {}
            }
        }
        link
    }

    fn decode_info(&mut self, infos: Vec<LinkInfo>) {
        for info in infos {
            match info {
                LinkInfo::Kind(kind) => self.kind = kind.to_string(),
                LinkInfo::Data(data) => self.data = Some(data),
                _ => {}
            }
        }
    }

    /// Checks the kind.
    pub(crate) fn expect_kind(&self, wanted: &'static str) -> Result<(), NetlinkError> {
        if self.kind == wanted {
            return Ok(());
        }
        let found = if self.kind.is_empty() { "device" } else { &self.kind };
        Err(NetlinkError::WrongKind { name: self.name.clone(), found: found.to_owned(), wanted })
    }
}

/// Finds a link: `ip link show NAME`.
///
/// # Errors
/// When the query fails for a reason other than a missing link.
pub async fn find(connection: &mut Connection, name: &str) -> Result<Option<Link>, NetlinkError> {
    let message = LinkMessageBuilder::<LinkUnspec>::new().name(name).build();
    look_up(connection, || format!("look up link `{name}`"), message).await
}

async fn look_up(
    connection: &mut Connection,
    doing: impl FnOnce() -> String,
    message: LinkMessage,
) -> Result<Option<Link>, NetlinkError> {
    match connection.request(doing, (RouteNetlinkMessage::GetLink(message), 0)).await {
        Ok(found) => Ok(found.into_iter().find_map(decode)),
        Err(error) if error.is(Errno::ENODEV) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Finds a link that must exist.
///
/// # Errors
/// [`NetlinkError::NoLink`] when it does not.
pub async fn get(connection: &mut Connection, name: &str) -> Result<Link, NetlinkError> {
    find(connection, name).await?.ok_or_else(|| NetlinkError::NoLink(name.to_owned()))
}

/// Waits until a link that has just gained its carrier passes frames. A kernel worker activates
/// the link, and may be late on a busy host.
pub(crate) async fn wait_until_running(
    connection: &mut Connection,
    name: &str,
) -> Result<(), NetlinkError> {
    for _ in 0..RUNNING_POLLS_MAX {
        let link = get(connection, name).await?;
        if link.is_running || !link.carrier {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Reads all links of the namespace: `ip link show`.
///
/// # Errors
/// When the kernel refuses.
pub async fn list(connection: &mut Connection) -> Result<Vec<Link>, NetlinkError> {
    if let Some(cache) = &mut connection.cache {
        // Earlier notifications must not invalidate the new list.
        cache.current();
    }
    let mut message = LinkMessage::default();
    message.attributes.push(LinkAttribute::ExtMask(LinkExtMask::SkipStats));
    let request = RouteNetlinkMessage::GetLink(message);
    let found = connection.dump(|| "list links".to_owned(), request).await?;
    let links: Vec<Link> = found.into_iter().filter_map(decode).collect();
    if let Some(cache) = &mut connection.cache {
        let entries = cache.entries_mut();
        entries.links = Some(links.iter().map(|link| (link.index, link.clone())).collect());
        entries.changed_links.clear();
    }
    Ok(links)
}

/// Like [`list`], but reads only the links for which the kernel has reported a change. The names,
/// indexes and kinds are current. Other attributes can change without a notification.
pub(crate) async fn list_cached(connection: &mut Connection) -> Result<Vec<Link>, NetlinkError> {
    refresh(connection, |_| true).await
}

/// Like [`list_cached`], but also reads all links other than working bridge ports. The kernel
/// reports each change of such a port's state, bridge and MTU, but not a move of its veth peer.
pub(crate) async fn list_with_cached_ports(
    connection: &mut Connection,
) -> Result<Vec<Link>, NetlinkError> {
    refresh(connection, |link| link.kind == "veth" && link.master.is_some() && link.carrier).await
}

/// Updates and returns the cached links. An unchanged link is read again unless it `is_reusable`.
async fn refresh(
    connection: &mut Connection,
    is_reusable: impl Fn(&Link) -> bool,
) -> Result<Vec<Link>, NetlinkError> {
    // The links are taken out, so that a failure or a cancellation leaves no outdated ones behind.
    let Some((mut links, mut outdated)) = connection.cache.as_mut().and_then(Cache::take_links)
    else {
        return list(connection).await;
    };
    outdated.extend(links.values().filter(|link| !is_reusable(link)).map(|link| link.index));
    if outdated.len() > SINGLE_READS_MAX.min(links.len() * 3 / 4) {
        return list(connection).await;
    }
    for index in outdated {
        match find_by_index(connection, index).await? {
            Some(link) => links.insert(index, link),
            None => links.remove(&index),
        };
    }
    let all = links.values().cloned().collect();
    if let Some(cache) = &mut connection.cache {
        cache.entries_mut().links = Some(links);
    }
    Ok(all)
}

pub(crate) async fn find_by_index(
    connection: &mut Connection,
    index: u32,
) -> Result<Option<Link>, NetlinkError> {
    let message = LinkMessageBuilder::<LinkUnspec>::new().ifindex(index).build();
    look_up(connection, || format!("look up link {index}"), message).await
}

fn decode(message: RouteNetlinkMessage) -> Option<Link> {
    if let RouteNetlinkMessage::NewLink(link) = message { Some(Link::decode(link)) } else { None }
}

/// Removes a link if it exists: `ip link delete NAME`.
///
/// # Errors
/// When the kernel refuses, for example for a physical device.
pub async fn remove(connection: &mut Connection, name: &str) -> Result<(), NetlinkError> {
    let message = LinkMessageBuilder::<LinkUnspec>::new().name(name).build();
    let request = (RouteNetlinkMessage::DelLink(message), 0);
    let removed = connection.change(|| format!("remove link `{name}`"), request).await;
    removed.tolerate(&[Errno::ENODEV])
}

/// Removes all links of a group: `ip link delete group GROUP`. The kernel waits only once for the
/// links' last readers.
pub(crate) async fn remove_group(
    connection: &mut Connection,
    group: u32,
) -> Result<(), NetlinkError> {
    let mut message = LinkMessage::default();
    message.attributes.push(LinkAttribute::Group(group));
    let request = (RouteNetlinkMessage::DelLink(message), 0);
    let removed = connection.change(|| format!("remove the links of group {group}"), request).await;
    removed.tolerate(&[Errno::ENODEV])
}

/// Like [`remove`], but returns as soon as the link disappears. That is tens of milliseconds before
/// the kernel responds, because the kernel first waits for the link's last readers to finish.
///
/// # Errors
/// When the kernel refuses.
pub async fn remove_soon(
    connection: &mut Connection,
    namespace: &Namespace,
    name: &str,
) -> Result<(), NetlinkError> {
    let Some(found) = find(connection, name).await? else { return Ok(()) };
    // Delete by index, because another link may soon reuse the name.
    let mut message = LinkMessage::default();
    message.header.index = found.index;
    let request = (RouteNetlinkMessage::DelLink(message), 0);
    let mut remover = Connection::open(namespace).await?;
    let (runtime, own) = (tokio::runtime::Handle::current(), name.to_owned());
    // Use a blocking thread, because the netlink send call does not return until the kernel has
    // finished deleting the link.
    let mut removal = tokio::task::spawn_blocking(move || {
        let removed = runtime.block_on(remover.change(|| format!("remove link `{own}`"), request));
        removed.tolerate(&[Errno::ENODEV])
    });
    loop {
        tokio::select! {
            removed = &mut removal => {
                let broken = |e| NetlinkError::io("remove a link", std::io::Error::other(e));
                return removed.map_err(broken)?;
            }
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
        if find(connection, name).await?.is_none_or(|there| there.index != found.index) {
            return Ok(());
        }
    }
}

/// Sets a link up: `ip link set NAME up`.
///
/// # Errors
/// [`NetlinkError::Refused`] when the link does not exist.
pub async fn set_up(connection: &mut Connection, name: &str) -> Result<(), NetlinkError> {
    set(connection, name, LinkMessageBuilder::<LinkUnspec>::new().name(name).up()).await
}

/// Sets a link down: `ip link set NAME down`.
///
/// # Errors
/// [`NetlinkError::Refused`] when the link does not exist.
pub async fn set_down(connection: &mut Connection, name: &str) -> Result<(), NetlinkError> {
    set(connection, name, LinkMessageBuilder::<LinkUnspec>::new().name(name).down()).await
}

/// Sets the MTU: `ip link set NAME mtu BYTES`.
///
/// # Errors
/// When the link does not exist or does not support this MTU.
pub async fn set_mtu(
    connection: &mut Connection,
    name: &str,
    mtu: u32,
) -> Result<(), NetlinkError> {
    set(connection, name, LinkMessageBuilder::<LinkUnspec>::new().name(name).mtu(mtu)).await
}

/// Reads a veth's peer, in any namespace.
pub(crate) async fn peer_of(
    connection: &mut Connection,
    near: &Link,
) -> Result<Link, NetlinkError> {
    let missing = || NetlinkError::NoLink(format!("peer of {}", near.name));
    let mut message = LinkMessage::default();
    message.header.index = near.peer.ok_or_else(missing)?;
    message.attributes.extend(near.peer_namespace.map(LinkAttribute::IfNetNsId));
    let doing = || format!("look up the veth peer of `{}`", near.name);
    let found = connection.request(doing, (RouteNetlinkMessage::GetLink(message), 0)).await?;
    let found = found.into_iter().find_map(decode);
    found.filter(|far| far.peer == Some(near.index)).ok_or_else(missing)
}

/// Makes a link a port of a bridge: `ip link set NAME master BRIDGE`.
///
/// # Errors
/// When either is absent.
pub async fn set_master(
    connection: &mut Connection,
    name: &str,
    bridge: &str,
) -> Result<(), NetlinkError> {
    let index = get(connection, bridge).await?.index;
    set(connection, name, LinkMessageBuilder::<LinkUnspec>::new().name(name).controller(index))
        .await
}

/// Changes several attributes of a link in one request.
pub(crate) async fn set<T>(
    connection: &mut Connection,
    name: &str,
    change: LinkMessageBuilder<T>,
) -> Result<(), NetlinkError> {
    let request = (RouteNetlinkMessage::SetLink(change.build()), 0);
    connection.change(|| format!("change link `{name}`"), request).await
}

/// Creates a link. Fails with EEXIST if the name is taken.
pub(crate) async fn create(
    connection: &mut Connection,
    doing: impl FnOnce() -> String,
    message: LinkMessage,
) -> Result<(), NetlinkError> {
    let request = (RouteNetlinkMessage::NewLink(message), NLM_F_CREATE | NLM_F_EXCL);
    connection.change(doing, request).await
}

/// Changes kind-specific attributes: `ip link set NAME type KIND ...`.
pub(crate) async fn change_kind(
    connection: &mut Connection,
    name: &str,
    message: LinkMessage,
) -> Result<(), NetlinkError> {
    let request = (RouteNetlinkMessage::NewLink(message), 0);
    connection.change(|| format!("change link `{name}`"), request).await
}

/// Returns the id (nsid) by which the connection's namespace refers to `namespace`:
/// `ip netns list-id`.
pub(crate) async fn number_of(
    connection: &mut Connection,
    namespace: &Namespace,
) -> Result<Option<i32>, NetlinkError> {
    let mut message = NsIdMessage::default();
    let fd = namespace.as_fd().as_raw_fd();
    message.attributes.push(NsIdAttribute::Fd(fd.cast_unsigned()));
    let request = (RouteNetlinkMessage::GetNsId(message), 0);
    let found = connection.request(|| "look up a namespace id".to_owned(), request).await?;
    Ok(found.iter().find_map(|answer| match answer {
        RouteNetlinkMessage::NewNsId(message) => {
            message.attributes.iter().find_map(|attribute| match attribute {
                NsIdAttribute::Id(number) => Some(*number),
                _ => None,
            })
        }
        _ => None,
    }))
}
