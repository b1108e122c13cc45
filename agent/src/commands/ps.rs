//! `weft ps`.

use serde::Serialize;
use weft_agent_client::client::{Client, Detail};
use weft_agent_client::failure::Failure;
use weft_agent_client::host_ports::WithPorts;
use weft_agent_client::progress::with_progress;
use weft_agent_client::text::listed;
use weft_agent_client::views::ContainerView;
use weft_api::NodeId;
use weft_api::control::ContainerQuery;
use weft_collections::SortedMap;

use crate::cli::PsArgs;
use crate::commands::{listing, output};

/// An item of the listing.
#[derive(Serialize)]
#[serde(untagged)]
enum Listed {
    Running(Box<WithPorts<ContainerView>>),
    Stopped(Stopped),
}

/// A stopped container in one of its networks. It has no endpoint.
#[derive(Serialize)]
#[serde(tag = "state", rename = "stopped")]
struct Stopped {
    name: String,
    network: String,
    host: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    project: Option<String>,
}

/// Lists the containers of all hosts.
pub(crate) async fn exec(args: PsArgs) -> Result<(), Failure> {
    let query = ContainerQuery { network: args.network, name: None };
    let client = args.connection.client();
    let listing = listing::gather(client.containers(&query)).await?;
    if query.network.is_some() && !listing.unknown.is_empty() {
        return Err(Failure::failed("no node of the network responds")
            .with_hint("`weft members` shows which nodes are reachable"));
    }
    let containers = listing.items;
    let now_s = output::now_s();
    let hosts = host_labels(containers.iter());
    let mut ports = client.host_ports().await?;
    let containers = Vec::from_iter(containers.into_iter().map(|view| WithPorts {
        ports: ports.remove(&view.endpoint).unwrap_or_default(),
        item: view,
    }));
    let has_ports = containers.iter().any(|one| !one.ports.is_empty());
    let mut header = vec!["NAME", "NETWORK", "HOST", "ADDRESS", "SINCE", "ALSO"];
    header.extend(has_ports.then_some("LOCAL PORTS"));
    let mut all = Vec::from_iter(containers.into_iter().map(|one| Listed::Running(Box::new(one))));
    if args.all {
        let stopped = stopped(&client, query.network.as_deref()).await?;
        all.extend(stopped.into_iter().map(Listed::Stopped));
    }
    output::list(&args.output, &all, &header, |listed| match listed {
        Listed::Running(running) => {
            let container = &running.item;
            let mark = if container.reachable { "" } else { " (unreachable)" };
            let mut cells = row(container, &format!("{}{mark}", hosts[&container.node]), now_s);
            cells.extend(has_ports.then(|| output::list_or_dash(&running.ports)));
            cells
        }
        Listed::Stopped(Stopped { name, network, host, .. }) => {
            let mut cells = vec![format!("{name} (stopped)"), network.clone(), host.clone()];
            cells.resize(header.len(), "-".to_owned());
            cells
        }
    })
}

/// Lists the stopped containers of one network or of all, and warns of nodes that do not respond.
async fn stopped(client: &Client, network: Option<&str>) -> Result<Vec<Stopped>, Failure> {
    let mut expected = with_progress("querying other hosts", client.expected_services()).await?;
    for node in &expected.missing {
        output::warn(format!("the stopped containers of `{node}` are unknown"));
    }
    if let Some(network) = network {
        let name = client.network(network, Detail::Plain).await?.name;
        expected.items.retain(|one| one.network == name);
    }
    // An item without a host is a Swarm service.
    let stopped = expected.items.into_iter().filter_map(|one| {
        let name = one.container.unwrap_or(one.name);
        Some(Stopped { name, network: one.network, host: one.host?, project: one.project })
    });
    Ok(stopped.collect())
}

/// Returns each node's name, followed by its short id if another listed node has the same name.
fn host_labels<'a>(
    containers: impl IntoIterator<Item = &'a ContainerView>,
) -> SortedMap<NodeId, String> {
    let names: SortedMap<_, _> = containers.into_iter().map(|c| (c.node, &c.host)).collect();
    let mut uses = SortedMap::<_, usize>::new();
    for name in names.values() {
        *uses.entry(*name).or_default() += 1;
    }
    let label = |node: NodeId, name: &String| match uses[name] {
        1 => name.clone(),
        _ => format!("{name} ({})", node.short()),
    };
    names.into_iter().map(|(node, name)| (node, label(node, name))).collect()
}

fn row(container: &ContainerView, host: &str, now_s: u64) -> Vec<String> {
    let since = container.since_s.map(|since_s| age(now_s.saturating_sub(since_s)));
    vec![
        container.name.clone(),
        container.network.clone(),
        host.to_owned(),
        listed(&container.addresses),
        output::or_dash(since),
        output::list_or_dash(container.names.iter().skip(1)),
    ]
}

/// Formats an age in the largest unit that gives a value of at least two.
pub(crate) fn age(seconds: u64) -> String {
    let units = [(86_400, "d"), (3_600, "h"), (60, "min")];
    let unit = units.into_iter().find(|(length, _)| seconds >= 2 * length);
    let (length, unit) = unit.unwrap_or((1, "s"));
    format!("{} {unit}", seconds / length)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_that_share_a_name_are_shown_with_their_ids() {
        let containers = [(1, "a"), (1, "a"), (2, "b"), (3, "b")].map(|(id, host)| ContainerView {
            name: String::new(),
            names: Vec::new(),
            network: String::new(),
            network_id: weft_api::NetworkId::from_bytes([0; 16]),
            endpoint: weft_api::EndpointId::from_bytes([0; 16]),
            host: host.to_owned(),
            node: NodeId::from_bytes([id; 16]),
            addresses: Vec::new(),
            since_s: None,
            serves: Vec::new(),
            reachable: true,
            membership: Default::default(),
            rule: None,
            faults: Default::default(),
        });
        let labels: Vec<_> = host_labels(&containers).into_values().collect();
        assert_eq!(labels[0], "a");
        assert!(labels[1].starts_with("b (0202") && labels[2].starts_with("b (0303"), "{labels:?}");
    }

    #[test]
    fn age_uses_the_largest_unit_with_a_value_of_two_or_more() {
        let ages = [(0, "0 s"), (119, "119 s"), (120, "2 min"), (7_199, "119 min")];
        let more = [(7_200, "2 h"), (172_799, "47 h"), (172_800, "2 d")];
        for (seconds, text) in ages.into_iter().chain(more) {
            assert_eq!(age(seconds), text);
        }
    }
}
