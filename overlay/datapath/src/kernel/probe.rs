//! The receiver of tunnel probes: a VXLAN device on the same UDP port as container traffic, alone
//! in its namespace.

use std::net::IpAddr;
use std::os::fd::{AsFd, AsRawFd};

use rtnetlink::LinkVxlan;

use super::connection::Connection;
use super::error::NetlinkError;
use super::namespace::{Namespace, make_anonymous};
use super::{link, sysctl};

/// The VNI of the packets that test whether tunnels between hosts work. The kernel accepts VNI 0,
/// and no network can use it: [`weft_api::Vni`] starts at 1, and Docker's VNIs at 4096.
pub const VNI: u32 = 0;

/// The device's name. It is created in the host's namespace, where no network's link has this name.
pub(crate) const LINK: &str = "weft-probe";

/// Creates the device, sets it up, and returns its namespace: `ip netns add X; ip link add
/// weft-probe netns X type vxlan id 0 dstport PORT local LOCAL nolearning; ip -n X link set
/// weft-probe up`.
///
/// The device has no remote destination, so it sends nothing without FDB entries.
///
/// # Errors
/// EADDRINUSE when another program has the port, EEXIST while another device has the VNI on it.
pub async fn make(host: &Namespace, port: u16, local: IpAddr) -> Result<Namespace, NetlinkError> {
    let namespace = make_anonymous()?;
    // Disable IPv6, so that probes are the only traffic in the namespace.
    let quiet = [("ipv6/conf/all/disable_ipv6", "1"), ("ipv6/conf/default/disable_ipv6", "1")];
    let quiet = quiet.map(|(key, value)| (key.to_owned(), value));
    if let Err(error) = sysctl::write_all(&namespace, &quiet) {
        tracing::debug!(%error, "cannot disable IPv6 in the probe namespace");
    }
    let device = LinkVxlan::new(LINK, VNI)
        .port(port)
        .learning(false)
        .setns_by_fd(namespace.as_fd().as_raw_fd());
    let device = match local {
        IpAddr::V4(local) => device.local(local),
        IpAddr::V6(local) => device.local6(local),
    };
    let doing = || format!("create VXLAN device `{LINK}` on UDP port {port}");
    link::create(&mut Connection::open(host).await?, doing, device.build()).await?;
    link::set_up(&mut Connection::open(&namespace).await?, LINK).await?;
    Ok(namespace)
}

/// Whether the device exists and is up.
///
/// # Errors
/// When the kernel query fails.
pub async fn exists(namespace: &Namespace) -> Result<bool, NetlinkError> {
    let found = link::find(&mut Connection::open(namespace).await?, LINK).await?;
    Ok(found.is_some_and(|link| link.up))
}
