//! Garbage collection: releases unused pools and addresses, deletes endpoints orphaned by an engine
//! crash, and deletes networks that no engine uses any more.

use std::net::IpAddr;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::StreamExt;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weft_api::{EndpointId, NetworkId};
use weft_collections::SortedMap;
use weft_node::endpoints::Endpoint;
use weft_node::swarm::swarm_network_id;

use super::records::{PREFIX, RetryPolicy};
use super::{Plugin, is_swarm_network};
use crate::addresses::LINGERING_S_MAX;
use crate::clock::now_s;
use crate::control::{Answer, ErrorKind};

/// How long a restarted engine gets to delete the endpoints of its previous run.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(120);
/// Initial delay between attempts to delete a network. Doubles after each attempt.
const RETRY: Duration = Duration::from_millis(250);
/// Maximum delay between attempts.
const RETRY_MAX: Duration = Duration::from_secs(30);
/// Maximum delay between attempts to delete a network that the Swarm has removed.
const SWARM_RETRY_MAX: Duration = Duration::from_secs(2);
/// The number of attempts to delete a network that other nodes may still use. This node then gives
/// up, and the last node that uses the network deletes it later.
const BRIEF_ATTEMPTS: u32 = 6;

/// Maximum number of concurrent network deletions.
const MAX_CONCURRENT_DELETIONS: usize = 16;

/// How long an endpoint may take to join a sandbox; an engine needs a few milliseconds. After this
/// time, an endpoint without a sandbox is deleted if the engine requests its address again.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Networks pending deletion, each with its attempt count and next attempt time.
type Attempts = SortedMap<NetworkId, (u32, Instant)>;

/// The engine's state, as inferred from its calls.
#[derive(Debug, Default)]
pub(super) struct EngineActivity {
    /// Time of the engine's last observed start.
    started: Option<Instant>,
    /// Time of the engine's last call.
    last_call: Option<Instant>,
    /// Endpoints without a sandbox.
    unjoined: SortedMap<EndpointId, Unjoined>,
}

/// When and how an endpoint was found without a sandbox.
#[derive(Debug, Clone, Copy)]
struct Unjoined {
    since: Instant,
    found_at: FoundAt,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FoundAt {
    /// The endpoint had no sandbox when the agent restored it at startup.
    Startup,
    /// The endpoint was found without a sandbox after the agent's start-up.
    Runtime,
    /// The engine has just made a call for the endpoint, so a further call is expected.
    EngineCall,
}

impl EngineActivity {
    fn update(&mut self, endpoints: &[Endpoint], found_at: FoundAt) {
        self.unjoined.retain(|id, _| endpoints.iter().any(|endpoint| endpoint.id == *id));
        for endpoint in endpoints {
            let unjoined = Unjoined { since: Instant::now(), found_at };
            self.unjoined.entry(endpoint.id).or_insert(unjoined);
        }
    }

    /// Returns the time from which an endpoint without a sandbox counts as orphaned. Returns `None`
    /// if Docker has neither restarted nor made a late enough call, and so may not have had a
    /// chance to delete the endpoint itself.
    fn orphaned_at(&self, endpoint: &Endpoint) -> Option<Instant> {
        let Unjoined { since, found_at } = *self.unjoined.get(&endpoint.id)?;
        // An engine does not store a Swarm's networks, so it never deletes their endpoints after a
        // restart.
        let engine = endpoint.engine.as_ref();
        if endpoint.stale && engine.is_some_and(|one| is_swarm_network(&one.engine_network)) {
            return Some(if found_at == FoundAt::EngineCall {
                since + JOIN_TIMEOUT
            } else {
                since
            });
        }
        let deadline = since + ORPHAN_TIMEOUT;
        let started = self.started.filter(|started| *started >= since);
        let last_call = self.last_call.filter(|last_call| *last_call >= deadline);
        started.map(|started| started + ORPHAN_TIMEOUT).or(last_call.map(|_| deadline))
    }

