//! Deletes stale conntrack entries. The kernel decides NAT once, for a flow's first packet. So a
//! client that keeps sending from one source port would keep an outdated translation, or stay
//! untranslated, for ever.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use ipnetwork::IpNetwork;
use nix::errno::Errno;
use weft_api::cidr::unspecified;
use weft_collections::SortedMap;
use weft_planner::publish::{Protocol, PublishedPort};

use super::access::Destination;
use super::matches::TRANSLATED;
use super::message::{Attributes, Family, NftMessage, Tracked, find};
use super::stale_flows::StaleFlows;
use super::{Firewall, NetlinkError, resets, set};
use crate::kernel::address;
use crate::kernel::connection::Connection;
use crate::kernel::error::Tolerate;
use crate::kernel::identifiers::SERVICE_PORT_MARK;
use crate::kernel::namespace::Namespace;

/// `CTA_TUPLE_ORIG`: a conntrack entry's addresses and ports in the original direction.
const ORIGINAL: u16 = 1;
/// `CTA_TUPLE_REPLY`: the addresses and ports in the reply direction.
const REPLY: u16 = 2;
/// `CTA_STATUS`: the status bits.
const STATUS: u16 = 3;
/// `CTA_MARK`: the conntrack mark.
const MARK: u16 = 8;
/// `CTA_ZONE`: the conntrack zone.
const ZONE: u16 = 18;
/// The number of entries in a namespace (CTA_STATS_GLOBAL_ENTRIES).
const COUNT: u16 = 1;
/// `IPS_SEEN_REPLY`: the status bit of a flow that has received a reply.
const SEEN_REPLY: u32 = 2;
/// The attribute types of a conntrack tuple's source: IPv4 address, IPv6 address and port.
const SOURCE: [u16; 3] = [1, 3, 2];
/// The attribute types of a conntrack tuple's destination: IPv4 address, IPv6 address and port.
const DESTINATION: [u16; 3] = [2, 4, 3];

/// A conntrack entry. Ports are 0 in protocols that have none.
pub(super) struct Flow {
    pub(super) from: SocketAddr,
    pub(super) to: SocketAddr,
    /// The destination after DNAT.
    pub(super) backend: SocketAddr,
    /// The source after SNAT.
    pub(super) source: IpAddr,
    pub(super) is_udp: bool,
    pub(super) is_to_service_port: bool,
    status: u32,
}

/// Deletes the host's NAT flows from and to these addresses, before a new container gets them.
pub async fn forget_translated_flows(addresses: &[IpAddr]) {
    let is_stale = |flow: &Flow| {
        flow.status & TRANSLATED != 0
            && (addresses.contains(&flow.from.ip()) || addresses.contains(&flow.backend.ip()))
    };
    let deleted = async {
        Firewall::open(&Namespace::current()?).await?.delete_flows(Family::Any, is_stale).await
    };
    report(deleted.await);
}

impl Firewall {
    /// Deletes the conntrack entries of UDP flows and unanswered flows to the virtual addresses
    /// `to`, unless the flow's backend is still listed in `behind`.
    ///
    /// A UDP flow stays if its backend `keeps_udp_flows`, because replies need the entry. Returns
    /// the virtual addresses of such flows.
    pub(super) async fn end_waiting(
        &mut self,
        family: Family,
        to: &BTreeSet<IpAddr>,
        behind: &BTreeMap<IpAddr, BTreeSet<IpAddr>>,
        keeps_udp_flows: impl Fn(IpAddr) -> bool,
    ) -> Result<BTreeSet<IpAddr>, NetlinkError> {
        let mut deferred = BTreeSet::new();
        let is_stale = |flow: &Flow| {
            let backends = behind.get(&flow.to.ip());
            let is_stale = (flow.is_udp || flow.status & SEEN_REPLY == 0)
                && to.contains(&flow.to.ip())
                && !backends.is_some_and(|all| all.contains(&flow.backend.ip()));
            let stays = is_stale && flow.is_udp && keeps_udp_flows(flow.backend.ip());
            deferred.extend(stays.then_some(flow.to.ip()));
            is_stale && !stays
        };
        self.delete_flows(family, is_stale).await?;
        Ok(deferred)
    }

    /// Deletes the conntrack entries of UDP flows to published ports, unless the flow is already
    /// translated to the endpoint that publishes the port.
    pub(crate) async fn redirect_flows(
        &mut self,
        host: &mut Connection,
        ports: &BTreeSet<PublishedPort>,
    ) {
        let ports = UdpPorts::of(ports);
        if ports.0.is_empty() {
            return;
        }
        let deleted = async {
            let local = local_addresses(host).await?;
            let is_stale = |flow: &Flow| {
                ports.backend(flow).is_some_and(|backend| backend != flow.backend)
                    && (flow.to.ip().is_loopback() || local.contains(&flow.to.ip()))
            };
            self.delete_flows(Family::Any, is_stale).await
        };
        report(deleted.await);
    }

