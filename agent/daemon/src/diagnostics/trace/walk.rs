//! Sends a trace's probes from one container and observes their path. This needs no agent.
//! [`weft_agent_diagnostics::trace::side`] evaluates the result.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use weft_agent_client::views::{HopKind, SubjectKind, TraceCode, TraceFinding};
use weft_agent_diagnostics::ping::{Families, PingTiming, Probe, Source};
use weft_agent_diagnostics::probe::expected::ExpectedProbes;
use weft_agent_diagnostics::probe::path_mtu::path_mtu;
use weft_agent_diagnostics::trace::side::{
    ContainerState, HostObservation, Interface, Kernel, Macs, Outside, PeerLocation, Underlay,
    judge_with_macs,
};
use weft_agent_diagnostics::trace::{Hops, Loss, Ping, SideReport};
use weft_api::{Definition, Mac};
use weft_collections::SortedMap;
use weft_datapath::firewall::Handled;
use weft_datapath::firewall::drop_rules::{Packets, dropping_chain};
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::error::NetlinkError;
use weft_datapath::kernel::link::{self, Link};
use weft_datapath::kernel::namespace::Namespace;
use weft_datapath::kernel::{address, neigh, route};
use weft_datapath::routing::uplink;
use weft_node::endpoints::{Endpoint, PlacedBy};
use weft_planner::names;

use super::known::explain_bridge;

/// Ping timing for a trace's first attempt.
pub(super) const QUICK: PingTiming =
    PingTiming { every: Duration::from_millis(100), give_up: Duration::from_millis(600) };
/// Ping timing for the retry after an unexplained timeout, and for a trace without an agent.
pub(super) const SLOW: PingTiming =
    PingTiming { every: Duration::from_millis(100), give_up: Duration::from_millis(1200) };
/// How much longer than expected the replies to a burst of pings may take before they count as
/// lost.
const LATE: Duration = Duration::from_millis(300);

/// The source and destination of one host's probes.
pub(super) struct Walk {
    /// This host's name.
    pub(super) host: String,
    pub(super) endpoint: Endpoint,
    pub(super) definition: Definition,
    pub(super) to: Vec<IpAddr>,
    pub(super) destination: Destination,
    /// The container that has each MAC in the network, as far as that is known.
    pub(super) owners: SortedMap<Mac, String>,
    pub(super) ids: EchoIds,
}

/// The ICMP echo ids of a walk. Pings that leave the same namespace need different ids.
#[derive(Clone, Copy)]
pub(super) struct EchoIds {
    single: u16,
    burst: u16,
    egress: u16,
}

impl EchoIds {
    pub(super) fn random() -> Self {
        let base = crate::core::identity::random().map_or(0, u16::from_be_bytes) & !3;
        Self { single: base + 1, burst: base + 2, egress: base + 3 }
    }
}

/// The location of the other end.
#[derive(Clone, Copy)]
pub(super) enum Destination {
    /// The other end is in the overlay network. The value is the address of its host, if that is
    /// another host and the address is known.
    Network(Option<IpAddr>),
    Outside,
}

/// The host's state that is needed to probe a path from one of its containers.
pub(super) struct HostContext<'a> {
    pub(super) run_dir: &'a Path,
    /// The MTU of the network's containers.
    pub(super) size: u32,
    /// The container may still have the earlier MTU of an encrypted path in its route cache.
    pub(super) has_path_mtu: bool,
    pub(super) kernel: Option<Kernel>,
    pub(super) pace: PingTiming,
}

