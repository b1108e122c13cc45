//! The backends that are shutting down. No node reports them as unhealthy.

use weft_api::{EndpointId, NetworkId};

use crate::state::State;

/// Whether an endpoint on any node is marked.
pub fn contains(state: &State, network: NetworkId, endpoint: EndpointId) -> bool {
    state.entries.is_stopping(network, endpoint)
}
