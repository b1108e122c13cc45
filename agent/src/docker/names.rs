//! What the containers of the engine are called. Its calls do not tell, so it is asked: when it
//! says that something changed, and by a task that no call of it waits for.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::Plugin;
use super::engine_api::{EngineApi, EngineError};

/// Containers that are asked about at the same time. The engine answers about one that it starts
/// when that is done.
const AT_ONCE: usize = 16;
/// After which pause it is asked again about a container of which it said nothing.
const AGAIN: Duration = Duration::from_secs(1);
/// First pause after which an engine that went away is asked again; doubles.
const RETRY: Duration = Duration::from_millis(100);
/// Longest such pause. By then an engine that starts after its agent is there.
const RETRY_MAX: Duration = Duration::from_secs(5);

/// Containers to be asked about, each by one task at a time: the last answer counts.
#[derive(Default)]
struct Reading {
    waiting: VecDeque<String>,
    under_way: BTreeSet<String>,
    /// Whose reading ended, and whether it is done.
    tasks: JoinSet<(String, bool)>,
}

impl Reading {
    fn add(&mut self, id: String) {
        if !self.waiting.contains(&id) {
            self.waiting.push_back(id);
        }
    }

    fn begin(&mut self, plugin: &Arc<Plugin>, engine: &EngineApi) {
        while self.tasks.len() < AT_ONCE {
            let next = self.waiting.iter().position(|id| !self.under_way.contains(id));
            let Some(id) = next.and_then(|next| self.waiting.remove(next)) else { return };
            self.under_way.insert(id.clone());
            let (plugin, engine) = (plugin.clone(), engine.clone());
            self.tasks.spawn(async move {
                let is_read = plugin.read_names(&engine, &id).await;
                if !is_read {
                    tokio::time::sleep(AGAIN).await;
                }
                (id, is_read)
            });
        }
    }
}

impl Plugin {
    /// Follows what the engine calls its containers, until `stop`.
    pub async fn follow_names(self: Arc<Self>, stop: CancellationToken) {
        let engine = EngineApi::new(&self.engine);
        let (mut pause, mut is_told) = (RETRY, false);
        loop {
            let ended = tokio::select! {
                () = stop.cancelled() => return,
                ended = self.follow_engine(&engine, &mut pause) => ended,
            };
            match ended {
                Ok(()) => tracing::info!("the engine stops; its containers keep their names"),
                Err(error) if !is_told && pause == RETRY_MAX => {
                    tracing::warn!(%error, "what the engine calls its containers is not known");
                    is_told = true;
                }
                Err(error) => tracing::debug!(%error, "the engine is not there yet"),
            }
            is_told &= pause == RETRY_MAX;
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(pause) => pause = (pause * 2).min(RETRY_MAX),
            }
        }
    }

    async fn follow_engine(
        self: &Arc<Self>,
        engine: &EngineApi,
        pause: &mut Duration,
    ) -> Result<(), EngineError> {
        // First the events, then what there is: what comes between is told twice.
        let mut events = engine.events().await?;
        let mut reading = Reading::default();
        let there: BTreeSet<String> = engine.containers().await?.into_iter().collect();
        let names = self.controller.names();
        if names.containers_mut().keep(&there) {
            names.moved.notify_one();
        }
        there.into_iter().for_each(|id| reading.add(id));
        *pause = RETRY;
        let tasks = self.follow_tasks(engine);
        tokio::pin!(tasks);
        loop {
            reading.begin(self, engine);
            tokio::select! {
                event = events.next() => match event? {
                    Some(id) => reading.add(id),
                    None => return Ok(()),
                },
                Some(done) = reading.tasks.join_next() => match done {
                    Ok((id, is_read)) => {
                        reading.under_way.remove(&id);
                        if !is_read {
                            reading.add(id);
                        }
                    }
                    Err(error) => tracing::error!(%error, "names were not read"),
                },
                never = &mut tasks => match never {},
            }
        }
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
        let names = self.controller.names();
        if names.containers_mut().put(id, places) {
            names.moved.notify_one();
        }
        let mut is_done = true;
        for place in labelled {
            let label = place.label.unwrap_or_default();
            is_done &= self.controller.create_labelled_service(&place.endpoint, &label).await;
        }
        is_done
    }
}
