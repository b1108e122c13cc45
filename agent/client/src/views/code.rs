//! The table of the conditions that `weft doctor` reports.
//!
//! To add a finding, add a row here and to `docs/reference/doctor-codes.md`, and pass the new
//! [`Condition`] to a constructor of [`Finding`](super::Finding). A row has these parts:
//!
//! - The code. `(name)` follows if the subject has a name, and `(name, network)` if it is also in a
//!   network. A `Node` without a name is the reporting node.
//! - The subject's kind.
//! - The check's ID. With `+ name`, the ID ends with the subject's name.
//! - Optionally, `explained by` and the groups of codes that can cause the condition. A finding
//!   about a named node is explained only by a problem of that node.

mod causes;
mod table;

use serde::{Deserialize, Serialize};

use self::causes::{
    ALL_TUNNELS, BAD_SERVICE, BLOCKED_GOSSIP, BUSY_PORT, DOWN_IN_SWARM, FAILED_PEER,
};
pub use self::causes::{BROKEN_EGRESS, TUNNEL_FAULT};
use self::table::{codes, for_each, is_present};
use super::{Subject, SubjectKind};

/// The properties of one [`Code`].
#[derive(Debug)]
pub struct Row {
    /// The kind of the subject.
    pub subject: SubjectKind,
    /// Whether the subject has a name.
    pub is_named: bool,
    /// The check's ID, without the subject's name.
    pub check: &'static str,
    /// Whether the subject's name follows `check` in the ID.
    pub check_has_name: bool,
    explained_by: &'static [&'static [Code]],
}

impl Code {
    /// Returns whether `cause` can be the reason for this condition.
    pub fn is_explained_by(self, cause: Self) -> bool {
        self.row().explained_by.iter().any(|group| group.contains(&cause))
    }
}

impl Condition<'_> {
    /// Returns the code, the subject and the check's ID.
    pub(super) fn resolve(self) -> (Code, Subject, String) {
        let (code, name, network) = self.parts();
        let row = code.row();
        let subject = Subject {
            kind: row.subject,
            name: row.is_named.then(|| name.to_owned()),
            network: network.map(str::to_owned),
        };
        let check =
            if row.check_has_name { format!("{} {name}", row.check) } else { row.check.to_owned() };
        (code, subject, check)
    }
}

