//! Checks that deleted networks leave nothing on the hosts, and describes any leftovers.

use tokio::time::{Instant, sleep};

use weft_agent_daemon::control::HeldByEngine;
use weft_api::control::{ListFilter, NetworkResource};
use weft_planner::names;

use super::docker::{Docker, Mode};
use super::{Host, PATIENCE, POLL_INTERVAL, Testbed};

/// Links that the engine keeps even without containers.
const ENGINE_LINKS: [&str; 2] = ["docker0", "docker_gwbridge"];
/// Name prefix of the links that a Docker engine in a Swarm has even without containers: the
/// Swarm's ingress network has a veth on the engine's bridge.
const SWARM_LINK_PREFIX: &str = "veth";

impl Testbed {
    /// Detaches every endpoint, deletes every network, and waits until no host has any Weft state.
    /// All agents must be running, and the hosts must have no engines.
    ///
    /// # Panics
    /// Some state remains.
    pub async fn ends_clean(&self) {
        for host in &self.hosts {
            let all = ListFilter::default();
            for endpoint in host.client.endpoints(None, &all).await.expect("endpoints") {
                host.detach(&endpoint.id.to_string()).await;
            }
        }
        let client = &self.hosts[0].client;
        // The agent deletes Docker's networks in the background, so each attempt lists them again.
        gone("networks cannot be deleted", async || {
            let mut errors = Vec::new();
            for network in client.networks(&ListFilter::default()).await.expect("networks") {
                let id = network.id.to_string();
                if let Err(error) = client.delete_network(&id, HeldByEngine::Refuse).await {
                    errors.push(format!("{}: {error}", network.name));
                }
            }
            errors
        })
        .await;
        gone("Weft state remains", async || {
            let mut left = Vec::new();
            for host in &self.hosts {
                left.extend(all_of(host, |_| false).await);
            }
            left
        })
        .await;
    }
}

impl Docker {
    /// Waits until no host has any Weft links, namespaces, routes, rules, networks, endpoints or
    /// addresses. The testbed must belong to one test and have no containers.
    ///
    /// # Panics
    /// Some state remains.
    pub async fn nothing_is_left(&self) {
        gone("Weft state remains", async || self.leftovers().await).await;
    }

    /// Describes the state for whose removal [`Docker::nothing_is_left`] waits.
    pub async fn leftovers(&self) -> Vec<String> {
        let mut left = Vec::new();
        for host in &self.testbed.hosts {
            left.extend(all_of(host, self.engines_links()).await);
        }
        left
    }

    fn engines_links(&self) -> IsEngineLink {
        match self.mode {
            Mode::Standalone => |link| ENGINE_LINKS.contains(&link),
            Mode::Swarm => {
                |link| ENGINE_LINKS.contains(&link) || link.starts_with(SWARM_LINK_PREFIX)
            }
        }
    }

    /// Waits until no host has any state of this network.
    ///
    /// # Panics
    /// Some state remains.
    pub async fn nothing_is_left_of(&self, network: &NetworkResource) {
        gone(&format!("state of network `{}` remains", network.name), async || {
            let mut left = Vec::new();
            for host in &self.testbed.hosts {
                left.extend(part_of(host, network).await);
            }
            left
        })
        .await;
    }
}

async fn gone(what: &str, mut look: impl AsyncFnMut() -> Vec<String>) {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let left = look().await;
        if left.is_empty() {
            return;
        }
        assert!(Instant::now() < deadline, "{what}:\n  {}", left.join("\n  "));
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns whether the link with this name belongs to the engine.
type IsEngineLink = fn(&str) -> bool;

async fn all_of(host: &Host, is_engines: IsEngineLink) -> Vec<String> {
    let kernel = host.kernel().await;
    let mut left = Vec::new();
    for (_, link) in kernel.links {
        if !is_engines(&link) {
            left.push(format!("link {link}"));
        }
    }
    left.extend(kernel.pins.iter().map(|pin| format!("namespace {pin}")));
    left.extend(kernel.routes.iter().map(|route| format!("route to {route}")));
    left.extend(kernel.rules.iter().map(|rule| format!("rule for {rule}")));
    left.extend(rules_with(host, "weft"));
    let networks = host.client.networks(&ListFilter::default()).await.expect("networks");
    left.extend(networks.iter().map(|network| format!("network {}", network.name)));
    let endpoints = host.client.endpoints(None, &ListFilter::default()).await.expect("endpoints");
    left.extend(endpoints.iter().map(|endpoint| format!("endpoint {endpoint:?}")));
    let pools = host.client.ipam().await.expect("pools");
    let pools = pools.iter().filter(|pool| pool.network.is_some());
    left.extend(pools.map(|pool| format!("addresses of {pool:?}")));
    on(host, left)
}

async fn part_of(host: &Host, network: &NetworkResource) -> Vec<String> {
    let kernel = host.kernel().await;
    let name = names::namespace(network.id);
    let mut left = Vec::new();
    if kernel.pins.contains(&name) {
        left.push(format!("namespace {name}"));
    }
    let link = names::host_link(network.id);
    if kernel.links.iter().any(|(_, there)| *there == link) {
        left.push(format!("link {link}"));
    }
    left.extend(rules_with(host, &link));
    for pool in network.subnets.iter().map(|subnet| subnet.pool) {
        if kernel.routes.contains(&pool) || kernel.rules.contains(&pool) {
            left.push(format!("route or rule for {pool}"));
        }
    }
    let networks = host.client.networks(&ListFilter::default()).await.expect("networks");
    if networks.iter().any(|there| there.id == network.id) {
        left.push("the network".to_owned());
    }
    let endpoints = host.client.endpoints(None, &ListFilter::default()).await.expect("endpoints");
    let endpoints = endpoints.iter().filter(|endpoint| endpoint.network_id == network.id);
    left.extend(endpoints.map(|endpoint| format!("endpoint {endpoint:?}")));
    let pools = host.client.ipam().await.expect("pools");
    let pools = pools.iter().filter(|pool| pool.network == Some(network.id));
    left.extend(pools.map(|pool| format!("addresses of {pool:?}")));
    on(host, left)
}

/// Returns the ruleset's lines that contain `word`, from Weft's table and the engine's chains.
fn rules_with(host: &Host, word: &str) -> Vec<String> {
    let listed = host.nft("list ruleset");
    listed.done();
    let lines = listed.stdout.lines().filter(|line| line.contains(word));
    lines.map(|line| format!("firewall: {}", line.trim())).collect()
}

fn on(host: &Host, left: Vec<String>) -> Vec<String> {
    left.into_iter().map(|one| format!("{}: {one}", host.name)).collect()
}
