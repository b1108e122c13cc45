//! Cached netlink sockets for the host and for each network's namespace.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::task::{Context, Poll};

use weft_planner::wireguard::NAMESPACE;

use crate::firewall::Firewall;
use crate::firewall::claims::Claims;
use crate::kernel::cache::Cache;
use crate::kernel::connection::Connection;
use crate::kernel::error::NetlinkError;
use crate::kernel::namespace::{self, Namespace};
use crate::kernel::wireguard::Place;
use crate::watch::{Monitor, Notification, Scope};

/// Sockets by namespace, opened on first use.
#[derive(Debug)]
pub(super) struct Connections {
    pub(super) host: Namespace,
    pins: PathBuf,
    to_host: Option<Connection>,
    firewall: Option<Firewall>,
    networks: BTreeMap<String, Network>,
    wireguard: Option<Place>,
    /// The notification sockets for the host's nftables ruleset and for its links and routing.
    /// `None` until `subscribe` is called.
    monitors: Option<(Monitor, Monitor)>,
    /// The notification socket for IPsec policies; `None` on a kernel without IPsec.
    ipsec_monitor: Option<Monitor>,
}

/// A network's namespace, and an open netlink socket inside it.
#[derive(Debug)]
pub(super) struct Network {
    pub(super) namespace: Namespace,
    pub(super) connection: Connection,
    /// The rules against ARP and NDP spoofing. Only networks that flood ARP and NDP have them.
    pub(super) claims: Option<Claims>,
    monitor: Option<Monitor>,
}

/// The host's and one network's sockets, borrowed together.
pub(super) struct HostAndNetwork<'a> {
    pub(super) host: &'a mut Connection,
    pub(super) host_namespace: &'a Namespace,
    pub(super) firewall: &'a mut Firewall,
    pub(super) network: &'a mut Network,
    pub(super) wireguard: Option<&'a mut Place>,
}

impl Connections {
    pub(super) fn new(host: Namespace, pins: PathBuf) -> Self {
        let networks = BTreeMap::new();
        Self {
            host,
            pins,
            to_host: None,
            firewall: None,
            networks,
            wireguard: None,
            monitors: None,
            ipsec_monitor: None,
        }
    }

    /// Subscribes to kernel notifications in the host's namespace and in each network's namespace.
    /// A network's subscription lasts while its cached socket is open.
    pub(super) fn subscribe(&mut self) -> Result<(), NetlinkError> {
        let open = |scope| Monitor::open(&self.host, scope);
        self.monitors = Some((open(Scope::Ruleset)?, open(Scope::Host)?));
        self.ipsec_monitor = open(Scope::Ipsec).ok();
        for network in self.networks.values_mut() {
            network.monitor = Some(Monitor::open(&network.namespace, Scope::Network)?);
        }
        Ok(())
    }

    pub(super) fn poll_notification(&self, cx: &mut Context<'_>) -> Poll<Notification> {
        let Some((ruleset, routing)) = &self.monitors else { return Poll::Pending };
        let host = [
            (ruleset, self.firewall.as_ref().map(Firewall::port_id)),
            (routing, self.to_host.as_ref().map(Connection::port_id)),
        ];
        let networks = self.networks.values().filter_map(|network| {
            Some((network.monitor.as_ref()?, Some(network.connection.port_id())))
        });
        let ipsec = self.ipsec_monitor.iter().map(|monitor| (monitor, None));
        let mut polled =
            host.into_iter().chain(ipsec).chain(networks).map(|(one, own)| one.poll(cx, own));
        polled.find(Poll::is_ready).unwrap_or(Poll::Pending)
    }

    /// Where a network's namespace is pinned.
    pub(super) fn pin_path(&self, name: &str) -> PathBuf {
        self.pins.join(name)
    }

    pub(super) fn pins(&self) -> &PathBuf {
        &self.pins
    }

