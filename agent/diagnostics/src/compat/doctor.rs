//! The released checks of `weft doctor`, which return a [`Check`] instead of a [`Finding`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use ipnetwork::IpNetwork;
use weft_agent_client::exit_reason::ExitReason;
use weft_agent_client::views::{Condition, Finding};
use weft_api::control::{
    AddedAddress, Check, EndpointResource, MemberResource, NetworkResource, ServiceResource,
};
use weft_api::driver::Scope;
use weft_datapath::executor::BalancerStatus;
use weft_datapath::kernel::error::NetlinkError;
use weft_datapath::kernel::neighbour_tables::LowThreshold;
use weft_datapath::programs::fast_path::Status;
use weft_datapath::routing::uplink::FeatureKind;

use super::views::ServiceView;
use crate::doctor::encryption::{self, Obstacle, Unsupported};
use crate::doctor::engine::{self, EngineNetworks, SocketListener};
use crate::doctor::tunnels::{self, PeerProbe, ProbeSettings};
use crate::doctor::{self, PortHolder, programs};
use crate::health::pools::PoolUsage;
use crate::stall::Stall;

/// Converts findings to their released form.
trait IntoReleased<T> {
    fn into_released(self) -> T;
}

impl IntoReleased<Check> for Finding {
    fn into_released(self) -> Check {
        self.into()
    }
}

impl IntoReleased<Option<Check>> for Option<Finding> {
    fn into_released(self) -> Option<Check> {
        self.map(Check::from)
    }
}

impl IntoReleased<Vec<Check>> for Vec<Finding> {
    fn into_released(self) -> Vec<Check> {
        self.into_iter().map(Check::from).collect()
    }
}

/// Defines, for each row, a function that calls its namesake in the module and converts the result.
macro_rules! released {
    ($($module:ident::$name:ident($($argument:ident: $type:ty),*) -> $result:ty;)+) => {$(
        /// Evaluates observations for `weft doctor`, and returns the result in its released form.
        pub fn $name($($argument: $type),*) -> $result {
            $module::$name($($argument),*).into_released()
        }
    )+};
}

released! {
    doctor::absent(error: &str, hint: &str, last: Option<&ExitReason>) -> Check;
    doctor::added_addresses(endpoint: &str, added: &[AddedAddress]) -> Vec<Check>;
    doctor::alarms(alarms: impl IntoIterator<Item = (String, u64)>) -> Vec<Check>;
    doctor::announcements(failed: u64, last: Option<&str>, dropped: u64) -> Check;
    doctor::clock(lateness: Duration, last: Option<Stall>, now: Instant) -> Check;
    doctor::data_path(failed: u64, last: Option<&str>, conflicts: &[String]) -> Vec<Check>;
    doctor::disk(directory: &Path, free: Result<u64, String>) -> Check;
    doctor::endpoints(endpoints: &[EndpointResource]) -> Vec<Check>;
    doctor::load_balancer(status: &BalancerStatus) -> Option<Check>;
    doctor::lookups(sandboxes: &BTreeMap<String, Option<String>>, ended: Option<&str>) -> Check;
    doctor::mtu(uplink: u32, own: IpAddr, networks: &[NetworkResource]) -> Check;
    doctor::neighbour_tables(low: &[LowThreshold]) -> Option<Check>;
    doctor::open_forwarding() -> Check;
    doctor::overlaps(networks: &[NetworkResource], routes: &[(String, IpNetwork)]) -> Vec<Check>;
    doctor::peers(members: &[MemberResource]) -> Vec<Check>;
    doctor::pins(own: Option<u64>, first: Option<u64>, shared: bool) -> Check;
    doctor::pools(all: &[PoolUsage]) -> Vec<Check>;
    doctor::port(name: &str, number: u16, holder: &PortHolder) -> Check;
    doctor::privileges(status: &str) -> Check;
    doctor::probes(sent: u32, missed: u32) -> Check;
    doctor::repairs(repairs: &BTreeMap<String, u64>, last: Option<Duration>) -> Check;
    doctor::services(faults: &BTreeMap<String, String>) -> Option<Check>;
    doctor::unserved(all: &[ServiceResource]) -> Option<Check>;
    encryption::ignored_encryption(networks: &[NetworkResource]) -> Vec<Check>;
    encryption::no_keys(member: &str, port: u16) -> Check;
    engine::names(engine: &Path, result: Result<(), String>) -> Check;
    engine::networks(networks: &EngineNetworks) -> Vec<Check>;
    engine::plugin(
        served: Option<(&Path, Scope, &SocketListener)>, networks: &EngineNetworks
    ) -> Check;
    programs::shortcut(status: Option<&Status>, failure: Option<&str>) -> Check;
    tunnels::broken(why: &str) -> Check;
    tunnels::judge(settings: &ProbeSettings, tried: &[PeerProbe]) -> Vec<Check>;
    tunnels::unneeded(port: u16) -> Check;
}

/// Reports each service that has an unhealthy backend, or no backend.
pub fn service_health(all: &[ServiceView]) -> Vec<Check> {
    doctor::service_health(&Vec::from_iter(all.iter().map(ServiceView::current))).into_released()
}

