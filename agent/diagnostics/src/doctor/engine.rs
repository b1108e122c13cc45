//! Checks for the local Docker Engine's networks and endpoints.
//!
//! The checks use only the agent's records and do not query the engine. An object that the engine
//! has lost track of is therefore visible only as a leftover record in the agent.

use std::collections::BTreeMap;
use std::path::Path;

use weft_agent_client::docker_names::{is_engine_local, is_swarm_network};
use weft_agent_client::failed_nodes::abridged;
use weft_agent_client::text::listed;
use weft_agent_client::views::{Condition, Finding};
use weft_api::driver::Scope;

/// The process that listens on the plugin socket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SocketListener {
    /// This agent.
    Us,
    /// Another process has replaced the socket.
    Another,
    /// No process listens on the socket. The string is the error from trying to connect.
    Nobody(String),
}

/// One of an engine's networks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EngineNetwork {
    /// The network's name in the cluster, or `None` if the cluster has deleted it.
    pub name: Option<String>,
    /// Endpoints in containers.
    pub in_containers: usize,
    /// The number of endpoints without a container. The engine may be about to attach or delete
    /// them.
    pub apart: usize,
    /// Names of endpoints whose interface is gone.
    pub gone: Vec<String>,
}

/// Engine networks, keyed by the engine's network id.
pub type EngineNetworks = BTreeMap<String, EngineNetwork>;

/// Checks that the engine can reach the plugin. `served` holds the socket, the network scope and
/// the listener. Without the plugin, the engine cannot delete its networks and endpoints.
pub fn plugin(
    served: Option<(&Path, Scope, &SocketListener)>,
    networks: &EngineNetworks,
) -> Finding {
    let Some((socket, scope, answers)) = served else {
        if networks.is_empty() {
            return Finding::ok(
                Condition::DockerPluginDisabled,
                "disabled: `docker_socket` is not set",
            );
        }
        return Finding::warn(
            Condition::DockerPluginNeeded,
            "the Docker plugin is disabled, but a Docker Engine still has Weft networks",
            "set `docker_socket` again, or run `weft network rm --force NETWORK` for each network",
        );
    };
    let place = format!("`{}`, scope {scope}", socket.display());
    let hint = "restart the agent, so that the engine finds the plugin at this socket";
    match answers {
        SocketListener::Us => Finding::ok(Condition::DockerPluginOk, format!("served at {place}")),
        SocketListener::Another => Finding::fail(
            Condition::DockerPluginReplaced,
            format!("another process listens at {place}"),
            hint,
        ),
        SocketListener::Nobody(error) => {
            Finding::fail(Condition::DockerPluginUnreachable, format!("{place}: {error}"), hint)
                .with_error(error)
        }
    }
}

/// Checks that container names can be read from the engine's API.
pub fn names(engine: &Path, result: Result<(), String>) -> Finding {
    match result {
        Ok(()) => Finding::ok(
            Condition::DockerEngineOk,
            format!("container names are read from the engine at `{}`", engine.display()),
        ),
        Err(error) => unreadable(Condition::DockerEngineUnreadable, &error),
    }
}

/// Returns the warning that replaces the [`names`] check after the agent has seen the engine stop.
pub fn stopping(error: &str) -> Finding {
    unreadable(Condition::DockerEngineStopped, error)
}

fn unreadable(condition: Condition<'_>, error: &str) -> Finding {
    Finding::warn(
        condition,
        "cannot read container names from the engine",
        "check that `docker inspect` responds, and that `docker_engine` is the engine's own \
         socket; an agent in a container needs it mounted \
         (`-v /run/docker.sock:/run/docker.sock`)",
    )
    .because(error)
}

