//! The runtime's description of a pod.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use ipnetwork::IpNetwork;
use serde::Serialize;

use crate::types::CniResult;

/// A pod and its requested network settings.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PodNetwork {
    /// The pod's name.
    pub name: String,
    /// The pod's Kubernetes namespace.
    pub namespace: String,
    /// The id of the container that owns the pod's network namespace. Plugins receive it as the
    /// container id.
    pub id: String,
    /// The pod's unique id; may be empty.
    pub uid: String,
    /// The path of the pod's network namespace. For teardown, it may be empty or no longer exist.
    pub netns: PathBuf,
    /// The networks to attach the pod to, in order; the default network if empty.
    pub networks: Vec<NetAttachment>,
    /// Requested settings, by network name.
    pub runtime_config: BTreeMap<String, RuntimeConfig>,
    /// The pod's aliases, by network name.
    pub aliases: BTreeMap<String, Vec<String>>,
}

impl PodNetwork {
    /// Creates a pod on the default network.
    pub fn new(
        netns: impl Into<PathBuf>,
        namespace: impl Into<String>,
        name: impl Into<String>,
        id: impl Into<String>,
    ) -> Self {
        Self {
            netns: netns.into(),
            namespace: namespace.into(),
            name: name.into(),
            id: id.into(),
            ..Self::default()
        }
    }
}

/// One of a pod's networks, and the pod's interface on it.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct NetAttachment {
    /// The network's name.
    pub name: String,
    /// The interface's name. If empty, the first free one of `eth0`, `eth1`, ... is used.
    pub if_name: String,
}

impl NetAttachment {
    /// Creates an attachment to the network `name` that uses the next free interface name.
    pub fn to(name: impl Into<String>) -> Self {
        Self { name: name.into(), if_name: String::new() }
    }
}

/// The requested settings for one of a pod's networks. Except for `ip` and `mac`, each is passed
/// only to plugins that declare the corresponding capability.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RuntimeConfig {
    /// The IP address, passed as `IP` in CNI_ARGS.
    pub ip: Option<IpAddr>,
    /// The MAC address as six colon-separated octets, passed as `MAC` in CNI_ARGS.
    pub mac: Option<String>,
    /// Host ports that are forwarded to the pod (`portMappings`).
    pub port_mappings: Vec<PortMapping>,
    /// Bandwidth limits (`bandwidth`).
    pub bandwidth: Option<Bandwidth>,
    /// Ranges to allocate addresses from (`ipRanges`). The pod gets one address for each inner
    /// list, from any range in that list.
    pub ip_ranges: Vec<Vec<IpRange>>,
    /// The pod's cgroup (`cgroupPath`).
    pub cgroup_path: Option<String>,
    /// The pod's annotations (`io.kubernetes.cri.pod-annotations`).
    pub pod_annotations: BTreeMap<String, String>,
}

/// A host port that is forwarded to a port of the pod.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct PortMapping {
    /// The host's port, 1 or higher.
    pub host_port: u16,
    /// The pod's port, 1 or higher.
    pub container_port: u16,
    /// `tcp`, `udp` or `sctp`.
    pub protocol: String,
    /// The host address to forward from; all addresses if empty.
    #[serde(rename = "hostIP")]
    pub host_ip: String,
}

/// A pod's bandwidth limits: rates in bits per second, bursts in bits. 0 is unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Bandwidth {
    /// Rate limit for traffic to the pod.
    pub ingress_rate: u64,
    /// Burst size for traffic to the pod.
    pub ingress_burst: u64,
    /// Rate limit for traffic from the pod.
    pub egress_rate: u64,
    /// Burst size for traffic from the pod.
    pub egress_burst: u64,
}

/// A range that an IPAM plugin may allocate from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct IpRange {
    /// The subnet.
    pub subnet: IpNetwork,
    /// The first address; defaults to the start of the subnet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub range_start: Option<IpAddr>,
    /// The last address; defaults to the end of the subnet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub range_end: Option<IpAddr>,
    /// The gateway; chosen by the plugin if unset.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gateway: Option<IpAddr>,
}

/// The result for one of a pod's networks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetResult {
    /// The network and the interface.
    pub attachment: NetAttachment,
    /// The plugins' result, in the version of their configuration.
    pub result: CniResult,
}

/// The addresses of a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerNetworkStatus {
    /// The primary address, which is IPv4 if the pod has one.
    pub ip: IpAddr,
    /// The other addresses.
    pub additional_ips: Vec<IpAddr>,
}
