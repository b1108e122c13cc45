//! Reads container names from the engine's API, because plugin calls do not include them. Engine
//! events trigger the reads, on a task that no plugin call waits for.
//!
//! With systemd's socket activation, any API request starts an engine that is stopped or stopping.
//! The agent therefore connects only when it has evidence that the engine is running, and does not
//! inspect containers that exit.

use std::collections::{BTreeSet, VecDeque};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use weft_agent_client::engine::EngineError;

use super::Plugin;
use crate::engine_api::{Change, EngineApi, Inspection};

/// Maximum number of concurrent inspections. Inspecting a starting container blocks until it has
/// started.
const MAX_CONCURRENT: usize = 16;
/// Delay before a failed inspection is retried.
const INSPECT_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The first delay between checks whether the engine runs. It doubles each time. The delay gives a
/// stopping engine time to exit after it has closed the event stream.
const RETRY: Duration = Duration::from_secs(2);
const RETRY_MAX: Duration = Duration::from_secs(5);
/// How long to wait for the initial inspection of all containers. This limits how long one
/// inspection that hangs can delay DNS for all other containers.
const LOADING_MAX: Duration = Duration::from_secs(10);
/// The agent lists all containers again each time it has received this many engine events.
///
/// This makes up for lost events. The engine drops events only while 1,024 are queued for a reader.
/// After any loss, the agent therefore still receives more than this many events, which triggers a
/// listing.
const RESYNC_AFTER_EVENTS: u64 = 1000;

/// The queue of container changes from Docker's event stream. The changes of one container are
/// applied in order.
#[derive(Default)]
struct ChangeQueue {
    waiting: VecDeque<(String, Change)>,
    in_flight: BTreeSet<String>,
    /// Each task returns the container id and whether the change was applied.
    tasks: JoinSet<(String, bool)>,
}

impl ChangeQueue {
    fn add(&mut self, id: String, change: Change) {
        // Handling an exit or an inspection replaces all cached data about the container, so the
        // container's queued changes can be dropped. Any other change replaces only an
        // identical one. An inspection does not show signals, so they stay queued.
        let is_partial = matches!(change, Change::Disconnected(_) | Change::Signalled(_));
        self.waiting.retain(|(other, queued)| {
            let stays = is_partial || matches!(queued, Change::Signalled(_));
            *other != id || (stays && *queued != change)
        });
        self.waiting.push_back((id, change));
    }

    fn begin(&mut self, plugin: &Arc<Plugin>, engine: &EngineApi) {
        while self.tasks.len() < MAX_CONCURRENT {
            let next = self.waiting.iter().position(|(id, _)| !self.in_flight.contains(id));
            let Some((id, change)) = next.and_then(|next| self.waiting.remove(next)) else {
                return;
            };
            self.in_flight.insert(id.clone());
            let (plugin, engine) = (plugin.clone(), engine.clone());
            self.tasks.spawn(async move {
                let is_read = plugin.apply_change(&engine, &id, change).await;
                if !is_read {
                    sleep(INSPECT_RETRY_DELAY).await;
                }
                (id, is_read)
            });
        }
    }
}

impl Plugin {
    /// Tracks the names of the engine's containers until `stop`.
    pub async fn follow_names(self: Arc<Self>, stop: CancellationToken) {
        let mut calls = self.state.engine_runs.subscribe();
        let follow = async {
            let sandboxes = self.engine_endpoints.sandboxes().await;
            let mut runs = sandboxes.iter().any(|path| weft_agent_dns::namespace(path).is_some());
            runs |= *calls.borrow_and_update();
            let mut pause = RETRY;
            loop {
                if runs {
                    let ended = self.follow_engine(&mut pause).await;
                    self.state.follows_engine.store(false, Ordering::Relaxed);
                    self.dns.containers_mut().forget_details();
                    calls.mark_unchanged();
                    self.report_swarm_removals(Default::default()).await;
                    if let Err(error) = ended {
                        self.note_unreadable(&error);
                    }
                }
                runs = tokio::select! {
                    _ = calls.changed() => true,
                    runs = async { sleep(pause).await; self.engine_serves_dns().await } => runs,
                };
                pause = (pause * 2).min(RETRY_MAX);
            }
        };
        tokio::select! {
            () = stop.cancelled() => {}
            () = follow => {}
        }
    }

