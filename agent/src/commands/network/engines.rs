//! Waits for the Docker Engines after the creation or removal of a network with `--docker`.

use serde::Serialize;
use weft_agent_client::client::Client;
use weft_agent_client::docker_networks::{DockerNetwork, EngineState, NodeEngine};
use weft_agent_client::failure::Failure;
use weft_api::control::NetworkResource;

use crate::commands::output;
use crate::commands::progress::with_progress;

/// The JSON output of `weft network create`.
#[derive(Serialize)]
pub(super) struct Created<'a> {
    #[serde(flatten)]
    pub(super) network: &'a NetworkResource,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    pub(super) engines: &'a [NodeEngine],
}

/// Returns the state of each node's engine, or nothing for a network without `--docker`.
pub(super) async fn wait(
    client: &Client,
    network: &NetworkResource,
) -> Result<Vec<NodeEngine>, Failure> {
    let Some(network) = DockerNetwork::of(network) else { return Ok(Vec::new()) };
    Ok(with_progress("waiting for Docker on all hosts", network.await_engines(client)).await?)
}

/// Names the hosts with and without the network. Fails if a running engine lacks it.
pub(super) fn report_creation(
    network: &NetworkResource,
    engines: &[NodeEngine],
) -> Result<(), Failure> {
    let Some(DockerNetwork { name, is_swarms, .. }) = DockerNetwork::of(network) else {
        return Ok(());
    };
    if let Some(ready) = nodes(engines, |state| *state == EngineState::Ready) {
        let owner = if is_swarms { "the Swarm" } else { "Docker" };
        output::say(&format!("{owner} has `{name}` on {ready}"));
    }
    warn(engines, &format!("lacks `{name}`"));
    let failed =
        nodes(engines, |it| matches!(it, EngineState::Pending(_) | EngineState::Failed(_)));
    let Some(failed) = failed else { return Ok(()) };
    Err(Failure::failed(format!("`{name}` exists, but Docker cannot use it on {failed}"))
        .with_hint(format!(
            "remove the cause on those hosts, and Weft retries by itself; to choose another name \
             or subnet, run `weft network rm {name}`"
        )))
}

/// Prints a warning for each engine that is not ready.
pub(super) fn warn(engines: &[NodeEngine], problem: &str) {
    use EngineState::{Failed, Pending, Unavailable};
    for NodeEngine { node, state } in engines {
        if let Pending(reason) | Unavailable(reason) | Failed(reason) = state {
            output::say(&output::printable(&format!("warning: `{node}` {problem}: {reason}")));
        }
    }
}

fn nodes(engines: &[NodeEngine], selects: fn(&EngineState) -> bool) -> Option<String> {
    let selected = engines.iter().filter(|one| selects(&one.state));
    let names: Vec<_> = selected.map(|one| format!("`{}`", output::printable(&one.node))).collect();
    (!names.is_empty()).then(|| names.join(", "))
}
