//! Checks for Nomad's allocations.

use weft_agent_client::failed_nodes::abridged;
use weft_agent_client::runtimes::{DEFAULT_NAMESPACE, NOMAD_DOMAIN};
use weft_agent_client::views::{Condition, ContainerView, Finding};
use weft_collections::SortedSet;

/// Reports the allocations whose pause container the agent cannot find.
pub fn engine_unknown(allocations: &[String]) -> Option<Finding> {
    allocations.first()?;
    let summary = "the agent does not use Nomad's Docker Engine, so these allocations lose their \
                   network at a reboot or an engine restart";
    let hint = "set `docker_socket` in the agent's configuration, and `docker_engine` to the \
                socket that Nomad uses";
    let finding = Finding::warn(Condition::NomadEngineUnknown, summary, hint);
    Some(finding.with_specifics(&abridged(allocations)))
}

/// Reports each name `A.B` of both job `A` in namespace `B` and group `A` of job `B`.
pub fn ambiguous_names(containers: &[ContainerView]) -> Vec<Finding> {
    let suffix = format!(".{NOMAD_DOMAIN}");
    let mut full = SortedSet::new();
    for one in containers {
        let names = one.names.iter().filter_map(|name| name.strip_suffix(&suffix));
        full.extend(names.map(|name| (one.network.as_str(), name)));
    }
    let check = |&(network, name): &(&str, &str)| {
        let group = format!("{name}.{DEFAULT_NAMESPACE}");
        // The short names of the default namespace do not end in its name.
        let is_short = !name.ends_with(&format!(".{DEFAULT_NAMESPACE}"));
        (is_short && full.iter().any(|other| *other == (network, &group))).then(|| {
            Finding::warn(
                Condition::NomadNameAmbiguous(name, network),
                format!("`{name}` in `{network}` resolves to the allocations of two jobs"),
                format!("connect to `{name}{suffix}` or `{group}{suffix}`, or rename one of them"),
            )
        })
    };
    full.iter().filter_map(check).collect()
}
