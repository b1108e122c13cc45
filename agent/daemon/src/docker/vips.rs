//! Finds every virtual IP (VIP) that a client may use for a Swarm service.
//!
//! An engine learns a service's VIP from the first task that it sees, and keeps resolving the
//! service's name to that VIP until the service has no tasks. Meanwhile the Swarm may assign
//! another VIP, for example under a leader without the plugin. So engines can disagree with each
//! other and with `docker service inspect`. Each node therefore publishes the VIPs that only its
//! own engine knows, and the service's tasks serve those VIPs too.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use weft_agent_client::docker_names::is_swarm_network;
use weft_agent_client::engine::swarm::ListedVip;
use weft_agent_diagnostics::health::services::swarm_service;
use weft_api::{EndpointId, NetworkId};
use weft_names::TASKS;
use weft_node::Node;

use super::Plugin;
use crate::containers::containers;
use crate::control::Answer;

/// The table of published VIPs. Key: `NODE/SERVICE/ADDRESS`. The value is empty.
const TABLE: &str = "weft.swarm_vips";
/// Timeout of a DNS query to the engine. It is below the two seconds between the removal of a task
/// from the engine's DNS and the stop of that task.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between checks whether a service's tasks have changed.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between reads of the VIPs of a network whose tasks have not changed.
const READ_INTERVAL: Duration = Duration::from_secs(30);

/// A Swarm service in one network.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Service {
    pub(super) name: String,
    /// The engine's id of the network.
    pub(super) network: String,
    pub(super) network_name: String,
}

/// A Swarm network, and a local container from which to query the engine's DNS server.
struct QuerySource {
    engine_network: String,
    engine_name: String,
    sandbox: String,
}

/// For each task of a service, the virtual IPs (VIPs) for which the task is a backend.
type Served = BTreeMap<EndpointId, Vec<IpAddr>>;
/// A service's name and one of its VIPs.
type Vip = (String, IpAddr);

/// Resolves the addresses of a service's healthy tasks with the engine's DNS server.
pub(super) async fn healthy_tasks(sandbox: &str, service: &Service) -> anyhow::Result<Vec<IpAddr>> {
    resolve(sandbox, &format!("{TASKS}{}.{}", service.name, service.network_name)).await
}

async fn resolve(sandbox: &str, name: &str) -> anyhow::Result<Vec<IpAddr>> {
    // The engine forwards an unknown name upstream, where the query may get no response.
    Ok(timeout(QUERY_TIMEOUT, weft_agent_dns::ask_engine(sandbox, name)).await??)
}

impl Plugin {
    /// Resolves a service's VIPs, given its healthy `tasks`. Returns `None` if the engine does not
    /// know the name.
    pub(super) async fn resolve_vips(
        &self,
        sandbox: &str,
        network: NetworkId,
        service: &Service,
        tasks: &[IpAddr],
    ) -> Option<BTreeSet<IpAddr>> {
        let name = format!("{}.{}", service.name, service.network_name);
        let mut found: BTreeSet<IpAddr> = resolve(sandbox, &name).await.ok()?.into_iter().collect();
        let (tasks, is_shared) = (tasks.to_vec(), found.len() > 1);
        let vips = self.core.with_node(move |node, _| {
            let definition = node.db().definition(network)?;
            found.retain(|one| definition.subnets.iter().any(|subnet| subnet.pool.contains(*one)));
            if found.is_empty() {
                return None;
            }
            // Remove the addresses of containers, which are not VIPs. The name of a service without
            // a VIP resolves to its tasks, and another container may have the name as an alias.
            found.retain(|one| {
                !tasks.contains(one)
                    && !node.endpoints().has_address(network, *one)
                    && weft_node::holders::live_holder(node, network, *one).is_none()
            });
            let may_be_alias = is_shared && !found.is_empty();
            Some((found, if may_be_alias { services(node, network) } else { BTreeMap::new() }))
        });
        let (mut vips, others) = vips.await.ok()??;
        // If another service has this service's name as an alias, the DNS answer also includes the
        // other service's VIP. Resolve each other service by its own name, and remove its VIP from
        // the result.
        for other in others.keys().filter(|other| **other != service.name) {
            let theirs = resolve(sandbox, &format!("{other}.{}", service.network_name)).await;
            if let Ok([theirs]) = theirs.as_deref() {
                vips.remove(theirs);
            }
        }
        Some(vips)
    }

    /// Returns the VIPs that live nodes have published for a service.
    pub(super) async fn published_vips(
        &self,
        network: NetworkId,
        service: &str,
    ) -> Answer<BTreeSet<IpAddr>> {
        let service = service.to_owned();
        let published = self.core.with_node(move |node, _| {
            let vips = node.db().walk(network, TABLE).filter_map(|entry| parse_key(&entry.key));
            vips.filter(|(name, _)| *name == service).map(|(_, address)| address).collect()
        });
        published.await
    }

