//! One host's part of the way: from a container of its own up to the other host, or outside.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_api::Mac;
use weft_api::control::TraceHop;
use weft_overlay::netlink::neigh::Memory;
use weft_overlay::netlink::route::Way;
use weft_overlay::observed::{ObservedNamespace, ObservedVxlan};
use weft_overlay::op::KernelOp;

use super::{Hops, Ping, listed};
use crate::doctor::tunnels::{self, Outcome, Tried};
use crate::tunnels::{Fault, Path};

/// What a hint says of all that an agent keeps as it planned it.
pub(super) const MENDED: &str = "the agent puts it back within seconds; if it goes again, another \
    program of this host changes it: `weft doctor` (`repairs`) counts how often";

/// What was seen of it.
#[derive(Debug, Clone)]
pub struct Seen {
    /// This host's name.
    pub host: String,
    /// What the container is called.
    pub name: String,
    /// Its addresses that count on this way.
    pub addresses: Vec<IpAddr>,
    /// Where packets go.
    pub to: Vec<IpAddr>,
    /// The container's end.
    pub inside: Inside,
    /// The bridge's end of its pair.
    pub port: String,
    /// The bridge.
    pub bridge: String,
    /// What the kernel has of the network; none where it could not be read.
    pub kernel: Option<Kernel>,
    /// What came of looking the other end up, where that was tried.
    pub lookup: Option<Lookup>,
    /// Where the other end is.
    pub far: Far,
    /// What came of packets from the container.
    pub pings: Vec<Ping>,
}

/// What came of looking a name up in a container.
#[derive(Debug, Clone)]
pub struct Lookup {
    /// The name.
    pub name: String,
    /// What was answered in place of an address of the other end's.
    pub outcome: Result<(), String>,
}

/// What the kernel has of a network.
#[derive(Debug, Clone, Default)]
pub struct Kernel {
    /// What is there.
    pub there: ObservedNamespace,
    /// What would put it right.
    pub amiss: Vec<KernelOp>,
    /// No agent runs: there is no plan to hold it against, and only what is gone is found.
    pub is_unattended: bool,
}

impl Kernel {
    /// What can be said of something that is not amiss.
    const fn well(&self) -> &'static str {
        if self.is_unattended { "there" } else { "as planned" }
    }
}

/// What was seen in a container's namespace.
#[derive(Debug, Clone)]
pub enum Inside {
    /// It is in none.
    Nowhere,
    /// It is gone.
    Gone,
    /// It cannot be looked into.
    Hidden(String),
    /// No interface there is the network's.
    Bare,
    /// This one is.
    Interface(Interface),
}

/// A container's interface.
#[derive(Debug, Clone)]
pub struct Interface {
    /// Its name there.
    pub name: String,
    /// Its number there.
    pub index: u32,
    /// Set up.
    pub up: bool,
    /// In bytes.
    pub mtu: u32,
    /// Its addresses.
    pub addresses: BTreeSet<IpAddr>,
    /// How the other end is reached; none where no route leads there.
    pub ways: BTreeMap<IpAddr, Option<Way>>,
    /// What it remembers of its neighbours.
    pub memory: Vec<Memory>,
}

/// Where the other end is.
#[derive(Debug, Clone)]
pub enum Far {
    /// On this host, with this MAC.
    Here(Option<Mac>),
    /// On another host of the cluster.
    Elsewhere(Box<Elsewhere>),
    /// Not in the network.
    Outside(Outside),
}

/// What this host knows of an endpoint on another one.
#[derive(Debug, Clone)]
pub struct Elsewhere {
    /// The other host's name.
    pub host: String,
    /// The tunnel's device on this one.
    pub device: String,
    /// The endpoint's MAC and its host's address, as far as they are known.
    pub peer: Option<(Mac, Option<IpAddr>)>,
    /// What passes between the hosts.
    pub underlay: Underlay,
}

/// What passes between two hosts.
#[derive(Debug, Clone)]
pub enum Underlay {
    /// Plain tunnels were probed.
    Plain(tunnels::Way, Tried),
    /// Encrypted ones.
    Encrypted {
        /// Keys are agreed on.
        agreed: bool,
        /// The UDP port that takes packets there, where it is known.
        port: Option<u16>,
    },
    /// Nothing could be sent.
    Untried(String),
}

