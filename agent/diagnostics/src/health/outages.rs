//! Decides which services are down, for doctor, the web UI, events and metrics (ADR 90).

use weft_agent_client::failed_nodes::abridged;
use weft_agent_client::views::{
    ContainerView, Exit, ExpectedService, OutageCause, ServiceOutage, ServiceView, UnknownNetwork,
};
use weft_collections::{SortedMap, SortedSet};
use weft_names::Project;

/// A service with a virtual IP.
#[derive(Debug, Clone)]
pub struct Monitored {
    /// The service, without the unhealthy backends that are stopping.
    pub view: ServiceView,
    /// The removal of its containers is no outage, because labels created the service. That does
    /// not hold for a single service whose project still runs.
    pub is_optional: bool,
}

/// What is known about some networks. Missing evidence makes no service count as down.
#[derive(Debug, Clone, Copy, Default)]
pub struct Evidence<'a> {
    /// The services with a virtual IP.
    pub services: &'a [Monitored],
    /// The running containers of the networks of `expected`.
    pub containers: &'a [ContainerView],
    /// The names of the networks whose DNS names belong to projects.
    pub project_networks: &'a [String],
    /// The networks whose containers are missing from `containers`.
    pub unknown: &'a [UnknownNetwork],
    /// The stopped containers, and the Swarm services without a running task.
    pub expected: &'a [ExpectedService],
}

/// Returns the services that are down, sorted by network and name.
pub fn find(
    Evidence { services, containers, project_networks, unknown, expected }: Evidence<'_>,
) -> Vec<ServiceOutage> {
    let mut causes = SortedMap::<(&str, String), (OutageCause, Vec<(String, String)>)>::new();
    let (mut has_backends, mut required) = (SortedMap::new(), SortedSet::new());
    for Monitored { view, is_optional } in services {
        let Some(unhealthy) = &view.unhealthy else { continue };
        let key = (view.network.as_str(), view.name.clone());
        has_backends.insert(key.clone(), view.is_served() || !unhealthy.is_empty());
        required.extend((!is_optional).then(|| key.clone()));
        if !view.is_served() && !unhealthy.is_empty() {
            causes.insert(key, (OutageCause::Backends, Vec::new()));
        } else if !view.is_served() && !is_optional {
            causes.insert(key, (OutageCause::Empty, Vec::new()));
        }
    }
    for one in expected.iter().filter(|one| unknown.iter().all(|it| it.network != one.network)) {
        let Some(cause) = possible_cause(one) else { continue };
        let network = one.network.as_str();
        let has_namesake = |name: &str| {
            let mut all = services.iter().map(|it| &it.view).filter(|it| it.project.is_some());
            all.any(|it| it.network == network && it.short_name() == name)
        };
        let is_own =
            |project: Option<&Project>| project.map(Project::as_str) == one.project.as_deref();
        // A label may have no effect in this network.
        let declared = one.declared.as_ref().and_then(|name| {
            let mut all = services.iter().map(|it| &it.view).filter(|it| it.unhealthy.is_some());
            let is_declared = |it: &&ServiceView| {
                (it.network == network && it.short_name() == name)
                    && (is_own(it.project.as_ref())
                        || (it.project.is_none() && !has_namesake(name)))
            };
            all.find(is_declared)
        });
        let name = declared.map_or(one.name.as_str(), ServiceView::short_name);
        let others = || containers.iter().filter(|it| it.network == network);
        let named =
            || others().filter(|it| it.names.iter().any(|it| it.eq_ignore_ascii_case(name)));
        let is_scoped = one.project.is_some() && project_networks.contains(&one.network);
        let runs = || named().any(|it| !is_scoped || is_own(it.membership.project.as_ref()));
        // Another project's service or container can have the same name.
        let key = match (declared, &one.project) {
            (Some(view), _) => view.name.clone(),
            (None, Some(project))
                if is_scoped
                    && one.host.is_some()
                    && (named().next().is_some() || has_namesake(name)) =>
            {
                format!("{project}_{name}")
            }
            (None, _) => one.name.clone(),
        };
        let key = (network, key);
        let project_runs = |project: &str| {
            others().any(|it| match &it.membership.project {
                Some(own) => own.as_str() == project,
                None => is_named_after(it, project),
            })
        };
        let is_needed = || match one.exit {
            Exit::Pending | Exit::Job | Exit::Succeeded | Exit::Unknown => false,
            Exit::Stopped | Exit::EngineStopped => {
                !one.dependents.is_empty() || one.project.as_deref().is_some_and(project_runs)
            }
        };
        // The Swarm knows better than the names whether a task on a failed host still counts.
        let is_down = has_backends.get(&key) != Some(&true)
            && (cause == OutageCause::NoTask
                || (!runs() && (declared.is_some() || causes.contains_key(&key) || is_needed())));
        if is_down {
            let entry = causes.entry(key).or_insert((cause, Vec::new()));
            entry.0 = cause;
            let name = one.container.as_ref().unwrap_or(&one.name);
            entry.1.extend(one.host.clone().map(|host| (host, name.clone())));
        }
    }
    let outages = causes.into_iter().map(|((network, name), (cause, mut exited))| {
        exited.sort_unstable();
        let outlasts_containers = required.contains(&(network, name.clone()));
        ServiceOutage { network: network.to_owned(), name, cause, exited, outlasts_containers }
    });
    outages.collect()
}

