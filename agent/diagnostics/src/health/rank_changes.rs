//! Describes the changes of rank that move clients between backends. Unlike the problems in
//! [`tracker`](super::tracker), a change counts however short it is.

use weft_agent_client::failed_nodes::abridged;
use weft_api::ranking::BackendState;
use weft_api::{NetworkId, NodeId};
use weft_collections::SortedMap;
use weft_node::catalog::Catalog;

/// Some backends on one node have entered a state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RankChange {
    /// The backends' network.
    pub network: NetworkId,
    /// The backends' node.
    pub node: NodeId,
    /// The new state.
    pub state: BackendState,
    /// The backends' names.
    pub backends: Vec<String>,
}

impl RankChange {
    /// Returns the event's text.
    pub fn text(&self) -> String {
        let (state, backends) = (self.state, abridged(&self.backends));
        if state == BackendState::Healthy {
            format!("are healthy again: {backends}")
        } else if state.probably_works() {
            format!("may lose their clients ({state}): {backends}")
        } else {
            format!("are only the last resort ({state}): {backends}")
        }
    }
}

/// Lists the changes between two snapshots that the node `own` must record.
///
/// A container's own node records the faults that it reports, and each node its view of the other
/// hosts. A container's start and stop are intended, and are not recorded.
pub fn between(earlier: &Catalog, current: &Catalog, own: NodeId) -> Vec<RankChange> {
    let mut changes = SortedMap::<_, Vec<_>>::new();
    for (network, id, new) in current.changes_since(earlier) {
        let Some((old, new)) = earlier.container(network, id).zip(new) else { continue };
        let states = [old.state(), new.state()];
        let is_outranked = new.keeps_udp_flows() && !old.keeps_udp_flows();
        if (states[0].rank() == states[1].rank() && !is_outranked)
            || states.contains(&BackendState::Stopping)
            || states.iter().all(|it| matches!(it, BackendState::Starting | BackendState::Healthy))
            || [old, new].iter().any(|one| one.virtual_ips().next().is_none())
        {
            continue;
        }
        if old.report == new.report || new.node == own {
            changes.entry((network, new.node, states[1])).or_default().push(new.display_name(id));
        }
    }
    let change = |((network, node, state), backends)| RankChange { network, node, state, backends };
    changes.into_iter().map(change).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use weft_api::EndpointId;

    use super::*;

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 16])
    }

    /// Returns a catalog with one backend on each of three nodes. The third has these fields.
    fn catalog(third: Value) -> Catalog {
        let mut log = String::new();
        for (number, mut one) in (1..).zip([json!({}), json!({}), third]) {
            one["node"] = json!(node(number));
            one["names"] = json!([format!("web{number}")]);
            one["serves"] = json!(["10.1.0.9"]);
            one["is_reachable"] = json!(true);
            let key = (NetworkId::default(), EndpointId::from_bytes([number; 16]));
            log += &format!("{}\n", json!({"container": [key.0, key.1, one]}));
        }
        Catalog::decode(log.as_bytes())
    }

    /// Returns the number of events that the third and the second node record for a fault.
    fn recorded(fault: Value) -> [usize; 2] {
        let (healthy, faulty) = (catalog(json!({})), catalog(fault));
        [3, 2].map(|own| {
            between(&healthy, &faulty, node(own)).len()
                + between(&faulty, &healthy, node(own)).len()
        })
    }

    #[test]
    fn each_node_records_its_own_verdicts_and_its_own_containers_faults() {
        assert_eq!(recorded(json!({"host_answers": false})), [2, 2]);
        assert_eq!(recorded(json!({"report": {"fault": "paused"}})), [2, 0]);
        assert_eq!(recorded(json!({"report": {"fault": "stopping"}})), [0, 0]);
    }
}
