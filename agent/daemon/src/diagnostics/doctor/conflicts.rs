//! Describes IP and MAC addresses that are assigned to more than one endpoint.

use std::net::IpAddr;

use weft_api::EndpointId;
use weft_node::{NAMES_TABLE, Node};
use weft_planner::{Claimant, Conflict, Subject};

use super::Doctor;

impl Doctor {
    /// Describes each address conflict, and names the endpoints that have the address.
    pub(super) async fn describe_conflicts(&self, conflicts: Vec<Conflict>) -> Vec<String> {
        if conflicts.is_empty() {
            return Vec::new();
        }
        let describe = self
            .core
            .with_node(move |node, _| conflicts.iter().map(|c| describe(node, c)).collect());
        // A node that has just left its cluster has no conflicts.
        describe.await.unwrap_or_default()
    }
}

fn describe(node: &Node, conflict: &Conflict) -> String {
    let what = match conflict.subject {
        Subject::Address(address) => address.to_string(),
        Subject::Mac(mac) => format!("MAC {mac}"),
    };
    let name = |claimant: &Claimant| {
        let endpoint = endpoint_name(node, conflict, claimant.endpoint);
        format!("`{endpoint}` on `{}`", host_name(node, claimant.vtep))
    };
    let losers: Vec<String> = conflict.losers.iter().map(name).collect();
    format!(
        "{what} in network `{}` is used by both {} and {}; packets go to the first of these \
         endpoints",
        node.network_name(conflict.network),
        name(&conflict.winner),
        losers.join(" and ")
    )
}

/// Returns the name to show for an endpoint in a conflict: its container's name, or else its own
/// name from the network's names table (as for an endpoint without a sandbox), or else its short
/// id.
fn endpoint_name(node: &Node, conflict: &Conflict, endpoint: EndpointId) -> String {
    let id = endpoint.to_string();
    if let Some(container) = node.container_name(conflict.network, &id) {
        return container;
    }
    let names = node.db().walk_counting(conflict.network, NAMES_TABLE);
    let entry = names.into_iter().find(|entry| *entry.value == *id.as_bytes());
    entry.map_or_else(|| endpoint.short(), |entry| entry.key.to_string())
}

fn host_name(node: &Node, address: IpAddr) -> String {
    let members = node.db().members().filter(|member| !member.state.is_gone());
    let mut members = members.filter(|member| member.addr.ip() == address);
    members.next().map_or_else(|| address.to_string(), |member| member.name.clone())
}
