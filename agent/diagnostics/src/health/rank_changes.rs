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
        let change = match self.state {
            BackendState::Healthy => "healthy again".to_owned(),
            state if state.probably_works() => format!("{state}, so their clients may move"),
            state => format!("only the last resort ({state})"),
        };
        format!("are {change}: {}", abridged(&self.backends))
    }
}

/// Lists the changes between two snapshots that the node `own` must record.
///
/// Each node records the results of its own probes. Other changes are the same everywhere, so only
/// one node of the network records them. A container's stop is intended, and is not recorded.
pub fn between(earlier: &Catalog, current: &Catalog, own: NodeId) -> Vec<RankChange> {
    let (mut changes, mut reporters) = (SortedMap::<_, Vec<_>>::new(), SortedMap::new());
    for (network, id, new) in current.changes_since(earlier) {
        let Some((old, new)) = earlier.container(network, id).zip(new) else { continue };
        let states = [old.state(), new.state()];
        if states[0].rank() == states[1].rank()
            || states.contains(&BackendState::Stopping)
            || [old, new].iter().any(|one| one.virtual_ips().next().is_none())
        {
            continue;
        }
        let reporter = *reporters.entry(network).or_insert_with(|| {
            let known = current.network(network);
            let live = known.containers().filter(|(_, one)| one.host.has_live_agent());
            live.map(|(_, one)| one.node).min()
        });
        let is_own_verdict =
            states.iter().any(|it| matches!(it, BackendState::Unreachable | BackendState::Offline));
        if is_own_verdict || reporter.is_none_or(|reporter| reporter == own) {
            changes.entry((network, new.node, states[1])).or_default().push(new.display_name(id));
        }
    }
    let change = |((network, node, state), backends)| RankChange { network, node, state, backends };
    changes.into_iter().map(change).collect()
}
