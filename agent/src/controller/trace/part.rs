//! What this host sees of the way from one of its containers: the kernel is read, and packets are
//! sent. [`crate::trace::side`] judges it.

use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;
use weft_api::control::ControlError;
use weft_api::driver::DriverError;
use weft_api::{Definition, Mac, NetworkId, NodeId};
use weft_overlay::netlink::nft::Handled;
use weft_overlay::netlink::{Namespace, uplink};
use weft_overlay::{PEER_TABLE, PeerRecord, names};

use super::inside::{self, Placed};
use super::name;
use crate::control::Answer;
use crate::controller::Controller;
use crate::doctor::tunnels::Tried;
use crate::lab::ping::{Families, Pace, Probe, Source};
use crate::node::Node;
use crate::node::endpoints::{Endpoint, PlacedBy};
use crate::trace::side::{Elsewhere, Far, Inside, Kernel, Lookup, Outside, Seen, Underlay, judge};
use crate::trace::{Ping, Side};
use crate::tunnels::{Peer, ends};
use crate::word::{FarEnd, Question};

/// How packets are sent at first, and again where none was answered and nothing explains it.
const QUICK: Pace = Pace { every: Duration::from_millis(100), give_up: Duration::from_millis(600) };
const PATIENT: Pace =
    Pace { every: Duration::from_millis(100), give_up: Duration::from_millis(1200) };
/// How long the probes of a tunnel may take.
const PROBING_MAX: Duration = Duration::from_secs(5);
/// How long it may take to agree on keys.
const AGREEING_MAX: Duration = Duration::from_millis(1500);
/// How long news of an endpoint may be on their way from the table to the kernel.
const NEWS_MAX: Duration = Duration::from_millis(400);

/// What this node knows of both ends.
struct Plan {
    host: String,
    endpoint: Endpoint,
    definition: Definition,
    far: Known,
    to: Vec<IpAddr>,
}

/// What it knows of the other one.
enum Known {
    Here(Option<Mac>),
    Elsewhere(Peering),
    Outside,
}

struct Peering {
    node: NodeId,
    host: String,
    address: IpAddr,
    record: Option<PeerRecord>,
    port: Option<u16>,
    asker: NodeId,
}

impl Plan {
    fn of(node: &Node, question: Question) -> Answer<Self> {
        let endpoint = node.endpoints().get(question.endpoint).cloned();
        let endpoint = endpoint.ok_or_else(|| ControlError::not_found("the endpoint has ended"))?;
        let definition = node.db().definition(endpoint.network).cloned();
        let definition = definition.ok_or_else(|| ControlError::not_found("no such network"))?;
        if !Definition::is_built_in(&definition.driver) {
            let error = format!("`{}` is a network of a plugin", definition.name);
            return Err(ControlError::invalid(error));
        }
        let far = match question.far {
            None => Known::Outside,
            Some(far) => match node.endpoints().get(far.endpoint) {
                Some(far) => Known::Here(far.mac),
                None => Known::Elsewhere(Peering::of(node, endpoint.network, far)?),
            },
        };
        let host = node.member_name(node.id());
        Ok(Self { host, endpoint, definition, far, to: question.to })
    }

    /// The device of an address's segment, by the way it is named.
    fn device(&self, ip: Option<&IpAddr>, name: impl Fn(weft_api::Vni) -> String) -> String {
        let mut subnets = self.definition.subnets.iter();
        let of = ip.and_then(|ip| subnets.find(|subnet| subnet.pool.contains(*ip)));
        of.or(self.definition.subnets.first()).map_or_else(String::new, |subnet| name(subnet.vni))
    }

    /// Its addresses of the families that are tried.
    fn own(&self) -> Vec<IpAddr> {
        let is_tried = |ip: &IpAddr| self.to.iter().any(|to| to.is_ipv4() == ip.is_ipv4());
        self.endpoint.addresses().map(|address| address.ip()).filter(is_tried).collect()
    }
}

impl Peering {
    fn of(node: &Node, network: NetworkId, far: FarEnd) -> Answer<Self> {
        let key = far.endpoint.to_string();
        let entries = node.db().walk_counting(network, PEER_TABLE);
        let entry = entries.into_iter().find(|entry| *entry.key == key);
        let member = node.db().member(far.node);
        let member = member.ok_or_else(|| ControlError::not_found("its host has left"))?;
        Ok(Self {
            node: far.node,
            host: node.member_name(far.node),
            address: member.addr.ip(),
            record: entry.and_then(|entry| PeerRecord::decode(&entry.value).ok()),
            port: ends::ports(node).get(&far.node).copied(),
            asker: node.id(),
        })
    }
}

/// What came of packets that were sent.
struct Sent {
    pings: Vec<Ping>,
    answers_here: Option<bool>,
    host_answers: Option<bool>,
}