    /// Restarts the timeout after which an endpoint without a sandbox counts as orphaned, because
    /// the engine has made a call for the endpoint.
    fn called(&mut self, id: EndpointId) {
        self.unjoined.insert(id, Unjoined { since: Instant::now(), found_at: FoundAt::EngineCall });
    }

    fn is_orphaned(&self, endpoint: &Endpoint) -> bool {
        self.orphaned_at(endpoint).is_some_and(|due| due <= Instant::now())
    }

    /// Returns whether an endpoint without a sandbox is no longer expected to join one.
    fn is_past_joining(&self, endpoint: &Endpoint) -> bool {
        let Some(unjoined) = self.unjoined.get(&endpoint.id) else { return endpoint.stale };
        match unjoined.found_at {
            FoundAt::Startup => true,
            FoundAt::Runtime => endpoint.stale || unjoined.since.elapsed() >= JOIN_TIMEOUT,
            FoundAt::EngineCall => unjoined.since.elapsed() >= JOIN_TIMEOUT,
        }
    }
}

impl Plugin {
    /// Restores the state that the previous run persisted.
    ///
    /// # Errors
    /// A record cannot be decoded, or the agent is stopping.
    pub async fn restore(&self) -> Answer<()> {
        let records = self.core.records(PREFIX).await?;
        let restored = self.records().restore(&records);
        restored.and_then(|()| self.granted().restore(&records)).map_err(|error| {
            weft_api::control::ControlError::internal(format!(
                "cannot decode a record of the Docker plugin: {error}"
            ))
        })?;
        let unjoined = self.engine_endpoints.unjoined().await?;
        self.activity().update(&unjoined, FoundAt::Startup);
        Ok(())
    }

    /// Collects garbage until `stop`. An unresponsive member does not delay local collection.
    pub(crate) async fn collect_garbage(self: Arc<Self>, stop: CancellationToken) {
        tokio::select! {
            _ = async { tokio::join!(self.run_local_gc(&stop), self.run_cluster_gc(&stop)) } => {}
            never = self.follow_subnets() => match never {},
            never = self.follow_removals() => match never {},
            never = self.retry_refused() => match never {},
        }
    }

    /// Runs the garbage collection that involves only this node.
    async fn run_local_gc(&self, stop: &CancellationToken) {
        loop {
            let due = self.collect_local().await;
            tokio::select! {
                () = stop.cancelled() => return,
                () = self.state.local_gc.notified() => {}
                () = self.addresses.gc_due() => {}
                () = sleep_until(due) => {}
            }
        }
    }

    /// Runs the garbage collection that involves other members.
    async fn run_cluster_gc(&self, stop: &CancellationToken) {
        let mut attempts = Attempts::new();
        loop {
            let pools = self.expire_pools().await;
            let pools = pools.map(|left| Instant::now() + Duration::from_secs(left.max(1)));
            let networks = self.delete_unused(&mut attempts).await;
            tokio::select! {
                () = stop.cancelled() => return,
                () = self.state.cluster_gc.notified() => {}
                () = sleep_until(pools.into_iter().chain(networks).min()) => {}
            }
        }
    }

    /// Performs the local collection that is due, and returns the next deadline.
    async fn collect_local(&self) -> Option<Instant> {
        let now = Instant::now();
        let seconds = |left: u64| now + Duration::from_secs(left.max(1));
        let claims =
            match self.addresses.expire_reservations(self.unused_s_max, LINGERING_S_MAX).await {
                Ok(left) => left.map(seconds),
                Err(error) => {
                    tracing::warn!(%error, "cannot release unused addresses");
                    Some(now + RETRY_MAX)
                }
            };
        // Deleting an endpoint writes to this node's tables, which must wait for the sync.
        if !self.core.with_node(|node, _| node.db().is_ready()).await.unwrap_or(true) {
            return Some(now + RETRY);
        }
        let endpoints = self.delete_orphans().await;
        let released = self.end_outdated_grants().await.and(self.holds.release_deleted().await);
        let has_endpoints = released
            .inspect_err(|error| tracing::debug!(%error, "cannot release removed Swarm networks"))
            .unwrap_or_default();
        claims
            .into_iter()
            .chain(endpoints)
            .chain(has_endpoints.then(|| now + SWARM_RETRY_MAX))
            .min()
    }