impl Underlay {
    /// Tells whether no probe came back, and nobody said why.
    pub const fn is_silent(&self) -> bool {
        match self {
            Self::Plain(_, tried) => {
                matches!(tried.outcome, Outcome::Path(Path::Blocked(Fault::Silence)))
            }
            Self::Encrypted { agreed, .. } => !*agreed,
            Self::Untried(_) => false,
        }
    }
}

/// What was found of the way out of this host.
#[derive(Debug, Clone, Default)]
pub struct Outside {
    /// The network has none.
    pub is_internal: bool,
    /// Whether the host itself is answered.
    pub host_reaches: Option<bool>,
    /// Chains of other people's firewalls that drop what is forwarded.
    pub obstacles: Vec<String>,
}

/// Judges it, in the order in which a packet that leaves meets it.
pub fn judge(seen: &Seen) -> Vec<TraceHop> {
    let hops = Hops { host: &seen.host };
    let mut judged: Vec<_> = seen.lookup.iter().map(|lookup| found(hops, lookup)).collect();
    judged.extend(seen.container(hops));
    match &seen.kernel {
        Some(kernel) => {
            judged.extend(seen.port(hops, kernel));
            judged.push(seen.bridge(hops, kernel));
            match &seen.far {
                Far::Here(_) => {}
                Far::Elsewhere(far) => judged.extend(seen.tunnel(hops, kernel, far)),
                Far::Outside(outside) => judged.extend(seen.way_out(hops, kernel, outside)),
            }
        }
        None => judged.push(hops.unknown(
            "bridge",
            "the kernel was not read: the agent takes up what an earlier one left",
            "trace again in some seconds",
        )),
    }
    if let Far::Elsewhere(far) = &seen.far {
        judged.push(underlay(hops, far));
    }
    judged
}

impl Seen {
    /// Tells whether packets to an address were answered.
    fn is_answered(&self, ip: IpAddr) -> bool {
        self.pings.iter().any(|ping| ping.to == ip && ping.time_us.is_some())
    }

    fn container(&self, hops: Hops<'_>) -> Vec<TraceHop> {
        let name = &self.name;
        let interface = match &self.inside {
            Inside::Nowhere => {
                let detail = format!("`{name}` is in no container");
                let hint = "`weft endpoint join` puts it into one, `weft endpoint rm` ends it";
                return vec![hops.fault("container", detail, hint)];
            }
            Inside::Gone => {
                let detail = format!("the namespace of `{name}` is gone");
                let hint = format!(
                    "start the container anew; `weft detach {name}` ends what is \
                                    left of it"
                );
                return vec![hops.fault("container", detail, hint)];
            }
            Inside::Hidden(why) => {
                let detail = format!("`{name}` cannot be looked into: {why}");
                let hint = "an agent in a container needs `--pid host` and the engine's namespaces";
                return vec![hops.unknown("container", detail, hint)];
            }
            Inside::Bare => {
                let there = hops.ok("container", format!("`{name}` is there"));
                let hint = "start the container anew: somebody removed it there";
                let detail = "the network's interface is not in the container";
                return vec![there, hops.fault("interface", detail, hint)];
            }
            Inside::Interface(interface) => interface,
        };
        let mut judged = vec![hops.ok("container", format!("`{name}` is there"))];
        let Interface { name: link, up, mtu, .. } = interface;
        if !up {
            let hint = format!("`ip link set {link} up` in the container, and see who set it down");
            judged.push(hops.fault("interface", format!("`{link}` is down"), hint));
            // Addresses and routes went with it.
            return judged;
        }
        judged.push(hops.ok("interface", format!("`{link}` is up, its MTU is {mtu}")));
        let lacks = |ip: &&IpAddr| !interface.addresses.contains(ip);
        let missing: Vec<_> = self.addresses.iter().filter(lacks).collect();
        if !missing.is_empty() {
            let detail = format!("`{link}` has not got {}", listed(missing));
            let hint = "start the container anew, and see who took the address from it";
            judged.push(hops.fault("address", detail, hint));
            // Nor is there a route from it.
            return judged;
        }
        judged.push(hops.ok("address", format!("`{link}` has {}", listed(&self.addresses))));
        // An internal network gives no route outside, and its way out says so.
        if !self.is_shut_in() {
            judged.push(self.route(hops, interface));
        }
        judged.extend(self.memory(hops, interface));
        judged
    }

