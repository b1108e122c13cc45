//! Generates one boot from a seed.

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

/// The settings that decide how a Docker host without Weft forwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Profile {
    /// The administrator enables forwarding in both families before any service starts.
    pub(super) is_router: bool,
    /// Docker enables IPv6 forwarding only for a bridge network with IPv6.
    pub(super) has_ipv6_bridge: bool,
}

/// A change to the host while it is off.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    /// The uplink has a second address, which the peer's firewall does not admit.
    SecondAddress,
    /// The routes prefer the second address as their source.
    RouteSource,
    RenamedUplink,
    DefaultRouteOnLan,
    NoDefaultRoute,
    /// Another address replaces the advertised one.
    Renumbered,
}

/// Something that the agent or the engine needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Event {
    Ipv4Address,
    Ipv6Address,
    DefaultRoute,
    Agent,
    Engine,
    /// Another program releases the gossip port.
    FreePort,
}

#[derive(Debug, Clone)]
pub(super) struct Boot {
    pub(super) profile: Profile,
    /// Whether the services were stopped before the power went off.
    pub(super) is_clean: bool,
    /// Whether the host also has a container in an encrypted network.
    pub(super) is_encrypted: bool,
    pub(super) changes: Vec<Change>,
    /// The events in order, each with its time in milliseconds. Units with the same time start in
    /// one transaction, as enabled units do.
    pub(super) events: Vec<(u64, Event)>,
    /// An event that happens only once the host has gone on without it.
    pub(super) overdue: Option<Event>,
}

impl Boot {
    /// Ten consecutive seeds include each overdue event and a new address, which are slow.
    pub(super) fn generate(seed: u64) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let (overdue, mut changes) = match seed % 10 {
            0 => (None, vec![Change::SecondAddress, Change::RouteSource]),
            3 => (Some(Event::Agent), Vec::new()),
            5 => (None, vec![Change::Renumbered]),
            7 => (Some(Event::Ipv4Address), Vec::new()),
            9 => (Some(Event::FreePort), Vec::new()),
            _ => (None, Vec::new()),
        };
        // A node cannot choose among several new addresses, or without a default route.
        if changes.is_empty() {
            if overdue != Some(Event::Ipv4Address) && rng.random_bool(0.5) {
                changes.push(Change::SecondAddress);
                changes.extend(rng.random_bool(0.5).then_some(Change::RouteSource));
            }
            let routes = [Change::DefaultRouteOnLan, Change::NoDefaultRoute];
            let route = routes.get(rng.random_range(0..5));
            changes.extend(route.filter(|_| overdue != Some(Event::Ipv4Address)));
        }
        changes.extend(rng.random_bool(0.3).then_some(Change::RenamedUplink));
        let mut all = vec![Event::Ipv4Address, Event::Ipv6Address, Event::DefaultRoute];
        all.extend([Event::Agent, Event::Engine]);
        all.extend(rng.random_bool(0.3).then_some(Event::FreePort));
        all.retain(|event| Some(*event) != overdue);
        let mut time = || if rng.random_bool(0.5) { 0 } else { rng.random_range(1..4000) };
        let mut events: Vec<_> = all.into_iter().map(|event| (time(), event)).collect();
        events.sort_by_key(|(time, _)| *time);
        let is_router = seed % 4 == 2;
        let profile = Profile { is_router, has_ipv6_bridge: seed % 3 != 2 };
        let is_encrypted = crate::seeds::is_encrypted(seed);
        Self { profile, is_clean: rng.random_bool(0.5), is_encrypted, changes, events, overdue }
    }

    /// A boot of a host that does not run Weft.
    pub(super) fn without_weft(profile: Profile) -> Self {
        let events = [Event::Ipv4Address, Event::Ipv6Address, Event::DefaultRoute, Event::Engine];
        let events = events.map(|event| (0, event)).into();
        Self {
            profile,
            is_clean: true,
            is_encrypted: false,
            changes: Vec::new(),
            events,
            overdue: None,
        }
    }

    pub(super) fn has(&self, change: Change) -> bool {
        self.changes.contains(&change)
    }

    pub(super) fn has_busy_port(&self) -> bool {
        let mut events = self.events.iter().map(|(_, event)| *event).chain(self.overdue);
        events.any(|event| event == Event::FreePort)
    }
}
