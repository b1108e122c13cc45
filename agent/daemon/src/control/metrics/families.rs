//! The name, type and help text of every metric.

/// A metric's type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A value that starts at zero when the agent starts, and only increases.
    Counter,
    /// A value that can increase and decrease.
    Gauge,
    /// A distribution of durations.
    Histogram,
}

/// A metric family: one metric with all its label values.
#[derive(Debug, PartialEq, Eq)]
pub struct Family {
    /// The metric's name.
    pub name: &'static str,
    /// The metric's type.
    pub kind: Kind,
    /// The help text.
    pub help: &'static str,
}

/// Defines a constant for each metric, and the list `ALL`.
macro_rules! families {
    ($($constant:ident = $kind:ident $name:literal, $help:literal;)*) => {
        $(#[doc = $help] pub const $constant: Family =
            Family { name: $name, kind: Kind::$kind, help: $help };)*

        /// All metrics.
        pub const ALL: &[Family] = &[$($constant),*];
    };
}

families! {
    NODE_INFO = Gauge "weft_node_info",
        "Name and version of the agent; always 1.";
    START_TIME = Gauge "weft_start_time_seconds",
        "Start time of the agent, in seconds since the Unix epoch.";
    NODE_STATE = Gauge "weft_node_state",
        "Cluster membership state of the node; 1 for the current state.";
    ALARMS = Gauge "weft_alarms",
        "Alarms raised since the agent started; run `weft doctor` for details.";

    MEMBERS = Gauge "weft_members",
        "Cluster members known to this node, including itself.";
    PROBES = Counter "weft_probes_total",
        "Failure detection probes sent to other members, one per second.";
    PROBES_FAILED = Counter "weft_probes_failed_total",
        "Failure detection probes that were not acknowledged in time, either directly or through \
         another member.";
    PROBE_ROUND_TRIP = Histogram "weft_probe_round_trip_seconds",
        "Round-trip time of failure detection probes that the probed member acknowledged directly.";
    WRITE_SPREAD = Histogram "weft_write_spread_seconds",
        "Time from a local write until all members of its network confirmed it. Confirmation is \
         requested 0.1 s after the write.";
    GOSSIP_RECEIVED = Counter "weft_gossip_received_messages_total",
        "Gossip messages received from other agents.";
    GOSSIP_SENT = Counter "weft_gossip_sent_messages_total",
        "Gossip messages sent to other agents.";
    GOSSIP_SENT_BYTES = Counter "weft_gossip_sent_bytes_total",
        "Bytes of gossip messages sent to other agents.";
    RECORDS_RECEIVED = Counter "weft_records_received_total",
        "Table records received, including duplicates.";
    INCIDENTS = Counter "weft_incidents_total",
        "Rejections, drops and delays, labelled with the counter name that `weft status` shows.";

    NETWORKS = Gauge "weft_networks",
        "Networks in the cluster.";
    ENDPOINTS = Gauge "weft_endpoints",
        "Endpoints on this node.";
    POOL_ADDRESSES = Gauge "weft_pool_addresses",
        "This node's addresses in a pool: in use, in their reuse delay, or free to allocate \
         locally.";
    POOL_AVAILABLE = Gauge "weft_pool_available_ratio",
        "Share of a subnet's addresses that live nodes can allocate. Only one node per network \
         exports this metric.";
    SERVICE_DOWN = Gauge "weft_service_down",
        "Whether a service is down. Take the maximum over all nodes, because a node knows only \
         its own stopped containers.";
    SERVICE_BACKENDS = Gauge "weft_service_backends",
        "Healthy, unchecked and unhealthy backends of a service, on all hosts. Only one node per \
         network exports this metric.";

    TUNNEL_UP = Gauge "weft_tunnel_up",
        "Whether the tunnel to a live peer passed its last background check.";
    TUNNEL_RECEIVED_BYTES = Counter "weft_tunnel_received_bytes_total",
        "Bytes received from endpoints on other hosts.";
    TUNNEL_SENT_BYTES = Counter "weft_tunnel_sent_bytes_total",
        "Bytes sent to endpoints on other hosts.";
    TUNNEL_RECEIVED = Counter "weft_tunnel_received_packets_total",
        "Packets received from endpoints on other hosts.";
    TUNNEL_SENT = Counter "weft_tunnel_sent_packets_total",
        "Packets sent to endpoints on other hosts.";
    TUNNEL_DROPPED = Counter "weft_tunnel_dropped_packets_total",
        "Packets from or to other hosts that this host's kernel dropped. Includes all multicast \
         in networks without multicast.";
    PEER_RECEIVED_BYTES = Counter "weft_peer_received_bytes_total",
        "Bytes received from endpoints on a peer's host, in unencrypted networks.";
    PEER_SENT_BYTES = Counter "weft_peer_sent_bytes_total",
        "Bytes sent to endpoints on a peer's host, in unencrypted networks.";
    PEER_RECEIVED = Counter "weft_peer_received_packets_total",
        "Packets received from endpoints on a peer's host, in unencrypted networks.";
    PEER_SENT = Counter "weft_peer_sent_packets_total",
        "Packets sent to endpoints on a peer's host, in unencrypted networks.";
    PEER_DROPPED = Counter "weft_peer_dropped_packets_total",
        "Packets of a peer's unencrypted tunnels that this host's firewall or eBPF fast path \
         dropped.";
    ENCRYPTED_RECEIVED_BYTES = Counter "weft_encrypted_tunnel_received_bytes_total",
        "Bytes received from a peer through its encrypted tunnel.";
    ENCRYPTED_SENT_BYTES = Counter "weft_encrypted_tunnel_sent_bytes_total",
        "Bytes sent to a peer through its encrypted tunnel.";
    ENCRYPTED_HANDSHAKE = Gauge "weft_encrypted_tunnel_handshake_timestamp_seconds",
        "Time of the last WireGuard handshake with a peer, in seconds since the Unix epoch.";
    RELAY_FORWARDED_BYTES = Counter "weft_relay_forwarded_bytes_total",
        "Bytes from a peer that this node has forwarded as a relay.";
    POLICY_DROPPED = Counter "weft_policy_dropped_packets_total",
        "Packets that a network policy dropped on this host.";
    POLICY_AUDITED = Counter "weft_policy_audited_flows_total",
        "Connections on this host that a policy in audit mode would deny.";
    SHORTCUT_PACKETS = Counter "weft_shortcut_packets_total",
        "Packets that took the eBPF fast path, bypassing the bridge and the VXLAN device.";
    PROGRAM_STATE = Gauge "weft_ebpf_program_state",
        "1 for the current state of an eBPF program, and 0 for the others.";
    LIMIT_USED = Gauge "weft_cluster_limit_used_ratio",
        "The share of a cluster-wide limit that is in use.";
    MAP_BYTES = Gauge "weft_ebpf_map_bytes",
        "Kernel memory of all eBPF maps.";
    FILTER_REPAIRS = Counter "weft_ebpf_filter_repairs_total",
        "Missing or wrong filters of an eBPF program that were repaired.";
    REPAIRS = Counter "weft_repairs_total",
        "Kernel objects that differed from the desired state and were repaired.";
    KERNEL_FAILURES = Counter "weft_kernel_operations_failed_total",
        "Kernel operations that failed.";
    CONFLICTS = Gauge "weft_address_conflicts",
        "IP and MAC addresses that are assigned to more than one endpoint.";

    CONNECTION_FAILURES = Counter "weft_connection_failures_total",
        "Failed TCP connections of this host's containers.";
    LOOKUP_FAILURES = Counter "weft_lookup_failures_total",
        "Failed or slow DNS queries of this host's containers, except for names that never existed.";
    FAILING_DESTINATIONS = Gauge "weft_failing_destinations",
        "Destinations, names and name servers about which doctor warns on this host.";

    ENGINE_CALLS = Histogram "weft_engine_call_duration_seconds",
        "Duration of calls from the Docker Engine.";
    ENGINE_REFUSED = Counter "weft_engine_calls_refused_total",
        "Calls from the Docker Engine that returned an error.";
    CNI_CALLS = Histogram "weft_cni_call_duration_seconds",
        "Duration of CNI calls in the agent.";
    CNI_REFUSED = Counter "weft_cni_calls_refused_total",
        "CNI calls for which the agent returned an error.";
}
