//! Checks for common mistakes of Compose projects and standalone engines on several hosts.

use weft_agent_client::views::{Condition, ContainerView, Finding};
use weft_api::{EndpointId, NetworkId, NodeId};
use weft_collections::{SortedMap, SortedSet};
use weft_node::catalog::{Catalog, Container};
use weft_node::services::scoped::Scope;

/// Maps the name of each network in a Docker Engine to the id of the Weft network that it uses.
pub type NetworksByName = SortedMap<String, NetworkId>;

/// Maps each endpoint of a stateful container to one of that container's named volumes.
pub type Volumes = SortedMap<EndpointId, String>;

/// The containers that each DNS name in a network resolves to. The names are in lower case.
pub type SharedNames<'a> = SortedMap<(NetworkId, String, Scope), Vec<&'a ContainerView>>;

/// The parts of a Compose container's name: `PROJECT-SERVICE-NUMBER`, with `_` in Compose 1.
struct ComposeName<'a> {
    project: &'a str,
    service: &'a str,
    number: u32,
}

impl<'a> ComposeName<'a> {
    /// Splits a container's name. The project and the service may both contain `-` or `_`, so the
    /// service is identified by matching the container's aliases.
    fn of(container: &'a ContainerView) -> Option<Self> {
        let (stem, number) = container.name.rsplit_once(['-', '_'])?;
        let number = number.parse().ok()?;
        container.names.iter().find_map(|service| {
            let project = stem.strip_suffix(service.as_str())?.strip_suffix(['-', '_'])?;
            Some(Self { project, service, number })
        })
    }
}

/// Lists the containers that run on several hosts, without a warning, because replicas look the
/// same.
pub fn repeated(containers: &[ContainerView]) -> Vec<Finding> {
    let mut hosts = SortedMap::<_, SortedSet<&str>>::new();
    for container in containers {
        let Some(ComposeName { project, service, number }) = ComposeName::of(container) else {
            continue;
        };
        let network = container.network.as_str();
        hosts.entry((network, project, service, number)).or_default().insert(&container.host);
    }
    let repeated = hosts.into_iter().filter(|(_, hosts)| hosts.len() > 1);
    let repeated = repeated.map(|((network, project, service, number), hosts)| {
        Finding::ok(
            Condition::ComposeContainerRepeated(&format!("{project}-{service}-{number}"), network),
            format!(
                "`{project}-{service}-{number}` runs on {}, so `{service}` resolves to all of \
                 them in network `{network}`",
                quoted(hosts)
            ),
        )
    });
    repeated.collect()
}

/// Finds the DNS names that lead one client to containers on several hosts.
pub fn shared_names<'a>(containers: &'a [ContainerView], catalog: &Catalog) -> SharedNames<'a> {
    let mut all = SharedNames::new();
    for one in containers {
        let (id, known) = (one.network_id, catalog.container(one.network_id, one.endpoint));
        let project = known.and_then(Container::project);
        for name in one.names.iter().map(|name| name.to_ascii_lowercase()) {
            let scope = catalog.scope_of(id, &name, project);
            all.entry((id, name, scope)).or_default().push(one);
        }
    }
    all.retain(|_, group| group.iter().any(|one| one.node != group[0].node));
    all
}

/// Reports names that resolve to stateful containers on several hosts. A container may be stateful
/// if its node is not in `volumes`.
pub fn stateful_names(
    names: &SharedNames<'_>,
    volumes: &SortedMap<NodeId, Volumes>,
) -> Vec<Finding> {
    // Containers share several names. Report the shortest, which is a Compose service's.
    let mut shortest = SortedMap::<_, &String>::new();
    for ((_, name, _), group) in names {
        let stateful = group.iter().filter_map(|one| {
            let volume = match volumes.get(&one.node) {
                Some(all) => format!("volume `{}`", all.get(&one.endpoint)?),
                None => "volumes unknown".to_owned(),
            };
            Some((&one.host, format!("`{}` on `{}` ({volume})", one.name, one.host)))
        });
        let (hosts, list): (SortedSet<&String>, Vec<String>) = stateful.unzip();
        if hosts.len() > 1 {
            let known = shortest.entry((&group[0].network, list.join(", "))).or_insert(name);
            *known = if name.len() < known.len() { name } else { *known };
        }
    }
    let checks = shortest.into_iter().map(|((network, list), name)| {
        let summary = format!("`{name}` in `{network}` resolves to containers with separate data");
        let hint = format!(
            "keep the container that has your data, remove the others with `docker rm --force`, \
             and add the labels `weft.service={name}` and `weft.service.single=true`; if they are \
             replicas, add the label `weft.replica=true`"
        );
        Finding::warn(Condition::StatefulNameShared(name, network), summary, hint)
            .with_specifics(&list)
    });
    checks.collect()
}

/// Reports a stopped container that refers to an earlier Docker network of this name.
pub fn stranded((container, network): (&str, &str)) -> Finding {
    let detail =
        format!("`{container}` cannot start, because Docker's network `{network}` was re-created");
    let hint = format!(
        "run `docker compose up -d --force-recreate`, or outside Compose `docker network disconnect \
         {network} {container}` and `docker network connect {network} {container}`"
    );
    Finding::warn(Condition::ContainerStranded(container, network), detail, hint)
}

/// Reports a container whose last start failed for a port. Docker does not repeat a failed start.
pub fn port_in_use(container: &str) -> Finding {
    let detail = format!("`{container}` did not start, because one of its `-p` ports was in use");
    let hint = format!(
        "`docker start {container}` names the port; look for it in `weft service ls` and in \
         `ss -ltnup`, free it, and create the container again; if you no longer need the \
         container, run `docker rm {container}`"
    );
    Finding::warn(Condition::ContainerPortInUse(container), detail, hint)
}

/// Reports Docker networks that have the same name on this host and on a peer, but use different
/// Weft networks, so that their containers cannot reach each other.
pub fn unconnected(own: &NetworksByName, peers: &[(String, NetworksByName)]) -> Vec<Finding> {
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
            Finding::warn(Condition::DockerNetworkUnconnected(name), detail, hint)
        })
    });
    checks.collect()
}

fn quoted(names: SortedSet<&str>) -> String {
    format!("`{}`", Vec::from_iter(names).join("` and `"))
}