    /// Deletes the conntrack entries of UDP flows and unanswered flows to published services and
    /// virtual IPs, if the flow's backend or client is not valid. The flow's next packet then
    /// passes the NAT rules again.
    ///
    /// A UDP flow stays if its backend `keeps_udp_flows`, because replies need the entry. Returns
    /// whether no such flow was left.
    pub(crate) async fn update_service_flows(
        &mut self,
        host: &mut Connection,
        stale: &StaleFlows,
        keeps_udp_flows: impl Fn(IpAddr) -> bool,
    ) -> Result<bool, NetlinkError> {
        let (local, mut is_complete) = (local_addresses(host).await?, true);
        // A handshake can complete between the listing and the deletion, which would break the
        // connection. So unanswered TCP flows to a backend are left to expire, if they do so soon.
        let lacks_timeouts = self.lacks_timeouts;
        let is_stuck = |flow: &Flow| {
            flow.status & SEEN_REPLY == 0 && (lacks_timeouts || flow.to == flow.backend)
        };
        for entry in &self.flows(Family::Any).await? {
            let Some(flow) = &Flow::decode(entry) else { continue };
            let is_local = flow.to.ip().is_loopback() || local.contains(&flow.to.ip());
            let goes_to = |destination: &Destination| match destination {
                Destination::VirtualIp(address) => flow.to.ip() == *address,
                Destination::Port(port) => {
                    let is_address = |ip: IpAddr| ip.is_unspecified() || ip == flow.to.ip();
                    (port.port, port.is_udp) == (flow.to.port(), flow.is_udp)
                        && port.address.is_none_or(is_address)
                        && is_local
                }
            };
            let is_stale = (flow.is_udp || is_stuck(flow))
                && stale.contains(flow.from.ip(), flow.backend.ip(), goes_to);
            let stays = is_stale && flow.is_udp && keeps_udp_flows(flow.backend.ip());
            is_complete &= !stays;
            if is_stale && !stays {
                self.change_flow(Tracked::Delete, entry, Attributes::default()).await?;
            }
        }
        Ok(is_complete)
    }

    /// Deletes the conntrack entries of the flows that DNAT sends to a backend that `is_gone`. The
    /// connections to an address that `is_virtual` get a reset even if no other backend is left.
    pub(super) async fn forget_backends(
        &mut self,
        is_gone: &mut (dyn FnMut(&Flow) -> bool + Send),
        is_virtual: &(dyn Fn(IpAddr) -> bool + Sync),
    ) -> Result<(), NetlinkError> {
        let (mut entries, mut virtual_ips) = (self.flows(Family::Any).await?, BTreeSet::new());
        entries.retain(|entry| {
            let flow = Flow::decode(entry).filter(|it| it.to != it.backend && is_gone(it));
            let to = flow.as_ref().filter(|it| !it.is_udp).map(|it| it.to.ip());
            virtual_ips.extend(to.filter(|ip| is_virtual(*ip)));
            flow.is_some()
        });
        // The rule comes first. A segment that missed it would leave an entry without NAT.
        resets::add(self, &virtual_ips).await?;
        for entry in &entries {
            self.change_flow(Tracked::Delete, entry, Attributes::default()).await?;
        }
        Ok(())
    }

    /// Deletes the UDP flows through ports that are no longer published.
    pub(super) async fn forget_withdrawn(&mut self, ports: &BTreeSet<PublishedPort>) {
        let ports = UdpPorts::of(ports);
        if !ports.0.is_empty() {
            let is_stale = |flow: &Flow| ports.backend(flow) == Some(flow.backend);
            report(self.delete_flows(Family::Any, is_stale).await);
        }
    }

    /// Deletes the conntrack entries of outbound flows that started from these address pools while
    /// the pools' masquerade rules were missing. Such flows would otherwise never be masqueraded.
    pub(crate) async fn forget_unmasqueraded(
        &mut self,
        host: &mut Connection,
        pools: &[IpNetwork],
    ) {
        if pools.is_empty() {
            return;
        }
        let deleted = async {
            let local = local_addresses(host).await?;
            let is_stale = |flow: &Flow| {
                let (from, to) = (flow.from.ip(), flow.to.ip());
                flow.status & TRANSLATED == 0
                    && !local.contains(&from)
                    && !local.contains(&to)
                    && pools.iter().any(|pool| pool.contains(from) && !pool.contains(to))
            };
            self.delete_flows(Family::Any, is_stale).await
        };
        report(deleted.await);
    }