impl Controller {
    /// Looks at the way from an endpoint of this host, and sends packets along it.
    pub(in crate::controller) async fn side(&self, question: Question) -> Answer<Side> {
        let (mut plan, mut kernel) = self.plan(question.clone()).await?;
        if matches!(&kernel, Ok(kernel) if lacks_news(kernel, &plan)) {
            tokio::time::sleep(NEWS_MAX).await;
            (plan, kernel) = self.plan(question.clone()).await?;
        }
        if let Err(error) = &kernel {
            tracing::debug!(%error, "the kernel was not read for a trace");
        }
        let sandbox = plan.endpoint.sandbox.as_ref();
        let placed = Placed {
            mac: plan.endpoint.mac,
            ifname: sandbox.filter(|s| s.placed_by == PlacedBy::Driver).map(|s| s.ifname.clone()),
        };
        let opened = match sandbox {
            Some(sandbox) => inside::open(&sandbox.key),
            None => Err(Inside::Nowhere),
        };
        let before = match &opened {
            Ok(namespace) => inside::look(namespace, &placed, &plan.to).await,
            Err(inside) => inside.clone(),
        };
        let pace = if question.again { PATIENT } else { QUICK };
        let sent = self.send(&plan, opened.as_ref().ok(), &before, pace);
        let lookup =
            async { self.look_up(&plan, opened.as_ref().ok()?, question.name.as_deref()?).await };
        let deciphered = self.deciphered(&plan).await;
        let (sent, far, lookup) = tokio::join!(sent, self.explore(&plan), lookup);
        let is_deaf = deciphered.is_some() && deciphered == self.deciphered(&plan).await;
        let deaf_at = is_deaf.then_some(self.settings.wireguard_port);
        let mut seen = Seen {
            host: plan.host.clone(),
            name: plan.endpoint.called(),
            addresses: plan.own(),
            to: plan.to.clone(),
            inside: before,
            port: names::port(plan.endpoint.id),
            bridge: plan.device(plan.own().first(), names::bridge),
            kernel: kernel.ok(),
            lookup,
            far,
            pings: sent.pings.clone(),
        };
        if let Ok(namespace) = &opened {
            // By now it has asked for its neighbours.
            seen.inside = inside::look(namespace, &placed, &plan.to).await;
        }
        if let Far::Elsewhere(far) = &mut seen.far
            && let Underlay::Encrypted { agreed, .. } = &mut far.underlay
        {
            *agreed |= sent.pings.iter().any(|ping| ping.time_us.is_some());
        }
        let hops = judge(&seen);
        let is_silent = matches!(&seen.far, Far::Elsewhere(far) if far.underlay.is_silent());
        let Sent { pings, answers_here, host_answers } = sent;
        let mtu = match &seen.inside {
            Inside::Interface(interface) => Some(interface.mtu),
            Inside::Nowhere | Inside::Gone | Inside::Hidden(_) | Inside::Bare => None,
        };
        Ok(Side { hops, pings, mtu, answers_here, host_answers, is_silent, deaf_at })
    }

    /// Bytes that have come by the encrypted tunnel from the other end's host, where there is one.
    async fn deciphered(&self, plan: &Plan) -> Option<u64> {
        let Known::Elsewhere(far) = &plan.far else { return None };
        if !plan.definition.is_encrypted() {
            return None;
        }
        self.encrypted_tunnels().await.get(&far.node).map(|tunnel| tunnel.received_bytes)
    }

    async fn plan(&self, question: Question) -> Answer<(Plan, Result<Kernel, DriverError>)> {
        let plan = self.node(move |node, _| Plan::of(node, question)).await??;
        let kernel = self.overlay.look(plan.endpoint.network).await;
        Ok((plan, kernel))
    }

    /// Looks the other end up where programs of the container would. None where that is not ours
    /// to answer.
    async fn look_up(&self, plan: &Plan, namespace: &Namespace, name: &str) -> Option<Lookup> {
        let sandbox = &plan.endpoint.sandbox.as_ref()?.key;
        let (served, ended) = self.names.state();
        let outcome = match (served.get(sandbox), &ended) {
            (Some(None), _) => name::look_up(namespace, name, &plan.to).await,
            (Some(Some(error)), _) | (None, Some(error)) => Err(error.clone()),
            (None, None) => return None,
        };
        Some(Lookup { name: name.to_owned(), outcome })
    }

