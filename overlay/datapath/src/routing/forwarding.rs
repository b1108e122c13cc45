//! Enables IP forwarding for the networks' egress, and for nothing else (ADR 68).
//!
//! Docker sets the policy of `FORWARD` to drop only if it finds a forwarding sysctl that is not 1.
//! The kernel forwards with any value but 0. So Weft writes 2, and Docker and other programs behave
//! as if forwarding were off. The value also shows that no other program wants forwarding.

use std::fs;
use std::path::PathBuf;

use ipnetwork::IpNetwork;

use crate::connections::Connections;
use crate::firewall::foreign::ForeignTraffic;
use crate::firewall::gateway::Gateway;
use crate::kernel::error::NetlinkError;
use crate::kernel::namespace::{Namespace, run_in};
use crate::kernel::{link, sysctl};

/// The sysctls of IPv4 and IPv6.
const KEYS: [&str; 2] = ["ipv4/ip_forward", "ipv6/conf/all/forwarding"];
const OFF: &str = "0";
pub(super) const FOR_WEFT: &str = "2";

/// Whether any of these pools is IPv4, and whether any is IPv6.
pub(crate) fn families(pools: impl Iterator<Item = IpNetwork>) -> [bool; 2] {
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

pub(crate) fn is_enabled(host: &Namespace, families: [bool; 2]) -> Result<bool, NetlinkError> {
    Ok(with_value(host, families, OFF)? == [false; 2])
}

#[derive(Debug, Default)]
pub(crate) struct Forwarding {
    /// Under socket activation, this socket shows that the host has Docker before Docker starts.
    pub(crate) engine_socket: Option<PathBuf>,
}

impl Forwarding {
    /// Enables forwarding for masqueraded pools.
    pub(crate) async fn enable(
        &self,
        sockets: &mut Connections,
        pools: &[IpNetwork],
    ) -> Result<(), NetlinkError> {
        let off = with_value(&sockets.host, families(pools.iter().copied()), OFF)?;
        if off == [false; 2] {
            return Ok(());
        }
        self.restrict(sockets).await?;
        let host = &sockets.host;
        if off[1] {
            // With forwarding on, interfaces ignore router advertisements unless `accept_ra` is 2.
            // The host would then lose its default route minutes later.
            for name in interfaces_accepting_ra(host)? {
                write(host, &format!("ipv6/conf/{name}/accept_ra"), "2")?;
            }
        }
        // Read the values again, because Docker may have enabled forwarding meanwhile.
        let off = KEYS.into_iter().zip(with_value(host, off, OFF)?).filter(|(_, is_off)| *is_off);
        off.into_iter().try_for_each(|(key, _)| write(host, key, FOR_WEFT))
    }

    /// On a Docker host, drops foreign traffic in the address families that only Weft forwards.
    pub(crate) async fn restrict(&self, sockets: &mut Connections) -> Result<(), NetlinkError> {
        let gateway = Gateway::read(sockets.outside().await?.1).await?;
        if gateway.masquerades.is_empty() {
            return Ok(());
        }
        let needed = families(gateway.masquerades.iter().map(|(_, pool)| *pool));
        let off = with_value(&sockets.host, needed, OFF)?;
        let own = with_value(&sockets.host, [true; 2], FOR_WEFT)?;
        let dropped = [off[0] || own[0], off[1] || own[1]];
        let (host, firewall) = sockets.outside().await?;
        // An unreadable path counts as a socket.
        let has_socket = |path: &PathBuf| path.try_exists().unwrap_or(true);
        let is_restricted = dropped != [false; 2]
            && (self.engine_socket.as_ref().is_some_and(has_socket)
                || link::find(host, "docker0").await?.is_some());
        let mut foreign = ForeignTraffic::default();
        if is_restricted {
            foreign = ForeignTraffic::dropped(dropped, &link::list(host).await?);
        }
        // Leave other differences to the scan, which reports them and deletes stale flows.
        if foreign == gateway.foreign {
            return Ok(());
        }
        Gateway { foreign, ..gateway }.apply(firewall).await
    }

    /// Disables the forwarding that Weft enabled, unless another egress link needs it. Call it
    /// before the link's rules are removed, because they may be all that drops foreign traffic.
    pub(crate) async fn release(sockets: &mut Connections, link: &str) -> Result<(), NetlinkError> {
        const REDIRECTS: &str = "ipv4/conf/all/accept_redirects";
        let gateway = Gateway::read(sockets.outside().await?.1).await?;
        let others = gateway.masquerades.iter().filter(|(name, _)| name != link);
        let unused = families(others.map(|(_, pool)| *pool)).map(|is_used| !is_used);
        let host = &sockets.host;
        let redirects = sysctl::read(host, REDIRECTS)?;
        for (key, is_own) in KEYS.into_iter().zip(with_value(host, unused, FOR_WEFT)?) {
            if is_own {
                write(host, key, OFF)?;
            }
        }
        // The kernel turns this setting on with that write, also on a hardened host.
        redirects.map_or(Ok(()), |value| write(host, REDIRECTS, &value))
    }
}

/// Interfaces with `accept_ra` 1.
fn interfaces_accepting_ra(host: &Namespace) -> Result<Vec<String>, NetlinkError> {
    run_in(host, || {
        let names = fs::read_dir("/proc/sys/net/ipv6/conf").into_iter().flatten().flatten();
        let listens = |name: &String| {
            let value = fs::read_to_string(format!("/proc/sys/net/ipv6/conf/{name}/accept_ra"));
            name != "all" && value.is_ok_and(|value| value.trim() == "1")
        };
        names.filter_map(|entry| entry.file_name().into_string().ok()).filter(listens).collect()
    })
}
