//! Passes the networks of this node to doctor's rules about projects.

use weft_agent_client::views::{ExpectedService, Finding};
use weft_agent_diagnostics::doctor::projects::{self, NamedNetwork};
use weft_api::NetworkId;
use weft_collections::SortedMap;
use weft_names::NameKind;
use weft_node::Node;
use weft_node::capabilities::{Capability, members_lacking};

use crate::policies::enforcer::Networks;

fn in_each_network(
    node: &Node,
    check: &dyn Fn(NetworkId, NamedNetwork<'_>) -> Vec<Finding>,
) -> Vec<Finding> {
    let findings = node.catalog().networks().flat_map(|(id, known)| {
        let has_project_names = node.catalog().has_project_names(id);
        check(id, NamedNetwork { name: &node.network_name(id), known, has_project_names })
    });
    findings.collect()
}

/// Reports the names that lead to another project, or that a node's release does not know.
pub(super) fn name_checks(node: &Node, enforced: &Networks) -> Vec<Finding> {
    in_each_network(node, &|id, network| {
        let (attached, older) =
            (node.db().attached(id), members_lacking(node, Capability::ProjectNames));
        let older = older.filter(|member| attached.contains(&member.id));
        let older = Vec::from_iter(older.map(|it| it.name.clone()));
        let mut unique = SortedMap::new();
        for (project, names) in node.catalog().project_names() {
            let all = names.networks.get(&id).into_iter().flatten();
            let of_services = all.filter(|(_, kind)| **kind == NameKind::Service);
            unique.extend(of_services.map(|(name, _)| (name.as_str(), project)));
        }
        let policies =
            enforced.get(&id).map(|it| Vec::from_iter(it.policies())).unwrap_or_default();
        let reserving = |name: &str| unique.get(name).copied().cloned();
        [
            projects::ambiguous_names(network, &older),
            Vec::from_iter(projects::misassigned_backends(network, &older)),
            projects::overridden_names(network, &reserving),
            Vec::from_iter(projects::unsupported_selector(network, &policies, &older)),
        ]
        .concat()
    })
}

pub(super) fn hidden_names(node: &Node, stopped: &[ExpectedService]) -> Vec<Finding> {
    in_each_network(node, &|_, network| {
        let own = stopped.iter().filter(|one| one.network == network.name);
        projects::hidden_names(network, &Vec::from_iter(own.cloned()))
    })
}
