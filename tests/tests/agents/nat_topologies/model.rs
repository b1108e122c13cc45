//! Predicts each pair's path from the routers' behaviour and the manual, without the agent's code.

use weft_tests::testbed::{Fault, Nat, Site};

use super::plan::{Plan, has_family, is_open};

const FAMILIES: [bool; 2] = [false, true];

/// What a pair of hosts must achieve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Expected {
    /// A path without a relay.
    Direct,
    /// Any path.
    Connected,
    /// The routers permit a path, but the hosts may lack the addresses to find it. The pair either
    /// works, or doctor names it.
    Uncertain,
    /// No packet can pass.
    Apart,
}

#[derive(Debug)]
pub(super) struct Model {
    /// Each host's site, with the site's index.
    hosts: Vec<(usize, Site)>,
    /// Which hosts are mesh nodes.
    pub(super) is_mesh: Vec<bool>,
    /// The hosts whose public address all members know, with that address's IP version.
    published: Vec<(usize, bool)>,
    pub(super) faults: Vec<Fault>,
}

impl Model {
    pub(super) fn new(plan: &Plan, is_mesh: Vec<bool>) -> Self {
        let hosts = plan.hosts();
        // A direct node advertises its address, and a mesh node's join publishes its issuer's.
        let advertised = (0..hosts.len()).filter(|it| !is_mesh[*it] && hosts[*it].1.nat.is_none());
        let advertised = advertised.map(|host| (host, !hosts[0].1.stack.has_ipv4()));
        let dialled = plan.joins.iter().zip(&is_mesh[1..]).filter(|(_, is_mesh)| **is_mesh);
        let published = advertised.chain(dialled.map(|(it, _)| (it.issuer, it.is_ipv6))).collect();
        Self { hosts, is_mesh, published, faults: Vec::new() }
    }

    pub(super) fn expected(&self, a: usize, b: usize) -> Expected {
        if !self.is_mesh[a] && !self.is_mesh[b] {
            return if self.is_cut(a, b) { Expected::Apart } else { Expected::Direct };
        }
        let mut others = (0..self.hosts.len()).filter(|host| ![a, b].contains(host));
        let has_relay = others.clone().any(|relay| self.knows(a, relay) && self.knows(b, relay));
        let has_outage = self.faults.iter().any(|fault| !matches!(fault, Fault::Mtu(..)));
        let is_neighbour = self.are_neighbours(a, b) && !self.is_cut(a, b);
        let is_found = has_relay && !has_outage && self.can_discover(a, b);
        if self.knows(a, b) || self.knows(b, a) || is_neighbour || is_found {
            Expected::Direct
        } else if has_relay {
            Expected::Connected
        } else if self.can_link(a, b)
            || others.any(|it| self.can_link(a, it) && self.can_link(b, it))
        {
            Expected::Uncertain
        } else {
            Expected::Apart
        }
    }

    pub(super) fn are_neighbours(&self, a: usize, b: usize) -> bool {
        self.hosts[a].0 == self.hosts[b].0
    }

    /// Whether a fault drops all UDP between two hosts.
    fn is_cut(&self, a: usize, b: usize) -> bool {
        let site = |host: usize| self.hosts[host].0;
        let ends = [site(a), site(b)];
        self.faults.iter().any(|fault| match *fault {
            Fault::Down(host) => host == a || host == b,
            Fault::BlockUdp(host) => ends[0] != ends[1] && ends.contains(&site(host)),
            Fault::Between(x, y) => ends == [site(x), site(y)] || ends == [site(y), site(x)],
            Fault::Mtu(..) => false,
        })
    }

    /// Whether `from` can send to a published address of `to`.
    fn knows(&self, from: usize, to: usize) -> bool {
        let is_usable = |is_ipv6| has_family(self.hosts[from].1, is_ipv6);
        !self.is_cut(from, to) && self.published.iter().any(|it| it.0 == to && is_usable(it.1))
    }

    /// Whether the routers let two hosts exchange UDP in an IP version, if both try.
    fn routers_permit(&self, a: usize, b: usize, is_ipv6: bool) -> bool {
        let sites = [self.hosts[a].1, self.hosts[b].1];
        let keeps_ports = |site: &Site| is_ipv6 || site.nat != Some(Nat::Symmetric);
        sites.iter().all(|site| has_family(*site, is_ipv6))
            && (sites.into_iter().any(is_open) || sites.iter().all(keeps_ports))
    }

    fn can_link(&self, a: usize, b: usize) -> bool {
        let is_permitted = FAMILIES.iter().any(|is_ipv6| self.routers_permit(a, b, *is_ipv6));
        !self.is_cut(a, b) && (self.are_neighbours(a, b) || is_permitted)
    }

    /// Whether two hosts that share a relay must find a direct path. Each knows its own IPv6
    /// address. An IPv4 mapping is known only to a relay, and can collide with a neighbour's.
    fn can_discover(&self, a: usize, b: usize) -> bool {
        let sites = [self.hosts[a].1, self.hosts[b].1];
        let has_own_ports = sites.into_iter().any(is_open) || sites.iter().all(|it| it.hosts == 1);
        let is_observed = |host: usize| {
            // A relay in the same LAN sees no mapping, and one with IPv6 may be reached over that.
            let mut relays = (0..self.hosts.len()).filter(|it| self.knows(host, *it));
            let shares_ipv6 =
                |it: usize| [host, it].iter().all(|it| self.hosts[*it].1.stack.has_ipv6());
            relays.any(|it| !self.are_neighbours(host, it) && !shares_ipv6(it))
        };
        self.routers_permit(a, b, true)
            || (self.routers_permit(a, b, false)
                && has_own_ports
                && is_observed(a)
                && is_observed(b))
    }
}
