//! Checks for common mistakes of Compose projects and standalone engines on several hosts.

use weft_api::NetworkId;
use weft_api::control::{Check, ContainerResource};
use weft_collections::{SortedMap, SortedSet};

/// Maps the name of each network in a Docker Engine to the id of the Weft network that it uses.
pub type NetworksByName = SortedMap<String, NetworkId>;

/// The parts of a Compose container's name: `PROJECT-SERVICE-NUMBER`, with `_` in Compose 1.
struct ComposeName<'a> {
    project: &'a str,
    service: &'a str,
    number: u32,
}

impl<'a> ComposeName<'a> {
    /// Splits a container's name. The project and the service may both contain `-` or `_`, so the
    /// service is identified by matching the container's aliases.
    fn of(container: &'a ContainerResource) -> Option<Self> {
        let (stem, number) = container.name.rsplit_once(['-', '_'])?;
        let number = number.parse().ok()?;
        container.names.iter().find_map(|service| {
            let project = stem.strip_suffix(service.as_str())?.strip_suffix(['-', '_'])?;
            Some(Self { project, service, number })
        })
    }
}

/// Reports service names that several Compose projects use in one network. Also lists the
/// containers that run on several hosts, without a warning, because replicas look the same.
pub fn projects(containers: &[ContainerResource]) -> Vec<Check> {
    let mut hosts = SortedMap::<_, SortedSet<&str>>::new();
    let mut projects = SortedMap::<_, SortedSet<&str>>::new();
    for container in containers {
        let Some(ComposeName { project, service, number }) = ComposeName::of(container) else {
            continue;
        };
        let network = container.network.as_str();
        hosts.entry((network, project, service, number)).or_default().insert(&container.host);
        projects.entry((network, service)).or_default().insert(project);
    }
    let repeated = hosts.into_iter().filter(|(_, hosts)| hosts.len() > 1);
    let repeated = repeated.map(|((network, project, service, number), hosts)| {
        Check::ok(
            "compose container",
            format!(
                "`{project}-{service}-{number}` runs on {}, so `{service}` resolves to all of \
                 them in network `{network}`",
                quoted(hosts)
            ),
        )
    });
    let shared = projects.into_iter().filter(|(_, projects)| projects.len() > 1);
    let shared = shared.map(|((network, service), projects)| {
        Check::warn(
            "compose project",
            format!("`{service}` resolves to projects {} in network `{network}`", quoted(projects)),
            "rename one of the services, or give each project its own network",
        )
    });
    repeated.chain(shared).collect()
}

/// Reports Docker networks that have the same name on this host and on a peer, but use different
/// Weft networks, so that their containers cannot reach each other.
pub fn unconnected(own: &NetworksByName, peers: &[(String, NetworksByName)]) -> Vec<Check> {
    let checks = own.iter().filter_map(|(name, id)| {
        let others =
            peers.iter().filter(|(_, theirs)| theirs.get(name).is_some_and(|one| one != id));
        let hosts: SortedSet<&str> = others.map(|(host, _)| host.as_str()).collect();
        let hint = format!(
            "to connect them, remove the network on each host, run `weft network create {name} \
             --docker`, and mark it `external: true` in a Compose file"
        );
        (!hosts.is_empty()).then(|| {
            let detail = format!(
                "network `{name}` is not connected to `{name}` on {}: they are separate networks \
                 with the same name",
                quoted(hosts)
            );
            Check::warn("unconnected network", detail, hint)
        })
    });
    checks.collect()
}

fn quoted(names: SortedSet<&str>) -> String {
    format!("`{}`", Vec::from_iter(names).join("` and `"))
}
