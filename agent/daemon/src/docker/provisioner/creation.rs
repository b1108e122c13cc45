//! Builds the bodies of the engine's `POST /networks/create`.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use weft_agent_client::docker_networks::{DOCKER_OPTION, GATEWAY_OPTION};
use weft_agent_client::network_options::{INTERNAL, MTU};
use weft_api::Definition;
use weft_networkdb::SWARM_NETWORK_OPTION;

use crate::docker::settings::{CLUSTER_NETWORK, NETWORK};

/// Selects the cluster's network by its id. A name would create a just deleted network again.
pub(super) fn local(network: &Definition, driver: &str) -> Value {
    let mut options = network.options.clone();
    options.retain(|key, _| key == DOCKER_OPTION || key == GATEWAY_OPTION);
    options.insert(CLUSTER_NETWORK.to_owned(), network.id.to_string());
    request(network, driver, "local", &options)
}

/// Passes all settings, because the Swarm's leader replaces the cluster's network with one that has
/// the Swarm network's id.
pub(super) fn in_swarm(network: &Definition, driver: &str) -> Value {
    let mut options = network.options.clone();
    options.remove(SWARM_NETWORK_OPTION);
    options.insert("encrypted".to_owned(), network.is_encrypted().to_string());
    options.extend(network.mtu.map(|mtu| (MTU.to_owned(), mtu.to_string())));
    options.extend(network.internal.then(|| (INTERNAL.to_owned(), "true".to_owned())));
    let mut request = request(network, driver, "swarm", &options);
    request["Attachable"] = true.into();
    request["IPAM"]["Options"] = json!({NETWORK: network.name});
    request
}

fn request(
    network: &Definition,
    driver: &str,
    scope: &str,
    options: &BTreeMap<String, String>,
) -> Value {
    let subnets = network.subnets.iter();
    let pools = subnets
        .clone()
        .map(|it| json!({"Subnet": it.pool, "Gateway": it.gateway, "IPRange": it.range}));
    json!({
        "Name": network.name,
        "CheckDuplicate": true,
        "Driver": driver,
        "Scope": scope,
        "Internal": network.internal,
        "EnableIPv4": subnets.clone().any(|it| it.pool.is_ipv4()),
        "EnableIPv6": subnets.clone().any(|it| it.pool.is_ipv6()),
        "IPAM": {"Driver": driver, "Config": pools.collect::<Vec<_>>()},
        "Options": options,
        "Labels": {DOCKER_OPTION: "true"},
    })
}