/// Reports the containers whose images cannot be read, and those that rely on an upgraded host's
/// trust in images. Each item is a container's name, and the error or the label.
pub fn image_labels(unreadable: &[(String, String)], relying: &[(String, String)]) -> Vec<Finding> {
    let unreadable = unreadable.first().map(|(_, error)| {
        let listed = super::policy::short_list(unreadable.iter().map(|it| format!("`{}`", it.0)));
        Finding::warn(
            Condition::ImageUnreadable,
            format!("the labels of {listed} grant nothing, because the image cannot be read"),
            "re-create these containers, for example with `docker compose up -d --force-recreate`; \
             a socket proxy must allow `GET /images`",
        )
        .because(error)
    });
    let relying = (!relying.is_empty()).then(|| {
        let all = listed(relying.iter().map(|(name, cause)| format!("`{name}` (`{cause}`)")));
        Finding::warn(
            Condition::ImageLabelsTrusted,
            "these containers rely on an image's label or a host name",
            "move the labels from the images to the containers, replace host names with aliases, \
             allow `GET /images` in a socket proxy, and set `trust_image_labels = false`; if you \
             trust every image, set it to `true`",
        )
        .with_specifics(&all)
    });
    unreadable.into_iter().chain(relying).collect()
}

/// Returns the warning that replaces the [`names`] check while Docker Engine is stopped.
pub fn stopped() -> Finding {
    Finding::warn(
        Condition::DockerEngineStopped,
        "the engine is stopped",
        "run `systemctl start docker`",
    )
}

/// Counts the Docker Engine's networks and endpoints. Also reports networks that were deleted in
/// the cluster or are local to the engine, and endpoints whose interface is gone.
pub fn networks(networks: &EngineNetworks) -> Vec<Finding> {
    if networks.is_empty() {
        return Vec::new();
    }
    let mut checks = vec![Finding::ok(Condition::DockerNetworksOk, counted(networks))];
    for (engine, network) in networks {
        let id: String = engine.chars().take(12).collect();
        if network.name.is_none() && is_swarm_network(engine) {
            let detail = "the Swarm has removed the network; it stays until its containers stop";
            checks.push(Finding::ok(Condition::DockerNetworkDraining(&id), detail));
            continue;
        }
        let Some(name) = &network.name else {
            checks.push(Finding::warn(
                Condition::DockerNetworkDeleted(&id),
                "the network was deleted in the cluster, but is still present in the engine",
                format!("run `docker network rm {id}`, then create the network again if needed"),
            ));
            continue;
        };
        if is_engine_local(name) {
            let detail =
                "the network is local to this engine: containers on other hosts cannot join it";
            checks.push(Finding::ok(Condition::DockerNetworkLocal(name), detail));
        }
        if !network.gone.is_empty() {
            checks.push(
                Finding::warn(
                    Condition::DockerEndpointsOrphaned(name),
                    "endpoints without an interface",
                    "Weft deletes these endpoints two minutes after Docker next calls the plugin; \
                 `weft endpoint rm ENDPOINT` deletes one now, and `weft network rm --force \
                 NETWORK` deletes a whole network",
                )
                .with_specifics(&list_names(&network.gone)),
            );
        }
    }
    checks
}

/// Reports a running container that the engine regards as connected, although it has no interface.
pub fn detached(container: &str, network: &str, is_swarm_task: bool) -> Finding {
    // A restarted task would run beside its replacement, outside the Swarm's control.
    let hint = if is_swarm_task {
        format!("run `docker rm --force {container}`, so that the Swarm replaces the task")
    } else {
        format!("run `docker restart {container}`")
    };
    Finding::fail(
        Condition::ContainerDetached(container),
        format!("container `{container}` is running, but has lost its interface in `{network}`"),
        hint,
    )
}

fn counted(networks: &EngineNetworks) -> String {
    let joined: usize = networks.values().map(|network| network.in_containers).sum();
    let apart: usize = networks.values().map(|network| network.apart).sum();
    let mut detail = format!("{} in use, {joined} endpoints in containers", networks.len());
    if apart > 0 {
        detail += &format!(", {apart} without a container");
    }
    let unused = |n: &&EngineNetwork| n.in_containers + n.apart + n.gone.len() == 0;
    let unused: Vec<String> =
        networks.values().filter(unused).filter_map(|n| n.name.clone()).collect();
    if !unused.is_empty() {
        detail += &format!("; without endpoints: {}", list_names(&unused));
    }
    detail
}

fn list_names(names: &[String]) -> String {
    abridged(&Vec::from_iter(names.iter().map(|name| format!("`{name}`"))))
}

#[cfg(test)]
mod tests {
    use weft_api::control::CheckStatus;

    use super::*;