impl Walk {
    /// Inspects the container and sends the probes. The future `far`, which locates the other end,
    /// runs concurrently with the probes.
    pub(super) async fn take(
        &self,
        context: HostContext<'_>,
        far: impl Future<Output = PeerLocation>,
    ) -> SideReport {
        let opened = open(&self.endpoint);
        let (before, mac) = match &opened {
            Ok(namespace) => inspect(namespace, &self.endpoint, &self.to).await,
            Err(inside) => (inside.clone(), None),
        };
        let drops = qdisc_drops(opened.as_ref().ok(), &before).await;
        let sent = self.send(&context, opened.as_ref().ok(), &before);
        let (sent, far) = tokio::join!(sent, far);
        let mut seen = HostObservation {
            host: self.host.clone(),
            name: self.endpoint.called(),
            addresses: self.own(),
            to: self.to.clone(),
            inside: before,
            port: names::port(self.endpoint.id),
            bridge: device(&self.definition, self.own().first(), names::bridge),
            kernel: context.kernel,
            lookup: None,
            far,
            pings: sent.pings.clone(),
        };
        if let Ok(namespace) = &opened {
            // Inspect the container again, because the pings have filled its neighbour table.
            seen.inside = inspect(namespace, &self.endpoint, &self.to).await.0;
        }
        if let PeerLocation::Elsewhere(far) = &mut seen.far
            && let Underlay::Encrypted { agreed, .. } = &mut far.underlay
        {
            *agreed |= sent.pings.iter().any(|ping| ping.time_us.is_some());
        }
        let changed = mac.zip(self.endpoint.mac).filter(|(actual, expected)| actual != expected);
        let mut hops = judge_with_macs(&seen, &Macs { owners: self.owners.clone(), changed });
        hops.extend(self.qdisc_fault(opened.as_ref().ok(), &seen.inside, drops, &sent).await);
        if let (Destination::Outside, Ok(client), [to]) = (self.destination, &opened, &self.to[..])
        {
            for hop in &mut hops {
                if let Some(cause) = explain_bridge((&self.host, client), *to, hop.code).await {
                    *hop = cause;
                }
            }
        }
        self.verify_firewalls(&mut hops, opened.ok().filter(|_| sent.answers_here == Some(false)))
            .await;
        let is_silent =
            matches!(&seen.far, PeerLocation::Elsewhere(far) if far.underlay.is_silent());
        let mtu =
            if let ContainerState::Interface(it) = &seen.inside { Some(it.mtu) } else { None };
        SideReport { hops, mtu, is_silent, ..sent }
    }

