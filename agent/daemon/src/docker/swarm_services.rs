//! Publishes the Swarm's services while this host's engine is a manager (ADR 52).

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use ipnetwork::IpNetwork;
use serde_json::Value;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use weft_agent_client::client::{Lines, segment};
use weft_agent_client::engine::Engine;
use weft_agent_client::engine::swarm::{items, text};
use weft_api::NetworkId;
use weft_collections::SortedMap;
use weft_node::Node;
use weft_node::access::swarm_services::{self, SwarmService};
use weft_node::swarm::swarm_network_id;
use weft_policy::{Binding, Publisher};

use super::{Plugin, vips};

/// Only managers receive these events.
const EVENTS: &str = r#"{"type":["service","node"]}"#;
/// The delay after an event, which combines the events of one deployment into few reads.
const DEBOUNCE: Duration = Duration::from_millis(200);
/// The interval between reads after an event. It doubles up to the maximum. These reads cover late
/// network definitions, concurrent writes by other managers, and this node's promotion.
const READ_INTERVAL_MIN: Duration = Duration::from_secs(1);
const READ_INTERVAL_MAX: Duration = Duration::from_secs(30);

impl Plugin {
    /// Connects to the engine once the cluster has a Swarm network. A manager without tasks makes
    /// no plugin calls that would show a restarted agent that the engine runs.
    pub(crate) async fn await_swarm_network(self: Arc<Self>, stop: CancellationToken) {
        let mut changes = self.access_changes.subscribe();
        let wait = async {
            loop {
                sleep(READ_INTERVAL_MIN).await;
                let exists = |node: &mut Node, _| {
                    let was_in_swarm = node.declaration_of(node.id()).swarm.is_some();
                    node.db().is_ready() && (was_in_swarm || !networks(node).is_empty())
                };
                if self.core.with_node(exists).await.unwrap_or_default() {
                    break;
                }
                _ = changes.changed().await;
            }
            drop(self.core.with_node(vips::withdraw_legacy).await);
            self.connect_unless_stopped();
        };
        stop.run_until_cancelled(wait).await;
    }

    /// Keeps the records current. Opens no connection later, which could start a stopping engine.
    pub(super) async fn publish_services(&self, engine: &Engine) -> Infallible {
        let follow = async {
            let response = engine.get(&format!("/events?filters={}", segment(EVENTS))).await?;
            let mut events = Lines::new(response.into_body());
            let engine = engine.on_one_connection().await?;
            let (mut interval, mut is_manager, mut refused) = (READ_INTERVAL_MIN, false, None);
            loop {
                // A worker's engine would log each request for the services as an error.
                is_manager = is_manager || engine.host().await.is_ok_and(|it| it.swarm.is_manager);
                if !is_manager {
                    self.set_unattached(SortedMap::new());
                } else if let Err(error) = self.copy_services(&engine, &mut refused).await {
                    tracing::debug!(%error, "cannot read the Swarm's services");
                    is_manager = false;
                }
                interval = match timeout(interval, events.next()).await {
                    Err(_) => (interval * 2).min(READ_INTERVAL_MAX),
                    Ok(Ok(Some(_))) => {
                        sleep(DEBOUNCE).await;
                        while let Some(Ok(Some(_))) = events.next().now_or_never() {
                            tokio::task::yield_now().await;
                        }
                        READ_INTERVAL_MIN
                    }
                    Ok(Ok(None) | Err(_)) => return anyhow::Ok(()),
                };
            }
        };
        if let Err(error) = follow.await {
            tracing::debug!(%error, "cannot follow the Swarm's services");
        }
        std::future::pending().await
    }

