//! Enables IP forwarding for the networks' egress, and for nothing else (ADR 68).
//!
//! Docker sets the policy of `FORWARD` to drop only if it finds a forwarding sysctl that is not 1.
//! The kernel forwards with any value but 0. So Weft writes 2, and Docker and other programs behave
//! as if forwarding were off. The value also shows that no other program wants forwarding.

use std::fs;
use std::path::PathBuf;

use ipnetwork::IpNetwork;
use weft_planner::op::Egress;

use crate::connections::Connections;
use crate::firewall::foreign::ForeignTraffic;
use crate::firewall::gateway::{Gateway, Masquerades};
use crate::kernel::error::NetlinkError;
use crate::kernel::namespace::{Namespace, visit};
use crate::kernel::{link, sysctl};

/// The sysctls of IPv4 and IPv6.
const KEYS: [&str; 2] = ["ipv4/ip_forward", "ipv6/conf/all/forwarding"];
const OFF: &str = "0";
pub(super) const FOR_WEFT: &str = "2";

/// Whether any of these pools is IPv4, and whether any is IPv6.
fn families(pools: impl Iterator<Item = IpNetwork>) -> [bool; 2] {
    pools.fold([false; 2], |[v4, v6], pool| [v4 || pool.is_ipv4(), v6 || pool.is_ipv6()])
}

/// Those of the `families` whose sysctl has this value.
fn with_value(host: &Namespace, families: [bool; 2], to: &str) -> Result<[bool; 2], NetlinkError> {
    let has = |at: usize| Ok(families[at] && sysctl::read(host, KEYS[at])?.as_deref() == Some(to));
    Ok([has(0)?, has(1)?])
}

fn write(host: &Namespace, key: &str, value: &str) -> Result<(), NetlinkError> {
    sysctl::write_all(host, &[(key.to_owned(), value)])
}

/// Changes a family's sysctl from `from` to `to`, and restores the settings that the kernel
/// overwrites then: each interface on which the administrator has enabled forwarding keeps the
/// value 1.
fn switch(host: &Namespace, at: usize, (from, to): (&str, &str)) -> Result<(), NetlinkError> {
    const REDIRECTS: &str = "ipv4/conf/all/accept_redirects";
    let family = ["ipv4", "ipv6"][at];
    let routed = interfaces_with(host, family, "forwarding")?;
    let redirects = sysctl::read(host, REDIRECTS)?.filter(|_| to == OFF);
    // Read the value last, because Docker may have enabled forwarding meanwhile.
    if sysctl::read(host, KEYS[at])?.as_deref() != Some(from) {
        return Ok(());
    }
    let mut settings = vec![(KEYS[at].to_owned(), to)];
    settings.extend(routed.iter().map(|name| (format!("{family}/conf/{name}/forwarding"), "1")));
    settings.extend(redirects.as_deref().map(|value| (REDIRECTS.to_owned(), value)));
    sysctl::write_all(host, &settings)
}

/// Only IPv4 depends on the setting of the interface on which a packet arrives.
pub(crate) fn is_off_on(host: &Namespace, link: &str) -> Result<bool, NetlinkError> {
    Ok(sysctl::read(host, &link_key(link))?.as_deref() == Some(OFF))
}

fn link_key(link: &str) -> String {
    format!("ipv4/conf/{link}/forwarding")
}

/// Whether the host forwards for these egress links and their pools.
pub(crate) fn is_enabled(
    host: &Namespace,
    masquerades: &Masquerades,
) -> Result<bool, NetlinkError> {
    for (link, _) in masquerades.iter().filter(|(_, pool)| pool.is_ipv4()) {
        if is_off_on(host, link)? {
            return Ok(false);
        }
    }
    Ok(with_value(host, families(masquerades.iter().map(|(_, pool)| *pool)), OFF)? == [false; 2])
}

#[derive(Debug, Default)]
pub(crate) struct Forwarding {
    /// Under socket activation, this socket shows that the host has Docker before Docker starts.
    pub(crate) engine_socket: Option<PathBuf>,
}

