//! Creates and removes WireGuard devices. The kernel's are preferred to those of `wireguard-go`.

use std::os::fd::{AsFd, AsRawFd};
use std::path::Path;

use nix::errno::Errno;
use rtnetlink::LinkWireguard;

use super::Place;
use super::config::{Configurator, Configured};
use super::process::Process;
use crate::kernel::connection::Connection;
use crate::kernel::error::NetlinkError;
use crate::kernel::link::{self, Link};
use crate::kernel::namespace::Namespace;

/// Exists while the kernel has WireGuard, built in or as a loaded module.
const MODULE: &str = "/sys/module/wireguard";

/// The program that encrypts a device's packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Implementation {
    /// The kernel.
    Kernel,
    /// `wireguard-go`, behind a TUN device.
    Userspace,
}

impl Implementation {
    pub(super) fn of(device: &Link) -> Self {
        if device.kind == "tun" { Self::Userspace } else { Self::Kernel }
    }
}

/// Finds the link of the device `name`. A link of `wireguard-go` has a longer name.
pub(super) async fn find(place: &mut Place, name: &str) -> Result<Option<Link>, NetlinkError> {
    match link::find(&mut place.connection, name).await? {
        None => link::find(&mut place.connection, Process::of(&place.namespace, name).name()).await,
        found => Ok(found),
    }
}

/// Creates the device `name` in the WireGuard namespace unless a usable one exists, and sets its
/// MTU. The device's UDP socket is in `outer`. Returns its link, and whether the device is new.
pub(super) async fn ensure(
    outer: &Namespace,
    place: &mut Place,
    name: &str,
    mtu: u32,
) -> Result<(Link, bool), NetlinkError> {
    if let Some(mut device) = find(place, name).await? {
        if Implementation::of(&device) == Implementation::Kernel {
            link::set_mtu(&mut place.connection, name, mtu).await?;
            device.mtu = mtu;
            return Ok((device, false));
        }
        // `wireguard-go` learns the MTU only at its start.
        if device.mtu == mtu && read(&place.namespace, &device).await?.is_some() {
            return Ok((device, false));
        }
    }
    remove(place, name).await?;
    match create_in_kernel(outer, &place.namespace, name).await {
        Ok(()) => link::set_mtu(&mut place.connection, name, mtu).await?,
        Err(NetlinkError::NoWireguard) => {
            Process::of(&place.namespace, name).start(outer, &place.namespace, mtu).await?;
            tracing::info!(device = name, "this kernel has no WireGuard; started `wireguard-go`");
        }
        Err(error) => return Err(error),
    }
    let device = find(place, name).await?;
    Ok((device.ok_or_else(|| NetlinkError::NoLink(name.to_owned()))?, true))
}

/// `ip link add NAME netns INNER type wireguard`, in `outer`.
pub(super) async fn create_in_kernel(
    outer: &Namespace,
    inner: &Namespace,
    name: &str,
) -> Result<(), NetlinkError> {
    let device = LinkWireguard::new(name).setns_by_fd(inner.as_fd().as_raw_fd());
    let doing = || format!("create WireGuard device `{name}`");
    match link::create(&mut Connection::open(outer).await?, doing, device.build()).await {
        Err(error) if error.is(Errno::EOPNOTSUPP) => Err(NetlinkError::NoWireguard),
        made => made,
    }
}

/// Reads a device's configuration. Returns `None` if the device must be replaced, because its
/// process does not respond or the kernel has gained WireGuard.
pub(super) async fn read(
    namespace: &Namespace,
    device: &Link,
) -> Result<Option<Configured>, NetlinkError> {
    let is_userspace = Implementation::of(device) == Implementation::Userspace;
    if is_userspace && Path::new(MODULE).exists() {
        return Ok(None);
    }
    match async { Configurator::open(namespace, device).await?.read().await }.await {
        Err(error) if is_userspace && !lacks_resources(&error) => {
            tracing::warn!(%error, "`wireguard-go` does not respond");
            Ok(None)
        }
        read => read.map(Some),
    }
}

/// Whether the error is this process's own, and so says nothing about `wireguard-go`.
fn lacks_resources(error: &NetlinkError) -> bool {
    [Errno::EMFILE, Errno::ENFILE, Errno::ENOMEM, Errno::ENOBUFS].iter().any(|it| error.is(*it))
}

/// Removes a device and its process, if they exist. The UDP port is free afterwards.
pub(super) async fn remove(place: &mut Place, name: &str) -> Result<(), NetlinkError> {
    let stopped = Process::of(&place.namespace, name).stop().await;
    if let Some(device) = find(place, name).await? {
        link::remove(&mut place.connection, &device.name).await?;
    }
    stopped
}
