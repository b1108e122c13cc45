//! Swarm-only calls: allocation of Swarm-wide networks, and node discovery.

use std::convert::Infallible;
use std::net::IpAddr;
use std::time::Duration;

use ipnetwork::IpNetwork;
use tokio::time::timeout_at;
use weft_agent_diagnostics::doctor::overlap;
use weft_api::Definition;
use weft_api::control::ControlError;
use weft_api::driver::Scope;
use weft_api::plugin::network::{
    AllocateNetworkRequest, AllocateNetworkResponse, DiscoveryNotification, NetworkRequest,
};
use weft_ipam::{Purpose, Want};

use super::leader_addresses::{Registration, address_write};
use super::network_match::{NetworkSpec, swarm_network_id, vnis_of};
use super::networks::{check_swarm_owner, create_hint, own_name};
use super::pool_id::PoolId;
use super::records::{Origin, RetryPolicy};
use super::settings::{CLUSTER_NETWORK, Settings};
use super::{Plugin, checked_id};
use crate::control::Answer;
use crate::engine_api::EngineApi;
use crate::overlay_driver::options::VXLAN_IDS;

/// How long a leader waits for the deletion of a removed network whose name or subnet it requests
/// again. The leader allocates nothing else meanwhile. After a failure it retries when a task or
/// network is removed, or after five minutes at most.
const DELETION_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between checks that the network is deleted.
const DELETION_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The only discovery type that engines send to remote drivers: a node joined or left.
const NODE: i64 = 1;
/// The first and the longest delay between two reads of the Swarm's managers.
const MANAGERS_POLL_MIN: Duration = Duration::from_secs(1);
const MANAGERS_POLL_MAX: Duration = Duration::from_secs(30);

impl Plugin {
    /// The leader calls this once per network, and every new leader calls it again.
    pub(super) async fn allocate_network(
        &self,
        request: AllocateNetworkRequest,
    ) -> Answer<AllocateNetworkResponse> {
        let id = checked_id("NetworkID", &request.network_id)?;
        if self.scope == Scope::Local {
            return Err(ControlError::forbidden(
                "the plugin has scope `local`, but a Swarm network needs scope `global`",
            )
            .with_hint(
                "set docker_scope = \"global\" (WEFT_DOCKER_SCOPE=global) on every node and \
                 restart the agents",
            ));
        }
        let data: Vec<_> = request.ipv4_data.into_iter().chain(request.ipv6_data).collect();
        if data.iter().all(|data| data.pool.is_none()) {
            return Err(ControlError::invalid("a Weft network needs a subnet")
                .with_hint(create_hint(&self.name, None)));
        }
        let spec = NetworkSpec { data, settings: Settings::of_driver(&request.options)? };
        if spec.settings.cluster_network.is_none() {
            spec.settings.check()?;
        }
        let definition = self.swarm_network(id, &spec).await?;
        // A new leader allocates every network again, with the options returned to the last one.
        let registration = match spec.settings.cluster_network {
            Some(_) => Registration::Again,
            None => Registration::First,
        };
        let pools: Vec<_> = definition.subnets.iter().map(|subnet| subnet.pool).collect();
        let writes = self.granted().register_network(&pools, id, registration);
        self.controller.keep(writes).await?;
        for pool in spec.data.iter().filter_map(|data| data.pool) {
            self.end_reservation(pool).await?;
        }
        let mut options = request.options;
        options.insert(CLUSTER_NETWORK.to_owned(), definition.id.to_string());
        options.insert(VXLAN_IDS.to_owned(), vnis_of(&definition));
        Ok(AllocateNetworkResponse { options })
    }

