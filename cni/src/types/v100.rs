//! Results of versions 1.0.0 and 1.1.0: the current format.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use super::address;
use super::{Dns, Route};

/// The versions that use this format.
pub const VERSIONS: [&str; 2] = ["1.0.0", "1.1.0"];

/// The result of ADD.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Result {
    /// Version of the specification.
    #[serde(rename = "cniVersion", skip_serializing_if = "String::is_empty")]
    pub cni_version: String,
    /// DNS settings.
    #[serde(skip_serializing_if = "Dns::is_empty")]
    pub dns: Dns,
    /// The interfaces that the plugin created, on the host and in the container.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub interfaces: Vec<Interface>,
    /// Addresses.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ips: Vec<IpConfig>,
    /// Routes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<Route>,
}

/// An interface that the plugin created. `mtu`, `socket_path` and `pci_id` were added in 1.1.0.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Interface {
    /// The interface's name.
    #[serde(default)]
    pub name: String,
    /// The interface's MAC address.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub mac: String,
    /// The MTU in bytes; 0 if unset.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub mtu: i64,
    /// The interface's network namespace; empty for the host's.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub sandbox: String,
    /// The socket of a vhost-user interface.
    #[serde(default, rename = "socketPath", skip_serializing_if = "String::is_empty")]
    pub socket_path: String,
    /// The PCI address of a device.
    #[serde(default, rename = "pciID", skip_serializing_if = "String::is_empty")]
    pub pci_id: String,
}

fn is_zero(number: &i64) -> bool {
    *number == 0
}

/// An address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IpConfig {
    /// The zero-based index of the address's interface in `interfaces`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interface: Option<usize>,
    /// The address, in CIDR notation.
    #[serde(deserialize_with = "address::cidr")]
    pub address: IpNetwork,
    /// The default gateway of the address's subnet.
    #[serde(
        default,
        deserialize_with = "address::optional",
        skip_serializing_if = "Option::is_none"
    )]
    pub gateway: Option<IpAddr>,
}
