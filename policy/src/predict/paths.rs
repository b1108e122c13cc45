//! Follows a connection through the filters on its path.

use std::net::{IpAddr, Ipv4Addr};

use weft_collections::SortedSet;

use super::ends::End;
use super::{Predictor, Summary};
use crate::compile::Class;
use crate::decide::Verdict;
use crate::perimeter::{PublishedPort, Publisher};
use crate::policy::Mode;
use crate::policy_set::Scope;
use crate::ports::{Port, Protocol};
use crate::reason::{PathCause, Translation};
use crate::site::{Interface, Via};
use crate::topology::Zone;

/// Why the result on one path is uncertain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Doubt {
    DockerFirewall,
    NotConnected,
    OtherPolicy,
    Varies,
}

impl Doubt {
    fn text(self) -> String {
        String::from(match self {
            Self::DockerFirewall => "Docker's firewall blocks this connection by default",
            Self::NotConnected => "that network may not connect the two ends",
            Self::OtherPolicy => {
                "the policies of the container's other network can deny the connection"
            }
            Self::Varies => "the result depends on the backend, or on the host's source address",
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cause {
    Rules { from: Class, to: Class, port: Port, scope: Scope },
    Fixed(PathCause),
}

/// The result on one path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Outcome {
    pub(super) verdict: Verdict,
    pub(super) cause: Cause,
    /// What the ends matched, if the selectors do not show that.
    pub(super) note: Option<Translation>,
    doubt: Option<Doubt>,
}

impl Outcome {
    const fn fixed(verdict: Verdict, reason: PathCause) -> Self {
        Self { verdict, cause: Cause::Fixed(reason), note: None, doubt: None }
    }

    fn is_denied(&self) -> bool {
        self.verdict == Verdict::Denied
    }

    /// Combines two filters that a connection must both pass.
    fn and(self, next: Self) -> Self {
        let explains = next.verdict == self.verdict && matches!(self.cause, Cause::Rules { .. });
        let is_next = next.verdict > self.verdict || (explains && !self.is_denied());
        let first = if is_next { next } else { self };
        if first.is_denied() { first } else { Self { doubt: self.doubt.or(next.doubt), ..first } }
    }

    /// Combines two paths, either of which a connection can take.
    fn or(self, other: Self) -> Self {
        let varies = (self.verdict != other.verdict).then_some(Doubt::Varies);
        Self { doubt: self.doubt.or(other.doubt).or(varies), ..self.min(other) }
    }
}

impl Predictor<'_> {
    fn interfaces(&self, end: &End) -> &[Interface] {
        end.container.map_or(&[], |(id, _)| self.site.interfaces_of(id))
    }

    /// The filter on one interface of the container `at`.
    fn filter(&self, (at, via): (&End, Via), (from, to): (Class, Class), port: Port) -> Outcome {
        let own = self.judge((from, to), port, Scope::Network);
        let outcome = match via {
            Via::Network => return own,
            Via::Unfiltered => {
                return Outcome::fixed(Verdict::Allowed, PathCause::UnfilteredNetwork);
            }
            Via::OtherPolicy => Outcome::fixed(Verdict::Allowed, PathCause::OtherNetwork),
            Via::Bridge | Via::Mesh => match self.judge((from, to), port, Scope::Engine) {
                it if it.verdict < own.verdict => {
                    Outcome::fixed(it.verdict, PathCause::DockerInterfaceNotCovered)
                }
                it => it,
            },
        };
        let has_other = self.interfaces(at).iter().any(|it| it.via == Via::OtherPolicy);
        Outcome {
            doubt: (has_other && !outcome.is_denied()).then_some(Doubt::OtherPolicy),
            ..outcome
        }
    }

    fn judge(&self, (from, to): (Class, Class), port: Port, scope: Scope) -> Outcome {
        let verdict = self.rules.verdict(from, to, port, scope);
        Outcome { verdict, cause: Cause::Rules { from, to, port, scope }, note: None, doubt: None }
    }

    /// Judges a connection at the server's interface.
    pub(super) fn arrival(&self, from: Class, to: &End, port: Port, via: Via) -> Outcome {
        if via != Via::Mesh {
            return self.filter((to, via), (from, to.class), port);
        }
        let outcome = self.filter((to, via), (self.ends.outside, to.class), port);
        Outcome { note: Some(Translation::ClientAsOutside), ..outcome }
    }

    /// Returns the interface through which a container reaches a host or the outside.
    fn egress(&self, from: &End, to: &End, port: Port) -> Via {
        let ip = to.address.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
        if self.site.topology.pools.iter().any(|pool| pool.contains(ip))
            || (port.protocol == Protocol::UDP && self.site.exposed.contains(&ip))
        {
            return Via::Network;
        }
        let routes = self.interfaces(from).iter().flat_map(|interface| {
            let matching = interface.routes.iter().filter(move |route| route.contains(ip));
            matching.map(|route| (route.prefix(), interface.via))
        });
        routes.max().map_or(Via::Network, |(_, via)| via)
    }

    /// Whether a client that connects to one of a port's addresses reaches the port's node.
    fn reaches(&self, from: &End, ip: IpAddr, port: &PublishedPort) -> bool {
        let is_near = match from.container {
            Some((_, own)) => port.node.is_none_or(|node| node == own),
            None if from.class.zone == Zone::Host && from.names.len() == 1 => {
                let owners = |ip: Option<IpAddr>| self.site.perimeter.owners.get(&ip?);
                let own =
                    owners(from.address).zip(owners(Some(ip))).map(|(one, other)| one & other);
                let own = own.filter(|nodes| !nodes.is_empty());
                own.zip(port.node).is_none_or(|(own, node)| own.contains(&node))
            }
            // A machine on the host's LAN can route packets to the host's bridges.
            None => from.class.zone != Zone::Outside || !ip.is_loopback(),
        };
        is_near || !self.site.host_local.contains(&ip)
    }

    /// Lists the backends behind a host's port.
    fn backends(&self, from: &End, to: &End, port: Port) -> Vec<(&PublishedPort, &End)> {
        let Some(ip) = to.address.filter(|_| to.class.zone == Zone::Host) else { return vec![] };
        let all = self.site.perimeter.ports_at(ip).map(|(_, published)| published);
        let all = all.filter(|it| it.binding.ports().contains(port) && self.reaches(from, ip, it));
        let all = all.flat_map(|it| it.backends.iter().map(move |id| (it, id)));
        all.filter_map(|(it, id)| Some((it, self.ends.members.get(id)?))).collect()
    }

    /// Returns why no policy can affect a connection.
    pub(super) fn exemption(&self, from: &End, to: &End, port: Port) -> Option<PathCause> {
        let is_single = from.names.len() + to.names.len() == 2;
        let is_loopback = from.is_container() && to.address.is_some_and(|ip| ip.is_loopback());
        if is_loopback || (is_single && from.container.is_some() && from.container == to.container)
        {
            return Some(PathCause::SameContainer);
        }
        let is_external = !from.is_container() && !to.is_container();
        (is_external && self.backends(from, to, port).is_empty()).then_some(PathCause::NoContainer)
    }

    /// Judges the path to exactly the address or the container that the destination names.
    pub(super) fn direct(&self, from: &End, to: &End, port: Port) -> Outcome {
        if let Some(reason) = self.exemption(from, to, port) {
            return Outcome::fixed(Verdict::Allowed, reason);
        }
        let is_neighbour = matches!(to.via, Via::Bridge | Via::Mesh)
            || self.site.perimeter.is_on_bridge(&self.ends.samples[&to.class]);
        if from.is_container() && is_neighbour {
            let verdict = match self.policies.engine_mode() {
                Some(Mode::Enforce) => {
                    return Outcome::fixed(Verdict::Denied, PathCause::DockerInterfaceNeighbour);
                }
                Some(Mode::Audit) => Verdict::WouldDeny,
                None => Verdict::Allowed,
            };
            let doubt = Some(Doubt::DockerFirewall);
            return Outcome {
                doubt,
                ..Outcome::fixed(verdict, PathCause::DockerInterfaceNotCovered)
            };
        }
        if to.is_container() {
            return self.arrival(from.class, to, port, to.via);
        }
        let backends = self.backends(from, to, port).into_iter();
        let outcomes = backends.filter_map(|backend| self.through(from, (to, port), backend));
        outcomes.reduce(Outcome::or).unwrap_or_else(|| {
            self.filter((from, self.egress(from, to, port)), (from.class, to.class), port)
        })
    }

    /// Judges a connection to a host's port that reaches one backend.
    fn through(
        &self,
        from: &End,
        (host, port): (&End, Port),
        (published, backend): (&PublishedPort, &End),
    ) -> Option<Outcome> {
        let target = published.binding.target_of(port)?;
        let last = self.last_hop(from, host.address?, (published, backend), target)?;
        if !from.is_container() {
            return Some(last);
        }
        let via = self.egress(from, host, port);
        let all = self.backends(from, host, port).into_iter();
        let all = all.filter_map(|(it, end)| Some((end.class, it.binding.target_of(port)?)));
        let to_backends = all.collect::<SortedSet<_>>().into_iter().map(|(server, target)| {
            let ends = (from.class, server);
            let mut outcome = self.filter((from, via), ends, target);
            if via == Via::Network {
                let detour = self.judge(ends, target, self.policies.detour_scope());
                let cause = PathCause::PublishedPortNotCovered;
                let is_weaker = detour.verdict < outcome.verdict;
                outcome = if is_weaker { Outcome::fixed(detour.verdict, cause) } else { detour };
            }
            Outcome { note: Some(Translation::ServerAsBackend), ..outcome }
        });
        let first = self.filter((from, via), (from.class, host.class), port);
        Some(to_backends.chain([last]).fold(first, Outcome::and))
    }

    /// Judges a connection as it arrives at a backend, after NAT.
    fn last_hop(
        &self,
        from: &End,
        dialled: IpAddr,
        (published, backend): (&PublishedPort, &End),
        target: Port,
    ) -> Option<Outcome> {
        let default = self.interfaces(backend).iter().find(|it| it.is_default());
        let (via, is_proxied) = match (published.binding.publisher, default) {
            (Publisher::Mesh, _) => (Via::Mesh, false),
            (Publisher::Engine, Some(it)) => {
                (it.via, it.addresses.iter().all(|ip| ip.is_ipv4() != dialled.is_ipv4()))
            }
            (Publisher::Engine | Publisher::Weft, _) => (Via::Network, false),
        };
        let is_outside = from.class.zone == Zone::Outside;
        if via == Via::Mesh || (is_outside && !is_proxied) {
            return Some(self.arrival(from.class, backend, target, via));
        }
        let sources = self.sources(from, dialled, is_proxied).into_iter();
        let outcomes = sources.map(|class| self.arrival(class, backend, target, via));
        let note =
            Some(if is_outside { Translation::ClientAsProxy } else { Translation::ClientAsHost });
        Some(Outcome { note, ..outcomes.reduce(Outcome::or)? })
    }

    /// Returns the classes of the host addresses that a backend can see as a client's source.
    fn sources(&self, from: &End, dialled: IpAddr, is_proxied: bool) -> SortedSet<Class> {
        let owners = &self.site.perimeter.owners;
        let servers = owners.get(&dialled).cloned().unwrap_or_default();
        let clients = match from.container {
            Some((_, node)) => [node].into(),
            None => from.address.and_then(|ip| owners.get(&ip)).unwrap_or(&servers).clone(),
        };
        let is_remote = clients.is_disjoint(&servers) && !is_proxied;
        if is_remote && !from.is_container() {
            return [from.class].into();
        }
        // Docker's proxy connects from the address of `docker_gwbridge`.
        let subnets = &self.site.perimeter.bridge_subnets;
        let is_bridge = |ip| subnets.is_empty() || subnets.iter().any(|it| it.contains(ip));
        let nodes = if is_proxied { &servers } else { &clients };
        let own = owners.iter().filter(|(ip, of)| {
            !of.is_disjoint(nodes)
                && ip.is_ipv4() == (dialled.is_ipv4() || is_proxied)
                && (!is_proxied || is_bridge(**ip))
                && !(is_remote && self.site.host_local.contains(ip))
        });
        let mut addresses: Vec<_> = own.map(|(ip, _)| *ip).collect();
        addresses.extend(addresses.is_empty().then_some(dialled));
        addresses.iter().filter_map(|ip| Some(self.ends.hosts.get(ip)?.class)).collect()
    }

    /// Lists the other paths to a container's port, each with its published port if it has one.
    fn alternatives(&self, from: &End, to: &End, target: Port) -> Vec<(Outcome, Option<Port>)> {
        let is_judged = to.via == Via::Network && self.exemption(from, to, target).is_none();
        let Some((id, node)) = to.container.filter(|_| is_judged) else { return Vec::new() };
        let mut found = Vec::new();
        for index in self.ends.ports.get(&id).into_iter().flatten() {
            let published = &self.site.perimeter.ports[*index];
            let Some(port) = published.binding.port_of(target) else { continue };
            let family = from.address.filter(|_| !from.is_container()).map(|ip| ip.is_ipv4());
            let hosts = self.ends.entries.get(index).into_iter().flatten().filter(|host| {
                host.address.is_some_and(|ip| {
                    family.is_none_or(|it| it == ip.is_ipv4()) && self.reaches(from, ip, published)
                })
            });
            let outcomes = hosts.filter_map(|it| self.through(from, (it, port), (published, to)));
            found.extend(outcomes.map(|outcome| (outcome, Some(port))));
        }
        let owners = from.address.and_then(|ip| self.site.perimeter.owners.get(&ip));
        let is_own_host = from.class.zone == Zone::Host
            && (from.names.len() > 1 || owners.is_some_and(|all| all.contains(&node)));
        for Interface { via, addresses, .. } in self.interfaces(to) {
            let routes = self.interfaces(from).iter().flat_map(|it| &it.routes);
            let mut subnets = routes.filter(|route| route.prefix() > 0);
            let is_shared = matches!(via, Via::Unfiltered | Via::OtherPolicy)
                && subnets.any(|subnet| addresses.iter().any(|ip| subnet.contains(*ip)));
            if is_shared || (is_own_host && matches!(via, Via::Bridge | Via::Unfiltered)) {
                let mut outcome = self.arrival(from.class, to, target, *via);
                if *via == Via::Unfiltered {
                    outcome.doubt = Some(Doubt::NotConnected);
                }
                found.push((outcome, None));
            }
        }
        found
    }

    /// Whether a verdict relies on a bridge that the client's host lacks, and so sees as `outside`.
    fn is_foreign_bridge(&self, from: &End, to: &End, port: Port, direct: &Outcome) -> bool {
        let (Some((_, node)), Some(ip)) = (from.container, to.address) else { return false };
        let perimeter = &self.site.perimeter;
        let subnet = perimeter.bridge_subnets.iter().find(|subnet| subnet.contains(ip)).copied();
        let Some(range) = subnet.or(self.site.host_local.get(&ip).map(|_| ip.into())) else {
            return false;
        };
        let as_outside = (from.class, self.ends.outside);
        let as_outside = self.filter((from, self.egress(from, to, port)), as_outside, port);
        let hosts = Vec::from_iter(perimeter.owners.iter().filter(|it| range.contains(*it.0)));
        let is_foreign = !hosts.is_empty() && hosts.iter().all(|(_, of)| !of.contains(&node));
        is_foreign && !to.is_container() && as_outside.is_denied() != direct.is_denied()
    }

    /// Combines the direct path with all others.
    pub(super) fn summary(&self, from: &End, to: &End, port: Port, direct: &Outcome) -> Summary {
        let mut summary = Summary {
            direct: direct.verdict,
            overall: direct.verdict,
            bypass: None,
            doubt: direct.doubt.map(Doubt::text),
        };
        let name = |port: Option<Port>, outcome: Outcome| {
            let path = port.map(|port| format!("the published port {port}"));
            let path = path.unwrap_or_else(|| "the server's other interface".to_owned());
            match (outcome.cause, outcome.note) {
                (Cause::Fixed(cause), _) => format!("{path} ({cause})"),
                (Cause::Rules { .. }, Some(note)) => format!("{path} ({note})"),
                (Cause::Rules { .. }, None) => path,
            }
        };
        let is_relevant = direct.is_denied() || !from.is_container();
        let others = if is_relevant { self.alternatives(from, to, port) } else { Vec::new() };
        let differing = others.into_iter().filter(|(it, _)| it.is_denied() != direct.is_denied());
        match differing.min_by_key(|(it, port)| (it.doubt.is_some(), it.verdict, port.is_none())) {
            Some((open, port)) if direct.is_denied() => {
                summary.overall = open.verdict;
                summary.bypass = Some(format!("the client connects through {}", name(port, open)));
                summary.doubt = open.doubt.map(Doubt::text);
            }
            Some((closed, port)) => {
                summary.doubt = Some(format!("the client is denied at {}", name(port, closed)));
            }
            None => {}
        }
        if to.container.is_some_and(|(id, _)| self.site.lacks_mesh_ports(id)) {
            summary.doubt = Some("no manager has reported the server's mesh ports".to_owned());
        } else if self.is_foreign_bridge(from, to, port, direct) {
            summary.doubt = Some("only another host has this address on a bridge".to_owned());
        }
        let mut nodes = [from, to].into_iter().filter_map(|end| Some(end.container?.1));
        if let Some(doubt) = nodes.find_map(|node| self.site.doubts.get(&node)) {
            summary.doubt = Some(doubt.clone());
        }
        summary
    }
}