    /// Reads the services and writes their records. `refused` is the last error that was logged.
    async fn copy_services(
        &self,
        engine: &Engine,
        refused: &mut Option<String>,
    ) -> anyhow::Result<()> {
        let before = self.core.with_node(|node, _| (networks(node), swarm_services::all(node)));
        let (mut networks, before) = before.await?;
        let listed: Vec<Value> = engine.read("/services").await?;
        let (mut wanted, mut unattached) = (SortedMap::<_, Vec<_>>::new(), SortedMap::new());
        for service in &listed {
            let mut records = records(service, &networks).peekable();
            if records.peek().is_none() && !labels(service).is_empty() {
                unattached.insert(text(&service["Spec"]["Name"]), labels(service));
            }
            records.for_each(|(network, record)| wanted.entry(network).or_default().push(record));
        }
        self.set_unattached(unattached);
        // A network without services here may belong to another Swarm in the same cluster.
        let recorded: BTreeSet<NetworkId> = before.keys().map(|(network, _)| *network).collect();
        networks.retain(|_, network| recorded.contains(network) && !wanted.contains_key(network));
        if !networks.is_empty() {
            let own = engine.swarm_networks().await?.into_iter();
            wanted.extend(own.filter_map(|one| Some((*networks.get(&one.id)?, Vec::new()))));
        }
        let write = self.core.with_node(move |node, now| {
            // A manager that has written meanwhile may have read a later state.
            if swarm_services::all(node) != before {
                return None;
            }
            let mut failure = None;
            for (network, services) in wanted {
                if let Err(error) = swarm_services::replace(node, network, services, now) {
                    failure = Some(format!("network `{}`: {error}", node.network_name(network)));
                }
            }
            failure
        });
        let error = write.await?;
        if error.is_some() && error != *refused {
            tracing::warn!(error, "cannot publish the aliases and labels of some Swarm services");
            *refused = error;
        }
        Ok(())
    }

    fn set_unattached(&self, services: SortedMap<String, BTreeMap<String, String>>) {
        if *self.dns.unattached_services.borrow() != services {
            self.dns.unattached_services.send_replace(services);
            self.access_changes.send_replace(());
        }
    }
}

/// Lists the cluster's Swarm networks by the Swarm's id.
fn networks(node: &Node) -> SortedMap<String, NetworkId> {
    let all = node.db().definitions();
    all.filter_map(|one| Some((swarm_network_id(one)?.to_owned(), one.id))).collect()
}

/// Converts an item of `GET /services` to one record for each of its Weft networks.
fn records(
    service: &Value,
    networks: &SortedMap<String, NetworkId>,
) -> impl Iterator<Item = (NetworkId, SwarmService)> {
    let spec = &service["Spec"];
    // Old clients put the networks in the service instead of its task template.
    let has_own = items(&spec["TaskTemplate"]["Networks"]).next().is_some();
    let parent = if has_own { &spec["TaskTemplate"] } else { spec };
    items(&parent["Networks"]).filter_map(move |attachment| {
        let network = *networks.get(attachment["Target"].as_str()?)?;
        let vips = items(&service["Endpoint"]["VirtualIPs"])
            .filter(|vip| vip["NetworkID"] == attachment["Target"])
            .filter_map(|vip| text(&vip["Addr"]).parse::<IpNetwork>().ok());
        let record = SwarmService {
            id: text(&service["ID"]),
            name: text(&spec["Name"]),
            addresses: vips.map(|vip| vip.ip()).collect(),
            aliases: items(&attachment["Aliases"]).map(text).collect(),
            is_dnsrr: spec["EndpointSpec"]["Mode"] == "dnsrr",
            replicas: spec["Mode"]["Replicated"]["Replicas"].as_u64().unwrap_or_default(),
            labels: labels(service),
            mesh_ports: mesh_ports(service),
        };
        Some((network, record))
    })
}

fn mesh_ports(service: &Value) -> Vec<Binding> {
    let ports = items(&service["Endpoint"]["Ports"]).filter(|it| it["PublishMode"] != "host");
    Binding::merged(ports.filter_map(|it| {
        let port = format!("{}/{}", it["PublishedPort"], text(&it["Protocol"])).parse().ok()?;
        Binding::new(Publisher::Mesh, None, port, it["TargetPort"].as_u64()?.try_into().ok()?)
    }))
}

/// Returns the labels that are meant for Weft, including those with wrong capitalisation.
fn labels(service: &Value) -> BTreeMap<String, String> {
    let all = service["Spec"]["Labels"].as_object().into_iter().flatten();
    let own = all.filter(|(key, _)| key.trim().to_ascii_lowercase().starts_with("weft."));
    own.map(|(key, value)| (key.clone(), text(value))).collect()
}
