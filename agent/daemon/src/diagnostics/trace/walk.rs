//! Sends a trace's probes from one container and observes their path. This needs no agent.
//! [`weft_agent_diagnostics::trace::side`] evaluates the result.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use weft_agent_diagnostics::ping::{Families, Pace, Probe, Source};
use weft_agent_diagnostics::trace::side::{
    Far, Inside, Kernel, Lookup, Outside, Seen, Underlay, judge,
};
use weft_agent_diagnostics::trace::{Loss, Ping, Side};
use weft_api::Definition;
use weft_node::endpoints::{Endpoint, PlacedBy};
use weft_overlay::names;
use weft_overlay::netlink::nft::Handled;
use weft_overlay::netlink::{Namespace, uplink};

use super::container::{self, Placed};

/// How packets are sent at first, and again where none was answered and nothing explains it.
pub(super) const QUICK: Pace =
    Pace { every: Duration::from_millis(100), give_up: Duration::from_millis(600) };
pub(super) const PATIENT: Pace =
    Pace { every: Duration::from_millis(100), give_up: Duration::from_millis(1200) };
/// How much later than usual an answer may come before it counts as lost.
const LATE: Duration = Duration::from_millis(300);

/// From where to where.
pub(super) struct Walk {
    /// This host's name.
    pub(super) host: String,
    pub(super) endpoint: Endpoint,
    pub(super) definition: Definition,
    pub(super) to: Vec<IpAddr>,
    pub(super) toward: Toward,
}

/// Where the other end is.
#[derive(Clone, Copy)]
pub(super) enum Toward {
    /// In the network: behind the host of this address, where that is another one and known.
    Network(Option<IpAddr>),
    Outside,
}

/// What a walk needs to know of the host.
pub(super) struct Ground<'a> {
    pub(super) run_dir: &'a Path,
    /// Octets of the largest packet that containers of the network send.
    pub(super) size: u32,
    pub(super) kernel: Option<Kernel>,
    pub(super) pace: Pace,
}

/// What came of packets that were sent.
struct Sent {
    pings: Vec<Ping>,
    loss: Option<Loss>,
    answers_here: Option<bool>,
    host_answers: Option<bool>,
}

impl Walk {
    /// Looks and sends, while the caller explores what is beyond and looks the other end up.
    pub(super) async fn take(
        &self,
        ground: Ground<'_>,
        far: impl Future<Output = Far>,
        lookup: impl Future<Output = Option<Lookup>>,
    ) -> Side {
        let sandbox = self.endpoint.sandbox.as_ref();
        let placed = Placed {
            mac: self.endpoint.mac,
            ifname: sandbox.filter(|s| s.placed_by == PlacedBy::Driver).map(|s| s.ifname.clone()),
        };
        let opened = match sandbox {
            Some(sandbox) => container::open(&sandbox.key),
            None => Err(Inside::Nowhere),
        };
        let before = match &opened {
            Ok(namespace) => container::look(namespace, &placed, &self.to).await,
            Err(inside) => inside.clone(),
        };
        let sent = self.send(&ground, opened.as_ref().ok(), &before);
        let (sent, far, lookup) = tokio::join!(sent, far, lookup);
        let mut seen = Seen {
            host: self.host.clone(),
            name: self.endpoint.called(),
            addresses: self.own(),
            to: self.to.clone(),
            inside: before,
            port: names::port(self.endpoint.id),
            bridge: self.device(self.own().first(), names::bridge),
            kernel: ground.kernel,
            lookup,
            far,
            pings: sent.pings.clone(),
        };
        if let Ok(namespace) = &opened {
            // By now it has asked for its neighbours.
            seen.inside = container::look(namespace, &placed, &self.to).await;
        }
        if let Far::Elsewhere(far) = &mut seen.far
            && let Underlay::Encrypted { agreed, .. } = &mut far.underlay
        {
            *agreed |= sent.pings.iter().any(|ping| ping.time_us.is_some());
        }
        let hops = judge(&seen);
        let is_silent = matches!(&seen.far, Far::Elsewhere(far) if far.underlay.is_silent());
        let Sent { pings, loss, answers_here, host_answers } = sent;
        let mtu = match &seen.inside {
            Inside::Interface(interface) => Some(interface.mtu),
            Inside::Nowhere | Inside::Gone | Inside::Hidden(_) | Inside::Bare => None,
        };
        Side { hops, pings, mtu, answers_here, host_answers, is_silent, deaf_at: None, loss }
    }

    /// Looks at the host's own way out.
    pub(super) async fn outside(&self) -> Far {
        let host = Namespace::current().ok();
        let obstacles = match &host {
            Some(host) => uplink::obstacles(host).await.unwrap_or_default(),
            None => Default::default(),
        };
        let theirs = obstacles.into_iter().filter(|one| one.handled != Handled::ByUs);
        let host_reaches = match &host {
            Some(host) => ping(host, &self.to, None, QUICK).await,
            None => None,
        };
        Far::Outside(Outside {
            is_internal: self.definition.internal,
            host_reaches: host_reaches.map(|pings| pings.iter().all(Ping::is_well)),
            obstacles: theirs.map(|one| one.chain).collect(),
        })
    }