    /// Drops the granted addresses of deleted networks. A former leader gets no `FreeNetwork`.
    async fn end_outdated_grants(&self) -> Answer<()> {
        let registered = self.granted().registered();
        for (pool, swarm_network) in registered {
            let current = self.definitions.with_subnet(pool).await?;
            let is_anothers = |id: &str| id != swarm_network;
            if current.is_none_or(|one| swarm_network_id(&one).is_some_and(is_anothers)) {
                self.end_grants(&swarm_network).await?;
            }
        }
        Ok(())
    }

    /// Records an engine start. The agent deletes leftover endpoints if the engine does not.
    pub(super) fn engine_started(&self) {
        self.activity().started = Some(Instant::now());
        self.state.engine_runs.send_replace(true);
        self.state.local_gc.notify_one();
    }

    /// Records a call from the engine.
    pub(super) fn record_engine_call(&self) {
        self.activity().last_call = Some(Instant::now());
    }

    /// Records that an endpoint is about to be created, to join or to leave a sandbox.
    pub(super) async fn endpoint_called(&self, engine_endpoint: &str) {
        // There is nothing to record if the endpoint is unknown or the agent is stopping.
        if let Ok(Some(endpoint)) = self.engine_endpoints.find(engine_endpoint).await {
            self.activity().called(endpoint.id);
        }
    }

    /// Records that an endpoint has joined a sandbox.
    pub(super) fn endpoint_joined(&self, id: EndpointId) {
        self.activity().unjoined.remove(&id);
    }

    fn activity(&self) -> MutexGuard<'_, EngineActivity> {
        self.state.activity.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Deletes endpoints that have stayed without a sandbox although the engine is running. Returns
    /// the time of the next check.
    ///
    /// Normally an endpoint lacks a sandbox only for milliseconds, and a restarted engine deletes
    /// the leftover endpoints that it knows. But the engine forgets an endpoint whose deletion call
    /// failed, for example because the agent was down.
    async fn delete_orphans(&self) -> Option<Instant> {
        let endpoints = self.engine_endpoints.unjoined().await.unwrap_or_default();
        self.activity().update(&endpoints, FoundAt::Runtime);
        let now = Instant::now();
        let mut next: Option<Instant> = None;
        for endpoint in endpoints {
            let Some(due) = self.activity().orphaned_at(&endpoint) else { continue };
            if due > now {
                next = Some(next.map_or(due, |next| next.min(due)));
            } else if let Err(error) =
                self.delete_unjoined(&endpoint, EngineActivity::is_orphaned).await
            {
                tracing::warn!(endpoint = %endpoint.id, %error, "cannot delete orphaned endpoint");
                next = Some(now + RETRY_MAX);
            }
        }
        next
    }

    /// Deletes the endpoint that has `address` if that endpoint is orphaned. Called when the engine
    /// requests the address for another endpoint, which shows that the engine has forgotten the old
    /// one.
    pub(super) async fn delete_orphan_at(&self, network: NetworkId, address: IpAddr) -> Answer<()> {
        let unjoined = self.engine_endpoints.unjoined().await?;
        let is_it = |endpoint: &&Endpoint| endpoint.network == network && endpoint.has(address);
        let holder = unjoined.iter().find(is_it);
        match holder.filter(|holder| self.activity().is_past_joining(holder)) {
            Some(holder) => self.delete_unjoined(holder, EngineActivity::is_past_joining).await,
            None => Ok(()),
        }
    }