    /// Makes [`Self::follow_names`] connect to the engine without waiting for a plugin call.
    pub(crate) fn connect_unless_stopped(&self) {
        if self.engine.exists() && !self.engine_is_stopped() {
            self.state.engine_runs.send_replace(true);
        }
    }

    /// Returns whether the system's Docker Engine is stopped, so that an API request might start it
    /// through systemd's socket activation. In that state, its socket exists but its PID file does
    /// not.
    pub(crate) fn engine_is_stopped(&self) -> bool {
        !self.state.follows_engine.load(Ordering::Relaxed)
            && self.engine.canonicalize().is_ok_and(|path| path == Path::new("/run/docker.sock"))
            && Path::new("/run/systemd/system").is_dir()
            && !Path::new("/run/docker.pid").exists()
    }

    /// Returns whether the engine's DNS server listens in one of its containers. This detects a
    /// running engine that makes no plugin calls, for example after the event stream broke.
    async fn engine_serves_dns(&self) -> bool {
        let sandboxes = self.engine_endpoints.sandboxes().await.into_iter().take(MAX_CONCURRENT);
        let probes: FuturesUnordered<_> = sandboxes.map(weft_agent_dns::engine_listens).collect();
        probes.any(std::future::ready).await
    }

    fn note_unreadable(&self, error: &EngineError) {
        let names = &self.dns;
        if !std::mem::replace(&mut names.containers_mut().is_unreadable, true) {
            tracing::warn!(%error, "cannot read container names from the engine");
            names.changed.notify_one();
        }
    }

    /// Applies events until the stream ends. Fails if the engine's API cannot be read.
    async fn follow_engine(self: &Arc<Self>, pause: &mut Duration) -> Result<(), EngineError> {
        let engine = &EngineApi::connect(&self.engine).await?;
        // Subscribe before listing, so that a change in between is seen twice instead of missed.
        let mut events = engine.events().await?;
        let mut queue = ChangeQueue::default();
        let mut loading = self.resync(engine, &mut queue).await?;
        let (loaded_by, mut received) = (Instant::now() + LOADING_MAX, 0);
        let names = &self.dns;
        names.containers_mut().is_unreadable = false;
        self.state.follows_engine.store(true, Ordering::Relaxed);
        *pause = RETRY;
        let polled = engine.client.on_one_connection().await?;
        self.state.polled_engine.send_replace(Some(polled.clone()));
        let (tasks, managers) = (self.follow_tasks(), self.discover_managers(&polled));
        let local_driver = self.activate_local_driver(&engine.client).fuse();
        let services = self.publish_services(&engine.client);
        let aliases = self.find_unpublished_aliases();
        let removals = self.follow_swarm_removals(engine.client.on_one_connection().await?);
        tokio::pin!(tasks, aliases, removals, services, managers, local_driver);
        loop {
            let is_loading = !loading.is_empty();
            if std::mem::replace(&mut names.containers_mut().is_loading, is_loading) != is_loading {
                names.changed.notify_one();
            }
            queue.begin(self, engine);
            tokio::select! {
                event = events.next() => {
                    let Ok(Some((id, change))) = event else {
                        let error = event.err().map(|error| error.to_string());
                        tracing::info!(
                            error,
                            "the engine's event stream ended; keeping the known container names"
                        );
                        return Ok(());
                    };
                    queue.add(id, change);
                    received += 1;
                    if received == RESYNC_AFTER_EVENTS {
                        received = 0;
                        // Open a new event stream to discard the events that are queued in the old
                        // one. Those events are older than the container list that is read next,
                        // and must not overwrite it.
                        events = engine.events().await?;
                        self.resync(engine, &mut queue).await?;
                    }
                }
                Some(done) = queue.tasks.join_next() => match done {
                    Ok((id, is_read)) => {
                        queue.in_flight.remove(&id);
                        loading.remove(&id);
                        if !is_read {
                            queue.add(id, Change::Other);
                        }
                    }
                    Err(error) => tracing::error!(%error, "container inspection task failed"),
                },
                () = sleep_until(loaded_by), if is_loading => loading.clear(),
                () = &mut local_driver => {}
                never = &mut tasks => match never {},
                never = &mut aliases => match never {},
                never = &mut removals => match never {},
                never = &mut services => match never {},
                never = &mut managers => match never {},
            }
        }
    }

