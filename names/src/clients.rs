//! The DNS resolver's clients: container network namespaces (sandboxes), and the host's own
//! programs.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::zone::InNetwork;

/// The DNS server to which queries are forwarded when a name does not belong to a Weft container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Upstream {
    /// The container engine's embedded DNS server in the container's network namespace.
    Engine,
    /// The host's name servers.
    Host,
}

/// A container's network namespace (sandbox), in which the resolver answers DNS queries and
/// load-balances virtual IPs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sandbox {
    /// The path of the network namespace.
    pub path: String,
    /// Distinguishes this sandbox from an earlier one at the same path. The sandboxes of container
    /// engines do not need an id, because engines never reuse a path.
    #[serde(default)]
    pub id: String,
    /// The DNS server for the names that Weft has no record of.
    pub behind: Upstream,
    /// The sandbox's Weft networks. A network with several names appears once for each name.
    pub networks: Vec<InNetwork>,
    /// One key for each of this sandbox's non-Weft networks, such as a Docker bridge. The key
    /// identifies the set of container names in that network (see
    /// [`EngineNames`](crate::Update::EngineNames)), which the container engine resolves instead of
    /// Weft.
    #[serde(default)]
    pub others: Vec<String>,
    /// Whether the container engine (such as Docker) has reported this container's details to the
    /// agent. While this is false, as after an agent restart, the resolver keeps the network names
    /// and the `others` list that it already has for this sandbox.
    #[serde(default)]
    pub engine_told: bool,
    /// The namespace's name in `ip netns`. It is needed to write `/etc/netns/NAME/resolv.conf`.
    #[serde(default)]
    pub netns: Option<String>,
}

/// The resolver's settings for its host.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Host {
    /// The address on which the resolver answers queries from the host's own programs. `None`
    /// disables this listener.
    pub listen: Option<SocketAddr>,
    /// The networks whose names the host can query. A network with several names appears once for
    /// each name.
    pub networks: Vec<InNetwork>,
    /// The upstream DNS servers for sandboxes without a container engine. If empty, the host's name
    /// servers are used.
    pub servers: Vec<IpAddr>,
}
