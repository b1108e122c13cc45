//! Selects the name of a container's interface. Weft chooses only the prefix, and the engine
//! appends the lowest free number. Engines before 29.8 ignore a plugin's complete name.

use weft_agent_client::network_options::INTERFACE_PREFIX;
use weft_api::Definition;
use weft_node::endpoints::{Endpoint, Hold};

use super::settings::Settings;

/// The endpoint option that Compose's `interface_name` sets.
pub(crate) const INTERFACE_NAME: &str = "com.docker.network.endpoint.ifname";

/// Returns the prefix that the user has requested. `weft doctor` reports a requested name that the
/// interface did not get.
pub(super) fn prefix(endpoint: &Endpoint, hold: &Hold, network: &Definition) -> Option<String> {
    let of_endpoint = endpoint.options.get(INTERFACE_NAME).and_then(|name| name.strip_suffix('0'));
    let of_engine = serde_json::from_value(hold.options.clone()).ok();
    let of_engine = of_engine.and_then(|options| Settings::of_network(&options).ok());
    let options = of_engine.iter().map(|settings| &settings.others).chain([&network.options]);
    let of_network = options.filter_map(|all| all.get(INTERFACE_PREFIX)).map(String::as_str);
    of_endpoint.into_iter().chain(of_network).find(|prefix| !prefix.is_empty()).map(str::to_owned)
}
