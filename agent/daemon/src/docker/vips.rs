//! Finds every virtual IP (VIP) that a client may use for a Swarm service.
//!
//! Weft's resolver returns the VIP that a manager has published. The tasks also serve the VIP that
//! their own engine knows. That covers services without a record, and clients that still use an
//! earlier VIP, which the Swarm replaces for example under a leader without the plugin.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use tokio::time::timeout;
use weft_api::NetworkId;
use weft_names::{TASKS, service_of_task};
use weft_node::Node;
use weft_node::access::swarm_services::SwarmServices;

use super::Plugin;
use crate::control::Answer;

/// The table in which nodes of release 0.3.0 publish the VIPs that their engines return. Key:
/// `NODE/SERVICE/ADDRESS`.
const LEGACY_TABLE: &str = "weft.swarm_vips";
/// Timeout of a DNS query to the engine. It is below the two seconds between the removal of a task
/// from the engine's DNS and the stop of that task.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// A Swarm service in one network.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Service {
    pub(super) name: String,
    pub(super) id: String,
    /// The engine's id of the network.
    pub(super) network: String,
    pub(super) network_name: String,
}

/// Resolves the addresses of a service's healthy tasks with the engine's DNS server.
pub(super) async fn healthy_tasks(sandbox: &str, service: &Service) -> anyhow::Result<Vec<IpAddr>> {
    resolve(sandbox, &format!("{TASKS}{}.{}", service.name, service.network_name)).await
}

pub(super) async fn resolve(sandbox: &str, name: &str) -> anyhow::Result<Vec<IpAddr>> {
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
            Some((found, if may_be_alias { services(node, network) } else { BTreeSet::new() }))
        });
        let (mut vips, others) = vips.await.ok()??;
        // If another service has this service's name as an alias, the DNS answer also includes the
        // other service's VIP. Resolve each other service by its own name, and remove its VIP from
        // the result.
        for other in others.iter().filter(|other| **other != service.name) {
            let theirs = resolve(sandbox, &format!("{other}.{}", service.network_name)).await;
            if let Ok([theirs]) = theirs.as_deref() {
                vips.remove(theirs);
            }
        }
        Some(vips)
    }

    /// Returns the VIPs that a service's tasks must serve, given those that the local engine knows.
    pub(super) async fn vips_to_serve(
        &self,
        network: NetworkId,
        service: &Service,
        of_engine: &BTreeSet<IpAddr>,
        records: &SwarmServices,
    ) -> Answer<Vec<IpAddr>> {
        let name = service.name.clone();
        let legacy = self.core.with_node(move |node, _| {
            let vips = node.db().walk(network, LEGACY_TABLE).filter_map(|entry| {
                let (service, address) = entry.key.split_once('/')?.1.rsplit_once('/')?;
                address.parse().ok().filter(|_| service == name)
            });
            vips.collect::<BTreeSet<IpAddr>>()
        });
        let mut vips = &legacy.await? | of_engine;
        // If the service itself has no record, the other records may be older than the engine's.
        let own = records.get(&(network, service.name.clone()));
        if let Some(own) = own.filter(|own| own.id == service.id) {
            // A stale engine may return an address that now belongs to another service.
            for (_, record) in records.iter().filter(|((of, _), _)| *of == network) {
                vips.retain(|vip| !record.addresses.contains(vip));
            }
            vips.extend(&own.addresses);
        }
        Ok(vips.into_iter().collect())
    }
}

/// Lists the names of the Swarm services that have a task in a network.
fn services(node: &Node, network: NetworkId) -> BTreeSet<String> {
    let network = node.catalog().network(network);
    let names = network.containers().filter_map(|(_, task)| service_of_task(&task.names));
    names.map(str::to_owned).collect()
}

/// Deletes the VIPs that this node published before an upgrade. They would keep it attached.
pub(super) fn withdraw_legacy(node: &mut Node, now: Instant) {
    for network in node.db().own_attachments() {
        let own = node.db().walk(network, LEGACY_TABLE).filter(|entry| entry.owner == node.id());
        let keys: Vec<_> = own.map(|entry| entry.key.to_string()).collect();
        for key in keys {
            // This fails only if the network was deleted.
            drop(node.with_db(now, |db| db.delete_entry(network, LEGACY_TABLE, &key, now)));
            node.spare_network(network, now);
        }
    }
}