    fn route(&self, hops: Hops<'_>, interface: &Interface) -> TraceHop {
        for (ip, way) in &interface.ways {
            let Some(way) = way else {
                let hint = "start the container anew; `ip route` in it shows what is left";
                return hops.fault("route", format!("no route leads to {ip}"), hint);
            };
            if way.link != interface.index && !self.is_answered(*ip) && !self.is_outside() {
                let detail = format!("packets to {ip} do not leave by `{}`", interface.name);
                let hint = format!("`ip route get {ip}` in the container says by what they do");
                return hops.fault("route", detail, hint);
            }
        }
        let via: BTreeSet<_> =
            interface.ways.values().flatten().filter_map(|way| way.via).collect();
        let by = |how: String| format!("{} {how}", listed(interface.ways.keys()));
        if via.is_empty() {
            return hops.ok("route", by("on the link".to_owned()));
        }
        hops.ok("route", by(format!("by {}", listed(via))))
    }

    const fn is_outside(&self) -> bool {
        matches!(self.far, Far::Outside(_))
    }

    /// Tells whether the container has no other way outside than by an internal network.
    fn is_shut_in(&self) -> bool {
        let has_none = |interface: &Interface| interface.ways.values().all(Option::is_none);
        matches!(&self.far, Far::Outside(outside) if outside.is_internal)
            && matches!(&self.inside, Inside::Interface(interface) if has_none(interface))
    }

    /// Whom nobody answers for is asked for in vain; what is to answer comes later on the way.
    fn memory(&self, hops: Hops<'_>, interface: &Interface) -> Option<TraceHop> {
        let far_mac = match &self.far {
            Far::Here(mac) => *mac,
            // Without a table nobody knows which of two entries is right.
            Far::Elsewhere(_) if self.kernel.as_ref().is_some_and(|k| k.is_unattended) => None,
            Far::Elsewhere(far) => far.peer.map(|(mac, _)| mac),
            Far::Outside(_) => None,
        };
        let bridge = self.kernel.as_ref().and_then(|k| k.there.bridges.get(&self.bridge));
        let mut known = Vec::new();
        for (ip, way) in &interface.ways {
            let Some(way) = way.filter(|way| way.link == interface.index) else { continue };
            let (next, wanted) = match way.via {
                Some(via) => (via, bridge.map(|bridge| bridge.mac)),
                None => (*ip, far_mac),
            };
            let memory = interface.memory.iter().find(|memory| memory.ip == next);
            let Some(mac) = memory.and_then(|memory| memory.mac) else { continue };
            if let Some(wanted) = wanted.filter(|wanted| *wanted != mac && !self.is_answered(*ip)) {
                let detail = format!("the container takes {next} for {mac}; it is {wanted}");
                let hint = format!(
                    "`ip neigh del {next} dev {}` in the container, and see who set it",
                    interface.name
                );
                return Some(hops.fault("neighbour", detail, hint));
            }
            known.push(format!("{next} is {mac}"));
        }
        known.dedup();
        (!known.is_empty()).then(|| hops.ok("neighbour", known.join(", ")))
    }

    fn port(&self, hops: Hops<'_>, kernel: &Kernel) -> Option<TraceHop> {
        let (port, bridge) = (&self.port, &self.bridge);
        if matches!(self.inside, Inside::Nowhere | Inside::Gone) {
            return None;
        }
        let fault = |detail: String| Some(hops.fault("port", detail, MENDED));
        let Some(there) = kernel.there.ports.get(port) else {
            return fault(format!("`{port}`, the bridge's end of the container's link, is gone"));
        };
        if there.bridge != *bridge {
            return fault(format!("`{port}` is no port of the bridge `{bridge}`"));
        }
        if !there.up {
            return fault(format!("`{port}` is down"));
        }
        if !there.carrier && matches!(self.inside, Inside::Hidden(_)) {
            let hint = "`ip link` in the container shows it";
            return Some(hops.fault("interface", "the container's interface is down", hint));
        }
        Some(hops.ok("port", format!("`{port}` is up, on the bridge")))
    }