codes! {
    // Agent

    /// No agent listens on the control socket, or the user may not connect to it.
    AgentUnreachable: Node, "agent";
    /// The agent accepts connections, but does not respond.
    AgentUnresponsive: Node, "agent";
    /// A node did not send its checks.
    ChecksMissing(name): Node, "agent", explained by FAILED_PEER | BLOCKED_GOSSIP;
    /// The agent has raised an alarm.
    AlarmRaised: Node, "alarm";
    /// A background task was restarted in the last hour.
    TaskRestarted(name): Component, "tasks";
    /// The agent would not start with the current configuration.
    NextStartFails: Node, "next start";
    /// The check passed on several nodes or objects, with different codes or subjects.
    Passed: Cluster, "";

    // Host

    /// The process has all required capabilities.
    PrivilegesOk: Node, "privileges";
    /// The process's capabilities cannot be read.
    PrivilegesUnknown: Node, "privileges";
    /// `CAP_NET_RAW` is missing.
    PrivilegesLimited: Node, "privileges";
    /// `CAP_NET_ADMIN` or `CAP_SYS_ADMIN` is missing.
    PrivilegesMissing: Node, "privileges";
    /// A kernel feature works.
    KernelFeatureOk(name): Component, "kernel" + name;
    /// A kernel feature that every network needs does not work.
    KernelFeatureMissing(name): Component, "kernel" + name;
    /// nftables does not work, so only internal networks do.
    KernelNftablesMissing(name): Component, "kernel" + name;
    /// VXLAN over IPv6 does not work.
    KernelIpv6Missing(name): Component, "kernel" + name;
    /// The networks' namespaces outlive the agent.
    MountsOk: Node, "mounts";
    /// The agent's mount namespace cannot be identified.
    MountsUnknown: Node, "mounts";
    /// The agent has a private mount namespace.
    MountsPrivate: Node, "mounts";
    /// A limit of the neighbour tables is too low.
    NeighbourTablesSmall: Node, "neighbour tables";
    /// The data directory has enough free space.
    DiskOk: Node, "disk";
    /// The free space cannot be read.
    DiskUnreadable: Node, "disk";
    /// The data directory has less than 16 MiB free.
    DiskLow: Node, "disk";
    /// Timers fire on time.
    ClockOk: Node, "clock";
    /// Timers fire late.
    TimersLate: Node, "clock";
    /// The agent stalled in the last hour.
    AgentStalled: Node, "clock";
    /// No interface has the node's address.
    AddressLost(name): Address, "address";
    /// Peers see the node at another address than the one that it advertises, and do not reach it.
    AddressOutdated(name): Address, "address";
    /// Weft has the port, or can use it.
    PortOk(name): Component, "port" + name;
    /// Another program has the port.
    PortInUse(name): Component, "port" + name;
    /// The networks' MTU fits the uplink.
    MtuOk: Node, "mtu";
    /// A network's MTU is larger than the uplink allows.
    MtuExceedsUplink: Node, "mtu";
    /// The uplink leaves too small an MTU for IPv6.
    MtuTooSmall: Node, "mtu";

    // Firewall and routing

    /// A chain drops forwarded packets, but has Weft's accept rules.
    FirewallChainOk(name): Component, "firewall" + name;
    /// A chain, or firewalld, blocks egress or a published port.
    FirewallBlocks(name): Component, "firewall" + name;
    /// A rule of iptables-legacy blocks egress or a published port.
    FirewallLegacyBlocks: Node, "firewall iptables-legacy";
    /// A rule blocks probes, and `accept_firewall_blocks` is set.
    FirewallBlocksAccepted: Node, "firewall";
    /// The `FORWARD` policy exposes unpublished ports of Docker's containers.
    FirewallForwardOpen(name): Component, "firewall" + name;
    /// The nftables ruleset cannot be read.
    FirewallUnreadable: Node, "firewall";
    /// The firewall cannot be probed.
    FirewallNotProbed: Node, "firewall";
    /// The host routes other machines' traffic.
    ForwardingOpen: Node, "forwarding";
    /// `docker_gwbridge` is down, or lacks its address or a container's veth.
    GatewayBridgeBroken: Node, "docker gateway";
    /// Docker's firewall rules for `docker_gwbridge` are missing.
    GatewayRulesMissing: Node, "docker gateway";
    /// `docker_gwbridge` cannot be inspected.
    GatewayUnreadable: Node, "docker gateway";
    /// The default route uses a link that leads only to containers.
    DefaultRouteMisplaced(name): Component, "routing";
    /// The uplink does not forward IPv4.
    UplinkNotForwarding(name): Component, "routing";
    /// The host's routing cannot be inspected.
    RoutingUnreadable: Node, "routing";
    /// The routing rule with this priority diverts or blocks a network's packets.
    RoutingRuleDiverts(name): Component, "routing rule" + name;

    // Cluster

    /// The node is not in a cluster.
    NotInCluster: Node, "cluster";
    /// Another cluster contacts this node, which has peers.
    OtherClusterSeen: Node, "cluster";
    /// Another cluster contacts this node, which has no peers.
    OtherClusterSuspected: Node, "cluster";
    /// A second cluster has this cluster's ID.
    ClusterSplit: Cluster, "cluster";
    /// An eviction is not finished.
    EvictionUnfinished: Cluster, "cluster";
    /// The node is not cut off from its peers.
    PeersOk: Node, "peers";
    /// The node reaches none of its peers.
    PeersCutOff: Node, "peers", explained by FAILED_PEER;
    /// A peer has missed a recent probe.
    PeerSuspect(name): Node, "peer" + name, explained by FAILED_PEER;
    /// A peer has failed.
    PeerUnreachable(name): Node, "peer" + name;
    /// A peer keeps alternating between failed and alive.
    PeerFlapping(name): Node, "peer" + name;
    /// A new node has a failed peer's name and address.
    PeerReplaced(name): Node, "peer" + name, explained by FAILED_PEER;
    /// The agent at a failed peer's address is in another cluster.
    PeerInOtherCluster(name): Node, "peer" + name, explained by FAILED_PEER;
    /// A peer last ran a release that this node refuses.
    PeerReleaseUnsupported(name): Node, "peer" + name, explained by FAILED_PEER;
    /// A live peer does not reply on the gossip port.
    PeerGossipBlocked(name): Node, "peer" + name, explained by FAILED_PEER;
    /// Several live nodes have this name.
    PeerNameDuplicate(name): Node, "peer" + name, explained by FAILED_PEER;
    /// Few gossip probes are lost.
    ProbesOk: Node, "probes";
    /// Many gossip probes are lost.
    ProbesLost: Node, "probes", explained by FAILED_PEER | BLOCKED_GOSSIP;
    /// Dead nodes are removed automatically.
    QuorumOk: Cluster, "quorum";
    /// Automatic removal is unavailable, and no node relies on it.
    QuorumUnneeded: Cluster, "quorum";
    /// The node allocates nothing until it reaches a majority of the voters.
    QuorumAllocationPaused: Node, "quorum", explained by FAILED_PEER;
    /// The quorum is not enabled, although all nodes support it.
    QuorumDisabled: Cluster, "quorum";
    /// No majority of the voters is reachable.
    QuorumNoMajority: Cluster, "quorum", explained by FAILED_PEER;
    /// A node's release prevents automatic removal.
    QuorumNeedsUpgrade: Cluster, "quorum";
    /// Automatic removal needs more voters.
    QuorumTooFewVoters: Cluster, "quorum", explained by FAILED_PEER;
    /// Failed nodes hold addresses, subnets or VNIs.
    CapacityHeld: Cluster, "capacity", explained by FAILED_PEER;
    /// A cluster-wide limit is at least 80 % used.
    LimitNear: Cluster, "cluster limits";
    /// A cluster-wide limit is reached.
    LimitReached: Cluster, "cluster limits";


    // Tunnels

    /// No probed tunnel has a fault.
    TunnelsOk: Node, "tunnels";
    /// All networks are encrypted, so the VXLAN port is unused.
    TunnelsUnneeded: Node, "tunnels";
    /// At least one tunnel has a fault.
    TunnelsFaulty: Node, "tunnels",
        explained by FAILED_PEER | BLOCKED_GOSSIP | TUNNEL_FAULT | ALL_TUNNELS;
    /// The node cannot receive tunnel probes.
    TunnelsNotProbed: Node, "tunnels", explained by BUSY_PORT;
    /// The uplink's transmit queue delays or drops probes.
    UplinkCongested: Node, "tunnels";
    /// The peer's VXLAN port has not arrived yet, so the tunnel was not probed.
    TunnelPortUnknown(name): Node, "tunnel" + name;
    /// The uplink's transmit queue made the tunnel's background check fail.
    TunnelCongested(name): Node, "tunnel" + name, explained by FAILED_PEER;
    /// Only some UDP source ports pass.
    TunnelLossy(name): Node, "tunnel" + name, explained by FAILED_PEER;
    /// The probe did not finish in time.
    TunnelProbeLate(name): Node, "tunnel" + name, explained by FAILED_PEER;
    /// Full-size packets are lost or fragmented.
    TunnelMtuTooSmall(name): Node, "tunnel" + name, explained by FAILED_PEER;
    /// The WireGuard handshake fails.
    TunnelHandshakeFailed(name): Node, "encrypted tunnel" + name, explained by FAILED_PEER;
    /// A firewall rejects packets to the VXLAN port.
    TunnelRejected(name): Node, "tunnel" + name, explained by FAILED_PEER;
    /// Probes get no reply.
    TunnelNoReply(name): Node, "tunnel" + name, explained by FAILED_PEER;
    /// Probes get no reply, and this node rejects VXLAN packets from unknown addresses.
    TunnelSourceRejected(name): Node, "tunnel" + name, explained by FAILED_PEER;
    /// The peer does not listen on the VXLAN port.
    TunnelPortClosed(name): Node, "tunnel" + name, explained by FAILED_PEER;
    /// The peer uses another VXLAN port.
    TunnelPortMismatch(name): Node, "tunnel" + name, explained by FAILED_PEER;
    /// This host has no route to the peer.
    TunnelNoRoute(name): Node, "tunnel" + name, explained by FAILED_PEER;
    /// This host's firewall blocks outgoing VXLAN packets.
    TunnelBlockedLocally(name): Node, "tunnel" + name, explained by FAILED_PEER;
    /// The tunnel has failed repeatedly, so new connections avoid it.
    TunnelFlapping(name): Node, "tunnel" + name, explained by FAILED_PEER;
    /// A mesh pair has a direct or a relayed path.
    PathWorks(name): Node, "path" + name;
    /// A mesh pair has neither a direct nor a relayed path.
    PathMissing(name): Node, "path" + name, explained by FAILED_PEER;
    /// A mesh pair's path loses large packets, because IPv6 cannot adapt to its MTU.
    PathMtuTooSmall(name): Node, "path" + name, explained by FAILED_PEER;
    /// The host can encrypt.
    EncryptionOk: Node, "encryption";
    /// The host cannot encrypt, and no network is encrypted.
    EncryptionUnneeded: Node, "encryption";
    /// The host cannot join the encrypted networks.
    EncryptionUnavailable: Node, "encryption";
    /// A network of release 0.1.0 has the option `encrypted`, but is not encrypted.
    EncryptionIgnored(name): Network, "network" + name;
    /// A `weft network encrypt` is running or was interrupted.
    EncryptionUnfinished: Cluster, "encryption change";
    /// An unencrypted Docker overlay has the name of a network that Weft had encrypted.
    EncryptionNetworkReplaced(name): Network, "network" + name;
    /// Unencrypted networks use public addresses.
    PlaintextPublic: Cluster, "plaintext";

    // Networks and endpoints

    /// A network lost its name or subnet after a partition.
    NetworkFrozen(name): Network, "network" + name;
    /// A subnet overlaps a host's route.
    SubnetOverlapsRoute(name): Network, "network" + name;
    /// A subnet is nearly full.
    PoolNearlyFull(name): Network, "pool" + name;
    /// An endpoint's container is gone, but its addresses are reserved.
    EndpointStale(name): Container, "endpoint" + name;
    /// The agent cannot find the pause containers of Nomad's allocations in its Docker Engine.
    NomadEngineUnknown: Node, "nomad";
    /// A DNS name belongs to a Nomad job and to a group of another job.
    NomadNameAmbiguous(name, network): Service, "nomad name" + name;
    /// A podman container has `weft.` labels, which have no effect.
    PodmanLabelsIgnored(name): Container, "podman labels" + name;
    /// A podman container has `--dns` servers, which have no effect.
    PodmanDnsIgnored(name): Container, "podman dns" + name;
    /// `weft doctor` cannot read the settings of podman's containers.
    PodmanUnreadable: Node, "podman";
    /// An address that was added inside a container is reachable from all hosts.
    AddedAddressOk(name): Container, "endpoint" + name;
    /// An address that was added inside a container is reachable only from its host.
    AddedAddressLocal(name): Container, "endpoint" + name;
    /// An address that was added inside a container is allocated elsewhere.
    AddedAddressDuplicate(name): Container, "endpoint" + name;
    /// Two endpoints have the same IP or MAC address.
    AddressConflict: Cluster, "conflict";
    /// Another service keeps a port that this service publishes.
    PortConflict(name, network): Service, "conflict";

    // Data path

    /// No kernel operation has failed.
    DataPathOk: Node, "data path";
    /// Kernel operations have failed.
    DataPathErrors: Node, "data path";
    /// No kernel object needed a repair in the last hour.
    RepairsOk: Node, "repairs";
    /// Another program changed Weft's kernel objects in the last hour.
    RepairsRecent: Node, "repairs";
    /// All ARP and neighbour announcements were sent.
    AnnouncementsOk: Node, "announcements";
    /// Announcements could not be sent.
    AnnouncementsFailed: Node, "announcements";
    /// Announcements were dropped.
    AnnouncementsDropped: Node, "announcements";
    /// The eBPF programs run.
    EbpfOk: Node, "ebpf";
    /// The host does not support the eBPF programs.
    EbpfUnsupported: Node, "ebpf";
    /// An eBPF program has failed.
    EbpfFailed(name): Component, "ebpf";
    /// An eBPF program's map is larger than its configured limit.
    EbpfResizeRefused(name): Component, "ebpf";
    /// The fast path is in use.
    FastPathOn: Node, "shortcut";
    /// The fast path is in use for only some traffic.
    FastPathRestricted: Node, "shortcut";
    /// The configuration disables the fast path.
    FastPathOff: Node, "shortcut";
    /// The host cannot use the fast path.
    FastPathUnavailable: Node, "shortcut";

    // DNS and services

    /// The resolver serves all containers.
    DnsOk: Node, "lookups";
    /// The resolver is not running.
    DnsResolverStopped: Node, "lookups";
    /// The resolver stopped responding, and was replaced.
    DnsResolverReplaced: Node, "lookups";
    /// DNS fails in some containers.
    DnsFailed: Node, "lookups";
    /// Services use nftables instead of eBPF.
    BalancerUsesNftables: Node, "services";
    /// Load balancing fails in some containers.
    BalancerFailed: Node, "services";
    /// The eBPF load balancer cannot be updated.
    BalancerOutdated: Node, "services";
    /// The services' connection table was nearly full in the last hour.
    BalancerTableFull: Node, "services";
    /// Health checks open connections, because the agent cannot look up listeners.
    HealthCheckConnects: Node, "services";
    /// Health checks cannot run, so backends keep their last state.
    HealthCheckFailed: Node, "services";
    /// A service has no healthy backend, or its containers have exited.
    ServiceDown(name, network): Service, "services",
        explained by FAILED_PEER | BLOCKED_GOSSIP | TUNNEL_FAULT | ALL_TUNNELS | DOWN_IN_SWARM;
    /// Some of a service's backends are down.
    ServiceDegraded(name, network): Service, "services",
        explained by FAILED_PEER | BLOCKED_GOSSIP | TUNNEL_FAULT | ALL_TUNNELS | DOWN_IN_SWARM;
    /// A single service has containers on hosts that do not own it.
    SingleServiceStandby(name, network): Service, "single service";
    /// Several hosts became a single service's owner at the same time.
    SingleServiceContested(name, network): Service, "single service owner";
    /// A single service's owner is no longer a member.
    SingleServiceOwnerRemoved(name, network): Service, "single service owner";
    /// Some nodes, networks or Swarm services were not examined for stopped services.
    ServicesNotExamined: Node, "stopped services";
    /// All exposed networks and published ports are set up.
    HostAccessOk: Node, "host-access";
    /// Exposed networks and published services do not work on this host.
    HostAccessFailed: Node, "host-access";
    /// The connection table for host access was nearly full in the last hour.
    HostAccessTableFull: Node, "host-access";
    /// A published port is closed on this host.
    PublishedPortClosed(name): Component, "host-access";
    /// A published port's address is of an IP family that the network lacks.
    PublishedPortWrongFamily(name): Component, "host-access";
    /// A container's label has no effect.
    ContainerLabelUnusable(name): Container, "label";
    /// A service's label has no effect.
    ServiceLabelUnusable(name): Service, "label";
    /// A network's label has no effect.
    NetworkLabelUnusable(name): Network, "label";
    /// Labels grant nothing, because an image cannot be read.
    ImageUnreadable: Node, "image labels";
    /// Containers rely on an image's label or on a host name.
    ImageLabelsTrusted: Node, "image labels";

    // Connections and lookups

    /// No container has lasting failures of connections.
    ConnectionsOk: Node, "connections";
    /// The outcomes of connections are not counted on this host.
    ConnectionsNotObserved: Node, "connections";
    /// Some failures of a container with many failing destinations were not counted.
    ConnectionsOverflow: Node, "connections";
    /// Connections to a destination fail, but that is probably harmless.
    ConnectionsNote(name): Address, "connections";
    /// Containers' connections to a destination fail.
    ConnectionsFailing(name): Address, "connections",
        explained by FAILED_PEER | TUNNEL_FAULT | DOWN_IN_SWARM | BAD_SERVICE | BROKEN_EGRESS;
    /// A name that resolved before no longer does.
    LookupsFailing(name): Name, "lookups", explained by BAD_SERVICE;
    /// The upstream name servers fail, or are slow.
    NameServerFailing: Node, "lookups", explained by BROKEN_EGRESS;

    // Policies

    /// The policies are in force.
    PolicyOk: Node, "policy";
    /// This host cannot enforce a network's policies.
    PolicyUnsupported(name): Network, "policy";
    /// This host cannot enforce a network's policies, and has containers in it.
    PolicyUnenforced(name): Network, "policy";
    /// A network's policies cannot be compiled.
    PolicyInvalid(name): Network, "policy";
    /// The policy filter cannot be updated.
    PolicyFilterOutdated: Node, "policy";
    /// The policies' connection table was nearly full in the last hour.
    PolicyTableFull: Node, "policy";
    /// A policy was changed concurrently.
    PolicyConflict(name, network): Policy, "policy";
    /// A policy was lost with its network.
    PolicyLost(name, network): Policy, "policy";
    /// A policy waits, and a Docker network with another driver has its network's name.
    PolicyNetworkReplaced(name, network): Policy, "policy";
    /// A policy waits, because `weft swarm adopt --undo` has returned its network to Docker.
    PolicyAdoptionUndone(name, network): Policy, "policy";
    /// The names and labels of some containers are unknown.
    PolicyContainersUnidentified(name): Network, "policy";
    /// The `deploy.labels` of some tasks are unknown.
    PolicyLabelsUnknown(name): Network, "policy";
    /// Some containers have more DNS names than policies can match.
    PolicyTooManyNames(name): Network, "policy";
    /// An exact `name:` in an allow rule matches containers of several projects.
    PolicyNameAmbiguous(name): Network, "policy";
    /// A selector matches no container, but resembles a container's name.
    PolicySelectorUnmatched(name): Network, "policy";
    /// No policy covers the containers' other interfaces.
    PolicyInterfacesUncovered(name): Network, "policy";
    /// Containers are also in a network that policies cannot filter.
    PolicyForeignNetwork(name): Network, "policy";
    /// The routing mesh's ports of a Swarm service are unknown.
    PolicyPortsUnknown(name): Network, "policy";
    /// A published port hides its clients' addresses.
    PolicyClientsMasqueraded(name): Network, "policy";
    /// The backends of a published port are isolated, and no rule allows any of its clients.
    PolicyClosesPort(name): Network, "policy";

    // Docker and Compose

    /// The agent serves the plugin socket.
    DockerPluginOk: Node, "docker plugin";
    /// The plugin is disabled.
    DockerPluginDisabled: Node, "docker plugin";
    /// The plugin is disabled, but the engine has Weft networks.
    DockerPluginNeeded: Node, "docker plugin";
    /// Another process listens on the plugin socket.
    DockerPluginReplaced: Node, "docker plugin";
    /// No process listens on the plugin socket.
    DockerPluginUnreachable: Node, "docker plugin";
    /// The agent reads the engine's API.
    DockerEngineOk: Node, "docker names";
    /// The engine's API cannot be read.
    DockerEngineUnreadable: Node, "docker names";
    /// The engine is stopped.
    DockerEngineStopped: Node, "docker names";
    /// The engine has Weft networks.
    DockerNetworksOk: Node, "docker networks";
    /// A network is local to this engine.
    DockerNetworkLocal(name): Network, "docker network" + name;
    /// The Swarm has removed the network with this Docker ID, and containers still use it.
    DockerNetworkDraining(name): Network, "docker network" + name;
    /// The cluster has deleted the network with this Docker ID, but the engine has not.
    DockerNetworkDeleted(name): Network, "docker network" + name;
    /// The agent cannot create or remove a `--docker` network in the engine.
    DockerNetworkBlocked(name): Network, "docker network" + name;
    /// Endpoints have lost their interface.
    DockerEndpointsOrphaned(name): Network, "docker network" + name;
    /// A running Docker container has lost its interface.
    ContainerDetached(name): Container, "endpoint" + name;
    /// Docker networks with this name are separate networks on different hosts.
    DockerNetworkUnconnected(name): Network, "unconnected network";
    /// A stopped container cannot start, because its network was re-created.
    ContainerStranded(name, network): Container, "stopped container";
    /// A container with a restart policy is stopped, because one of its `-p` ports was in use.
    ContainerPortInUse(name): Container, "stopped container";
    /// The engine's `daemon.json` is unreadable or invalid, or its `--config-file` is missing.
    DockerSettingsUnreadable: Node, "docker settings";
    /// A setting of the engine applies to its bridges, but not to containers in Weft networks.
    DockerSettingIgnored(name): Component, "docker setting" + name;
    /// A network has IPv6, but its egress uses a `docker_gwbridge` without IPv6.
    DockerNetworkWithoutIpv6Egress(name): Network, "docker ipv6";
    /// A container's `interface_name` or `gw_priority` has no effect.
    ContainerOptionIgnored(name, network): Container, "container option";
    /// A `-p` port is open more widely than the engine's settings would open it on a bridge.
    ContainerPortTooOpen(name, network): Container, "container port address";
    /// A `-p` port names no address, and the agent cannot see the engine's settings.
    ContainerPortUnchecked(name, network): Container, "unchecked container port";
    /// The sockets of a container with `-p` ports are unreadable.
    ContainerListenersUnreadable(name, network): Container, "container port listener";
    /// The server of a `-p` port does not listen at the address to which the port is forwarded.
    ContainerPortMisbound(name, network): Container, "container port listener";
    /// Nothing listens on a `-p` port, at any address.
    ContainerPortUnused(name, network): Container, "unused container port";
    /// A Compose container runs on several hosts.
    ComposeContainerRepeated(name, network): Container, "compose container";
    /// A name or a service leads to containers of several projects.
    ComposeNameShared(name, network): Name, "compose project";
    /// A stopped container keeps its project's clients from another project's running one.
    NameHidden(name, network): Name, "compose project";
    /// A service's unique name is also another project's, or a container's own name.
    UniqueNameShared(name, network): Name, "compose project";
    /// A name resolves to containers with separate volumes.
    StatefulNameShared(name, network): Name, "stateful name";

    // Swarm

    /// `weft swarm adopt` has not finished moving a network.
    SwarmAdoptionUnfinished(name): Network, "swarm adoption";
    /// A manager cannot read whether a network's move is unfinished.
    SwarmAdoptionUnknown: Node, "swarm adoption";
    /// A mesh node has just refused a Swarm's container, because its network is not encrypted.
    MeshTasksRefused(name): Network, "mesh node";
    /// A Swarm worker behind NAT has containers in one of Docker's overlay networks.
    MeshOverlayUsed(name): Network, "mesh node";
    /// Weft has refused an allocation of the Swarm's leader.
    SwarmAllocationRefused: Node, "swarm allocation";
    /// The Swarm has not allocated a network.
    SwarmNetworkUnallocated(name): Network, "swarm allocation";
    /// A network belongs to a Swarm that no longer exists.
    SwarmNetworkAbandoned(name): Network, "swarm network";
    /// The Swarm reports a node as down, and the node's tasks may still run.
    SwarmNodeDown(name): Node, "swarm node";
    /// The Swarm node with this host name lacks the plugin.
    SwarmPluginMissing(name): Node, "swarm plugin";
    /// A subnet overlaps a network of another driver.
    SwarmSubnetOverlaps(name): Network, "swarm subnet";
    /// The Swarm and its engines disagree on a virtual IP.
    SwarmVipMismatch(name, network): Service, "swarm service";
    /// A manager cannot read the Swarm's services.
    SwarmServicesUnreadable: Node, "swarm service";
    /// Docker started a task without its network.
    SwarmTaskDetached(name, network): Container, "swarm task";
}