/// For a container whose node has published no project.
///
/// Recognises Compose's default name, `PROJECT-SERVICE-NUMBER`, in which the service is one of the
/// container's aliases.
fn is_named_after(container: &ContainerView, project: &str) -> bool {
    let rest = container.name.strip_prefix(project).and_then(|it| it.strip_prefix(['-', '_']));
    let parts = rest.and_then(|it| it.rsplit_once(['-', '_']));
    parts.is_some_and(|(service, _)| {
        container.names.iter().any(|it| it.eq_ignore_ascii_case(service))
    })
}

/// Returns the cause that [`find`] gives if this item's service is down. For `None`, the caller
/// need not collect any further evidence.
pub fn possible_cause(one: &ExpectedService) -> Option<OutageCause> {
    let is_service = one.declared.is_some() || !one.dependents.is_empty() || one.project.is_some();
    match one.exit {
        Exit::Pending | Exit::Job | Exit::Unknown => None,
        Exit::Stopped if one.host.is_none() => Some(OutageCause::NoTask),
        Exit::Stopped => is_service.then_some(OutageCause::Exited),
        Exit::EngineStopped => is_service.then_some(OutageCause::EngineStopped),
        Exit::Succeeded => one.declared.is_some().then_some(OutageCause::Exited),
    }
}

