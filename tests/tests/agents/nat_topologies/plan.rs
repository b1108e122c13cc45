//! Generates a topology, the order of its joins, and its events.

use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use weft_tests::testbed::{Fault, Nat, Site, Stack};

const EVENTS: usize = 3;
/// A cluster uses three relays. With more candidates, the model would depend on the nodes' ids.
const OPEN_HOSTS_MAX: usize = 3;

/// A test case. Host 0 creates the cluster, and the others join in order.
#[derive(Debug, Clone)]
pub(super) struct Plan {
    pub(super) sites: Vec<Site>,
    /// The join of each host from 1 on.
    pub(super) joins: Vec<Join>,
    pub(super) events: Vec<Event>,
}

/// The member through which a host joins, and the IP version that it uses.
#[derive(Debug, Clone, Copy)]
pub(super) struct Join {
    pub(super) issuer: usize,
    pub(super) is_ipv6: bool,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Event {
    /// The host's site gets a new public address.
    Renumber(usize),
    ExpireMappings(usize),
    /// From now on, the line of the host's site drops larger packets.
    LowerMtu(usize, u32),
    /// The fault lasts until its effects have been checked.
    Outage(Fault),
    /// The agent is killed, and later started again.
    KillAgent(usize),
    Reboot(usize),
    /// All hosts lose power, and start in turn from this one on.
    RebootAll(usize),
}

/// Whether a site accepts packets from anyone.
pub(super) fn is_open(site: Site) -> bool {
    matches!(site.nat, None | Some(Nat::OneToOne))
}

/// Whether a site has an IP version.
pub(super) fn has_family(site: Site, is_ipv6: bool) -> bool {
    if is_ipv6 { site.stack.has_ipv6() } else { site.stack.has_ipv4() }
}

impl Plan {
    pub(super) fn generate(seed: u64) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let count = rng.random_range(3..=6);
        let mut plan = std::iter::repeat_with(|| Self::topology(&mut rng, count))
            .take(1000)
            .flatten()
            .next()
            .expect("some topology lets every host join");
        plan.events = (0..EVENTS).map(|_| plan.event(&mut rng)).collect();
        plan
    }

    /// Each host's site, with the site's index.
    pub(super) fn hosts(&self) -> Vec<(usize, Site)> {
        let sites = self.sites.iter().copied().enumerate();
        sites.flat_map(|site| std::iter::repeat_n(site, site.1.hosts)).collect()
    }

    /// Returns `None` if a host could not join, or if no host is hidden behind NAT.
    fn topology(rng: &mut ChaCha8Rng, count: usize) -> Option<Self> {
        let mut plan = Self { sites: Vec::new(), joins: Vec::new(), events: Vec::new() };
        while let room @ 1.. = count - plan.hosts().len() {
            plan.sites.push(site(rng, room, plan.sites.len()));
        }
        let hosts = plan.hosts();
        let open = hosts.iter().filter(|(_, site)| is_open(*site)).count();
        if open == count || open > OPEN_HOSTS_MAX {
            return None;
        }
        for (host, (_, own)) in hosts.iter().enumerate().skip(1) {
            let usable = |(issuer, (_, site)): (usize, &(usize, Site))| {
                let shared =
                    |is_ipv6: &bool| [*own, *site].iter().all(|it| has_family(*it, *is_ipv6));
                let is_ipv6 = [false, true].into_iter().find(shared)?;
                is_open(*site).then_some(Join { issuer, is_ipv6 })
            };
            let joins: Vec<Join> = hosts[..host].iter().enumerate().filter_map(usable).collect();
            plan.joins.push(*joins.choose(rng)?);
        }
        Some(plan)
    }

    fn event(&self, rng: &mut ChaCha8Rng) -> Event {
        let hosts = self.hosts();
        let among = |rng: &mut ChaCha8Rng, suits: &dyn Fn(usize, Site) -> bool| {
            let suitable = (0..hosts.len()).filter(|host| suits(hosts[*host].0, hosts[*host].1));
            *Vec::from_iter(suitable).choose(rng).expect("a host")
        };
        let any = among(rng, &|_, _| true);
        let (open, hidden) = (among(rng, &|_, it| is_open(it)), among(rng, &|_, it| !is_open(it)));
        // A host whose only known member has moved needs `weft join`, which is not under test here.
        let has_issuer = |site| self.joins.iter().any(|join| hosts[join.issuer].0 == site);
        match rng.random_range(0..12) {
            0 | 1 => Event::Renumber(among(rng, &|site, _| !has_issuer(site))),
            2 => Event::ExpireMappings(hidden),
            3 | 4 => Event::LowerMtu(hidden, *[1492, 1420, 1340].choose(rng).expect("a size")),
            5 => Event::Outage(Fault::Down(open)),
            6 => Event::Outage(Fault::Down(any)),
            7 => Event::Outage(Fault::BlockUdp(any)),
            8 => Event::Outage(Fault::Between(any, among(rng, &|site, _| site != hosts[any].0))),
            9 => Event::KillAgent(open),
            10 => Event::Reboot(any),
            _ => Event::RebootAll(any),
        }
    }
}

fn site(rng: &mut ChaCha8Rng, room: usize, index: usize) -> Site {
    use Nat::{Double, OneToOne, PortPreserving, Symmetric};
    let kinds: &[Option<Nat>] = match index {
        0 => &[None, None, Some(OneToOne)],
        _ => &[None, Some(OneToOne), Some(PortPreserving), Some(Double), Some(Symmetric)],
    };
    let stacks = [Stack::V4, Stack::V4, Stack::V4, Stack::Dual, Stack::Dual, Stack::V6];
    let stack = *stacks.choose(rng).expect("a stack");
    let Some(nat) = *kinds.choose(rng).expect("a kind") else { return Site::public().stack(stack) };
    let hosts = if rng.random_bool(0.3) { room.min(2) } else { 1 };
    let site = Site::behind(nat).hosts(hosts).stack(stack).lan(rng.random_range(1..=2));
    Site { has_hairpinning: rng.random(), ..site }
}
