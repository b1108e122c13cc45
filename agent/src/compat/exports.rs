//! The library's public items that are defined in the internal crates below `agent/`.
//!
//! Each item is listed by name, so that nothing becomes public by accident.

/// The daemon.
pub mod app {
    pub use weft_agent_daemon::app::App;
}

/// The client of the control socket.
pub mod client {
    pub use weft_agent_client::client::{Called, Client, ClientError, WatchStream};
}

/// The CNI plugin `weft-cni`.
pub mod cni_plugin {
    pub use weft_agent_cni_plugin::{MARK, NAME, VERSIONS, is_called_by, run};
}

/// The agent's configuration.
pub mod config {
    pub use weft_agent_client::config::{
        AdvertiseError, Config, ConfigError, DEFAULT_FILE, Docker, Host, Layer, LogFormat,
        MetricsAt, Names, NeitherError, Pools, Setting, Source, Sources, StartUp, SystemHost,
        choose_advertise, explain,
    };
}

/// The control API and its server.
pub mod control {
    pub use weft_agent_client::ports::{PortMapping, PublishedAttachmentAdd};
    pub use weft_agent_daemon::compat::resolve;
    pub use weft_agent_daemon::control::{
        ApiResult as Answer, BindError, ControlApi, ControlError, Detail, EndpointRef, ErrorKind,
        HeldByEngine, NetworkRef, Server, ServerLimits,
    };
}

/// This node's networks and endpoints.
pub mod controller {
    pub use weft_agent_daemon::app::controller::{Controller, RestoreOutcome, Settings};
    pub use weft_agent_daemon::compat::{Api, Dispatcher};

    pub use crate::compat::inventory;
}

/// The agent's core task, which owns the state that is replicated between nodes or stored on disk.
pub mod core {
    pub use weft_agent_daemon::compat::Ends;
    pub use weft_agent_daemon::core::{Core, CoreHandle, Inputs, Settings, Stopped, Task};

    pub use crate::compat::News;

    /// Requests to the core task.
    pub mod calls {
        pub use weft_agent_daemon::core::calls::{Decision, Grant};
    }

    /// Cluster membership.
    pub mod cluster {
        pub use weft_agent_daemon::core::cluster::MembershipError;
    }
}

/// The Docker network and IPAM plugin.
pub mod docker {
    pub use weft_agent_daemon::docker::{Plugin, PluginServer};
}

/// The checks of `weft doctor`.
pub mod doctor {
    pub use weft_agent_diagnostics::compat::doctor::{
        absent, added_addresses, alarms, announcements, clock, data_path, disk, endpoints,
        firewalld, frozen, kernel, lookups, mtu, neighbour_tables, obstacle, open_forwarding,
        overlaps, peers, pins, port, privileges, probes, repairs, services, unserved,
    };
    pub use weft_agent_diagnostics::doctor::PortHolder;

    /// Checks of encrypted networks.
    pub mod encryption {
        pub use weft_agent_diagnostics::compat::doctor::{
            host_support as ability, ignored_encryption as misled, no_keys, remedy,
        };
        pub use weft_agent_diagnostics::doctor::encryption::is_encrypted;
    }

    /// Checks of local endpoints, and of the services and pools of their networks.
    pub mod endpoints {
        pub use weft_agent_diagnostics::compat::doctor::{
            added_addresses, endpoints, load_balancer, lookups, pools, service_health, services,
            unserved,
        };
        pub use weft_agent_diagnostics::doctor::reached_by;
    }

    /// Checks of the Docker Engine.
    pub mod engine {
        pub use weft_agent_diagnostics::compat::doctor::{names, networks, plugin};
        pub use weft_agent_diagnostics::doctor::engine::{
            EngineNetwork, EngineNetworks, SocketListener as Answers,
        };
    }

    /// Checks of the host.
    pub mod host {
        pub use weft_agent_diagnostics::compat::doctor::{
            firewalld, neighbour_tables, open_forwarding,
        };
    }

    /// The `weft doctor` check of the eBPF fast path.
    pub mod shortcut {
        pub use weft_agent_diagnostics::compat::doctor::shortcut;
    }

    /// Checks of tunnels.
    pub mod tunnels {
        pub use weft_agent_diagnostics::compat::doctor::{broken, judge, unneeded};
        pub use weft_agent_diagnostics::doctor::tunnels::{
            Outcome, PeerProbe as Tried, ProbeSettings as Way, explain,
        };
    }
}

/// Errors of commands, with hints and exit codes.
pub mod failure {
    pub use weft_agent_client::failure::Failure;
}

/// The gossip transport.
pub mod gossip {

    /// The Noise handshake and framing.
    pub mod noise {
        pub use weft_agent_daemon::core::gossip::noise::{
            FRAME_BYTES_MAX, HANDSHAKE_TIMEOUT, NoiseError, Reader, Secrets, VERSION,
            WRITE_TIMEOUT, Writer, accept, connect,
        };
    }

    /// TCP streams between agents.
    pub mod streams {
        pub use weft_agent_daemon::core::gossip::streams::{
            Generation as Life, Incoming, SharedSecrets, Streams, listen,
        };
    }
}

/// The host's routes and name servers.
pub mod host_routes {
    pub use weft_agent_daemon::host::host_routes::read;
    pub use weft_node::host_routes::*;

    #[expect(deprecated, reason = "released path")]
    pub use crate::compat::of_all;
}

/// The node's stored identity.
pub mod identity {
    pub use weft_agent_daemon::core::identity::{Identity, random};
}

/// The built-in IPAM driver.
pub mod ipam_driver {
    pub use weft_agent_daemon::drivers::ipam_driver::{
        AUXILIARY, ENDPOINT, GLOBAL_SPACE, LOCAL_SPACE, MAC_ADDRESS, NAME, PoolId, RANGE, WeftIpam,
    };
}