/// Describes an outage, as the rest of a sentence whose subject is the service.
pub fn describe(outage: &ServiceOutage) -> String {
    let hosts: SortedSet<_> = outage.exited.iter().map(|(host, _)| host.clone()).collect();
    let hosts = abridged(&Vec::from_iter(hosts));
    match outage.cause {
        OutageCause::Backends | OutageCause::Empty => "has no healthy backend".to_owned(),
        OutageCause::Exited => format!("is down: its containers have exited on {hosts}"),
        OutageCause::EngineStopped => format!("is down: Docker is stopped on {hosts}"),
        OutageCause::NoTask => "is down: no task is running".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};
    use weft_api::{EndpointId, NetworkId, NodeId};

    use super::*;

    fn container(name: &str, service: &str) -> Value {
        json!({
            "name": name, "names": [name, service], "network": "shop", "host": "h1",
            "network_id": NetworkId::default(), "endpoint": EndpointId::default(),
            "node": NodeId::default(), "addresses": [], "reachable": true,
        })
    }

    fn service(is_optional: bool, healthy: &[Value], unhealthy: &[Value]) -> Monitored {
        let view = json!({
            "name": "db", "network": "shop", "network_id": NetworkId::default(), "addresses": [],
            "containers": healthy, "unhealthy": unhealthy,
        });
        Monitored { view: from_value(view).unwrap(), is_optional }
    }

    fn stopped(exit: Exit) -> ExpectedService {
        ExpectedService {
            network: "shop".to_owned(),
            name: "db".to_owned(),
            project: Some("shop".to_owned()),
            host: Some("h2".to_owned()),
            exit,
            ..ExpectedService::default()
        }
    }

    fn cause(
        services: &[Monitored],
        running: &[Value],
        expected: &[ExpectedService],
    ) -> Option<OutageCause> {
        let containers: Vec<ContainerView> = from_value(json!(running)).unwrap();
        let all =
            find(Evidence { services, containers: &containers, expected, ..Evidence::default() });
        assert!(all.len() < 2, "{all:?}");
        all.first().map(|outage| outage.cause)
    }

    #[test]
    fn a_labelled_service_is_down_until_its_containers_are_removed() {
        let db = [container("shop-db-1", "db")];
        let exited = |exit| [ExpectedService { declared: Some("db".to_owned()), ..stopped(exit) }];
        let idle = [service(true, &[], &[])];
        for exit in [Exit::Stopped, Exit::Succeeded] {
            assert_eq!(cause(&idle, &[], &exited(exit)), Some(OutageCause::Exited));
            assert_eq!(cause(&[service(true, &db, &[])], &db, &exited(exit)), None);
            let unhealthy = [service(true, &[], &db)];
            assert_eq!(cause(&unhealthy, &db, &exited(exit)), Some(OutageCause::Backends));
        }
        assert_eq!(cause(&idle, &[], &exited(Exit::Pending)), None);
        assert_eq!(cause(&idle, &[], &[]), None);
        assert_eq!(cause(&idle, &[], &exited(Exit::Unknown)), None);
        assert_eq!(cause(&idle, &[], &[stopped(Exit::Stopped)]), None);
        assert_eq!(cause(&[service(false, &[], &[])], &[], &[]), Some(OutageCause::Empty));
    }

    #[test]
    fn a_compose_service_is_down_while_its_project_runs_unless_it_is_a_job() {
        let web = [container("shop-web-1", "web")];
        assert_eq!(cause(&[], &web, &[stopped(Exit::Stopped)]), Some(OutageCause::Exited));
        for exit in [Exit::Succeeded, Exit::Job, Exit::Pending, Exit::Unknown] {
            assert_eq!(cause(&[], &web, &[stopped(exit)]), None);
        }
        for other in [("shopping-web-1", "web"), ("shop-staging-web-1", "web"), ("shop-db-1", "db")]
        {
            let other = container(other.0, other.1);
            assert_eq!(cause(&[], &[other], &[stopped(Exit::Stopped)]), None);
        }
        let needed =
            |exit| [ExpectedService { dependents: vec!["web".to_owned()], ..stopped(exit) }];
        assert_eq!(cause(&[], &web, &needed(Exit::Succeeded)), None);
        assert_eq!(cause(&[], &[], &needed(Exit::Stopped)), Some(OutageCause::Exited));
    }

    fn in_project(name: &str, service: &str, project: &str) -> ContainerView {
        let mut container = container(name, service);
        container["project"] = json!(project);
        from_value(container).unwrap()
    }

    #[test]
    fn another_projects_container_replaces_a_stopped_one_only_with_shared_names() {
        let containers =
            &[in_project("shop-web-1", "web", "shop"), in_project("blog-db-1", "db", "blog")];
        let expected = &[stopped(Exit::Stopped)];
        let shared = Evidence { containers, expected, ..Evidence::default() };
        assert_eq!(find(shared), []);
        let found = find(Evidence { project_networks: &["shop".to_owned()], ..shared });
        assert_eq!(Vec::from_iter(found.iter().map(|it| &it.name)), ["shop_db"]);
    }

    #[test]
    fn the_project_label_takes_precedence_over_the_name() {
        for (name, project, down) in [("custom", "shop", 1), ("shop-web-1", "blog", 0)] {
            let containers = &[in_project(name, "web", project)];
            let expected = &[stopped(Exit::Stopped)];
            let found = find(Evidence { containers, expected, ..Evidence::default() });
            assert_eq!(found.len(), down, "{name}");
        }
    }

    #[test]
    fn an_unknown_network_or_swarm_service_is_not_down() {
        let of_swarm = |exit| [ExpectedService { host: None, ..stopped(exit) }];
        let expected = &of_swarm(Exit::Stopped);
        assert_eq!(cause(&[], &[], expected), Some(OutageCause::NoTask));
        assert_eq!(cause(&[], &[], &of_swarm(Exit::Unknown)), None);
        let unknown = &[from_value(json!({"network": "shop", "reason": "", "nodes": []})).unwrap()];
        assert_eq!(find(Evidence { unknown, expected, ..Evidence::default() }), []);
    }
}
