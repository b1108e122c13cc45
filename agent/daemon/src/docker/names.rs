//! What the containers of the engine are called. Its calls do not tell, so it is asked: when it
//! says that something changed, and by a task that no call of it waits for.
//!
//! With socket activation, any request starts an engine that is stopped or stopping. So the agent
//! connects only after a sign that the engine runs, and does not inspect containers that exit.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::Plugin;
use crate::discovery::Services;
use crate::engine_api::{Change, EngineApi, EngineError};

/// Containers that are asked about at the same time. The engine answers about one that it starts
/// when that is done.
const AT_ONCE: usize = 16;
/// After which pause it is asked again about a container of which it said nothing.
const AGAIN: Duration = Duration::from_secs(1);
/// The first pause between checks whether the engine runs; doubles. It lets an engine exit that
/// has just closed the event stream.
const RETRY: Duration = Duration::from_secs(2);
const RETRY_MAX: Duration = Duration::from_secs(5);
/// How long a container whose inspection hangs may delay the DNS views of all others.
const LOADING_MAX: Duration = Duration::from_secs(10);
/// The engine drops events only while 1,024 are queued for a reader, so listing all containers
/// after fewer events than that repairs every loss.
const RESYNC_AFTER_EVENTS: u64 = 1000;

/// Changes to apply, in order for each container.
#[derive(Default)]
struct Reading {
    waiting: VecDeque<(String, Change)>,
    under_way: BTreeSet<String>,
    /// Whose reading ended, and whether it is done.
    tasks: JoinSet<(String, bool)>,
}

impl Reading {
    fn add(&mut self, id: String, change: Change) {
        // An exit or an inspection replaces all that is known about the container.
        let is_partial = matches!(change, Change::Disconnected(_));
        self.waiting.retain(|(other, queued)| *other != id || (is_partial && *queued != change));
        self.waiting.push_back((id, change));
    }

    fn begin(&mut self, plugin: &Arc<Plugin>, engine: &EngineApi) {
        while self.tasks.len() < AT_ONCE {
            let next = self.waiting.iter().position(|(id, _)| !self.under_way.contains(id));
            let Some((id, change)) = next.and_then(|next| self.waiting.remove(next)) else {
                return;
            };
            self.under_way.insert(id.clone());
            let (plugin, engine) = (plugin.clone(), engine.clone());
            self.tasks.spawn(async move {
                let is_read = plugin.apply_change(&engine, &id, change).await;
                if !is_read {
                    sleep(AGAIN).await;
                }
                (id, is_read)
            });
        }
    }
}

