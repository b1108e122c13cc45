//! Looks up the cluster's network definitions, and waits for those that have not arrived yet.

use std::time::Duration;

use ipnetwork::IpNetwork;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;
use weft_agent_docker::provisioning::has_docker_flag;
use weft_api::control::AgentError;
use weft_api::{Definition, NetworkId, NodeId};
use weft_node::{State, conflicts, encryption};

use crate::control::{Answer, ErrorKind, NetworkRef, resolve};
use crate::core::CoreHandle;

/// How long to wait for the definition of a network that a peer has just created.
const DEFINITION_TIMEOUT: Duration = Duration::from_millis(200);
/// How long to wait for the initial sync after a join or a start.
const SYNC_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a request for a network's tables counts as outstanding.
const FETCH_TIMEOUT: Duration = Duration::from_millis(250);

/// A read-only view of the cluster's networks.
#[derive(Debug)]
pub(crate) struct Definitions {
    core: CoreHandle,
    /// Notified when a network is defined or deleted, and when all definitions have been synced.
    changed: Notify,
}

impl Definitions {
    pub(crate) fn new(core: CoreHandle) -> Self {
        Self { core, changed: Notify::new() }
    }

    /// Lists the cluster's networks.
    pub(crate) async fn all(&self) -> Answer<Vec<Definition>> {
        self.core.read(|state| state.definitions().cloned().collect()).await
    }

    /// Finds a network by its id.
    pub(crate) async fn get(&self, network: NetworkId) -> Answer<Option<Definition>> {
        self.core.read(move |state| state.definition(network).cloned()).await
    }

    /// Finds a network by its name.
    pub(crate) async fn named(&self, name: &str) -> Answer<Option<Definition>> {
        let name = name.to_owned();
        self.core.read(move |state| conflicts::named(state, &name).cloned()).await
    }

    /// Finds the network with exactly this subnet. After a network partition heals, two networks
    /// may have the same subnet. That of this host's engine is preferred, then the winner.
    pub(crate) async fn with_subnet(&self, pool: IpNetwork) -> Answer<Option<Definition>> {
        self.core
            .read(move |state| {
                let has = |d: &&Definition| d.subnets.iter().any(|subnet| subnet.pool == pool);
                let is_held =
                    |d: &&Definition| state.endpoints().holds().any(|hold| hold.network == d.id);
                state
                    .definitions()
                    .filter(has)
                    .min_by_key(|d| (!is_held(d), d.stamp, d.id))
                    .cloned()
            })
            .await
    }

    /// Finds a network, and waits for it in case a peer has just created it.
    pub(crate) async fn wait_for(
        &self,
        timeout: Duration,
        find: impl Fn(&Definition) -> bool + Send + Sync,
    ) -> Answer<Option<Definition>> {
        let find = |state: &State| state.definitions().find(|d| find(d)).cloned();
        self.core.wait_until(timeout, |state| find(state).is_some()).await?;
        self.core.read(find).await
    }

    /// Returns the members that are attached to a network, including this node.
    pub(crate) async fn attached_members(&self, network: NetworkId) -> Answer<Vec<NodeId>> {
        self.core.read(move |state| state.attached(network).into_iter().collect()).await
    }

    /// Returns whether a network has `--docker`.
    pub(crate) async fn has_docker_flag(&self, network: &Definition) -> Answer<bool> {
        let network = network.clone();
        self.core.read(move |state| has_docker_flag(state, &network)).await
    }

    /// Returns whether `weft network encrypt` has overridden the options of this name's networks.
    pub(crate) async fn requires_encryption(&self, name: &str) -> Answer<bool> {
        let name = name.to_owned();
        self.core.read(move |state| encryption::is_required(state, &name)).await
    }

    /// Returns whether a network is deleted, or a proposal to delete it is pending.
    pub(crate) async fn is_ending(&self, network: NetworkId) -> Answer<bool> {
        self.core.read(move |state| state.is_deleted(network) || state.is_barred(network)).await
    }

