//! Passes the networks of this node to doctor's rules about projects.

use weft_agent_client::views::{ExpectedService, Finding};
use weft_agent_diagnostics::doctor::projects::{self, NamedNetwork};
use weft_api::NetworkId;
use weft_collections::SortedMap;
use weft_names::NameKind;
use weft_node::State;

fn in_each_network(
    state: &State,
    check: &dyn Fn(NetworkId, NamedNetwork<'_>) -> Vec<Finding>,
) -> Vec<Finding> {
    let findings = state.catalog().networks().flat_map(|(id, known)| {
        let has_project_names = state.catalog().has_project_names(id);
        check(id, NamedNetwork { name: &state.network_name(id), known, has_project_names })
    });
    findings.collect()
}

/// Reports the names that lead to another project.
pub(super) fn name_checks(state: &State) -> Vec<Finding> {
    in_each_network(state, &|id, network| {
        let mut unique = SortedMap::new();
        for (project, names) in state.catalog().project_names() {
            let all = names.networks.get(&id).into_iter().flatten();
            let of_services = all.filter(|(_, kind)| **kind == NameKind::Service);
            unique.extend(of_services.map(|(name, _)| (name.as_str(), project)));
        }
        let reserving = |name: &str| unique.get(name).copied().cloned();
        [projects::ambiguous_names(network), projects::overridden_names(network, &reserving)]
            .concat()
    })
}

pub(super) fn hidden_names(state: &State, stopped: &[ExpectedService]) -> Vec<Finding> {
    in_each_network(state, &|_, network| {
        let own = stopped.iter().filter(|one| one.network == network.name);
        projects::hidden_names(network, &Vec::from_iter(own.cloned()))
    })
}