    /// The device of an address's segment, by the way it is named.
    pub(super) fn device(
        &self,
        ip: Option<&IpAddr>,
        name: impl Fn(weft_api::Vni) -> String,
    ) -> String {
        let mut subnets = self.definition.subnets.iter();
        let of = ip.and_then(|ip| subnets.find(|subnet| subnet.pool.contains(*ip)));
        of.or(self.definition.subnets.first()).map_or_else(String::new, |subnet| name(subnet.vni))
    }

    /// Its addresses of the families that are tried.
    fn own(&self) -> Vec<IpAddr> {
        let is_tried = |ip: &IpAddr| self.to.iter().any(|to| to.is_ipv4() == ip.is_ipv4());
        self.endpoint.addresses().map(|address| address.ip()).filter(is_tried).collect()
    }

    /// Sends packets from the container, to it from its bridge, and to the other host.
    async fn send(
        &self,
        ground: &Ground<'_>,
        namespace: Option<&Namespace>,
        inside: &Inside,
    ) -> Sent {
        let pace = ground.pace;
        let size = match (inside, self.toward) {
            (Inside::Interface(interface), Toward::Network(_)) => {
                Some(interface.mtu.min(ground.size))
            }
            (_, _) => None,
        };
        let pings = async {
            let pings = ping(namespace?, &self.to, size, pace).await?;
            let loss = self.loss(namespace?, &pings).await;
            Some((pings, loss))
        };
        let network = ground.run_dir.join("netns").join(names::namespace(self.definition.id));
        let own = self.own();
        let has_gateway = |ip: &IpAddr| {
            let mut subnets = self.definition.subnets.iter();
            subnets.any(|subnet| subnet.pool.contains(*ip) && subnet.gateway.is_some())
        };
        let here = async {
            let own: Vec<_> = own.into_iter().filter(has_gateway).collect();
            let answered = ping(&Namespace::open(network).ok()?, &own, None, pace).await?;
            (!own.is_empty()).then(|| answered.iter().all(Ping::is_well))
        };
        let host = async {
            let to = match self.toward {
                Toward::Network(host) => vec![host?],
                Toward::Outside => self.to.clone(),
            };
            let answered = ping(&Namespace::current().ok()?, &to, None, pace).await?;
            Some(answered.iter().all(Ping::is_well))
        };
        let (pings, answers_here, host_answers) = tokio::join!(pings, here, host);
        let (pings, loss) = pings.unwrap_or_default();
        Sent { pings, loss, answers_here, host_answers }
    }

    /// Finds whether a way to another host that answers loses packets all the same.
    async fn loss(&self, from: &Namespace, pings: &[Ping]) -> Option<Loss> {
        let Toward::Network(Some(host)) = self.toward else { return None };
        let (to, time_us) = pings.iter().find_map(|ping| Some((ping.to, ping.time_us?)))?;
        // A slow host answers them one after the other.
        let wait = (LATE + Duration::from_micros(time_us * Loss::OF as u64)).min(PATIENT.give_up);
        let lost = lose(from, to, wait).await?;
        let by_hosts = lose(&Namespace::current().ok()?, host, wait).await.is_some();
        Some(Loss { lost, by_hosts })
    }
}

/// Sends a small packet to each address, and a large one where a size is given. None where this
/// process may not.
async fn ping(from: &Namespace, to: &[IpAddr], size: Option<u32>, pace: Pace) -> Option<Vec<Ping>> {
    let source = source(from, to)?;
    let small = to.iter().map(|ip| Probe::small(*ip));
    let large = size.iter().flat_map(|size| to.iter().map(|ip| Probe::full(*ip, *size)));
    let answers = source.round(&small.chain(large).collect::<Vec<_>>(), pace).await;
    let ping = |(number, ip): (usize, &IpAddr)| Ping {
        to: *ip,
        time_us: answers
            .get(number)
            .copied()
            .flatten()
            .map(|answer| u64::try_from(answer.round_trip.as_micros()).unwrap_or(u64::MAX)),
        size,
        whole: answers.get(to.len() + number).is_some_and(Option::is_some),
    };
    Some(to.iter().enumerate().map(ping).collect())
}

/// Sends many pings once each, and tells how many were lost. One may be by chance, and who answers
/// none answers no pings.
async fn lose(from: &Namespace, to: IpAddr, wait: Duration) -> Option<usize> {
    let once = Pace { every: wait, give_up: wait };
    let answers = source(from, &[to])?.round(&[Probe::small(to); Loss::OF], once).await;
    Some(answers.iter().filter(|answer| answer.is_none()).count())
        .filter(|lost| (2..Loss::OF).contains(lost))
}

fn source(from: &Namespace, to: &[IpAddr]) -> Option<Source> {
    let identifier = crate::identity::random().map(u16::from_be_bytes).ok()?;
    // A host without IPv6 has no socket for it.
    let families = if to.iter().any(IpAddr::is_ipv6) { Families::Both } else { Families::V4 };
    let source = Source::open(from, families, identifier);
    source.inspect_err(|error| tracing::debug!(%error, "no packet is sent")).ok()
}