impl Forwarding {
    /// Enables forwarding for an egress link whose rules are installed.
    pub(crate) async fn enable(
        &self,
        sockets: &mut Connections,
        egress: &Egress,
    ) -> Result<(), NetlinkError> {
        let needed = families(egress.pools.iter().copied());
        let off = with_value(&sockets.host, needed, OFF)?;
        if needed[0] && !off[0] && is_off_on(&sockets.host, &egress.host_link)? {
            write(&sockets.host, &link_key(&egress.host_link), FOR_WEFT)?;
        }
        if off == [false; 2] {
            return Ok(());
        }
        self.restrict(sockets).await?;
        let host = &sockets.host;
        if off[1] {
            // With forwarding on, interfaces ignore router advertisements unless `accept_ra` is 2.
            // The host would then lose its default route minutes later.
            for name in interfaces_with(host, "ipv6", "accept_ra")? {
                write(host, &format!("ipv6/conf/{name}/accept_ra"), "2")?;
            }
        }
        (0..2).filter(|at| off[*at]).try_for_each(|at| switch(host, at, (OFF, FOR_WEFT)))
    }

    /// On a Docker host, drops foreign traffic in the address families that only Weft forwards.
    pub(crate) async fn restrict(&self, sockets: &mut Connections) -> Result<(), NetlinkError> {
        let masquerades = Gateway::masquerades(sockets.outside().await?.1).await?;
        if masquerades.is_empty() {
            return Ok(());
        }
        let needed = families(masquerades.iter().map(|(_, pool)| *pool));
        let off = with_value(&sockets.host, needed, OFF)?;
        let own = with_value(&sockets.host, [true; 2], FOR_WEFT)?;
        let dropped = [off[0] || own[0], off[1] || own[1]];
        // An unreadable path counts as a socket.
        let has_socket = |path: &PathBuf| path.try_exists().unwrap_or(true);
        let is_restricted = dropped != [false; 2]
            && (self.engine_socket.as_ref().is_some_and(has_socket)
                || link::find(sockets.host().await?, "docker0").await?.is_some());
        let mut foreign = ForeignTraffic::default();
        if is_restricted {
            let routed = dropped[0].then(|| interfaces_with(&sockets.host, "ipv4", "forwarding"));
            let routed = routed.transpose()?.unwrap_or_default();
            foreign = ForeignTraffic::dropped(
                dropped,
                &link::list(sockets.host().await?).await?,
                &routed,
            );
        }
        Gateway::restrict(sockets.outside().await?.1, foreign).await
    }

    /// Disables the forwarding that Weft enabled, unless an egress link other than `leaving` needs
    /// it. Call it before that link's rules are removed, because they may be all that drops foreign
    /// traffic.
    pub(crate) async fn release(
        sockets: &mut Connections,
        leaving: Option<&str>,
    ) -> Result<(), NetlinkError> {
        let masquerades = Gateway::masquerades(sockets.outside().await?.1).await?;
        let others = masquerades.iter().filter(|(link, _)| Some(link.as_str()) != leaving);
        let unused = families(others.map(|(_, pool)| *pool)).map(|is_used| !is_used);
        let own = with_value(&sockets.host, unused, FOR_WEFT)?;
        (0..2).filter(|at| own[*at]).try_for_each(|at| switch(&sockets.host, at, (FOR_WEFT, OFF)))
    }
}

/// The interfaces, including `default`, for which a setting is 1.
fn interfaces_with(host: &Namespace, family: &str, key: &str) -> Result<Vec<String>, NetlinkError> {
    let directory = format!("/proc/sys/net/{family}/conf");
    let listed = visit(host, || {
        // An interface can vanish between the listing and the read.
        let is_on = |name: &String| {
            let value = fs::read_to_string(format!("{directory}/{name}/{key}"));
            name != "all" && value.is_ok_and(|value| value.trim() == "1")
        };
        let entries = fs::read_dir(&directory)?.flatten();
        Ok(entries.filter_map(|entry| entry.file_name().into_string().ok()).filter(is_on).collect())
    });
    listed?.map_err(|error: std::io::Error| NetlinkError::io(format!("list `{directory}`"), error))
}
