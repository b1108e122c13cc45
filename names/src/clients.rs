//! The resolver's clients: sandboxes, and the host's own programs.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::zone::InNetwork;

/// The upstream for names that do not belong to a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Upstream {
    /// The engine's DNS server in the sandbox.
    Engine,
    /// The engine's DNS server in a Swarm. It knows all names, so it receives all queries.
    Swarm,
    /// The host's name servers.
    Host,
}

/// A sandbox for which the resolver answers queries and load-balances virtual IPs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sandbox {
    /// The path of its network namespace.
    pub path: String,
    /// Distinguishes this sandbox from an earlier one at the same path. Container engines do not
    /// need this, because they never reuse a path.
    #[serde(default)]
    pub id: String,
    /// The upstream for other names.
    pub behind: Upstream,
    /// Its networks, with one element for each name of a network.
    pub networks: Vec<InNetwork>,
    /// The keys of the name sets that resolve outside these networks
    /// ([`EngineNames`](crate::Update::EngineNames)).
    #[serde(default)]
    pub others: Vec<String>,
    /// Whether the container engine has reported this container. Until it has, the resolver keeps
    /// the data that it received from the previous agent.
    #[serde(default)]
    pub engine_told: bool,
    /// The namespace's name in `ip netns`. It is needed to write `/etc/netns/NAME/resolv.conf`.
    #[serde(default)]
    pub netns: Option<String>,
}

/// The resolver's settings for its host.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Host {
    /// The address that serves the host's own programs. `None` disables it.
    pub listen: Option<SocketAddr>,
    /// The networks that the host can query, with one element for each name of a network.
    pub networks: Vec<InNetwork>,
    /// The upstream servers for sandboxes without an engine. If empty, the host's are used.
    pub servers: Vec<IpAddr>,
}
