//! Cached netlink sockets for the host and for each network's namespace.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::task::{Context, Poll};

use weft_collections::SortedMap;
use weft_planner::names::PROBE_NAMESPACE;
use weft_planner::wireguard::NAMESPACE;

use crate::firewall::Firewall;
use crate::firewall::claims::Proposals;
use crate::kernel::cache::Cache;
use crate::kernel::connection::{Connection, Side};
use crate::kernel::endpoint::peer_namespaces::PeerNamespaces;
use crate::kernel::error::NetlinkError;
use crate::kernel::namespace::{self, Namespace};
use crate::kernel::wireguard::Place;
use crate::watch::{Monitor, Notification, Scope};

/// Sockets by namespace, opened on first use.
#[derive(Debug)]
pub(crate) struct Connections {
    pub(crate) host: Namespace,
    pins: PathBuf,
    to_host: Option<Connection>,
    firewall: Option<Firewall>,
    networks: SortedMap<String, Network>,
    wireguard: Option<Place>,
    /// Reports the loss of a WireGuard device, and so the exit of `wireguard-go`.
    wireguard_monitor: Option<Monitor>,
    /// The notification sockets for the host's nftables ruleset and for its links and routing.
    /// `None` until `subscribe` is called.
    monitors: Option<(Monitor, Monitor)>,
    /// The notification socket for IPsec policies; `None` on a kernel without IPsec.
    ipsec_monitor: Option<Monitor>,
}

/// A network's namespace, and an open netlink socket inside it.
#[derive(Debug)]
pub(crate) struct Network {
    pub(crate) namespace: Namespace,
    pub(crate) connection: Connection,
    /// The rules against ARP and NDP spoofing. Only networks that flood ARP and NDP have them.
    pub(crate) claims: Proposals,
    peers: PeerNamespaces,
    firewall: Option<Firewall>,
    monitor: Option<Monitor>,
}

impl Network {
    /// The namespace's nftables socket, and its rules against spoofing.
    pub(crate) async fn firewall(
        &mut self,
    ) -> Result<(&mut Firewall, &mut Proposals), NetlinkError> {
        if self.firewall.is_none() {
            self.firewall = Some(Firewall::open(&self.namespace).await?);
        }
        Ok((self.firewall.as_mut().expect("it was opened above"), &mut self.claims))
    }

    /// Closes the nftables socket if its responses were lost, because they may still arrive.
    pub(crate) fn reopen_after(
        &mut self,
        outcome: Result<(), NetlinkError>,
    ) -> Result<(), NetlinkError> {
        self.firewall.take_if(|_| outcome.as_ref().is_err_and(NetlinkError::lost_responses));
        outcome
    }
}

/// The host's and one network's sockets, borrowed together.
pub(crate) struct HostAndNetwork<'a> {
    pub(crate) host: Side<'a>,
    pub(crate) firewall: &'a mut Firewall,
    pub(crate) network: Side<'a>,
    pub(crate) peers: &'a mut PeerNamespaces,
    pub(crate) wireguard: Option<&'a mut Place>,
}

impl Connections {
    pub(crate) fn new(host: Namespace, pins: PathBuf) -> Self {
        let networks = SortedMap::new();
        Self {
            host,
            pins,
            to_host: None,
            firewall: None,
            networks,
            wireguard: None,
            wireguard_monitor: None,
            monitors: None,
            ipsec_monitor: None,
        }
    }

    /// Subscribes to kernel notifications in the host's namespace and in each network's namespace.
    /// A network's subscription lasts while its cached socket is open.
    pub(crate) fn subscribe(&mut self) -> Result<(), NetlinkError> {
        let open = |scope| Monitor::open(&self.host, scope);
        self.monitors = Some((open(Scope::Ruleset)?, open(Scope::Host)?));
        self.ipsec_monitor = open(Scope::Ipsec).ok();
        for network in self.networks.values_mut() {
            network.monitor = Some(Monitor::open(&network.namespace, Scope::Network)?);
        }
        if let Some(place) = &self.wireguard {
            self.wireguard_monitor = Some(Monitor::open(&place.namespace, Scope::Network)?);
        }
        Ok(())
    }

    pub(crate) fn poll_notification(&self, cx: &mut Context<'_>) -> Poll<Notification> {
        let Some((ruleset, routing)) = &self.monitors else { return Poll::Pending };
        let host = [
            (ruleset, self.firewall.as_ref().map(Firewall::port_id)),
            (routing, self.to_host.as_ref().map(Connection::port_id)),
        ];
        let networks = self.networks.values().filter_map(|network| {
            Some((network.monitor.as_ref()?, Some(network.connection.port_id())))
        });
        let wireguard = self.wireguard.iter().filter_map(|place| {
            Some((self.wireguard_monitor.as_ref()?, Some(place.connection.port_id())))
        });
        let ipsec = self.ipsec_monitor.iter().map(|monitor| (monitor, None));
        let all = host.into_iter().chain(ipsec).chain(wireguard).chain(networks);
        let mut polled = all.map(|(one, own)| one.poll(cx, own));
        polled.find(Poll::is_ready).unwrap_or(Poll::Pending)
    }