/// The event journal.
pub mod journal {
    pub use weft_agent_daemon::runtime::journal::Journal;

    pub use crate::compat::Scribe;
}

/// Simulated hosts on one machine.
pub mod lab {
    pub use weft_agent_lab::{
        DEFAULT_ENDPOINTS, DEFAULT_NAME, DEFAULT_NETWORKS, DEFAULT_NODES, FAILURES_MAX, Inside,
        LabEndpoint as StandingEndpoint, LabHost as StandingHost, Name, Options, Progress,
        Quantiles, Report, RunningLab as Standing, Size, Underlay, down, milliseconds, run, up,
    };

    /// Pings from other network namespaces.
    pub mod ping {
        pub use weft_agent_diagnostics::ping::{
            Answer, Families, PingError, PingTiming as Pace, Probe, Source, Stream,
        };
    }
}

/// Log output.
pub mod logging {
    pub use weft_agent_client::logging::start;
}

/// Prometheus metrics.
pub mod metrics {

    /// The definition of each metric.
    pub mod families {
        pub use weft_agent_daemon::control::metrics::families::{
            ALARMS, ALL, CNI_CALLS, CNI_REFUSED, CONFLICTS, ENCRYPTED_HANDSHAKE,
            ENCRYPTED_RECEIVED_BYTES, ENCRYPTED_SENT_BYTES, ENDPOINTS, ENGINE_CALLS,
            ENGINE_REFUSED, Family, GOSSIP_RECEIVED, GOSSIP_SENT, GOSSIP_SENT_BYTES, INCIDENTS,
            KERNEL_FAILURES, Kind, MEMBERS, NETWORKS, NODE_INFO, NODE_STATE, PEER_DROPPED,
            PEER_RECEIVED, PEER_RECEIVED_BYTES, PEER_SENT, PEER_SENT_BYTES, POOL_ADDRESSES,
            PROBE_ROUND_TRIP, PROBES, PROBES_FAILED, RECORDS_RECEIVED, REPAIRS, SHORTCUT_PACKETS,
            START_TIME, TUNNEL_DROPPED, TUNNEL_RECEIVED, TUNNEL_RECEIVED_BYTES, TUNNEL_SENT,
            TUNNEL_SENT_BYTES, WRITE_SPREAD,
        };
    }
}

/// The built-in network driver.
pub mod overlay_driver {
    pub use weft_agent_daemon::drivers::overlay_driver::{
        DataPathStatus, NETWORK_TYPE, OverlayDriver, OverlayTask, Vanished,
    };

    /// Network and endpoint options.
    pub mod options {
        pub use weft_agent_daemon::drivers::overlay_driver::options::{
            ADOPT, DEFAULT_ROUTE, EGRESS_BURST, EGRESS_RATE, HANDOVER, IFNAME, INGRESS_BURST,
            INGRESS_RATE, INTERNAL, MTU, STAMP, VXLAN_IDS, definition_from, far_end_from,
            limits_from, limits_of, options_of, stamp_from,
        };
    }

    /// Published ports.
    pub mod portmap {
        pub use weft_agent_daemon::drivers::overlay_driver::portmap::{
            PORT_MAP, PortBinding, bindings_from, bindings_of, to_value,
        };
    }

    /// The agent's task that configures the kernel's data path for the overlay networks.
    pub mod task {
        pub use weft_agent_daemon::drivers::overlay_driver::task::{
            DataPathStatus, OverlayTask, Vanished,
        };
    }
}

/// Third-party network and IPAM plugins.
pub mod plugins {
    pub use weft_agent_client::config::Directories;
    pub use weft_agent_daemon::drivers::plugins::{
        PluginTimeouts as Patience, Plugins, RemoteDriver, RemoteIpam,
    };
}

/// Drivers by name.
pub mod registry {
    pub use weft_agent_daemon::drivers::registry::{IpamDriver, NetworkDriver, Registry};

    #[expect(deprecated, reason = "released path")]
    pub use crate::compat::is_global;
}

/// The DNS server process.
pub mod resolver {
    pub use weft_agent_dns::{is_called_by, run};
}

/// Seed addresses.
pub mod seed {
    pub use weft_agent_client::seed::{DEFAULT_PORT, ParseSeedError, Seed};
}

/// The state file.
pub mod store {
    pub use weft_agent_daemon::core::store::{FORMAT, Record, Store, StoreError};
}

/// Join tokens.
pub mod token {
    pub use weft_agent_client::token::{Token, TokenError, TokenSource, read_token, write_token};
}

/// The rules of `weft trace`.
pub mod trace {
    pub use weft_agent_diagnostics::trace::{Loss, Ping, Side};

    /// Combines the hosts' observations.
    pub mod report {
        pub use weft_agent_diagnostics::compat::{Part, report};
        pub use weft_agent_diagnostics::trace::compat::{
            has_only_timeouts as is_hasty, no_common_network as apart, without_agent as unattended,
        };
    }

    /// One host's observations.
    pub mod side {
        pub use weft_agent_diagnostics::trace::compat::judge;
        pub use weft_agent_diagnostics::trace::side::{
            ContainerState as Inside, Elsewhere, HostObservation as Seen, Interface, Kernel,
            Lookup, Outside, PeerLocation as Far, Underlay,
        };
    }
}

/// The node's WireGuard keys.
pub mod tunnel_keys {
    pub use weft_agent_daemon::core::tunnel_keys::TunnelKeys;
}

/// Tunnel probes.
pub mod tunnels {
    pub use weft_agent_prober::tunnels::{Fault, Path, Peer, Tunnels, ends};
}
