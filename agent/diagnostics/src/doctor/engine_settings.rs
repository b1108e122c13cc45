//! Checks that the Docker Engine's defaults for bridge networks also hold in Weft networks.
//!
//! The engine applies `default-network-opts` to networks that users create, but not to the
//! `docker_gwbridge` that it creates itself.

use std::collections::BTreeMap;

use weft_agent_client::engine::settings::HOST_BINDING;
use weft_agent_client::network_options::{MTU, bridge};
use weft_agent_client::text::listed;
use weft_agent_client::views::{Condition, Finding};
use weft_api::control::AgentError;

/// The MTU of a bridge without the option.
const BRIDGE_MTU: u32 = 1500;
const CREATE_BRIDGE: &str = "docker network create \
                             -o com.docker.network.bridge.name=docker_gwbridge \
                             -o com.docker.network.bridge.enable_icc=false";

/// What provides egress and published ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Gateway {
    /// `docker_gwbridge`.
    Bridge,
    /// Weft, with `-o gateway=weft`.
    Weft,
    /// Another driver's network, or nothing.
    Other,
}

/// A Weft network in which this host's engine runs containers.
#[derive(Debug, Clone)]
pub struct UsedNetwork {
    /// The cluster's name of the network.
    pub name: String,
    /// The gateway that the network gives its containers.
    pub gateway: Gateway,
    /// Whether the network has an IPv6 subnet.
    pub has_ipv6: bool,
    /// Whether a policy, such as that of `enable_icc=false`, filters the network.
    pub has_policy: bool,
}

/// Where an option of the bridge driver has its effect.
enum Effect {
    /// Between the containers of a network.
    Containers,
    /// At the gateway, where `gateway=weft` lacks it.
    Gateway,
    /// At `docker_gwbridge`. With `gateway=weft`, Weft needs no such option.
    BridgeOnly,
}

/// Returns `None` for an option that changes nothing, or that another check covers.
fn effect(key: &str, value: &str) -> Option<Effect> {
    let option = BTreeMap::from([(key.to_owned(), value.to_owned())]);
    match key {
        HOST_BINDING => None,
        MTU => value
            .parse()
            .is_ok_and(|mtu| (1..BRIDGE_MTU).contains(&mtu))
            .then_some(Effect::BridgeOnly),
        _ if bridge::is_icc(key) => bridge::disables_icc(&option).then_some(Effect::Containers),
        _ => bridge::check(key, value).is_err().then_some(Effect::Gateway),
    }
}

/// Returns the steps that replace `docker_gwbridge` with one that has the engine's defaults.
pub(super) fn recreate_bridge(flags: &str) -> String {
    format!(
        "stop the containers on `docker_gwbridge`, and run `docker network rm docker_gwbridge && \
         {CREATE_BRIDGE} {flags}docker_gwbridge`"
    )
}

/// Reports that the settings are unknown.
pub fn unreadable(error: &AgentError) -> Finding {
    let hint = error.hint.clone().unwrap_or_default();
    let detail = "Docker's settings are unknown, so `-p` needs an address with `-o gateway=weft`";
    Finding::warn(Condition::DockerSettingsUnreadable, detail, hint).because(&error.message)
}

/// Reports the `defaults` for bridges that the networks lack. `bridge_lacks` returns whether
/// `docker_gwbridge` was created without an option.
pub fn bridge_defaults(
    defaults: &BTreeMap<String, String>,
    networks: &[UsedNetwork],
    bridge_lacks: &dyn Fn(&str) -> bool,
) -> Vec<Finding> {
    let check = |(key, value): (&String, &String)| {
        let effect = effect(key, value)?;
        let lacks = |network: &&UsedNetwork| match (&effect, network.gateway) {
            (Effect::Containers, _) => !network.has_policy,
            (Effect::Gateway | Effect::BridgeOnly, Gateway::Bridge) => bridge_lacks(key),
            (Effect::Gateway, Gateway::Weft) => true,
            (Effect::BridgeOnly, Gateway::Weft) | (_, Gateway::Other) => false,
        };
        let lacking: Vec<_> = networks.iter().filter(lacks).collect();
        let hint = match (&effect, lacking.first()?.gateway) {
            (Effect::Containers, _) => {
                format!("apply a policy, or create the network again with `-o {key}={value}`")
            }
            (_, Gateway::Bridge) => recreate_bridge(""),
            (_, Gateway::Weft | Gateway::Other) => {
                "create the network again without `-o gateway=weft`".to_owned()
            }
        };
        let detail = format!(
            "Docker's `default-network-opts` set `{key}={value}` for bridges, which has no effect in {}",
            listed(lacking.iter().map(|network| format!("`{}`", network.name)))
        );
        let name = key.rsplit('.').next().unwrap_or(key);
        Some(Finding::warn(Condition::DockerSettingIgnored(name), detail, hint))
    };
    defaults.iter().filter_map(check).collect()
}

/// Reports the networks without IPv6 egress. Call it if the host has IPv6 egress, and
/// `docker_gwbridge` has no IPv6.
pub fn ipv6_egress(networks: &[UsedNetwork]) -> Vec<Finding> {
    let affected = networks.iter().filter(|it| it.has_ipv6 && it.gateway == Gateway::Bridge);
    let report = |UsedNetwork { name, .. }: &UsedNetwork| {
        Finding::warn(
            Condition::DockerNetworkWithoutIpv6Egress(name),
            format!(
                "the containers in `{name}` have no IPv6 egress, because `docker_gwbridge` lacks IPv6"
            ),
            format!("create the network with `-o gateway=weft`; or {}", recreate_bridge("--ipv6 ")),
        )
    };
    affected.map(report).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether doctor warns with `docker_gwbridge` and with Weft as the gateway.
    fn warns(key: &str, value: &str, is_fixed: bool) -> [bool; 2] {
        let defaults = BTreeMap::from([(format!("com.docker.network.{key}"), value.to_owned())]);
        [Gateway::Bridge, Gateway::Weft].map(|gateway| {
            let name = "blue".to_owned();
            let network = UsedNetwork { name, gateway, has_ipv6: false, has_policy: is_fixed };
            !bridge_defaults(&defaults, &[network], &|_| !is_fixed).is_empty()
        })
    }

    #[test]
    fn a_default_for_bridges_causes_a_warning_until_the_network_has_it() {
        for (key, value, before, after) in [
            ("bridge.enable_icc", "false", [true, true], [false, false]),
            ("bridge.enable_ip_masquerade", "false", [true, true], [false, true]),
            ("bridge.gateway_mode_ipv4", "routed", [true, true], [false, true]),
            ("host_ipv4", "192.0.2.7", [true, true], [false, true]),
            ("driver.mtu", "1400", [true, false], [false, false]),
        ] {
            assert_eq!(
                [warns(key, value, false), warns(key, value, true)],
                [before, after],
                "{key}"
            );
        }
        for (key, value) in [("bridge.enable_icc", "true"), ("driver.mtu", "9000"), ("x", "y")] {
            assert_eq!(warns(key, value, false), [false, false], "{key}");
        }
    }
}