    /// Publishes to the cluster, until `stop`, each Swarm service VIP that this host's engine knows
    /// but that some task of the service does not yet accept traffic for.
    pub(crate) async fn publish_vips(self: Arc<Self>, stop: CancellationToken) {
        let mut calls = self.state.engine_runs.subscribe();
        let mut read = BTreeMap::new();
        let publish = async {
            loop {
                sleep(POLL_INTERVAL).await;
                // If this host has no container in a Swarm network, wait for the engine's next
                // plugin call, which may announce such a container. The loop then still sleeps
                // before the next update, because the agent inspects the new container only after
                // that call.
                if matches!(self.update_vips(&mut read).await, Ok(false)) {
                    drop(timeout(READ_INTERVAL, calls.changed()).await);
                }
            }
        };
        stop.run_until_cancelled(publish).await;
    }

    /// Updates the VIPs that this node publishes. Returns whether this engine has a container in a
    /// Swarm network.
    ///
    /// `read` caches, for each network, the tasks at the last read of its VIPs and the time of that
    /// read.
    async fn update_vips(
        &self,
        read: &mut BTreeMap<NetworkId, (BTreeMap<String, Served>, Instant)>,
    ) -> Answer<bool> {
        let sources = self.sources().await?;
        read.retain(|network, _| sources.contains_key(network));
        let mut listed = None;
        for (&network, source) in &sources {
            let services = self.core.with_node(move |node, _| services(node, network)).await?;
            let last = read.get(&network).filter(|(_, at)| at.elapsed() < READ_INTERVAL);
            let mut due = services.clone();
            due.retain(|name, tasks| last.is_none_or(|(last, _)| last.get(name) != Some(tasks)));
            let at = last.map_or_else(Instant::now, |(_, at)| *at);
            if !due.is_empty() && listed.is_none() {
                listed = Some(self.listed_vips().await);
            }
            let mut known = BTreeMap::new();
            for (name, tasks) in due {
                let listed = listed.as_deref().unwrap_or_default();
                if let Some(vips) = self.known_vips(network, source, &name, &tasks, listed).await {
                    known.insert(name, vips);
                }
            }
            read.insert(network, (services.clone(), at));
            let write = move |node: &mut Node, now| write(node, network, &services, &known, now);
            self.core.with_node(write).await?;
        }
        // Delete this node's entries in a network's VIP table once the network has no local
        // container. A node that owns table entries stays attached to the network.
        let used: BTreeSet<NetworkId> = sources.keys().copied().collect();
        let withdraw = self.core.with_node(move |node, now| {
            for network in node.db().own_attachments() {
                if !used.contains(&network) && node.endpoints().of(network).next().is_none() {
                    write(node, network, &BTreeMap::new(), &BTreeMap::new(), now);
                }
            }
        });
        withdraw.await?;
        Ok(!sources.is_empty())
    }

    async fn sources(&self) -> Answer<BTreeMap<NetworkId, QuerySource>> {
        let names: BTreeMap<String, String> = {
            let containers = self.dns.containers();
            let places = containers.all().filter(|place| is_swarm_network(&place.network));
            places.map(|place| (place.network.clone(), place.network_name.clone())).collect()
        };
        let sources = self.core.with_endpoints(move |all| {
            let sources = all.all().filter_map(|endpoint| {
                let engine_network = endpoint.engine.as_ref()?.engine_network.clone();
                let engine_name = names.get(&engine_network)?.clone();
                let sandbox = endpoint.sandbox.as_ref()?.key.clone();
                Some((endpoint.network, QuerySource { engine_network, engine_name, sandbox }))
            });
            sources.collect()
        });
        sources.await
    }

    /// Lists the Swarm's current VIPs, which only a manager knows.
    async fn listed_vips(&self) -> Vec<ListedVip> {
        let Some(engine) = self.state.polled_engine.borrow().clone() else { return Vec::new() };
        if !engine.host().await.is_ok_and(|host| host.swarm.is_manager) {
            return Vec::new();
        }
        engine.listed_vips().await.unwrap_or_default()
    }

    /// Returns a service's VIPs according to the local engine: those that its DNS server returns,
    /// and those in `listed`, from its API. Returns `None` on failure.
    async fn known_vips(
        &self,
        network: NetworkId,
        source: &QuerySource,
        name: &str,
        tasks: &Served,
        listed: &[ListedVip],
    ) -> Option<BTreeSet<IpAddr>> {
        let service = Service {
            name: name.to_owned(),
            network: source.engine_network.clone(),
            network_name: source.engine_name.clone(),
        };
        let its = listed.iter().filter(|vip| vip.service == name && vip.network == service.network);
        let mut vips: BTreeSet<IpAddr> = its.map(|vip| vip.address).collect();
        // Query the engine's DNS server only if the service has a healthy task. Otherwise the
        // engine would forward the queries to the upstream DNS server.
        if tasks.values().any(|serves| !serves.is_empty()) {
            let healthy = healthy_tasks(&source.sandbox, &service).await.ok()?;
            let resolved = self.resolve_vips(&source.sandbox, network, &service, &healthy).await;
            vips.extend(resolved.unwrap_or_default());
        }
        Some(vips)
    }
}

