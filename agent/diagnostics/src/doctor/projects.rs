//! Checks the names that several projects have in one network (ADR 93).

use weft_agent_client::failed_nodes::abridged;
use weft_agent_client::views::{Condition, Exit, ExpectedService, Finding};
use weft_collections::{SortedMap, SortedSet};
use weft_names::{NameKind, Project, TASKS};
use weft_node::catalog::{Container, Network};
use weft_node::services::scoped::Scope;

/// A network and its mode.
#[derive(Debug, Clone, Copy)]
pub struct NamedNetwork<'a> {
    /// The network's name.
    pub name: &'a str,
    /// The containers and services.
    pub known: &'a Network,
    /// Whether the names belong to projects.
    pub has_project_names: bool,
}

/// Lists the lower-case names that containers of several projects have, with those containers.
pub fn shared_names(network: &Network) -> SortedMap<String, Vec<&Container>> {
    let mut all = SortedMap::<_, Vec<&Container>>::new();
    for (_, container) in network.containers().filter(|(_, it)| it.project().is_some()) {
        for name in container.names.iter().filter(|name| !name.starts_with(TASKS)) {
            all.entry(name.to_ascii_lowercase()).or_default().push(container);
        }
    }
    all.retain(|_, holders| holders.iter().any(|it| it.project() != holders[0].project()));
    all
}

/// Reports the names whose clients can reach the wrong project.
pub fn ambiguous_names(network: NamedNetwork<'_>) -> Vec<Finding> {
    let (mut findings, net) = (Vec::new(), network.name);
    for (name, holders) in shared_names(network.known) {
        let resolves_to = |holders: &[&Container]| {
            format!("`{name}` resolves to projects {} in network `{net}`", projects(holders))
        };
        let shared = |detail, hint: String| {
            Finding::warn(Condition::ComposeNameShared(&name, net), detail, hint)
        };
        let is_unique = |it: &&Container| {
            NameKind::of(&name, &it.names, Some(&it.membership)) == NameKind::Service
        };
        let unique = Vec::from_iter(holders.iter().copied().filter(is_unique));
        if !network.has_project_names {
            let hint = format!(
                "to give each project its own names, run `weft network names {net} project`"
            );
            findings.push(shared(resolves_to(&holders), hint));
        } else if network.known.service(&name, &Scope::Network).is_some() {
            let hint = format!(
                "`weft service create` covers all projects; run `weft service rm {name} --network \
                 {net}` and use the label `weft.service`, or rename one of the containers"
            );
            findings.push(shared(resolves_to(&holders), hint));
        } else if unique.iter().any(|it| it.project() != unique[0].project()) {
            let detail = format!("{} for the clients outside them", resolves_to(&unique));
            let hint = "rename one of the projects, or its service";
            findings.push(Finding::warn(Condition::UniqueNameShared(&name, net), detail, hint));
        }
    }
    findings
}

/// Reports the containers whose own name is another project's unique name, which takes precedence.
pub fn overridden_names(
    network: NamedNetwork<'_>,
    reserving: &dyn Fn(&str) -> Option<Project>,
) -> Vec<Finding> {
    let containers = network.known.containers().filter(|_| network.has_project_names);
    let findings = containers.filter_map(|(_, container)| {
        let (name, net) = (container.names.first()?.to_ascii_lowercase(), network.name);
        let project = reserving(&name).filter(|it| container.project() != Some(it))?;
        let detail = format!(
            "`{name}` is the name of a container, and in network `{net}` also the unique name of a \
             service of project `{project}`"
        );
        let hint = "rename the container, because its clients get that service";
        Some(Finding::warn(Condition::UniqueNameShared(&name, net), detail, hint))
    });
    findings.collect()
}

fn projects(holders: &[&Container]) -> String {
    let all: SortedSet<_> = holders.iter().filter_map(|it| it.project()).collect();
    abridged(&Vec::from_iter(all.into_iter().map(|project| format!("`{project}`"))))
}

/// Reports the stopped containers whose projects' clients would otherwise reach another project's
/// running container. A container that may have finished its work causes no warning.
pub fn hidden_names(network: NamedNetwork<'_>, stopped: &[ExpectedService]) -> Vec<Finding> {
    let running = || network.known.containers().map(|(_, container)| container);
    let mut findings = Vec::new();
    for one in stopped.iter().filter(|_| network.has_project_names) {
        let (Some(project), Some(container), Some(host)) =
            (&one.project, &one.container, &one.host)
        else {
            continue;
        };
        let is_own = |it: &Container| it.project().map(Project::as_str) == Some(project);
        let has_stopped = matches!(one.exit, Exit::Stopped | Exit::Succeeded);
        if !has_stopped || !running().any(is_own) {
            continue;
        }
        for name in &one.names {
            let holders = Vec::from_iter(running().filter(|it| it.has_name(name)));
            let is_hidden = !holders.iter().any(|it| is_own(it))
                && network.known.service(name, &Scope::Network).is_none();
            let Some(other) = holders.first().filter(|_| is_hidden) else { continue };
            let unique = format!("{project}_{name}");
            let condition = Condition::NameHidden(&unique, network.name);
            let detail = format!(
                "`{container}` on `{host}` does not run, so the clients of project `{project}` \
                 cannot reach `{name}`, although `{}` has that name in network `{}`",
                other.names[0], network.name
            );
            let hint = format!(
                "on `{host}`, run `docker start {container}`; if the project should use another \
                 project's `{name}`, run `docker rm {container}` instead and wait a minute"
            );
            findings.push(match one.exit == Exit::Stopped {
                true => Finding::warn(condition, detail, hint),
                false => Finding::ok(condition, detail),
            });
        }
    }
    findings
}
