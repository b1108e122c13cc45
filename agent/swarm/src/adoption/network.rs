//! Translates between Docker's overlay and a Weft network, and replaces one with the other.

use serde_json::Value;
use weft_agent_client::docker_names::SWARM_PLUGIN;
use weft_agent_client::encryption::Encryption;
use weft_agent_client::engine::{EngineError, swarm::items, swarm::text};
use weft_agent_client::failure::Failure;
use weft_agent_client::network_options::{INTERNAL, MTU, VXLAN_IDS};

use super::{Outcome, list, saved, wait};
use crate::node::LocalNode;

/// The label of an adopted network. It has the request that creates the original overlay.
const ADOPTED: &str = "weft-adopted";

/// The driver to which a network moves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Driver {
    /// Weft's managed plugin.
    Weft,
    /// Docker's built-in overlay.
    Overlay,
}

impl Driver {
    /// Uses the label, because a network has no driver until the leader has allocated it.
    pub(super) fn of(network: &Value) -> Self {
        if saved(network, ADOPTED).is_some() { Self::Weft } else { Self::Overlay }
    }
}

/// Returns the Swarm network with this name, or `null`.
pub(super) async fn find(node: &LocalNode, name: &str) -> Outcome<Value> {
    let all: Vec<Value> = node.engine.read("/networks").await?;
    Ok(all.into_iter().find(|one| one["Name"] == name && one["Scope"] == "swarm").into())
}

/// Builds the request that creates an overlay like `network`, or like the one that it replaced.
pub(super) fn overlay_of(name: &str, network: &Value) -> Outcome<Value> {
    if let Some(original) = saved(network, ADOPTED) {
        return Ok(original);
    }
    let has_node_settings = !text(&network["ConfigFrom"]["Network"]).is_empty();
    if network["Driver"] != "overlay" || network["Ingress"] == true || has_node_settings {
        return Err(Failure::failed(format!("`{name}` is not an overlay that Weft can replace"))
            .with_hint("use a name from `docker network ls`, without --ingress or --config-from"));
    }
    let keys = "Name Driver Attachable Internal EnableIPv6 IPAM Options Labels".split(' ');
    let mut overlay = Value::from_iter(keys.map(|key| (key, network[key].clone())));
    overlay["Options"].as_object_mut().and_then(|options| options.remove(VXLAN_IDS));
    Ok(overlay)
}

/// Docker's overlay encrypts whenever it has the option, even with the value `false`.
pub(super) fn is_encrypted(request: &Value) -> bool {
    !request["Options"]["encrypted"].is_null()
}

/// Whether two overlays have the same subnets and protection.
pub(super) fn is_same(one: &Value, other: &Value) -> bool {
    let settings = |network: &Value| {
        let subnets = list(items(&network["IPAM"]["Config"]).map(|config| &config["Subnet"]));
        (is_encrypted(network), network["Internal"] == true, subnets)
    };
    settings(one) == settings(other)
}

/// Builds the request that creates the new network. The IPAM driver stays, because the Swarm would
/// otherwise give the subnet to its next overlay.
pub(super) async fn request(node: &LocalNode, overlay: &Value, target: Driver) -> Outcome<Value> {
    let mut request = overlay.clone();
    if target == Driver::Overlay {
        return Ok(request);
    }
    let encrypts = is_encrypted(overlay) || Encryption(&node.agent).status().await?.by_default;
    // The overlay's MTU applies between hosts. Weft's applies in containers, without encapsulation.
    let mtu = text(&overlay["Options"][MTU]).parse::<u32>().ok();
    let mtu = mtu.and_then(|it| Some(it.checked_sub(if encrypts { 110 } else { 50 })?.to_string()));
    // Omit the options that the overlay ignored, because Weft might act on them.
    let switches = [("encrypted", encrypts), (INTERNAL, overlay["Internal"] == true)];
    let options = switches.into_iter().filter(|(_, is_on)| *is_on).map(|(key, _)| (key, "true"));
    request["Options"] = options.chain(mtu.as_deref().map(|mtu| (MTU, mtu))).collect();
    request["Options"]["network"] = overlay["Name"].clone();
    request["Labels"][ADOPTED] = overlay.to_string().into();
    request["Driver"] = SWARM_PLUGIN.into();
    Ok(request)
}

/// Removes the network with the id `old`, unless that is `null`, and creates the new network.
pub(super) async fn replace(node: &mut LocalNode, old: &Value, new: &Value) -> Outcome {
    let name = text(&new["Name"]);
    let only_if = |is_pending: bool| Vec::from_iter(is_pending.then(|| new["Name"].clone()));
    if let Some(id) = old.as_str() {
        node.step(format!("removing the old network `{name}`"));
        // This host's engine lists a removed network until it has deleted its own copy.
        match node.engine.delete(&format!("/networks/{id}")).await {
            Ok(()) | Err(EngineError::Absent { .. }) => {}
            Err(error) => return Err(error.into()),
        }
        let exists = async || Ok(only_if(find(node, &name).await?["Id"] == id));
        wait(node, "be removed", exists).await?;
    }
    if find(node, &name).await?.is_null() {
        node.step(format!("creating the new network `{name}`"));
        node.engine.send("/networks/create", new).await?;
    }
    let is_missing = async || Ok(only_if(find(node, &name).await?["Driver"] != new["Driver"]));
    wait(node, "get its new driver", is_missing).await
}