    pub(super) async fn host(&mut self) -> Result<&mut Connection, NetlinkError> {
        if self.to_host.is_none() {
            self.to_host = Some(Connection::open(&self.host).await?);
        }
        Ok(self.to_host.as_mut().expect("it was opened above"))
    }

    /// The host's rtnetlink and nftables sockets.
    pub(super) async fn outside(
        &mut self,
    ) -> Result<(&mut Connection, &mut Firewall), NetlinkError> {
        if self.firewall.is_none() {
            self.firewall = Some(Firewall::open(&self.host).await?);
        }
        self.host().await?;
        let host = self.to_host.as_mut().expect("it was opened above");
        Ok((host, self.firewall.as_mut().expect("it was opened above")))
    }

    /// The socket in a network's namespace. It is reopened if the namespace was replaced.
    pub(super) async fn network(&mut self, name: &str) -> Result<&mut Network, NetlinkError> {
        let path = self.pin_path(name);
        let kept = self.networks.get(name).is_some_and(|n| is_at(&n.namespace, &path));
        if !kept {
            self.networks.remove(name);
            let namespace = Namespace::open(&path)?;
            let mut connection = Connection::open(&namespace).await?;
            connection.cache = Some(Cache::open(&namespace)?);
            let monitor = self.monitors.as_ref().map(|_| Monitor::open(&namespace, Scope::Network));
            let monitor = monitor.transpose()?;
            let network = Network { namespace, connection, claims: None, monitor };
            self.networks.insert(name.to_owned(), network);
        }
        Ok(self.networks.get_mut(name).expect("it was opened above"))
    }

    /// The WireGuard namespace, if it is pinned.
    pub(super) async fn wireguard(&mut self) -> Result<Option<&mut Place>, NetlinkError> {
        let path = self.pin_path(NAMESPACE);
        if !self.wireguard.as_ref().is_some_and(|place| is_at(&place.namespace, &path)) {
            self.wireguard = None;
            if namespace::is_pinned(&path) {
                self.wireguard = Some(Place::open(&path).await?);
            }
        }
        Ok(self.wireguard.as_mut())
    }

    /// Returns the host's netlink socket, and the WireGuard namespace with its socket if that
    /// namespace exists.
    pub(super) async fn host_and_wireguard(
        &mut self,
    ) -> Result<(&mut Connection, Option<&mut Place>), NetlinkError> {
        self.host().await?;
        self.wireguard().await?;
        let host = self.to_host.as_mut().expect("it was opened above");
        Ok((host, self.wireguard.as_mut()))
    }

    /// Returns the netlink sockets of the host's namespace and of one network's namespace, so that
    /// both can be used at once.
    pub(super) async fn both(&mut self, name: &str) -> Result<HostAndNetwork<'_>, NetlinkError> {
        self.outside().await?;
        self.network(name).await?;
        self.wireguard().await?;
        Ok(HostAndNetwork {
            host: self.to_host.as_mut().expect("it was opened above"),
            host_namespace: &self.host,
            firewall: self.firewall.as_mut().expect("it was opened above"),
            network: self.networks.get_mut(name).expect("it was opened above"),
            wireguard: self.wireguard.as_mut(),
        })
    }

    /// Closes the WireGuard namespace's socket, which would keep the namespace alive.
    pub(super) fn forget_wireguard(&mut self) {
        self.wireguard = None;
    }

    /// Closes a network's socket, which would keep its namespace alive.
    pub(super) fn forget(&mut self, name: &str) {
        self.networks.remove(name);
    }

    /// Closes all request sockets. Call it after responses were lost, because late responses may
    /// still be queued on the sockets.
    pub(super) fn reset(&mut self) {
        self.to_host = None;
        self.firewall = None;
        self.networks.clear();
        self.wireguard = None;
    }
}

fn is_at(namespace: &Namespace, path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|metadata| metadata.ino() == namespace.inode())
}