    /// Builds findings about the container.
    fn hops(&self) -> Hops<'_> {
        Hops::on(&self.host).named(SubjectKind::Container, &self.endpoint.called())
    }

    /// Blames the container's qdisc if it dropped packets while some pings passed and others were
    /// lost. A busy qdisc always drops packets, so its counter does not explain a total loss.
    async fn qdisc_fault(
        &self,
        namespace: Option<&Namespace>,
        inside: &ContainerState,
        drops_before: Option<u32>,
        sent: &SideReport,
    ) -> Option<TraceFinding> {
        let loses_large = sent.pings.iter().any(|ping| ping.time_us.is_some() && !ping.is_well());
        let before = drops_before.filter(|_| loses_large || sent.loss.is_some())?;
        let drops = qdisc_drops(namespace, inside).await?.wrapping_sub(before);
        let name = self.endpoint.called();
        let lost = if loses_large { "full-size pings" } else { "some pings" };
        let detail = format!("{lost} were lost, and the qdisc in `{name}` dropped {drops} packets");
        let hint = "check `tc -s qdisc` in the container; a `tbf` drops packets that exceed its \
                    `burst`";
        (drops > 0).then(|| self.hops().fault(TraceCode::QdiscDrops, detail, hint))
    }

    /// Keeps lost pings from being blamed on a firewall that does not exist. `silent` is the
    /// container, if it ignores pings from its own host.
    async fn verify_firewalls(&self, hops: &mut Vec<TraceFinding>, silent: Option<Namespace>) {
        if let Some(at) = hops.iter().position(|hop| hop.hop == HopKind::Firewall)
            && let Ok(host) = Namespace::current()
            && dropping_chain(&host, Packets::Forwarded).await.is_none()
            && dropping_chain(&host, Packets::Local).await.is_none()
        {
            hops.remove(at);
        }
        if let Some(container) = silent
            && dropping_chain(&container, Packets::Local).await.is_none()
        {
            let detail = format!("no rule in `{}` drops packets", self.endpoint.called());
            hops.push(self.hops().ok(TraceCode::NoDropRules, detail));
        }
    }

    /// Describes the pings that [`Self::take`] sends.
    pub(super) async fn probes(&self) -> ExpectedProbes {
        let mut probes = ExpectedProbes {
            source_ports: vec![self.ids.single, self.ids.burst, self.ids.egress],
            clients: self.definition.subnets.iter().filter_map(|subnet| subnet.gateway).collect(),
            servers: self.own().into_iter().chain(self.to.clone()).collect(),
            ports: [super::policy::port_of(None)].into(),
            ..ExpectedProbes::default()
        };
        if let Ok(namespace) = open(&self.endpoint) {
            probes.clients.extend(addresses(&namespace).await);
        }
        if matches!(self.destination, Destination::Outside) {
            probes.clients.extend(host_addresses().await);
        }
        probes
    }

    /// Inspects the host's own egress.
    pub(super) async fn outside(&self) -> PeerLocation {
        let mut outside = Outside { is_internal: self.definition.internal, ..Outside::default() };
        if let Ok(host) = Namespace::current() {
            let obstacles = uplink::obstacles(&host).await.unwrap_or_default();
            let theirs = obstacles.into_iter().filter(|one| one.handled != Handled::ByUs);
            outside.obstacles = theirs.map(|one| one.chain).collect();
            let pings = ping((&host, self.ids.egress), &self.to, None, QUICK).await;
            outside.host_reaches = pings.map(|pings| pings.iter().all(Ping::is_well));
        }
        PeerLocation::Outside(outside)
    }

    /// Returns the endpoint's addresses in the traced families.
    fn own(&self) -> Vec<IpAddr> {
        let is_tried = |ip: &IpAddr| self.to.iter().any(|to| to.is_ipv4() == ip.is_ipv4());
        self.endpoint.addresses().map(|address| address.ip()).filter(is_tried).collect()
    }

    /// Pings from the container, from the bridge to the container, and from host to host.
    async fn send(
        &self,
        context: &HostContext<'_>,
        namespace: Option<&Namespace>,
        inside: &ContainerState,
    ) -> SideReport {
        let (pace, id) = (context.pace, self.ids.single);
        let size = match (inside, self.destination) {
            (ContainerState::Interface(interface), Destination::Network(_)) => {
                let learned = self.to.iter().filter(|_| context.has_path_mtu);
                let learned = learned.filter_map(|to| path_mtu(namespace?, *to));
                learned.chain([interface.mtu, context.size]).min()
            }
            (_, _) => None,
        };
        let pings = async {
            let pings = ping((namespace?, id), &self.to, size, pace).await?;
            let loss = self.loss(namespace?, &pings).await;
            Some((pings, loss))
        };
        let network = context.run_dir.join("netns").join(names::namespace(self.definition.id));
        let own = self.own();
        let has_gateway = |ip: &IpAddr| {
            let mut subnets = self.definition.subnets.iter();
            subnets.any(|subnet| subnet.pool.contains(*ip) && subnet.gateway.is_some())
        };
        let here = async {
            let own: Vec<_> = own.into_iter().filter(has_gateway).collect();
            let answered = ping((&Namespace::open(network).ok()?, id), &own, None, pace).await?;
            (!own.is_empty()).then(|| answered.iter().all(Ping::is_well))
        };
        let host = async {
            let to = match self.destination {
                Destination::Network(host) => vec![host?],
                Destination::Outside => self.to.clone(),
            };
            let answered = ping((&Namespace::current().ok()?, id), &to, None, pace).await?;
            Some(answered.iter().all(Ping::is_well))
        };
        let (pings, answers_here, host_answers) = tokio::join!(pings, here, host);
        let (pings, loss) = pings.unwrap_or_default();
        SideReport { pings, loss, answers_here, host_answers, ..SideReport::default() }
    }

    /// Measures partial packet loss on a working path to another host.
    async fn loss(&self, from: &Namespace, pings: &[Ping]) -> Option<Loss> {
        let Destination::Network(Some(host)) = self.destination else { return None };
        let (to, time_us) = pings.iter().find_map(|ping| Some((ping.to, ping.time_us?)))?;
        // Allow one round-trip time per ping, because a slow host replies to the pings one after
        // another.
        let wait = (LATE + Duration::from_micros(time_us * Loss::OF as u64)).min(SLOW.give_up);
        let id = self.ids.burst;
        let lost = count_lost((from, id), to, wait).await?;
        let by_hosts = count_lost((&Namespace::current().ok()?, id), host, wait).await.is_some();
        Some(Loss { lost, by_hosts })
    }
}