    /// Sends packets from the container, to it from its bridge, and to the other host.
    async fn send(
        &self,
        plan: &Plan,
        namespace: Option<&Namespace>,
        inside: &Inside,
        pace: Pace,
    ) -> Sent {
        let size = match (inside, &plan.far) {
            (Inside::Interface(interface), Known::Here(_) | Known::Elsewhere(_)) => {
                Some(interface.mtu.min(self.size_of(&plan.definition)))
            }
            (_, _) => None,
        };
        let pings = async {
            match namespace {
                Some(namespace) => ping(namespace, &plan.to, size, pace).await,
                None => None,
            }
        };
        let network =
            self.settings.run_dir.join("netns").join(names::namespace(plan.definition.id));
        let own = plan.own();
        let has_gateway = |ip: &IpAddr| {
            let mut subnets = plan.definition.subnets.iter();
            subnets.any(|subnet| subnet.pool.contains(*ip) && subnet.gateway.is_some())
        };
        let here = async {
            let own: Vec<_> = own.into_iter().filter(has_gateway).collect();
            let answered = ping(&Namespace::open(network).ok()?, &own, None, pace).await?;
            (!own.is_empty()).then(|| answered.iter().all(Ping::is_well))
        };
        let host = async {
            let to = match &plan.far {
                Known::Elsewhere(far) => vec![far.address],
                Known::Outside => plan.to.clone(),
                Known::Here(_) => return None,
            };
            let answered = ping(&Namespace::current().ok()?, &to, None, pace).await?;
            Some(answered.iter().all(Ping::is_well))
        };
        let (pings, answers_here, host_answers) = tokio::join!(pings, here, host);
        Sent { pings: pings.unwrap_or_default(), answers_here, host_answers }
    }

    /// Octets of the largest packet that containers of a network send.
    fn size_of(&self, network: &Definition) -> u32 {
        let largest = self.largest_mtu(&network.driver);
        network.mtu.map_or(largest, |mtu| mtu.min(largest))
    }

    /// Looks at what is between this host and the other end.
    async fn explore(&self, plan: &Plan) -> Far {
        match &plan.far {
            Known::Here(mac) => Far::Here(*mac),
            Known::Elsewhere(far) => Far::Elsewhere(Box::new(Elsewhere {
                host: far.host.clone(),
                device: plan.device(plan.to.first(), names::vxlan),
                peer: far.record.as_ref().map(|record| (record.mac, record.vtep)),
                underlay: self.underlay(plan, far).await,
            })),
            Known::Outside => {
                let host = Namespace::current().ok();
                let obstacles = match &host {
                    Some(host) => uplink::obstacles(host).await.unwrap_or_default(),
                    None => Default::default(),
                };
                let theirs = obstacles.into_iter().filter(|one| one.handled != Handled::ByUs);
                let host_reaches = match &host {
                    Some(host) => ping(host, &plan.to, None, QUICK).await,
                    None => None,
                };
                Far::Outside(Outside {
                    is_internal: plan.definition.internal,
                    host_reaches: host_reaches.map(|pings| pings.iter().all(Ping::is_well)),
                    obstacles: theirs.map(|one| one.chain).collect(),
                })
            }
        }
    }

    async fn underlay(&self, plan: &Plan, far: &Peering) -> Underlay {
        if plan.definition.is_encrypted() {
            let (agreed, port) = self.agrees_with(far.node, AGREEING_MAX).await;
            return Underlay::Encrypted { agreed, port };
        }
        if let Some(why) = self.tunnels.broken() {
            return Underlay::Untried(format!("no probe can arrive at this host: {why}"));
        }
        let way = self.way(self.size_of(&plan.definition)).await;
        let peer = Peer { asker: far.asker, address: far.address };
        let deadline = Instant::now() + PROBING_MAX;
        let outcome = self.try_path(peer, far.port, way.size, deadline).await;
        Underlay::Plain(way, Tried { id: far.node, name: far.host.clone(), outcome })
    }
}

/// Tells whether the plan itself lacks the other end, of which the table has heard already.
fn lacks_news(kernel: &Kernel, plan: &Plan) -> bool {
    let Known::Elsewhere(far) = &plan.far else { return false };
    let Some(record) = &far.record else { return true };
    let device = plan.device(plan.to.first(), names::vxlan);
    let Some(there) = kernel.there.vxlans.get(&device) else { return false };
    let has = |ip: &IpAddr| there.neighbours.iter().any(|n| n.ip == *ip && n.mac == record.mac);
    let has_host = there.fdb.iter().any(|e| e.mac == record.mac && e.vtep == record.vtep);
    kernel.amiss.is_empty() && !(has_host && plan.to.iter().all(has))
}

/// Sends a small packet to each address, and a large one where a size is given. None where this
/// process may not.
async fn ping(from: &Namespace, to: &[IpAddr], size: Option<u32>, pace: Pace) -> Option<Vec<Ping>> {
    let identifier = crate::identity::random().map(u16::from_be_bytes).ok()?;
    // A host without IPv6 has no socket for it.
    let families = if to.iter().any(IpAddr::is_ipv6) { Families::Both } else { Families::V4 };
    let source = Source::open(from, families, identifier);
    let source = source.inspect_err(|error| tracing::debug!(%error, "no packet is sent")).ok()?;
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
