//! What has created a network, and where its name comes from.

use weft_api::Definition;
use weft_networkdb::MADE_BY_OPTION;

use crate::swarm::swarm_network_id;

/// Returns whether a network is deleted when the last standalone engine removes it.
pub(crate) fn belongs_to_engines(network: &Definition) -> bool {
    network.options.get(MADE_BY_OPTION).is_some_and(|by| by == "docker")
        && swarm_network_id(network).is_none()
}

/// Returns whether Weft has named a network after its id in an engine or a Swarm. The next
/// deployment has another id, so no later network will have the name.
///
/// The definition stores who created the network, and a Swarm's id. A name that a user has chosen
/// with `weft network create` therefore never counts, whatever its form.
pub fn has_generated_name(network: &Definition) -> bool {
    let is_short_id = |id: &str| id.len() == 12 && id.bytes().all(|it| it.is_ascii_hexdigit());
    swarm_network_id(network) == Some(&network.name)
        || (belongs_to_engines(network)
            && network.name.strip_prefix("docker-").is_some_and(is_short_id))
}
