//! A container's record in the catalog, and its state as a backend.

use std::net::IpAddr;
use std::time::Instant;

use serde::{Deserialize, Serialize};
use weft_api::ranking::BackendState;
use weft_api::{EndpointId, Mac, NodeId};
use weft_names::{Membership, Project};
use weft_policy::Labels;

use crate::backend_reports::{Fault, Report};
use crate::peers::HostState;

/// A container in one network. It combines two table entries, which can arrive separately.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Container {
    /// The node that runs the container.
    pub node: NodeId,
    /// `None` in the network of a third-party driver, and until the forwarding entry has arrived.
    pub mac: Option<Mac>,
    /// At most one address of each family.
    pub addresses: Vec<IpAddr>,
    /// The DNS names, which may be none. The first is the display name.
    pub names: Vec<String>,
    /// The virtual IPs for which its agent reports it as a backend. See [`Self::virtual_ips`].
    pub serves: Vec<IpAddr>,
    /// Whether a Swarm task is healthy and not stopping. `None` for other containers.
    pub is_ready: Option<bool>,
    /// When the container was attached, in seconds since 1970.
    pub since_s: Option<u64>,
    /// The id that the container's endpoints in all networks share on their node.
    pub sandbox: Option<String>,
    /// `None` if policies must treat the container as unidentified.
    pub labels: Option<Labels>,
    /// The container's Compose project or stack.
    #[serde(skip_serializing_if = "Membership::is_empty")]
    pub membership: Membership,
    /// The faults that the container's agent reports.
    #[serde(skip_serializing_if = "Report::is_empty")]
    pub report: Report,
    /// The state of the container's node in the table of peers. It is `Offline` if the host has
    /// rebooted since the container started.
    #[serde(flatten, with = "super::storage::host_state")]
    pub host: HostState,
    /// The container is a task, and the table of peers shows its Swarm node as down.
    #[serde(skip)]
    pub(super) is_swarm_node_down: bool,
    /// The container was a service's only task, and the Swarm has replaced it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_replaced: bool,
    /// See [`Self::is_standby`]. The catalog sets this whenever it stores a record.
    #[serde(skip)]
    pub(super) is_standby: bool,
    /// See [`Self::keeps_udp_flows`].
    #[serde(skip)]
    pub(super) udp_flows_until: Option<Instant>,
    /// The hash of the kernel's boot id at the container's start.
    pub(super) host_boot: Option<u16>,
    /// The value of the forwarding entry, for the network driver after a restart.
    pub(super) peer_record: Option<Vec<u8>>,
    /// A copy of the node's log that is complete up to this sequence number is at least as recent
    /// as this record.
    pub(super) seq: u64,
}

impl Container {
    /// Returns the worst fault of the container, its host and its Swarm node. Failed health checks
    /// do not count here, because they remove [`Self::virtual_ips`].
    pub fn state(&self) -> BackendState {
        let of_host = match self.host {
            HostState::Live => BackendState::Healthy,
            HostState::AgentSilent => BackendState::AgentSilent,
            HostState::Unreachable => BackendState::Unreachable,
            HostState::Offline | HostState::Lost => BackendState::Offline,
        };
        let reported = match self.report.fault {
            _ if self.is_standby => BackendState::Standby,
            _ if self.is_replaced => BackendState::Replaced,
            _ if self.is_swarm_node_down => BackendState::SwarmNodeDown,
            None | Some(Fault::DockerUnhealthy) => BackendState::Healthy,
            Some(Fault::EngineUnresponsive) => BackendState::EngineUnresponsive,
            Some(Fault::Stopping | Fault::Unknown) => BackendState::Stopping,
            Some(Fault::Starting) => BackendState::Starting,
            Some(Fault::Restarted) => BackendState::Restarted,
            Some(Fault::Paused) => BackendState::Paused,
        };
        of_host.max(reported)
    }

    /// Whether the container has the name of a single service that another host owns. It then has
    /// no rank as a backend, and no DNS name leads to it.
    pub const fn is_standby(&self) -> bool {
        self.is_standby
    }

    /// Returns the container's Compose project or stack.
    pub const fn project(&self) -> Option<&Project> {
        self.membership.project.as_ref()
    }

    /// Lists the virtual IPs for which the container is a backend of any rank.
    pub fn virtual_ips(&self) -> impl Iterator<Item = IpAddr> {
        let last_resort = self.report.last_resort_for.iter().filter(|ip| !self.serves.contains(ip));
        self.serves.iter().chain(last_resort).copied()
    }

    /// Whether existing UDP flows must stay with the container even if it receives no new ones.
    /// It has just lost its rank, which may be a false alarm.
    pub const fn keeps_udp_flows(&self) -> bool {
        self.udp_flows_until.is_some() && !self.is_replaced && !self.is_standby
    }

    /// Whether the container has a DNS name, ignoring case.
    pub fn has_name(&self, name: &str) -> bool {
        self.names.iter().any(|own| own.eq_ignore_ascii_case(name))
    }

    /// Lists the container's own addresses, and the virtual IPs that it serves.
    pub(super) fn all_ips(&self) -> impl Iterator<Item = IpAddr> {
        self.addresses.iter().copied().chain(self.virtual_ips())
    }

    /// Returns the first DNS name, or else the endpoint's short id.
    pub fn display_name(&self, endpoint: EndpointId) -> String {
        self.names.first().cloned().unwrap_or_else(|| endpoint.short())
    }
}