    /// Deletes an endpoint without a sandbox, unless the engine has made a call for it meanwhile.
    async fn delete_unjoined(
        &self,
        endpoint: &Endpoint,
        still: fn(&EngineActivity, &Endpoint) -> bool,
    ) -> Answer<()> {
        let Some(engine) = &endpoint.engine else { return Ok(()) };
        let activity = self.state.activity.clone();
        let is_left = move |endpoint: &Endpoint| {
            let left = still(&activity.lock().unwrap_or_else(PoisonError::into_inner), endpoint);
            if left {
                tracing::info!(endpoint = %endpoint.id, "deleting endpoint orphaned by the engine");
            }
            left
        };
        self.engine_endpoints.delete_unjoined(&engine.engine_endpoint, is_left).await
    }

    /// Releases expired pool reservations, and returns the seconds until the next one expires.
    async fn expire_pools(&self) -> Option<u64> {
        let now = now_s();
        let mut next: Option<u64> = None;
        let mut over = Vec::new();
        for reservation in self.records().reservations().filter(|r| !r.swarm) {
            let left = (reservation.since_s + self.unused_s_max).saturating_sub(now);
            if left == 0 {
                over.push(reservation.pool);
            } else {
                next = Some(next.map_or(left, |next| next.min(left)));
            }
        }
        for pool in over {
            let _lock = self.state.pools.lock().await;
            tracing::info!(%pool, "releasing pool that no network uses");
            if let Err(error) = self.abandon_pool(pool).await {
                tracing::warn!(%error, %pool, "cannot release unused pool");
                next = Some(RETRY_MAX.as_secs());
            }
        }
        next
    }

    async fn delete_unused(&self, attempts: &mut Attempts) -> Option<Instant> {
        let retiring = self.records().retiring();
        attempts.retain(|network, _| retiring.contains_key(network));
        let now = Instant::now();
        let due = retiring.into_iter().filter_map(|(network, policy)| {
            let (count, due) = attempts.get(&network).copied().unwrap_or((0, now));
            (due <= now).then_some((network, policy, count))
        });
        let due: Vec<_> = due.collect();
        let tried = futures_util::stream::iter(due)
            .map(async |(network, policy, count)| {
                (network, policy, count, self.is_deleted(network, policy, count).await)
            })
            .buffer_unordered(MAX_CONCURRENT_DELETIONS)
            .collect::<Vec<_>>();
        for (network, policy, count, done) in tried.await {
            if done {
                let write = self.records().retired(network);
                attempts.remove(&network);
                if let Err(error) = self.core.persist([write]).await {
                    tracing::warn!(%error, "cannot persist network deletion");
                }
            } else {
                let longest = match policy {
                    RetryPolicy::Briefly => RETRY_MAX,
                    RetryPolicy::Always => SWARM_RETRY_MAX,
                };
                let pause = (RETRY * 2u32.pow(count.min(10))).min(longest);
                attempts.insert(network, (count + 1, Instant::now() + pause));
            }
        }
        attempts.values().map(|(_, due)| *due).min()
    }
}

impl Plugin {
    /// Tries to delete a network. Returns `true` if no further attempt is needed.
    async fn is_deleted(&self, network: NetworkId, policy: RetryPolicy, attempts: u32) -> bool {
        if matches!(self.definitions.get(network).await, Ok(None)) {
            return true;
        }
        match self.networks.delete_if_unused(network).await {
            Ok(deleted) => deleted || gives_up(policy, attempts),
            // The network does not exist, for example because this node has left its cluster.
            Err(error) if error.kind == ErrorKind::NotFound => true,
            // An unresponsive member may or may not use the network, so retry until it responds.
            Err(error) => {
                tracing::debug!(%network, %error, "network not deleted yet");
                false
            }
        }
    }
}

const fn gives_up(policy: RetryPolicy, attempts: u32) -> bool {
    match policy {
        RetryPolicy::Briefly => attempts >= BRIEF_ATTEMPTS,
        RetryPolicy::Always => false,
    }
}

async fn sleep_until(due: Option<Instant>) {
    match due {
        Some(due) => tokio::time::sleep_until(due).await,
        None => std::future::pending().await,
    }
}
