//! NAT routers and the links between them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

/// The port of every host's WireGuard.
pub(super) const PORT: u16 = 51820;
/// Linux keeps an unanswered UDP flow for this long.
const MAPPING_LIFETIME: Duration = Duration::from_secs(30);

/// How a host is connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Site {
    /// With a public address.
    Public,
    /// Behind a NAT that keeps the port, and accepts only replies.
    PortPreserving,
    /// Behind a NAT that selects another port for each destination.
    Symmetric,
    /// In the LAN of this earlier host. The NAT has no hairpinning.
    Beside(usize),
}

#[derive(Debug)]
struct Mapping {
    host: usize,
    remote: SocketAddr,
    outer: SocketAddr,
    expires: Instant,
}

/// The network between the hosts.
#[derive(Debug, Default)]
pub struct Internet {
    /// The pairs of sender and receiver whose packets are lost.
    pub cuts: BTreeSet<(usize, usize)>,
    /// The share of packets that are lost.
    pub loss: f64,
    /// The largest packet that a host's uplink carries, in bytes, if that is below 1,500.
    pub mtus: BTreeMap<usize, u32>,
    sites: Vec<Site>,
    /// The number of times that each host's router has changed its address.
    generations: Vec<u8>,
    mappings: Vec<Mapping>,
    ports_used: u16,
}

impl Internet {
    pub(super) fn new(sites: &[Site]) -> Self {
        Self { sites: sites.to_vec(), generations: vec![0; sites.len()], ..Self::default() }
    }

    /// Gives a host's router a new address, and clears its mappings.
    pub fn renumber(&mut self, host: usize) {
        let (old, router) = (self.public(host), self.router(host));
        self.mappings.retain(|mapping| mapping.outer.ip() != old);
        self.generations[router] += 1;
    }

    /// Replaces a host's NAT without changing its address.
    pub fn set_site(&mut self, host: usize, site: Site) {
        self.mappings.retain(|mapping| mapping.host != host);
        self.sites[host] = site;
    }

    /// The endpoint on the host's own interface. All LANs have the same subnet.
    pub(super) fn local(&self, host: usize) -> SocketAddr {
        let lan = IpAddr::from([192, 168, 1, 2 + host as u8]);
        SocketAddr::new(if self.is_public(host) { self.public(host) } else { lan }, PORT)
    }

    pub(super) fn is_public(&self, host: usize) -> bool {
        self.sites[host] == Site::Public
    }

    /// Returns the receiver of a packet, and the source that the receiver sees.
    pub(super) fn route(
        &mut self,
        (from, to): (usize, SocketAddr),
        size: u32,
        now: Instant,
    ) -> Option<(usize, SocketAddr)> {
        self.mappings.retain(|mapping| now < mapping.expires);
        let owner = (0..self.sites.len()).find(|host| self.local(*host) == to);
        let found = match owner {
            Some(host) if self.router(host) == self.router(from) => (host, self.local(from)),
            Some(host) if self.is_public(host) => (host, self.translate(from, to, now)),
            Some(_) => return None,
            None => {
                let (source, own) = (self.translate(from, to, now), self.public(from));
                let mut all = self.mappings.iter().filter(|_| to.ip() != own);
                (all.find(|it| (it.outer, it.remote) == (to, source))?.host, source)
            }
        };
        let fits = |host| size <= self.mtus.get(&host).copied().unwrap_or(1500);
        (fits(from) && fits(found.0) && !self.cuts.contains(&(from, found.0))).then_some(found)
    }

    fn translate(&mut self, host: usize, remote: SocketAddr, now: Instant) -> SocketAddr {
        if self.is_public(host) {
            return self.local(host);
        }
        let expires = now + MAPPING_LIFETIME;
        if let Some(it) = self.mappings.iter_mut().find(|it| (it.host, it.remote) == (host, remote))
        {
            it.expires = expires;
            return it.outer;
        }
        self.ports_used = (self.ports_used + 1) % 20_000;
        let keeps_port = self.sites[host] == Site::PortPreserving;
        let port = if keeps_port { PORT } else { 10_000 + self.ports_used };
        let outer = SocketAddr::new(self.public(host), port);
        self.mappings.push(Mapping { host, remote, outer, expires });
        outer
    }

    fn router(&self, host: usize) -> usize {
        if let Site::Beside(first) = self.sites[host] { first } else { host }
    }

    fn public(&self, host: usize) -> IpAddr {
        let router = self.router(host);
        IpAddr::from([198, 18 + router as u8, self.generations[router], 1])
    }
}
