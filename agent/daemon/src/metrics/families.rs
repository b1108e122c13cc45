//! Every metric there is, with its kind and what it says.

/// How a metric behaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// It only grows, from the agent's start on.
    Counter,
    /// It goes up and down.
    Gauge,
    /// It tells how many took how long.
    Histogram,
}

/// A metric, with all its labels.
#[derive(Debug, PartialEq, Eq)]
pub struct Family {
    /// Its name.
    pub name: &'static str,
    /// How it behaves.
    pub kind: Kind,
    /// What it says.
    pub help: &'static str,
}

/// Defines the metrics, and the list of them all.
macro_rules! families {
    ($($constant:ident = $kind:ident $name:literal, $help:literal;)*) => {
        $(#[doc = $help] pub const $constant: Family =
            Family { name: $name, kind: Kind::$kind, help: $help };)*

        /// All of them.
        pub const ALL: &[Family] = &[$($constant),*];
    };
}

families! {
    NODE_INFO = Gauge "weft_node_info",
        "Name and version of the agent; always 1.";
    START_TIME = Gauge "weft_start_time_seconds",
        "When the agent was started, since 1970.";
    NODE_STATE = Gauge "weft_node_state",
        "How far the node is in its cluster: 1 for the state it is in.";
    ALARMS = Gauge "weft_alarms",
        "Alarms since the agent's start; `weft doctor` has their words.";

    MEMBERS = Gauge "weft_members",
        "Members of the cluster as this node sees them, itself included.";
    PROBES = Counter "weft_probes_total",
        "Probes of other members, one a second.";
    PROBES_FAILED = Counter "weft_probes_failed_total",
        "Probes that nobody answered in time, neither the member nor others for it.";
    PROBE_ROUND_TRIP = Histogram "weft_probe_round_trip_seconds",
        "From a probe to the member's own answer.";
    WRITE_SPREAD = Histogram "weft_write_spread_seconds",
        "From a write on this node until every member of its network had said that it holds it. They are asked 0.1 s after it.";
    GOSSIP_RECEIVED = Counter "weft_gossip_received_messages_total",
        "Messages from other agents.";
    GOSSIP_SENT = Counter "weft_gossip_sent_messages_total",
        "Messages to other agents.";
    GOSSIP_SENT_BYTES = Counter "weft_gossip_sent_bytes_total",
        "Bytes of messages to other agents.";
    RECORDS_RECEIVED = Counter "weft_records_received_total",
        "Records of tables that arrived, new or known.";
    INCIDENTS = Counter "weft_incidents_total",
        "What was refused, dropped or late, by the counter of `weft status`.";

    NETWORKS = Gauge "weft_networks",
        "Networks of the cluster.";
    ENDPOINTS = Gauge "weft_endpoints",
        "Endpoints of this node.";
    POOL_ADDRESSES = Gauge "weft_pool_addresses",
        "Addresses of a pool that this node has in use, lets rest, or can hand out without asking.";

    TUNNEL_RECEIVED_BYTES = Counter "weft_tunnel_received_bytes_total",
        "Bytes of packets from endpoints on other hosts.";
    TUNNEL_SENT_BYTES = Counter "weft_tunnel_sent_bytes_total",
        "Bytes of packets to endpoints on other hosts.";
    TUNNEL_RECEIVED = Counter "weft_tunnel_received_packets_total",
        "Packets from endpoints on other hosts.";
    TUNNEL_SENT = Counter "weft_tunnel_sent_packets_total",
        "Packets to endpoints on other hosts.";
    TUNNEL_DROPPED = Counter "weft_tunnel_dropped_packets_total",
        "Packets from and to other hosts that this host's kernel dropped. Outside of multicast networks all multicast is among them.";
    PEER_RECEIVED_BYTES = Counter "weft_peer_received_bytes_total",
        "Bytes of packets from endpoints on a member's host, in plain networks.";
    PEER_SENT_BYTES = Counter "weft_peer_sent_bytes_total",
        "Bytes of packets to endpoints on a member's host, in plain networks.";
    PEER_RECEIVED = Counter "weft_peer_received_packets_total",
        "Packets from endpoints on a member's host, in plain networks.";
    PEER_SENT = Counter "weft_peer_sent_packets_total",
        "Packets to endpoints on a member's host, in plain networks.";
    PEER_DROPPED = Counter "weft_peer_dropped_packets_total",
        "Packets of a member's plain tunnels that this host's firewall or shortcut dropped.";
    ENCRYPTED_RECEIVED_BYTES = Counter "weft_encrypted_tunnel_received_bytes_total",
        "Bytes that came from a member by its encrypted tunnel.";
    ENCRYPTED_SENT_BYTES = Counter "weft_encrypted_tunnel_sent_bytes_total",
        "Bytes that went to a member by its encrypted tunnel.";
    ENCRYPTED_HANDSHAKE = Gauge "weft_encrypted_tunnel_handshake_timestamp_seconds",
        "When keys were last agreed on with a member, since 1970.";
    SHORTCUT_PACKETS = Counter "weft_shortcut_packets_total",
        "Packets that skipped the bridge and the VXLAN device.";
    REPAIRS = Counter "weft_repairs_total",
        "Objects in the kernel that were not as planned and were put right.";
    KERNEL_FAILURES = Counter "weft_kernel_operations_failed_total",
        "Changes that the kernel refused.";
    CONFLICTS = Gauge "weft_address_conflicts",
        "Addresses and MACs that two endpoints claim.";

    ENGINE_CALLS = Histogram "weft_engine_call_duration_seconds",
        "How long calls of the Docker Engine took.";
    ENGINE_REFUSED = Counter "weft_engine_calls_refused_total",
        "Calls of the Docker Engine that were refused.";
    CNI_CALLS = Histogram "weft_cni_call_duration_seconds",
        "How long calls of CNI runtimes took in the agent.";
    CNI_REFUSED = Counter "weft_cni_calls_refused_total",
        "Calls of CNI runtimes that the agent refused.";
}
