//! The components that a trace checks.

use serde::{Deserialize, Serialize};

macro_rules! hop_kinds {
    ($($(#[$doc:meta])* $kind:ident = $id:literal,)*) => {
        /// The component that a hop checks. The rules that combine the findings of several hosts
        /// depend on it, so that they also cover the codes of a later release.
        #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(from = "String", into = "String")]
        pub enum HopKind {
            $($(#[$doc])* $kind,)*
            /// A component that a later release has added, with its ID.
            Other(String),
        }

        impl HopKind {
            /// Returns the ID, which is the value of `hop` in JSON.
            pub fn id(&self) -> &str {
                match self {
                    $(Self::$kind => $id,)*
                    Self::Other(id) => id,
                }
            }
        }

        impl From<String> for HopKind {
            fn from(id: String) -> Self {
                match id.as_str() {
                    $($id => Self::$kind,)*
                    _ => Self::Other(id),
                }
            }
        }
    };
}

hop_kinds! {
    /// The resolution of the destination's name.
    Name = "name",
    /// The client's proxy variables.
    Proxy = "proxy",
    /// The networks of both ends.
    Network = "network",
    /// A host's access to a network.
    Expose = "expose",
    /// A container's network namespace.
    Container = "container",
    /// A container's interface.
    Interface = "interface",
    /// A container's addresses.
    Address = "address",
    /// The routes of a client or a server.
    Route = "route",
    /// A container's neighbour table.
    Neighbour = "neighbour",
    /// A container's bridge port.
    Port = "port",
    /// The network's bridge.
    Bridge = "bridge",
    /// The network's VXLAN device.
    Tunnel = "tunnel",
    /// The VXLAN device's neighbour entry for the other end.
    TunnelNeighbour = "tunnel neighbour",
    /// The VXLAN device's FDB entry for the other end.
    TunnelFdb = "tunnel fdb",
    /// The path between the hosts.
    Underlay = "underlay",
    /// The WireGuard tunnel between the hosts.
    Encryption = "encryption",
    /// The host's uplink.
    Uplink = "uplink",
    /// The host's IPsec policies.
    Ipsec = "ipsec",
    /// A container's qdisc.
    Qdisc = "qdisc",
    /// A host's agent.
    Agent = "agent",
    /// The path from an outside client.
    Ingress = "way in",
    /// The path to an outside destination.
    Egress = "way out",
    /// The firewall of a container or a host.
    Firewall = "firewall",
    /// An outside destination's replies to pings.
    Outside = "outside",
    /// The pings between both ends.
    Packets = "packets",
    /// The network's policies.
    Policy = "policy",
    /// A service's load balancing.
    Service = "service",
    /// The server's socket.
    Listener = "listener",
    /// A namespace's checksum errors.
    Checksum = "checksum",
    /// A namespace's other error counters.
    Kernel = "kernel",
    /// The test connection.
    Connection = "connection",
}

impl From<HopKind> for String {
    fn from(kind: HopKind) -> Self {
        kind.id().to_owned()
    }
}

impl HopKind {
    /// Whether the hop checks the path between the two hosts.
    pub const fn is_between_hosts(&self) -> bool {
        matches!(self, Self::Underlay | Self::Encryption)
    }

    /// Whether the hop checks something inside a container.
    pub const fn is_inside_container(&self) -> bool {
        matches!(
            self,
            Self::Container
                | Self::Interface
                | Self::Address
                | Self::Route
                | Self::Neighbour
                | Self::Egress
        )
    }

    /// Whether the hop checks a host's entry for a remote container.
    pub const fn is_tunnel_entry(&self) -> bool {
        matches!(self, Self::TunnelNeighbour | Self::TunnelFdb)
    }

    /// Whether a path trace judges the hop only by pings. A fault there proves little, because a
    /// working container may ignore pings.
    pub const fn relies_on_pings(&self) -> bool {
        matches!(self, Self::Packets | Self::Firewall | Self::Outside)
    }

    /// Ranks a fault, with 0 as the most likely root cause. A fault seen in kernel state ranks
    /// first because it is certain. A timeout ranks lower because it is often the effect of another
    /// fault.
    pub const fn cause_rank(&self) -> u8 {
        if matches!(self, Self::Name) {
            4
        } else if matches!(self, Self::Packets) {
            3
        } else if matches!(self, Self::Agent) {
            2
        } else if self.is_between_hosts() || self.relies_on_pings() {
            1
        } else {
            0
        }
    }
}