    /// Where a network's namespace is pinned.
    pub(crate) fn pin_path(&self, name: &str) -> PathBuf {
        self.pins.join(name)
    }

    pub(crate) fn pins(&self) -> &PathBuf {
        &self.pins
    }

    /// The names of the networks' pinned namespaces.
    pub(crate) fn network_names(&self) -> Result<Vec<String>, NetlinkError> {
        let mut names = namespace::list_pinned(&self.pins)?;
        names.retain(|name| name != NAMESPACE && name != PROBE_NAMESPACE);
        Ok(names)
    }

    pub(crate) fn has_networks(&self) -> Result<bool, NetlinkError> {
        Ok(!self.network_names()?.is_empty())
    }

    pub(crate) async fn host(&mut self) -> Result<&mut Connection, NetlinkError> {
        if self.to_host.is_none() {
            self.to_host = Some(Connection::open(&self.host).await?);
        }
        Ok(self.to_host.as_mut().expect("it was opened above"))
    }

    /// The host's rtnetlink and nftables sockets.
    pub(crate) async fn outside(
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
    pub(crate) async fn network(&mut self, name: &str) -> Result<&mut Network, NetlinkError> {
        let path = self.pin_path(name);
        let kept = self.networks.get(name).is_some_and(|n| is_at(&n.namespace, &path));
        if !kept {
            self.networks.remove(name);
            let namespace = Namespace::open(&path)?;
            let mut connection = Connection::open(&namespace).await?;
            connection.cache = Some(Cache::open(&namespace)?);
            let monitor = self.monitors.as_ref().map(|_| Monitor::open(&namespace, Scope::Network));
            let monitor = monitor.transpose()?;
            let (claims, peers) = Default::default();
            let network = Network { namespace, connection, claims, peers, firewall: None, monitor };
            self.networks.insert(name.to_owned(), network);
        }
        Ok(self.networks.get_mut(name).expect("it was opened above"))
    }

    /// The WireGuard namespace, if it is pinned.
    pub(crate) async fn wireguard(&mut self) -> Result<Option<&mut Place>, NetlinkError> {
        let path = self.pin_path(NAMESPACE);
        if !self.wireguard.as_ref().is_some_and(|place| is_at(&place.namespace, &path)) {
            self.forget_wireguard();
            if namespace::is_pinned(&path) {
                let place = Place::open(&path).await?;
                if self.monitors.is_some() {
                    self.wireguard_monitor = Some(Monitor::open(&place.namespace, Scope::Network)?);
                }
                self.wireguard = Some(place);
            }
        }
        Ok(self.wireguard.as_mut())
    }

    /// Returns the netlink sockets of the host's namespace and of one network's namespace, so that
    /// both can be used at once.
    pub(crate) async fn both(&mut self, name: &str) -> Result<HostAndNetwork<'_>, NetlinkError> {
        self.outside().await?;
        self.network(name).await?;
        self.wireguard().await?;
        let host = self.to_host.as_mut().expect("it was opened above");
        let network = self.networks.get_mut(name).expect("it was opened above");
        Ok(HostAndNetwork {
            host: Side { connection: host, namespace: &self.host },
            firewall: self.firewall.as_mut().expect("it was opened above"),
            network: Side { connection: &mut network.connection, namespace: &network.namespace },
            peers: &mut network.peers,
            wireguard: self.wireguard.as_mut(),
        })
    }

    /// Closes the WireGuard namespace's sockets, which would keep the namespace alive.
    pub(crate) fn forget_wireguard(&mut self) {
        self.wireguard = None;
        self.wireguard_monitor = None;
    }

    /// Closes a network's socket, which would keep its namespace alive.
    pub(crate) fn forget(&mut self, name: &str) {
        self.networks.remove(name);
    }

    /// Closes all request sockets. Call it after responses were lost, because late responses may
    /// still be queued on the sockets.
    pub(crate) fn reset(&mut self) {
        self.to_host = None;
        self.firewall = None;
        self.networks.clear();
        self.forget_wireguard();
    }

    /// Calls [`Self::reset`] if the error means that responses were lost.
    pub(crate) fn reset_after(&mut self, error: &NetlinkError) {
        if error.lost_responses() {
            self.reset();
        }
    }
}

fn is_at(namespace: &Namespace, path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|metadata| metadata.ino() == namespace.inode())
}

pub(crate) fn ignore_missing_namespace(error: NetlinkError) -> Result<(), NetlinkError> {
    let gone = matches!(error, NetlinkError::NamespaceGone(_) | NetlinkError::NotNamespace(_));
    if gone { Ok(()) } else { Err(error) }
}