impl Plugin {
    /// Follows what the engine calls its containers, until `stop`.
    pub async fn follow_names(self: Arc<Self>, stop: CancellationToken) {
        let mut calls = self.engine_runs.subscribe();
        let follow = async {
            let sandboxes = self.controller.engine_sandboxes().await;
            let mut runs = sandboxes.iter().any(|path| weft_agent_dns::namespace(path).is_some());
            let mut pause = RETRY;
            loop {
                if runs {
                    let ended = self.follow_engine(&mut pause).await;
                    calls.mark_unchanged();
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

    /// Detects a running engine that makes no calls, as after a broken event stream.
    async fn engine_serves_dns(&self) -> bool {
        let sandboxes = self.controller.engine_sandboxes().await.into_iter().take(AT_ONCE);
        let probes: FuturesUnordered<_> = sandboxes.map(weft_agent_dns::engine_listens).collect();
        probes.any(std::future::ready).await
    }

    fn note_unreadable(&self, error: &EngineError) {
        let names = self.controller.dns();
        if !std::mem::replace(&mut names.containers_mut().is_unreadable, true) {
            tracing::warn!(%error, "cannot read container names from the engine");
            names.moved.notify_one();
        }
    }

    /// Applies events until the stream ends. Fails if the engine's API cannot be read.
    async fn follow_engine(self: &Arc<Self>, pause: &mut Duration) -> Result<(), EngineError> {
        let engine = &EngineApi::connect(&self.engine).await?;
        // First the events, then what there is: what comes between is told twice.
        let mut events = engine.events().await?;
        let mut reading = Reading::default();
        let mut loading = self.resync(engine, &mut reading).await?;
        let (loaded_by, mut received) = (Instant::now() + LOADING_MAX, 0);
        let names = self.controller.dns();
        names.containers_mut().is_unreadable = false;
        *pause = RETRY;
        let tasks = self.follow_tasks(engine);
        tokio::pin!(tasks);
        loop {
            let is_loading = !loading.is_empty();
            if std::mem::replace(&mut names.containers_mut().is_loading, is_loading) != is_loading {
                names.moved.notify_one();
            }
            reading.begin(self, engine);
            tokio::select! {
                event = events.next() => {
                    let Ok(Some((id, change))) = event else {
                        let error = event.err().map(|error| error.to_string());
                        tracing::info!(error, "the engine's event stream ended; names are kept");
                        return Ok(());
                    };
                    reading.add(id, change);
                    received += 1;
                    if received == RESYNC_AFTER_EVENTS {
                        received = 0;
                        // Events still queued are older than the list, and must not undo it.
                        events = engine.events().await?;
                        self.resync(engine, &mut reading).await?;
                    }
                }
                Some(done) = reading.tasks.join_next() => match done {
                    Ok((id, is_read)) => {
                        reading.under_way.remove(&id);
                        loading.remove(&id);
                        if !is_read {
                            reading.add(id, Change::Other);
                        }
                    }
                    Err(error) => tracing::error!(%error, "names were not read"),
                },
                () = sleep_until(loaded_by), if is_loading => loading.clear(),
                never = &mut tasks => match never {},
            }
        }
    }

    /// Queues all running containers for inspection, forgets the others, and returns the ids.
    async fn resync(
        &self,
        engine: &EngineApi,
        reading: &mut Reading,
    ) -> Result<BTreeSet<String>, EngineError> {
        let running: BTreeSet<String> = engine.containers().await?.into_iter().collect();
        let names = self.controller.dns();
        if names.containers_mut().keep(&running) {
            names.moved.notify_one();
        }
        running.iter().for_each(|id| reading.add(id.clone(), Change::Other));
        Ok(running)
    }

    /// Returns false if the container has to be inspected again.
    async fn apply_change(&self, engine: &EngineApi, id: &str, change: Change) -> bool {
        let names = self.controller.dns();
        let mut places = names.containers().places(id).to_vec();
        match change {
            Change::Exited => places.clear(),
            Change::Disconnected(network) => places.retain(|place| place.network != network),
            Change::Other => return self.read_names(engine, id).await,
        }
        if names.containers_mut().put(id, places) {
            names.moved.notify_one();
        }
        true
    }

    /// Tells the endpoints of a container what it is called. False where it is to be tried again.
    async fn read_names(&self, engine: &EngineApi, id: &str) -> bool {
        let places = match engine.places(id).await {
            Ok(places) => places,
            Err(error) => {
                tracing::debug!(container = id, %error, "its names were not read yet");
                return false;
            }
        };
        for place in &places {
            let renamed =
                self.controller.rename_engine_endpoint(&place.endpoint, place.names.clone());
            if let Err(error) = renamed.await {
                tracing::warn!(container = id, %error, "its names were not taken");
            }
        }
        let labelled: Vec<_> = places.iter().filter(|one| one.label.is_some()).cloned().collect();
        let names = self.controller.dns();
        if names.containers_mut().put(id, places) {
            names.moved.notify_one();
        }
        let mut is_done = true;
        for place in labelled {
            let label = place.label.unwrap_or_default();
            is_done &= Services::new(self.controller.clone())
                .create_labelled_service(&place.endpoint, &label)
                .await;
        }
        is_done
    }
}