/// Returns the name of a bridge or VXLAN device of the subnet that contains `ip`. `name` derives
/// the device's name from the subnet's VNI.
pub(super) fn device(
    network: &Definition,
    ip: Option<&IpAddr>,
    name: impl Fn(weft_api::Vni) -> String,
) -> String {
    let mut subnets = network.subnets.iter();
    let of = ip.and_then(|ip| subnets.find(|subnet| subnet.pool.contains(*ip)));
    of.or(network.subnets.first()).map_or_else(String::new, |subnet| name(subnet.vni))
}

/// Sends a small ping to each address, and a large one if `size` is given. Returns `None` if the
/// process cannot open the sockets.
async fn ping(
    from: (&Namespace, u16),
    to: &[IpAddr],
    size: Option<u32>,
    pace: PingTiming,
) -> Option<Vec<Ping>> {
    let source = source(from, to)?;
    let small = to.iter().map(|ip| Probe::small(*ip));
    let large = size.iter().flat_map(|size| to.iter().map(|ip| Probe::full(*ip, *size)));
    let answers = source.round(&small.chain(large).collect::<Vec<_>>(), pace).await;
    let ping = |(number, ip): (usize, &IpAddr)| Ping {
        to: *ip,
        time_us: answers[number].map(|it| it.round_trip.as_micros().try_into().unwrap_or(u64::MAX)),
        size,
        whole: answers.get(to.len() + number).is_some_and(Option::is_some),
    };
    Some(to.iter().enumerate().map(ping).collect())
}

/// Sends a burst of pings and returns the number lost. Returns `None` if fewer than two are lost,
/// which may be coincidence, or if all are lost, which means that the target ignores pings.
async fn count_lost(from: (&Namespace, u16), to: IpAddr, wait: Duration) -> Option<usize> {
    let once = PingTiming { every: wait, give_up: wait };
    let answers = source(from, &[to])?.round(&[Probe::small(to); Loss::OF], once).await;
    Some(answers.iter().filter(|answer| answer.is_none()).count())
        .filter(|lost| (2..Loss::OF).contains(lost))
}

fn source((from, identifier): (&Namespace, u16), to: &[IpAddr]) -> Option<Source> {
    // A host without IPv6 cannot open an IPv6 socket.
    let families = if to.iter().any(IpAddr::is_ipv6) { Families::Both } else { Families::V4 };
    let source = Source::open(from, families, identifier);
    source.inspect_err(|error| tracing::debug!(%error, "cannot open the ping sockets")).ok()
}

/// Lists the addresses of all interfaces, except loopback and IPv6 link-local addresses.
pub(super) async fn addresses(namespace: &Namespace) -> BTreeSet<IpAddr> {
    let all = async { address::list(&mut Connection::open(namespace).await?).await };
    let is_link_local = |ip: &IpAddr| matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    let all = all.await.unwrap_or_default().into_iter().map(|(_, address)| address.ip());
    all.filter(|ip| !ip.is_loopback() && !is_link_local(ip)).collect()
}

