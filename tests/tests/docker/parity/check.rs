//! The checks that run after each step, expressed without concrete addresses.

use std::fmt;

use super::scenario::{ALIASES, Action, Resolver, Scenario, Step};
use super::upstream::EXTERNAL_NAME;

pub(super) const REPLICA_ALIAS: &str = "replica";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Client {
    Container(usize),
    /// A program on the first engine's host.
    Host,
    /// Another machine on the hosts' LAN.
    Lan,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Target {
    /// A container's address on one network, given by the container's and the network's index.
    Endpoint(usize, usize),
    /// A container's published port, at the address of its host.
    Published(usize),
    Lan,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Flow {
    pub(super) client: Client,
    pub(super) target: Target,
    pub(super) protocol: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Check {
    /// Resolves a name in a container, and records which endpoints the answer contains.
    Resolve(usize, Resolver, String),
    /// Resolves the alias `db` as soon as a container starts, and records which endpoints the
    /// answer contains.
    ResolveAtStartup(usize),
    /// Opens a new flow, and records which server replies and which source address that server
    /// sees.
    Open(Flow),
    /// Sends on a flow that was opened before the scenario's last step, and records which server
    /// replies.
    Reuse(Flow),
}

impl Check {
    pub(super) fn client(&self) -> Client {
        match self {
            Self::Resolve(index, ..) | Self::ResolveAtStartup(index) => Client::Container(*index),
            Self::Open(flow) | Self::Reuse(flow) => flow.client,
        }
    }
}

/// Formats the name of the probe program that runs the client's checks.
impl fmt::Display for Client {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Container(index) => write!(out, "c{index}"),
            Self::Host => out.write_str("host"),
            Self::Lan => out.write_str("lan"),
        }
    }
}

/// Every name and every target from every client, whether or not it should succeed.
pub(super) fn all(scenario: &Scenario, step: Option<Step>, open: &[Flow]) -> Vec<Check> {
    let mut names = [EXTERNAL_NAME, REPLICA_ALIAS].map(str::to_owned).to_vec();
    names.extend(ALIASES.map(str::to_owned));
    let qualified = |network| format!("{}.{}", ALIASES[0], scenario.network_name(network));
    names.extend((0..scenario.networks.len()).map(qualified));
    let mut clients = vec![Client::Host, Client::Lan];
    let mut targets = vec![Target::Lan];
    for (index, container) in scenario.containers.iter().enumerate() {
        names.push(Client::Container(index).to_string());
        clients.extend((!container.is_paused).then_some(Client::Container(index)));
        targets.extend(container.networks.keys().map(|network| Target::Endpoint(index, *network)));
        targets.extend(container.published_port.map(|_| Target::Published(index)));
    }
    let mut checks = Vec::new();
    for client in clients {
        if let Client::Container(index) = client {
            let resolver = scenario.containers[index].resolver;
            checks.extend(names.iter().map(|name| Check::Resolve(index, resolver, name.clone())));
        }
        for &target in &targets {
            checks.extend(
                ["tcp", "udp"].map(|protocol| Check::Open(Flow { client, target, protocol })),
            );
        }
        checks.extend(open.iter().filter(|flow| flow.client == client).copied().map(Check::Reuse));
    }
    if let Some(Step { container, action: Action::Restart | Action::Replace }) = step {
        checks.push(Check::ResolveAtStartup(container));
    }
    checks
}