    pub(super) async fn delete_flows(
        &mut self,
        family: Family,
        mut is_stale: impl FnMut(&Flow) -> bool,
    ) -> Result<(), NetlinkError> {
        let mut found = self.flows(family).await?;
        found.retain(|entry| Flow::decode(entry).is_some_and(|flow| is_stale(&flow)));
        for entry in &found {
            self.change_flow(Tracked::Delete, entry, Attributes::default()).await?;
        }
        Ok(())
    }

    /// `conntrack --dump`.
    pub(super) async fn flows(&mut self, family: Family) -> Result<Vec<NftMessage>, NetlinkError> {
        // Skip the dump if this namespace has no entries. Counting is cheap, whereas a dump walks
        // the entries of all namespaces.
        let count = NftMessage::of_connections(Tracked::Count, family, Attributes::default());
        let counted = self.socket.request(|| "count connections".to_owned(), (count, 0)).await?;
        if counted.iter().any(|one| one.number(COUNT) == Some(0)) {
            return Ok(Vec::new());
        }
        let get = NftMessage::of_connections(Tracked::Get, family, Attributes::default());
        self.socket.dump(|| "list connections".to_owned(), get).await
    }

    /// Updates or deletes a listed conntrack entry, if it still exists.
    pub(super) async fn change_flow(
        &mut self,
        verb: Tracked,
        entry: &NftMessage,
        changes: Attributes,
    ) -> Result<(), NetlinkError> {
        let Some((family, tuple)) = entry.family().zip(entry.attribute(ORIGINAL)) else {
            return Ok(());
        };
        let zone = entry.attribute(ZONE).into_iter();
        let key = zone.fold(changes.nested(ORIGINAL, tuple), |key, zone| key.bytes(ZONE, zone));
        let request = (NftMessage::of_connections(verb, family, key), 0);
        let changed = self.socket.change(|| "change a conntrack entry".to_owned(), request);
        changed.await.tolerate(&[Errno::ENOENT])
    }
}

/// Endpoints of published UDP ports, by the host's address and port.
struct UdpPorts(SortedMap<(IpAddr, u16), SocketAddr>);

impl UdpPorts {
    fn of(ports: &BTreeSet<PublishedPort>) -> Self {
        let udp = ports.iter().filter(|port| port.protocol == Protocol::Udp);
        Self(udp.map(|port| ((port.host, port.host_port), (port.to, port.port).into())).collect())
    }

    fn backend(&self, flow: &Flow) -> Option<SocketAddr> {
        let any = unspecified(flow.to.ip());
        let at = |ip| self.0.get(&(ip, flow.to.port())).copied();
        at(flow.to.ip()).or_else(|| at(any)).filter(|_| flow.is_udp)
    }
}

impl Flow {
    pub(super) fn decode(entry: &NftMessage) -> Option<Self> {
        let (original, reply) = (entry.attribute(ORIGINAL)?, entry.attribute(REPLY)?);
        Some(Self {
            from: socket_address(original, SOURCE)?,
            to: socket_address(original, DESTINATION)?,
            backend: socket_address(reply, SOURCE)?,
            source: socket_address(reply, DESTINATION)?.ip(),
            is_to_service_port: entry.number(MARK).is_some_and(|it| it & SERVICE_PORT_MARK != 0),
            is_udp: find(find(original, 2)?, 1)? == [Protocol::Udp as u8],
            status: entry.number(STATUS)?,
        })
    }
}

fn socket_address(tuple: &[u8], [v4, v6, port]: [u16; 3]) -> Option<SocketAddr> {
    let addresses = find(tuple, 1)?;
    let ip = set::address(find(addresses, v4).or_else(|| find(addresses, v6))?)?;
    let port = find(find(tuple, 2)?, port).and_then(<[u8]>::first_chunk);
    Some(SocketAddr::new(ip, port.copied().map_or(0, u16::from_be_bytes)))
}

pub(super) async fn local_addresses(on: &mut Connection) -> Result<BTreeSet<IpAddr>, NetlinkError> {
    Ok(address::list(on).await?.into_iter().map(|(_, address)| address.ip()).collect())
}

/// Logs the error without failing, because stale entries do not affect new flows.
fn report(outcome: Result<(), NetlinkError>) {
    if let Err(error) = outcome {
        tracing::warn!(%error, "stale conntrack entries were not deleted");
    }
}