    /// Finds a network by id, prefix or name. Waits briefly for an unknown network, which may have
    /// been created while this node was down, or by a peer a moment ago.
    pub(crate) async fn resolve(&self, network: &NetworkRef) -> Answer<Definition> {
        let is_unknown =
            |found: &Answer<_>| matches!(found, Err(error) if error.kind() == ErrorKind::NotFound);
        let found = self.resolve_now(network).await;
        if !is_unknown(&found) {
            return found;
        }
        self.wait_for_sync().await?;
        let wanted = network.clone();
        let is_known = move |state: &State| !is_unknown(&resolve_in(state, &wanted));
        self.core.wait_until(DEFINITION_TIMEOUT, is_known).await?;
        self.resolve_now(network).await
    }

    async fn resolve_now(&self, network: &NetworkRef) -> Answer<Definition> {
        let network = network.clone();
        self.core.read(move |state| resolve_in(state, &network)).await?
    }

    /// Finds a network. Fails unless this node is attached to the network, because only attached
    /// nodes have its tables.
    pub(crate) async fn resolve_attached(&self, network: &NetworkRef) -> Answer<Definition> {
        let definition = self.resolve(network).await?;
        let id = definition.id;
        if self.core.state().await?.is_attached(id) {
            return Ok(definition);
        }
        Err(AgentError::forbidden(format!(
            "this node is not attached to network `{}`, so it has none of its tables",
            definition.name
        ))
        .with_hint(format!(
            "attach an endpoint or create a table entry on this node, or query an attached node \
             (`weft network inspect {} --verbose` lists them)",
            definition.name
        )))
    }

    /// Waits until this node has received the cluster-wide records, such as network definitions,
    /// from its peers. The wait is bounded, because a dead peer blocks the sync until it is
    /// declared failed.
    pub(crate) async fn wait_for_sync(&self) -> Answer<()> {
        let deadline = tokio::time::Instant::now() + SYNC_TIMEOUT;
        loop {
            // The dispatcher, unlike the core, signals the sync only after it has published this
            // host's tunnel ports and key. Subscribe before the check, so that no signal is missed.
            let changed = self.changed();
            if self.core.state().await?.is_ready()
                || tokio::time::timeout_at(deadline, changed).await.is_err()
            {
                return Ok(());
            }
        }
    }

    /// Waits briefly for the tables of a network that this node has just attached to, so that its
    /// first container can resolve and reach the containers of peers.
    pub(crate) async fn wait_for_tables(&self, network: NetworkId) -> Answer<()> {
        let deadline = tokio::time::Instant::now() + SYNC_TIMEOUT;
        let has_tables = move |state: &State| {
            !state.is_fetching(network, std::time::Instant::now())
                || state
                    .catalog()
                    .network(network)
                    .containers()
                    .any(|(_, it)| it.node != state.id())
        };
        // An unanswered request expires without waking the core.
        while !self.core.wait_until(FETCH_TIMEOUT, has_tables).await?
            && tokio::time::Instant::now() < deadline
        {}
        Ok(())
    }

    /// Completes at the next change of the definitions. Call it before reading them.
    pub(crate) fn changed(&self) -> Notified<'_> {
        self.changed.notified()
    }

    /// Wakes all tasks that wait for a change.
    pub(crate) fn notify_changed(&self) {
        self.changed.notify_waiters();
    }
}

/// Finds a known network by id, prefix or name. If both sides of a partition created the name, it
/// refers to the network that this host uses, or else to the winner.
pub(crate) fn resolve_in(state: &State, network: &NetworkRef) -> Answer<Definition> {
    let named = conflicts::named(state, network.as_str());
    // Only a full id takes precedence over a name.
    if let Some(named) = named.filter(|_| network.as_str().parse::<weft_api::NetworkId>().is_err())
    {
        return Ok(named.clone());
    }
    let named = named.map(|one| one.id);
    let all = state.definitions();
    let candidates = all.filter(|one| one.name != network.as_str() || Some(one.id) == named);
    resolve("network", network.as_str(), candidates, |definition| {
        (definition.id.to_string(), definition.name.clone())
    })
    .cloned()
}