    fn blue(in_containers: usize, apart: usize, gone: &[&str]) -> EngineNetworks {
        let gone = gone.iter().map(|name| (*name).to_owned()).collect();
        let network = EngineNetwork { name: Some("blue".to_owned()), in_containers, apart, gone };
        EngineNetworks::from([("24b65d5d04ed7da9".to_owned(), network)])
    }

    #[test]
    fn unreachable_plugin_socket_fails() {
        let (path, none) = (Path::new("/run/docker/plugins/weft.sock"), EngineNetworks::new());
        let judge = |answers| plugin(Some((path, Scope::Local, &answers)), &none);
        let served = judge(SocketListener::Us);
        assert_eq!(served.status, CheckStatus::Ok);
        assert_eq!(served.detail, "served at `/run/docker/plugins/weft.sock`, scope local");
        assert_eq!(judge(SocketListener::Another).status, CheckStatus::Fail);
        assert_eq!(judge(SocketListener::Nobody("not found".to_owned())).status, CheckStatus::Fail);
    }

    #[test]
    fn disabled_plugin_warns_if_an_engine_has_networks() {
        assert_eq!(plugin(None, &EngineNetworks::new()).status, CheckStatus::Ok);
        assert_eq!(plugin(None, &blue(0, 0, &[])).status, CheckStatus::Warn);
    }

    #[test]
    fn engine_networks_are_counted_if_there_are_any() {
        assert_eq!(networks(&EngineNetworks::new()), []);
        let all = networks(&blue(2, 1, &[]));
        let detail = "1 in use, 2 endpoints in containers, 1 without a container";
        assert_eq!(all, [Finding::ok(Condition::DockerNetworksOk, detail)]);
        let detail = "1 in use, 0 endpoints in containers; without endpoints: `blue`";
        assert_eq!(networks(&blue(0, 0, &[])), [Finding::ok(Condition::DockerNetworksOk, detail)]);
    }

    #[test]
    fn endpoints_whose_interface_is_gone_are_named_and_too_many_are_counted() {
        let names = ["a", "b", "c", "d", "e", "f", "g"];
        let [_, orphans] = <[Finding; 2]>::try_from(networks(&blue(1, 0, &names))).unwrap();
        assert_eq!((orphans.check.as_str(), orphans.status), ("docker network blue", WARN));
        let said = "endpoints without an interface: `a`, `b`, `c`, `d`, `e` and 2 more";
        assert_eq!(orphans.detail, said);
        assert!(orphans.hint.unwrap().contains("weft network rm --force"));
    }

    #[test]
    fn deleted_network_suggests_docker_network_rm() {
        let gone = EngineNetwork::default();
        let all = networks(&EngineNetworks::from([("24b65d5d04ed7da9".repeat(4), gone)]));
        assert_eq!((all[1].check.as_str(), all[1].status), ("docker network 24b65d5d04ed", WARN));
        assert!(all[1].hint.as_ref().unwrap().contains("docker network rm 24b65d5d04ed"));
    }

    #[test]
    fn engine_local_network_is_reported() {
        let engine = "24b65d5d04ed7da927de56e66a2f630e5f37a43dc2d8c0cfd20fe82511627044";
        let named =
            |name: &str| EngineNetwork { name: Some(name.to_owned()), ..EngineNetwork::default() };
        let alone = named("docker-24b65d5d04ed");
        let all = networks(&EngineNetworks::from([(engine.to_owned(), alone)]));
        assert_eq!(all[1].check, "docker network docker-24b65d5d04ed");
        assert!(all[1].detail.contains("local to this engine"), "{all:?}");
        // A Swarm network is not reported as local to this engine, because it spans all of the
        // Swarm's nodes.
        let engine = "ur8tmux5x1o7sl8c5ckjx1a5d";
        let swarms = named("docker-ur8tmux5x1o7");
        assert_eq!(networks(&EngineNetworks::from([(engine.to_owned(), swarms)])).len(), 1);
    }

    #[test]
    fn a_detached_swarm_task_is_removed_instead_of_restarted() {
        let hint = |is_swarm_task| detached("web", "blue", is_swarm_task).hint.unwrap();
        assert!(hint(false).contains("`docker restart web`"));
        assert!(hint(true).contains("`docker rm --force web`"));
    }

    const WARN: CheckStatus = CheckStatus::Warn;
}