    /// Lists the running containers, queues each for inspection, and returns their ids. Drops the
    /// cached data of all other containers.
    async fn resync(
        &self,
        engine: &EngineApi,
        queue: &mut ChangeQueue,
    ) -> Result<BTreeSet<String>, EngineError> {
        let running: BTreeSet<String> = engine.containers().await?.into_iter().collect();
        let names = &self.dns;
        if names.containers_mut().retain(&running) {
            names.changed.notify_one();
        }
        running.iter().for_each(|id| queue.add(id.clone(), Change::Other));
        Ok(running)
    }

    /// Applies one container's change. Returns false if the container has to be inspected again.
    async fn apply_change(&self, engine: &EngineApi, id: &str, change: Change) -> bool {
        let names = &self.dns;
        let mut places = names.containers().places(id).to_vec();
        match change {
            Change::Exited => {
                names.containers_mut().put_details(id, None);
                places.clear();
            }
            Change::Signalled(signal) => {
                names.containers_mut().note_signal(id, signal);
                names.signalled.notify_one();
            }
            Change::Disconnected(network) => places.retain(|place| place.network != network),
            Change::Other => return self.read_names(engine, id).await,
        }
        if names.containers_mut().put(id, places) {
            names.changed.notify_one();
        }
        true
    }

    /// Copies a container's names and labels to its endpoints. Returns false if a retry is needed.
    async fn read_names(&self, engine: &EngineApi, id: &str) -> bool {
        let Inspection { places, labels, details } = match engine.inspect(id).await {
            Ok(inspected) => inspected,
            Err(error) => {
                tracing::debug!(container = id, %error, "cannot read container names; will retry");
                return false;
            }
        };
        for place in &places {
            let names = self.names_with_aliases(place).await;
            let renamed = self.engine_endpoints.rename(&place.endpoint, names, labels.clone());
            if let Err(error) = renamed.await {
                tracing::warn!(container = id, %error, "cannot apply container names");
            }
        }
        let names = &self.dns;
        if names.containers_mut().put(id, places) {
            names.changed.notify_one();
        }
        names.containers_mut().put_details(id, details);
        self.access_changes.send_replace(());
        true
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::UnixListener;
    use tokio::time::timeout;
    use weft_agent_client::config::Docker;
    use weft_api::driver::Scope;

    use super::*;
    use crate::core::tests::Fixture;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_call_before_the_task_starts_makes_it_connect_as_root() {
        let (mut fixture, directory) = (Fixture::new().await, tempfile::tempdir().unwrap());
        let config = Docker {
            socket: directory.path().join("weft.sock"),
            scope: Scope::Global,
            name: "weft".to_owned(),
            engine: directory.path().join("docker.sock"),
            unused: Duration::from_secs(60),
        };
        let engine = UnixListener::bind(&config.engine).unwrap();
        let plugin = fixture.api.0.new_plugin(&config);
        plugin.network_capabilities();
        tokio::spawn(plugin.follow_names(CancellationToken::new()));
        let accept = async move { Ok(timeout(Duration::from_secs(40), engine.accept()).await) };
        let (accepted, _) = fixture.rounds(accept).await;
        assert!(matches!(accepted, Ok(Ok(Ok(_)))), "the agent did not connect: {accepted:?}");
    }
}
