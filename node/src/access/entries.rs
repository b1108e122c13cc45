//! Optional table entries of an endpoint, which are deleted when it leaves its sandbox.

use std::time::Instant;

use weft_api::EndpointId;
use weft_api::driver::TableEntry;
use weft_networkdb::TableError;

use crate::Node;

/// Writes or deletes a local endpoint's entry. Does nothing if the endpoint is in no sandbox.
pub(super) fn set_entry(
    node: &mut Node,
    id: EndpointId,
    table: &str,
    value: Option<Vec<u8>>,
    now: Instant,
) -> Result<(), TableError> {
    let Some(mut endpoint) = node.endpoints().get(id).cloned() else { return Ok(()) };
    let Some(sandbox) = &mut endpoint.sandbox else { return Ok(()) };
    let (network, table, key) = (endpoint.network, table.to_owned(), id.to_string());
    if let Some(value) = value {
        node.publish(network, sandbox, TableEntry { table, key, value }, now)?;
    } else {
        sandbox.entries.retain(|(other, _)| *other != table);
        node.unpublish(network, vec![(table, key)], now);
    }
    node.persist(endpoint.to_write());
    if let Some(life) = node.endpoints.life_mut(id) {
        life.endpoint = endpoint;
    }
    node.settle(now);
    Ok(())
}