    async fn swarm_network(&self, id: &str, spec: &NetworkSpec) -> Answer<Definition> {
        let known = spec.settings.cluster_network;
        let definitions = self.controller.definitions().await?;
        let existing = definitions.into_iter().find(|definition| {
            Some(definition.id) == known || swarm_network_id(definition) == Some(id)
        });
        if let Some(definition) = &existing {
            check_swarm_owner(definition, Some(id))?;
        }
        if let Some(definition) = existing
            && spec.for_existing().contradictions(&definition).is_empty()
        {
            return Ok(definition);
        }
        let reserved = spec.data.iter().filter_map(|data| data.pool).find_map(|pool| {
            match self.records().reservation(pool).map(|known| known.origin.clone()) {
                Some(Origin::Named(name)) => Some(name),
                Some(Origin::Found(_) | Origin::Asked | Origin::Default) | None => None,
            }
        });
        let name =
            reserved.or_else(|| spec.settings.network.clone()).unwrap_or_else(|| own_name(id));
        // The options returned to the last leader contain the old VNI, and VNIs are never reused.
        let mut spec = spec.clone();
        if known.is_some() {
            spec.settings.vnis = None;
        }
        self.find_or_create(&name, &spec, Some(id)).await
    }

    /// Schedules the deletion of a network that the Swarm has removed. Its last tasks stop soon.
    pub(super) async fn free_network(&self, request: NetworkRequest) -> Answer<()> {
        let id = checked_id("NetworkID", &request.network_id)?;
        let writes = self.granted().end(id);
        self.controller.keep(writes).await?;
        let definitions = self.controller.definitions().await?;
        let of_swarm =
            definitions.into_iter().find(|definition| swarm_network_id(definition) == Some(id));
        let Some(definition) = of_swarm else { return Ok(()) };
        self.retire(definition.id, RetryPolicy::Always).await
    }