    fn bridge(&self, hops: Hops<'_>, kernel: &Kernel) -> TraceHop {
        let name = &self.bridge;
        let is_amiss = |op: &KernelOp| {
            matches!(op, KernelOp::EnsureNamespace { .. })
                || matches!(op, KernelOp::EnsureBridge { bridge, .. } if bridge.name == *name)
        };
        if kernel.amiss.iter().any(is_amiss) || !kernel.there.bridges.contains_key(name) {
            let detail = format!("`{name}` is down, gone or changed");
            return hops.fault("bridge", detail, MENDED);
        }
        hops.ok("bridge", format!("`{name}` is {}", kernel.well()))
    }

    fn tunnel(&self, hops: Hops<'_>, kernel: &Kernel, far: &Elsewhere) -> Vec<TraceHop> {
        let device = &far.device;
        let is_amiss = |op: &KernelOp| {
            let KernelOp::EnsureVxlan { vxlan, .. } = op else { return false };
            vxlan.name == *device
        };
        let there = kernel.there.vxlans.get(device);
        let Some(there) = there.filter(|_| !kernel.amiss.iter().any(is_amiss)) else {
            let detail = format!("`{device}` is down, gone or changed");
            return vec![hops.fault("tunnel", detail, MENDED)];
        };
        let shown = format!("`{device}` is {}", kernel.well());
        vec![
            hops.ok("tunnel", shown),
            self.tunnel_neighbour(hops, kernel, there, far),
            fdb(hops, there, far),
        ]
    }

    fn tunnel_neighbour(
        &self,
        hops: Hops<'_>,
        kernel: &Kernel,
        there: &ObservedVxlan,
        far: &Elsewhere,
    ) -> TraceHop {
        let hop = "tunnel neighbour";
        let Some((wanted, _)) = far.peer else { return unheard(hops, hop, self, &far.host) };
        for ip in &self.to {
            let found = there.neighbours.iter().find(|neighbour| neighbour.ip == *ip);
            let is_planned = kernel.amiss.iter().any(
                |op| matches!(op, KernelOp::ReplaceNeighbour { entry, .. } if entry.ip == *ip),
            );
            match found.map(|found| found.mac) {
                Some(mac) if mac == wanted => {}
                Some(mac) => {
                    let detail = format!("{ip} is taken for {mac}; it is {wanted}");
                    let claimed = "two endpoints claim the address: `weft doctor` (`conflict`) \
                                   names them";
                    return hops.fault(hop, detail, if is_planned { MENDED } else { claimed });
                }
                None => {
                    let detail = format!("no entry says which MAC {ip} has");
                    return hops.fault(hop, detail, MENDED);
                }
            }
        }
        hops.ok(hop, format!("{} is {wanted}", listed(&self.to)))
    }

    fn way_out(&self, hops: Hops<'_>, kernel: &Kernel, outside: &Outside) -> Vec<TraceHop> {
        let is_answered = self.to.iter().all(|ip| self.is_answered(*ip));
        let leaves_here = match &self.inside {
            Inside::Interface(interface) => {
                interface.ways.values().flatten().any(|way| way.link == interface.index)
            }
            Inside::Nowhere | Inside::Gone | Inside::Hidden(_) | Inside::Bare => true,
        };
        let mut judged = Vec::new();
        // An address that floats is in no table either, and answers from inside.
        if self.is_shut_in() || leaves_here && outside.is_internal && !is_answered {
            let hint = "attach the container to another network as well: this one was made so";
            let detail = "the network is internal: nothing leaves it";
            return vec![hops.fault("way out", detail, hint)];
        }
        if leaves_here {
            let is_amiss = |op: &KernelOp| matches!(op, KernelOp::EnsureWayOut { .. });
            let is_gone = kernel.is_unattended && kernel.there.way_out.is_none() && !is_answered;
            if is_gone || kernel.amiss.iter().any(is_amiss) {
                let detail = "links, routes or rules of the network's way out are gone or changed";
                judged.push(hops.fault("way out", detail, MENDED));
                return judged;
            }
            judged.push(
                hops.ok("way out", format!("its links, routes and rules are {}", kernel.well())),
            );
        }
        let to = listed(&self.to);
        match outside.host_reaches {
            _ if is_answered => {}
            Some(true) => {
                let chains = match outside.obstacles.as_slice() {
                    [] => String::new(),
                    chains => format!(" (`{}`)", chains.join("`, `")),
                };
                let detail = format!(
                    "{to} answers this host and not the container: what is forwarded is dropped\
                     {chains}"
                );
                let hint = "`nft list ruleset` shows the rules of the hook `forward`; let through \
                            what comes from and goes to links `weft-*`";
                judged.push(hops.fault("firewall", detail, hint));
            }
            Some(false) => {
                let detail = format!("{to} answers this host as little as the container");
                let hint = "it does not answer pings, or the fault is beyond this host: \
                            `ip route get` it, and look at the host's own network";
                judged.push(hops.fault("outside", detail, hint));
            }
            None => {}
        }
        judged
    }
}

