//! The conditions that a trace reports. Scripts use their serialised names, which the reference
//! lists.

use serde::{Deserialize, Serialize};

use super::HopKind;

macro_rules! codes {
    ($($hop:ident { $($(#[$doc:meta])* $code:ident,)* })*) => {
        /// The condition that a finding of a trace reports.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(rename_all = "snake_case")]
        pub enum TraceCode {
            $($($(#[$doc])* $code,)*)*
            /// A condition that a later release has added.
            #[serde(other)]
            Unknown,
        }

        impl TraceCode {
            /// The codes of this release.
            pub const ALL: &[Self] = &[$($(Self::$code,)*)*];

            /// Returns the component at which the condition is reported.
            pub const fn hop(self) -> HopKind {
                match self {
                    $($(Self::$code)|* => HopKind::$hop,)*
                    Self::Unknown => HopKind::Other(String::new()),
                }
            }
        }
    };
}

codes! {
    Name {
        /// The name resolves to the destination.
        NameResolved,
        /// `/etc/nsswitch.conf` turns DNS off.
        DnsDisabled,
        /// The DNS server has no record.
        NameNotFound,
        /// No DNS server answers.
        DnsServerFailed,
        /// The name resolves to another address.
        NameWrongAddress,
        /// The name resolves only after a DNS server has failed.
        DnsServerSkipped,
        /// Weft's DNS server returns none of the expected addresses.
        NameOutsideNetwork,
        /// The client's resolver files were not read.
        ResolverFilesUnread,
        /// The client cannot resolve a node's name.
        NodeNameUnresolved,
    }
    Proxy {
        /// A proxy variable of the client covers the destination.
        ProxyConfigured,
    }
    Network {
        /// The ends share no network.
        NoCommonNetwork,
    }
    Expose {
        /// The network is not exposed to the client's host.
        NetworkNotExposed,
    }
    Container {
        /// The namespace exists.
        ContainerExists,
        /// The endpoint has no container.
        EndpointNotJoined,
        /// The namespace no longer exists.
        NamespaceMissing,
        /// The agent cannot enter the namespace.
        ContainerNotInspected,
        /// The destination has stopped.
        ContainerStopped,
    }
    Interface {
        /// The interface is up.
        InterfaceUp,
        /// The interface was removed.
        InterfaceMissing,
        /// The interface is down.
        InterfaceDown,
        /// The MAC address was changed.
        InterfaceWrongMac,
    }
    Address {
        /// The interface has its addresses.
        AddressPresent,
        /// The interface lacks an address.
        AddressMissing,
        /// The client sends from another address.
        WrongSourceAddress,
        /// No container has the destination address.
        AddressUnused,
        /// The destination is a container's address on `docker_gwbridge`.
        AddressOnGatewayBridge,
        /// The destination is a network's gateway, which runs no servers.
        AddressIsGateway,
        /// The client's host routes the destination into a local container bridge.
        AddressOnContainerBridge,
    }
    Route {
        /// A route leads to the other end.
        RoutePresent,
        /// No route leads to the other end.
        RouteMissing,
        /// The route uses another interface.
        RouteWrongInterface,
        /// The reply reaches the client from another address.
        AsymmetricReply,
    }
    Neighbour {
        /// The cached MAC addresses are correct.
        NeighbourCorrect,
        /// A cached MAC address is wrong.
        NeighbourWrongMac,
        /// ARP or neighbour discovery gets no reply.
        NeighbourUnresolved,
    }
    Port {
        /// The bridge port is up and attached.
        PortUp,
        /// The bridge port is missing.
        PortMissing,
        /// The port is not attached to the bridge.
        PortDetached,
        /// The bridge port is down.
        PortDown,
    }
    Bridge {
        /// The bridge needs no repair.
        BridgePresent,
        /// The bridge is down, missing or modified.
        BridgeDamaged,
        /// The agent is still restoring its state.
        BridgeNotInspected,
    }
    Tunnel {
        /// The VXLAN device needs no repair.
        VxlanPresent,
        /// The VXLAN device is down, missing or modified.
        VxlanDamaged,
    }
    TunnelNeighbour {
        /// The neighbour entry is correct.
        TunnelNeighbourCorrect,
        /// The neighbour entry is missing.
        TunnelNeighbourMissing,
        /// The neighbour entry has a wrong MAC address.
        TunnelNeighbourStale,
        /// Two endpoints have the address.
        AddressConflict,
        /// The node has no record of the other end.
        EndpointUnknown,
    }
    TunnelFdb {
        /// The FDB entry is correct.
        FdbCorrect,
        /// The FDB entry is missing.
        FdbMissing,
        /// The FDB entry points to another host.
        FdbStale,
        /// The expected FDB entry is unknown.
        FdbNotChecked,
    }
    Underlay {
        /// The tunnel carries full-size packets.
        TunnelWorks,
        /// The other host replies, but not to tunnel probes.
        HostReachable,
        /// The tunnel was not probed.
        TunnelNotProbed,
        /// Tunnel probes get no reply.
        TunnelSilent,
        /// The peer does not listen on the VXLAN port.
        TunnelPortClosed,
        /// A firewall rejects VXLAN packets.
        TunnelRejected,
        /// The host's firewall blocks outgoing VXLAN packets.
        TunnelBlockedLocally,
        /// The host has no route to the peer.
        TunnelNoRoute,
        /// The peer uses another VXLAN port.
        TunnelPortMismatch,
        /// Full-size packets are lost.
        TunnelMtuTooSmall,
        /// Full-size packets are fragmented.
        TunnelFragments,
        /// Only some UDP source ports pass.
        TunnelFlowLoss,
        /// The other host does not reply.
        HostUnreachable,
        /// Some pings between the hosts are lost.
        UnderlayLoss,
        /// The request does not reach the server's host.
        RequestLostBetweenHosts,
        /// The reply does not reach the client's host.
        ReplyLostBetweenHosts,
    }
    Encryption {
        /// The WireGuard handshake succeeded.
        HandshakeSucceeded,
        /// The WireGuard handshake fails.
        HandshakeFailed,
        /// The session is valid, but no packet arrives.
        EncryptedTunnelBlocked,
        /// A mesh pair has a direct path.
        PathDirect,
        /// A mesh pair uses a relay.
        PathRelayed,
        /// A mesh pair has no path.
        PathMissing,
    }
    Uplink {
        /// The uplink's transmit queue is full.
        UplinkCongested,
        /// The node's address is on no interface.
        UplinkAddressLost,
    }
    Ipsec {
        /// An IPsec policy discards packets.
        IpsecDrops,
    }
    Qdisc {
        /// The container's qdisc drops packets.
        QdiscDrops,
    }
    Agent {
        /// A peer's agent does not respond.
        AgentNoResponse,
        /// The local agent does not respond.
        AgentStopped,
        /// The agent runs, but its gossip port is blocked.
        GossipPortBlocked,
        /// The inspection failed, or could not be requested.
        HostNotInspected,
    }
    Ingress {
        /// Connections from the outside address were not tested.
        IngressNotTested,
        /// Outside clients cannot reach an address in a network.
        AddressNotPublic,
        /// No Weft service publishes the port.
        PortNotPublished,
    }
    Egress {
        /// The egress needs no repair.
        EgressPresent,
        /// The container's network is internal.
        NetworkInternal,
        /// An egress link, route or rule is missing or modified.
        EgressDamaged,
        /// `docker_gwbridge` is damaged, or lacks Docker's rules.
        GatewayBridgeFaulty,
        /// `docker_gwbridge` could not be inspected.
        GatewayBridgeNotInspected,
    }
    Firewall {
        /// No rule in the container drops packets.
        NoDropRules,
        /// The container ignores pings from its own host.
        PingsIgnored,
        /// The host drops forwarded packets.
        ForwardingDropped,
        /// A rule in the client redirects the request.
        RequestRedirected,
        /// Packets are lost in a namespace that has drop rules.
        FirewallDrops,
    }
    Outside {
        /// The address ignores pings from the host too.
        DestinationSilent,
    }
    Packets {
        /// All pings get a reply.
        PingsAnswered,
        /// Pings get no reply.
        PingsUnanswered,
        /// Only small pings get a reply.
        LargePingsLost,
        /// Some pings of a burst are lost.
        SomePingsLost,
        /// The destination ignores pings, so full-size packets were not tested.
        FullSizeNotTested,
    }
    Policy {
        /// A policy denies the connection.
        PolicyDenied,
        /// A policy in audit mode would deny the connection.
        PolicyWouldDeny,
        /// A policy denies the DNS query.
        DnsQueryDenied,
    }
    Service {
        /// A rule in the client redirects the virtual address.
        VirtualAddressRedirected,
        /// The client does not translate the virtual address.
        VirtualAddressNotTranslated,
        /// The backend is reachable, but unhealthy.
        BackendUnhealthy,
        /// The service has no healthy backend.
        NoHealthyBackend,
        /// No backend has an address of this IP version.
        NoBackendInFamily,
        /// `--from` excludes the client.
        ClientNotAllowed,
    }
    Listener {
        /// Nothing listens on the address and port.
        NoListener,
        /// The process does not accept or read.
        ListenerStalled,
        /// The server replies from another address.
        ListenerWrongSource,
    }
    Checksum {
        /// The kernel discards packets with bad checksums.
        BadChecksums,
    }
    Kernel {
        /// Another error counter of the kernel rose.
        KernelDrops,
    }
    Connection {
        /// The server accepted the connection.
        ConnectionAccepted,
        /// The server replied to a datagram.
        DatagramAnswered,
        /// The server read the datagram, and did not reply.
        DatagramDelivered,
        /// The datagram got no reply, and may be lost.
        DatagramUnanswered,
        /// The connection needed a retransmission.
        AcceptedAfterLoss,
        /// Only some connections to an outside address get a reply.
        SomeConnectionsLost,
        /// An outside address accepts some connections, and refuses others.
        SomeConnectionsRefused,
        /// `docker-proxy` accepted; its container was not tested.
        AcceptedByProxy,
        /// Only the TCP handshake was confirmed.
        AcceptNotConfirmed,
        /// The server reset the connection after the handshake.
        ConnectionReset,
        /// The response's sender was not verified.
        ServerNotVerified,
        /// The server responded, although nothing listens.
        ResponseWithoutListener,
        /// Another machine responded.
        WrongServer,
        /// The client has no free local port.
        NoLocalPort,
        /// Packets are lost in a namespace, for no known cause.
        DroppedInNamespace,
        /// The request is dropped or rejected before the server.
        RequestLost,
        /// The reply is dropped before the client.
        ReplyLost,
        /// Later packets of the connection are lost.
        LostAfterHandshake,
        /// An unobserved server's connection fails with an error.
        ConnectionError,
        /// An unobserved server sends no reply.
        ConnectionTimedOut,
        /// The node does not forward its published port.
        RequestNotForwarded,
        /// The node forwarded the request, which then failed.
        ForwardedRequestFailed,
        /// The path has no fault, but no connection was made.
        ConnectionNotAttempted,
    }
}

impl TraceCode {
    /// Whether a running agent repairs this fault by itself.
    pub const fn is_repaired_by_agent(self) -> bool {
        matches!(
            self,
            Self::PortMissing
                | Self::PortDetached
                | Self::PortDown
                | Self::BridgeDamaged
                | Self::VxlanDamaged
                | Self::TunnelNeighbourMissing
                | Self::TunnelNeighbourStale
                | Self::FdbMissing
                | Self::FdbStale
                | Self::EgressDamaged
        )
    }

    /// Whether the finding says only where packets were last seen. It must not blame anything.
    pub const fn has_unknown_cause(self) -> bool {
        matches!(
            self,
            Self::RequestLost
                | Self::ReplyLost
                | Self::RequestLostBetweenHosts
                | Self::ReplyLostBetweenHosts
                | Self::LostAfterHandshake
                | Self::DroppedInNamespace
                | Self::ConnectionTimedOut
                | Self::PingsUnanswered
        )
    }

    /// Whether this condition can follow from the fault `cause`.
    pub fn is_explained_by(self, cause: Self) -> bool {
        if self == Self::PingsUnanswered {
            // Any fault that stops packets also stops pings.
            let passes_small_packets =
                matches!(cause, Self::TunnelMtuTooSmall | Self::TunnelFragments | Self::Unknown);
            return cause.hop().cause_rank() < HopKind::Agent.cause_rank() && !passes_small_packets;
        }
        CAUSES.iter().any(|(effects, causes)| effects.contains(&self) && causes.contains(&cause))
    }
}

/// Conditions, with the faults that explain them.
const CAUSES: &[(&[TraceCode], &[TraceCode])] = {
    use TraceCode::*;
    &[
        (
            &[TunnelSilent, HostUnreachable, HandshakeFailed, EncryptedTunnelBlocked, PathMissing],
            &[IpsecDrops, UplinkAddressLost, UplinkCongested],
        ),
        (&[TunnelNoRoute, TunnelBlockedLocally], &[IpsecDrops, UplinkAddressLost]),
        (&[TunnelMtuTooSmall, TunnelFlowLoss, UnderlayLoss], &[UplinkCongested]),
        (&[AgentNoResponse], &[HostUnreachable, UplinkAddressLost]),
        (&[LargePingsLost], &[TunnelMtuTooSmall, QdiscDrops, UplinkCongested]),
        (&[SomePingsLost], &[TunnelFlowLoss, QdiscDrops, UplinkCongested]),
    ]
};