/// Lists this host's [`addresses`].
pub(super) async fn host_addresses() -> BTreeSet<IpAddr> {
    let Ok(host) = Namespace::current() else { return BTreeSet::new() };
    addresses(&host).await
}

/// Inspects a namespace without changing it. Also returns the interface's MAC.
pub(super) async fn inspect(
    namespace: &Namespace,
    endpoint: &Endpoint,
    to: &[IpAddr],
) -> (ContainerState, Option<Mac>) {
    match try_inspect(namespace, endpoint, to).await {
        Ok(Some((interface, mac))) => (ContainerState::Interface(interface), mac),
        Ok(None) => (ContainerState::Bare, None),
        Err(error) => (ContainerState::Hidden(error.to_string()), None),
    }
}

/// Returns the next hop to an address, if ARP or neighbour discovery for it got no reply.
pub(super) async fn unresolved(namespace: &Namespace, to: IpAddr) -> Option<IpAddr> {
    let mut connection = Connection::open(namespace).await.ok()?;
    let way = route::route_to(&mut connection, to).await.ok()??;
    let next = way.via.unwrap_or(to);
    let neighbours = neigh::remembered(&mut connection, way.link).await.ok()?;
    neighbours.iter().any(|one| one.ip == next && one.mac.is_none()).then_some(next)
}

/// Reads the drop counter of the root qdisc of a container's interface, if that is possible.
pub(super) async fn qdisc_drops(namespace: Option<&Namespace>, of: &ContainerState) -> Option<u32> {
    let ContainerState::Interface(interface) = of else { return None };
    let mut connection = Connection::open(namespace?).await.ok()?;
    Some(uplink::queue(&mut connection, interface.index).await.ok()?.drops)
}

/// Opens the namespace of a container.
pub(super) fn open(endpoint: &Endpoint) -> Result<Namespace, ContainerState> {
    let sandbox = endpoint.sandbox.as_ref().ok_or(ContainerState::Nowhere)?;
    Namespace::open(Path::new(&sandbox.key)).map_err(|error| {
        let is_gone =
            matches!(error, NetlinkError::NamespaceGone(_) | NetlinkError::NotNamespace(_));
        if is_gone { ContainerState::Gone } else { ContainerState::Hidden(error.to_string()) }
    })
}

async fn try_inspect(
    namespace: &Namespace,
    endpoint: &Endpoint,
    to: &[IpAddr],
) -> Result<Option<(Interface, Option<Mac>)>, NetlinkError> {
    let mut connection = Connection::open(namespace).await?;
    let links = link::list(&mut connection).await?;
    let has_mac = |link: &&Link| endpoint.mac.is_some() && link.mac == endpoint.mac;
    // The interface's name is known only if Weft assigned it.
    let placed = endpoint.sandbox.as_ref().filter(|it| it.placed_by == PlacedBy::Driver);
    let has_name = |link: &&Link| placed.is_some_and(|it| it.ifname == link.name);
    let addresses = address::list(&mut connection).await?;
    let is_own = |ip: IpAddr| endpoint.addresses().any(|own| own.ip() == ip);
    let has_address =
        |link: &&Link| addresses.iter().any(|(of, one)| *of == link.index && is_own(one.ip()));
    let found = links.iter().find(has_mac).or_else(|| links.iter().find(has_name));
    let found = found.or_else(|| links.iter().find(has_address));
    let Some(Link { index, name, up, mtu, mac, .. }) = found.cloned() else { return Ok(None) };
    let own = addresses.into_iter().filter(|(link, _)| *link == index);
    let mut ways = BTreeMap::new();
    for ip in to {
        ways.insert(*ip, route::route_to(&mut connection, *ip).await?);
    }
    let memory = neigh::remembered(&mut connection, index).await?;
    let addresses = own.map(|(_, address)| address.ip()).collect();
    Ok(Some((Interface { name, index, up, mtu, addresses, ways, memory }, mac)))
}