fn found(hops: Hops<'_>, Lookup { name, outcome }: &Lookup) -> TraceHop {
    match outcome {
        Ok(()) => hops.ok("name", format!("`{name}` is found by name")),
        Err(why) => {
            let detail = format!("`{name}` is not found by name: {why}");
            let hint = "use the address until then; `weft doctor` (`lookups`) says more";
            hops.fault("name", detail, hint)
        }
    }
}

fn unheard(hops: Hops<'_>, hop: &str, seen: &Seen, host: &str) -> TraceHop {
    let detail = format!("this host has not heard where {} is", listed(&seen.to));
    let hint = format!("`weft members` here and on `{host}`: each should see the other `alive`");
    hops.fault(hop, detail, hint)
}

fn fdb(hops: Hops<'_>, there: &ObservedVxlan, far: &Elsewhere) -> TraceHop {
    let hop = "tunnel fdb";
    let Some((mac, wanted)) = far.peer else {
        return hops.unknown(hop, "nothing is known of the other end", "see above");
    };
    let found = there.fdb.iter().find(|entry| entry.mac == mac).map(|entry| entry.vtep);
    match (found, wanted) {
        (Some(vtep), Some(wanted)) if vtep != wanted => {
            let detail = format!("{mac} is looked for behind {vtep}; it is behind {wanted}");
            hops.fault(hop, detail, MENDED)
        }
        (Some(vtep), _) => hops.ok(hop, format!("{mac} is behind {vtep}")),
        (None, _) => {
            let detail = format!("no entry says behind which host {mac} is");
            hops.fault(hop, detail, MENDED)
        }
    }
}

fn underlay(hops: Hops<'_>, far: &Elsewhere) -> TraceHop {
    let host = &far.host;
    match &far.underlay {
        Underlay::Plain(way, tried) => match (tried.outcome, tunnels::explain(way, tried)) {
            (Outcome::Path(Path::Whole(_)), _) => {
                let size = way.size;
                hops.ok("underlay", format!("packets of {size} bytes reach `{host}` and come back"))
            }
            (Outcome::Older | Outcome::Late, (why, hint)) => {
                hops.unknown("underlay", why.unwrap_or_default(), hint.unwrap_or_default())
            }
            (_, (why, hint)) => {
                let why = format!("to `{host}`: {}", why.unwrap_or_default());
                hops.fault("underlay", why, hint.unwrap_or_default())
            }
        },
        Underlay::Encrypted { agreed: true, .. } => {
            hops.ok("encryption", format!("keys are agreed on with `{host}`"))
        }
        Underlay::Encrypted { agreed: false, port } => {
            let port = port.map_or_else(|| "of WireGuard".to_owned(), |port| port.to_string());
            let detail = format!("no keys are agreed on with `{host}`");
            let hint = format!("let UDP port {port} through on both hosts, and see that both run");
            hops.fault("encryption", detail, hint)
        }
        Underlay::Untried(why) => {
            hops.unknown("underlay", why.clone(), "`weft doctor` (`tunnels`) says more")
        }
    }
}