/// Lists a network's Swarm services by name.
fn services(node: &Node, network: NetworkId) -> BTreeMap<String, Served> {
    let mut services = BTreeMap::<String, Served>::new();
    for task in node.db().definition(network).into_iter().flat_map(|of| containers(node, of)) {
        if let Some(name) = swarm_service(&task) {
            services.entry(name.to_owned()).or_default().insert(task.endpoint, task.serves.clone());
        }
    }
    services
}

/// Updates this node's entries in the table of published VIPs. `known` has the VIPs that the local
/// engine has just reported, by service name.
fn write(
    node: &mut Node,
    network: NetworkId,
    services: &BTreeMap<String, Served>,
    known: &BTreeMap<String, BTreeSet<IpAddr>>,
    now: std::time::Instant,
) {
    // Write nothing until this node has synced with its peers. Before that, it may not know its own
    // latest entries.
    if !node.db().is_ready() {
        return;
    }
    let own = node.id();
    let entries = node.db().walk(network, TABLE).filter(|entry| entry.owner == own);
    let published: BTreeSet<Vip> = entries.filter_map(|entry| parse_key(&entry.key)).collect();
    let wanted = to_publish(&published, services, known);
    if wanted == published {
        return;
    }
    let key = |(service, address): &Vip| format!("{}/{service}/{address}", own.short());
    node.with_db(now, |db| {
        // Ignore errors: a write fails only if the network was deleted or its tables are full.
        for vip in published.difference(&wanted) {
            drop(db.delete_entry(network, TABLE, &key(vip), now));
        }
        for vip in wanted.difference(&published) {
            drop(db.create_entry(network, TABLE, &key(vip), Vec::new(), now));
        }
    });
    node.spare_network(network, now);
}

/// Returns the virtual IPs (VIPs) that this node should publish to the cluster.
///
/// A VIP is added if the local engine knows it and some task of the service is not yet a backend
/// for it. The VIP then stays published for as long as the engine knows it, even once all tasks are
/// backends for it, because they may be backends only as a result of the publication.
fn to_publish(
    published: &BTreeSet<Vip>,
    services: &BTreeMap<String, Served>,
    known: &BTreeMap<String, BTreeSet<IpAddr>>,
) -> BTreeSet<Vip> {
    let kept = published.iter().filter(|(name, address)| {
        services.contains_key(name) && known.get(name).is_none_or(|vips| vips.contains(address))
    });
    let missing = known.iter().flat_map(|(name, vips)| {
        let backends = services.get(name).into_iter().flat_map(Served::values);
        let backends: Vec<_> = backends.filter(|serves| !serves.is_empty()).collect();
        let is_missing = move |vip: &&IpAddr| {
            backends.is_empty() || backends.iter().any(|serves| !serves.contains(vip))
        };
        vips.iter().filter(is_missing).map(|vip| (name.clone(), *vip))
    });
    kept.cloned().chain(missing).collect()
}

fn parse_key(key: &str) -> Option<Vip> {
    let (service, address) = key.split_once('/')?.1.rsplit_once('/')?;
    Some((service.to_owned(), address.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vip(last: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, last])
    }

    /// Runs `to_publish` for one service. Addresses are given by their last byte.
    fn publish(published: &[u8], tasks: &[&[u8]], known: Option<&[u8]>) -> Vec<IpAddr> {
        let web = || "web".to_owned();
        let published = published.iter().map(|last| (web(), vip(*last))).collect();
        let served = tasks.iter().zip(0..).map(|(serves, number)| {
            (EndpointId::from_bytes([number; 16]), serves.iter().copied().map(vip).collect())
        });
        let served: Served = served.collect();
        let services = Some((web(), served)).filter(|_| !tasks.is_empty()).into_iter().collect();
        let known = known.map(|vips| (web(), vips.iter().copied().map(vip).collect()));
        let wanted = to_publish(&published, &services, &known.into_iter().collect());
        wanted.into_iter().map(|(_, address)| address).collect()
    }

    #[test]
    fn a_vip_is_published_only_if_a_backend_lacks_it() {
        assert!(publish(&[], &[&[2], &[2], &[]], Some(&[2])).is_empty());
        assert_eq!(publish(&[], &[&[2], &[9]], Some(&[2])), [vip(2)]);
        assert_eq!(publish(&[], &[&[2]], Some(&[2, 9])), [vip(9)]);
    }

    #[test]
    fn a_vip_is_withdrawn_when_the_engine_or_the_service_no_longer_has_it() {
        assert_eq!(publish(&[2], &[&[2, 9]], Some(&[2])), [vip(2)]);
        assert_eq!(publish(&[2], &[&[2, 9]], None), [vip(2)]);
        assert!(publish(&[2], &[&[2, 9]], Some(&[9])).is_empty());
        assert!(publish(&[2], &[], None).is_empty());
    }
}