/// Builds the check for a kernel feature from the result of trying the feature. A feature whose
/// name contains `nftables` or `IPv6` only causes a warning.
pub fn kernel(feature: &str, tried: Result<(), String>) -> Check {
    let kind = if feature.contains("nftables") {
        FeatureKind::Egress
    } else if feature.contains("IPv6") {
        FeatureKind::VxlanIpv6
    } else {
        FeatureKind::Bridge
    };
    Check { check: format!("kernel {feature}"), ..doctor::kernel(kind, tried).into() }
}

/// Reports a third-party firewall chain that drops forwarded packets. `open` is whether the chain
/// has Weft's accept rules.
pub fn obstacle(chain: &str, open: bool) -> Check {
    if open {
        return doctor::open_chain(chain).into();
    }
    let finding = Finding::warn(
        Condition::FirewallBlocks(chain),
        "this chain drops forwarded packets, and Weft does not add accept rules to its table",
        "add rules that accept packets from and to the interfaces `weft-*`; without them, \
         containers have no egress",
    );
    finding.into()
}

/// Reports whether this host can join encrypted networks, given the test result `tried`.
pub fn host_support(
    tried: Result<(), String>,
    release: &str,
    networks: &[NetworkResource],
) -> Check {
    let tried = tried.map_err(|text| Unsupported { obstacle: obstacle_of(&text), text });
    encryption::host_support(tried, release, networks).into()
}

/// Returns the hint for an encryption error: the port is in use, or the kernel `release` lacks
/// WireGuard.
pub fn remedy(error: &str, release: &str) -> String {
    encryption::remedy(obstacle_of(error), release)
}

/// The released signatures pass only the error's text.
fn obstacle_of(error: &str) -> Obstacle {
    if error == NetlinkError::NoWireguard.to_string() { Obstacle::Kernel } else { Obstacle::Port }
}

/// Reports frozen networks, which accept no new endpoints. If the two sides of a network partition
/// create networks with the same name or subnet, one of the networks is frozen when the sides
/// reconnect.
pub fn frozen(networks: &[NetworkResource]) -> Vec<Check> {
    networks
        .iter()
        .filter(|network| network.frozen)
        .map(|network| {
            Check::warn(
                format!("network {}", network.name),
                format!("{} is frozen: another network has its name or subnet", network.id),
                "move the network's endpoints to a new network, then run `weft network rm` with \
                 its id",
            )
        })
        .collect()
}

/// Reports that firewalld rejects egress traffic, with the command that allows it.
pub fn firewalld(networks: &[NetworkResource]) -> Check {
    let pools = networks.iter().filter(|n| !n.internal).flat_map(|n| &n.subnets);
    let pools: BTreeSet<String> = pools.map(|subnet| subnet.pool.to_string()).collect();
    let sources: String = if pools.is_empty() {
        " --add-source=SUBNET".to_owned()
    } else {
        pools.iter().map(|pool| format!(" --add-source={pool}")).collect()
    };
    Check::warn(
        "firewall firewalld",
        "it rejects forwarded packets, so containers have no egress",
        format!(
            "trust the networks' subnets: `firewall-cmd --permanent --zone=trusted{sources} && \
             firewall-cmd --reload`"
        ),
    )
}

#[cfg(test)]
mod tests {
    use weft_api::control::CheckStatus;

    use super::*;
    use crate::doctor::tests::network;

    #[test]
    fn a_kernel_feature_keeps_its_name_and_status() {
        for (feature, status) in [
            ("vxlan", CheckStatus::Fail),
            ("VXLAN over IPv6", CheckStatus::Warn),
            ("nftables", CheckStatus::Warn),
        ] {
            let check = kernel(feature, Err("missing".to_owned()));
            assert_eq!((check.check, check.status), (format!("kernel {feature}"), status));
        }
    }

    #[test]
    fn the_remedy_follows_the_errors_text() {
        assert!(remedy(&NetlinkError::NoWireguard.to_string(), "6.1.0").contains("modprobe"));
        assert!(remedy("UDP port 51820 is in use", "6.1.0").contains("`wireguard_port`"));
    }

    #[test]
    fn dropping_firewall_chain_is_named() {
        assert_eq!(obstacle("ip filter FORWARD", true).status, CheckStatus::Ok);
        let check = obstacle("inet mine forward", false);
        assert_eq!(check.status, CheckStatus::Warn);
        assert_eq!(check.check, "firewall inet mine forward");
    }

    #[test]
    fn firewalld_is_opened_by_one_command() {
        let check = firewalld(&[]);
        assert!(check.hint.unwrap().contains("--zone=trusted --add-source=SUBNET"));
    }

    #[test]
    fn a_frozen_network_is_reported() {
        let mut lost = network("blue", "10.1.0.0/24", None);
        assert!(frozen(std::slice::from_ref(&lost)).is_empty());
        lost.frozen = true;
        assert_eq!(frozen(&[lost]).len(), 1);
    }
}