    /// Waits for the deletion of removed Swarm networks that have this name or subnet. The Swarm
    /// does not wait for their last tasks, and the new network must not contain those tasks.
    pub(super) async fn await_deletion(
        &self,
        name: Option<&str>,
        pool: Option<IpNetwork>,
    ) -> Answer<()> {
        let deadline = tokio::time::Instant::now() + DELETION_TIMEOUT;
        while let Some(ending) = self.pending_deletion(name, pool).await? {
            let part = self.controller.attached_member_names(ending.id).await?;
            if !part.away.is_empty() {
                // Deletion needs the unreachable members, so do not wait.
                return Err(deletion_pending_error(&ending, &part.away));
            }
            if part.here.is_empty() {
                // Run on a separate task, so that the deadline does not cancel the deletion.
                let controller = self.controller.clone();
                let network = ending.id;
                let deletion = async move { controller.retire_network(network).await };
                if let Ok(done) = timeout_at(deadline, self.controller.tasks().run(deletion)).await
                    && matches!(done, Ok(Ok(true)))
                {
                    continue;
                }
            }
            if tokio::time::Instant::now() >= deadline {
                return Err(deletion_pending_error(&ending, &part.here));
            }
            tokio::time::sleep(DELETION_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns a removed Swarm network that has this name or overlaps this subnet.
    async fn pending_deletion(
        &self,
        name: Option<&str>,
        pool: Option<IpNetwork>,
    ) -> Answer<Option<Definition>> {
        let retiring = self.records().retiring();
        let is_meant = |definition: &Definition| {
            Some(definition.name.as_str()) == name
                || definition
                    .subnets
                    .iter()
                    .any(|subnet| pool.is_some_and(|pool| overlap(subnet.pool, pool)))
        };
        let definitions = self.controller.definitions().await?;
        Ok(definitions.into_iter().find(|definition| {
            retiring.get(&definition.id) == Some(&RetryPolicy::Always) && is_meant(definition)
        }))
    }

    /// Allocates an address to the leader for a task or service on any node. A specific address is
    /// granted only once until it is released.
    pub(super) async fn grant(&self, id: &PoolId, want: Want) -> Answer<IpNetwork> {
        let definition = self.network_of(id).await?;
        let named = match want {
            Want::Replay(address) | Want::Exact(address) => Some(address),
            Want::First | Want::Serial => None,
        };
        if let Some(address) = named
            && !self.granted().give(id.pool, address)
        {
            return Err(ControlError::forbidden(format!(
                "address `{address}` of network `{}`: Address already in use: allocated to the \
                 Swarm",
                definition.name
            ))
            .with_hint("choose another --ip, or omit it"));
        }
        let (network, purpose) = (definition.id, Purpose::Swarm);
        let allocated =
            self.controller.allocate_held(network, id.pool, want, id.sub_pool, purpose).await;
        match (&allocated, named) {
            (Ok(allocated), _) => {
                self.granted().give(id.pool, allocated.ip());
                self.controller.keep([address_write(id.pool, allocated.ip())]).await?;
            }
            (Err(_), Some(address)) => {
                // The grant was not persisted yet.
                drop(self.granted().take_back(id.pool, address));
            }
            (Err(_), None) => {}
        }
        allocated
    }

    /// Adds the Swarm's managers to the discovered nodes until this node is in a cluster. The
    /// engine itself announces only the nodes that join the Swarm after the plugin was enabled.
    pub(super) async fn discover_managers(&self, engine: &EngineApi) -> Infallible {
        let mut delay = MANAGERS_POLL_MIN;
        while self.scope == Scope::Global && !self.controller.is_member().await {
            match engine.other_managers().await {
                Ok(managers) => {
                    for address in managers {
                        self.discovered.send_if_modified(|known| known.insert(address));
                    }
                }
                Err(error) => tracing::debug!(%error, "cannot list the Swarm's managers"),
            }
            tokio::time::sleep(delay).await;
            delay = (delay * 2).min(MANAGERS_POLL_MAX);
        }
        std::future::pending().await
    }

    pub(super) fn discover_new(&self, notification: &DiscoveryNotification) -> Answer<()> {
        let Some(address) = other_node(notification)? else { return Ok(()) };
        self.discovered.send_if_modified(|known| known.insert(address));
        Ok(())
    }

    pub(super) fn discover_delete(&self, notification: &DiscoveryNotification) -> Answer<()> {
        let Some(address) = other_node(notification)? else { return Ok(()) };
        self.discovered.send_if_modified(|known| known.remove(&address));
        Ok(())
    }
}

/// Builds the error for a removed Swarm network that blocks a new one.
fn deletion_pending_error(ending: &Definition, on: &[String]) -> ControlError {
    let network = swarm_network_id(ending).unwrap_or_default();
    let on = if on.is_empty() { String::new() } else { format!(" on `{}`", on.join("`, `")) };
    ControlError::unavailable(format!(
        "network `{}` still belongs to Swarm network `{network}`, which was removed but is \
         still in use{on}",
        ending.name
    ))
    .with_hint(
        "the Swarm will try again when its last tasks have stopped; a node that is down holds \
         the network until it returns, so in that case choose another name and subnet",
    )
}

/// Returns the notification's address if it is about another Swarm node.
fn other_node(notification: &DiscoveryNotification) -> Answer<Option<IpAddr>> {
    if notification.discovery_type != NODE || notification.discovery_data.is_self {
        return Ok(None);
    }
    let text = &notification.discovery_data.address;
    text.parse()
        .map(Some)
        .map_err(|_| ControlError::invalid(format!("`{text}` is not a valid Swarm node address")))
}

#[cfg(test)]
mod tests {
    use weft_api::discovery::NodeDiscoveryData;

    use super::*;

    fn notification(discovery_type: i64, address: &str, is_self: bool) -> DiscoveryNotification {
        DiscoveryNotification {
            discovery_type,
            discovery_data: NodeDiscoveryData {
                address: address.to_owned(),
                is_self,
                ..NodeDiscoveryData::default()
            },
        }
    }

    #[test]
    fn only_other_nodes_are_discovered() {
        let one: IpAddr = "10.99.0.3".parse().unwrap();
        assert_eq!(other_node(&notification(1, "10.99.0.3", false)).unwrap(), Some(one));
        assert_eq!(other_node(&notification(1, "10.99.0.1", true)).unwrap(), None);
        assert_eq!(other_node(&notification(2, "", false)).unwrap(), None);
        assert!(other_node(&notification(1, "somewhere", false)).is_err());
    }
}
