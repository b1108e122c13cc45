//! The host's event journal: two size-limited files with one line of JSON per event.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use tokio::sync::{broadcast, mpsc};
use tokio_util::sync::CancellationToken;
use weft_agent_client::views::{Event, Severity, Topic};
use weft_api::control::EventQuery;
use weft_collections::SharedSort;
use weft_node::endpoints::Endpoint;

/// The file size, in bytes, at which the journal is rotated: the current file replaces the older
/// file, and a new file is started.
const BYTES_MAX: u64 = 2 << 20;
/// Maximum number of events waiting to be written. Further events are dropped.
const QUEUED_MAX: usize = 4096;
/// Maximum number of events that a subscriber may lag behind.
pub(crate) const LAG_MAX: usize = 1024;
/// Maximum length of a name or text in an event, in bytes.
const TEXT_MAX: usize = 256;
const NEWER: &str = "events.jsonl";
const OLDER: &str = "events.older.jsonl";

/// A handle for recording events. Clones write to the same files.
#[derive(Debug, Clone, Default)]
pub struct Journal(Option<Arc<Shared>>);

#[derive(Debug)]
struct Shared {
    host: String,
    queue: mpsc::Sender<Event>,
    sinks: Sinks,
}

/// Writes recorded events to disk until the agent stops.
#[derive(Debug)]
pub struct JournalWriter {
    queue: mpsc::Receiver<Event>,
    sinks: Sinks,
}

/// The files and the subscribers that receive the events.
#[derive(Debug, Clone)]
struct Sinks {
    newer: PathBuf,
    older: PathBuf,
    written: broadcast::Sender<Event>,
    all_hosts: broadcast::Sender<Event>,
}

impl Journal {
    /// Creates a journal that stores the events of `host` in `directory`.
    pub fn new(directory: &Path, host: &str) -> (Self, JournalWriter) {
        let (sender, queue) = mpsc::channel(QUEUED_MAX);
        let sinks = Sinks {
            newer: directory.join(NEWER),
            older: directory.join(OLDER),
            written: broadcast::Sender::new(LAG_MAX),
            all_hosts: broadcast::Sender::new(LAG_MAX),
        };
        let shared = Shared { host: host.to_owned(), queue: sender, sinks: sinks.clone() };
        (Self(Some(Arc::new(shared))), JournalWriter { queue, sinks })
    }

    /// Records an event with the current time. `Journal::default()` has no storage and discards the
    /// event.
    pub(crate) fn record(
        &self,
        (severity, kind): (Severity, Topic),
        network: Option<&str>,
        subject: &str,
        text: &str,
    ) {
        let Some(shared) = &self.0 else { return };
        let event = Event {
            at_ms: now_ms(),
            host: shared.host.clone(),
            kind,
            network: network.map(truncate),
            subject: truncate(subject),
            text: truncate(text),
            severity,
        };
        if shared.queue.try_send(event).is_err() {
            tracing::debug!(subject, "journal queue is full; dropping event");
        }
    }

    /// Reads the stored events that match the query, in chronological order.
    pub(crate) async fn events(&self, query: EventQuery) -> Vec<Event> {
        let Some(shared) = self.0.clone() else { return Vec::new() };
        let read = tokio::task::spawn_blocking(move || shared.sinks.read(&query));
        read.await.unwrap_or_default()
    }

    /// Forwards another host's event to subscribers. Only that host stores it.
    pub(crate) fn forward(&self, event: Event) {
        // There may be no subscribers.
        let _ = self.0.as_ref().map(|shared| shared.sinks.all_hosts.send(event));
    }

    /// Subscribes to this host's events as they are stored. Returns `None` for
    /// `Journal::default()`, which has no storage.
    pub(crate) fn subscribe_own(&self) -> Option<broadcast::Receiver<Event>> {
        self.0.as_ref().map(|shared| shared.sinks.written.subscribe())
    }

    /// Subscribes to this host's events and to those forwarded from other hosts.
    pub(crate) fn subscribe(&self) -> Option<broadcast::Receiver<Event>> {
        self.0.as_ref().map(|shared| shared.sinks.all_hosts.subscribe())
    }

    pub(crate) fn note_endpoint(&self, severity: Severity, endpoint: &Endpoint, text: &str) {
        let (class, network) = ((severity, Topic::Endpoint), Some(endpoint.network_name.as_str()));
        self.record(class, network, &endpoint.called(), text);
    }

    pub(crate) fn note_join(&self, endpoint: &Endpoint) {
        let at: Vec<_> = endpoint.addresses().map(|address| address.ip().to_string()).collect();
        self.note_endpoint(Severity::Info, endpoint, &format!("joined at {}", at.join(", ")));
    }

    pub(crate) fn note_network(&self, name: &str, text: &str) {
        self.record((Severity::Info, Topic::Network), Some(name), name, text);
    }
}

impl JournalWriter {
    /// Runs until `stop`, then writes the remaining events.
    pub async fn run(mut self, stop: CancellationToken) {
        loop {
            let mut events = Vec::new();
            tokio::select! {
                biased;
                _ = self.queue.recv_many(&mut events, QUEUED_MAX) => {}
                () = stop.cancelled() => {
                    while let Ok(event) = self.queue.try_recv() {
                        events.push(event);
                    }
                    return self.write(events).await;
                }
            }
            if events.is_empty() {
                return;
            }
            self.write(events).await;
        }
    }

    async fn write(&self, events: Vec<Event>) {
        let sinks = self.sinks.clone();
        let written = tokio::task::spawn_blocking(move || {
            let kept = sinks.append(&events);
            (events, kept)
        });
        let Ok((events, kept)) = written.await else { return };
        if let Err(error) = kept {
            tracing::warn!(%error, file = %self.sinks.newer.display(), "cannot write events");
        }
        for event in events {
            // There may be no subscribers.
            let _ = self.sinks.written.send(event.clone());
            let _ = self.sinks.all_hosts.send(event);
        }
    }
}

impl Sinks {
    fn append(&self, events: &[Event]) -> io::Result<()> {
        // Start with a newline, because a host crash may have left the file's last line unfinished.
        let mut lines = vec![b'\n'];
        for event in events {
            serde_json::to_writer(&mut lines, event)?;
            lines.push(b'\n');
        }
        if fs::metadata(&self.newer).is_ok_and(|file| file.len() >= BYTES_MAX) {
            fs::rename(&self.newer, &self.older)?;
        }
        let mut options = OpenOptions::new();
        options.create(true).append(true).mode(0o600).open(&self.newer)?.write_all(&lines)
    }

    /// Reads the matching events from both files. Skips lines that a host crash truncated.
    fn read(&self, query: &EventQuery) -> Vec<Event> {
        let lines = [&self.older, &self.newer].into_iter().filter_map(|path| File::open(path).ok());
        let lines = lines.flat_map(|file| BufReader::new(file).split(b'\n').map_while(Result::ok));
        let events = lines.filter_map(|line| serde_json::from_slice(&line).ok());
        let mut events: Vec<Event> = events.filter(|event: &Event| event.matches(query)).collect();
        events.shared_sort_by_key(|event| event.at_ms);
        events
    }
}

/// Returns the timestamp for events: Unix time in milliseconds.
pub(crate) fn now_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}

fn truncate(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_MAX)].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn journal_with(directory: &Path, texts: impl Iterator<Item = String>) -> Journal {
        let (journal, writer) = Journal::new(directory, "h1");
        let stop = CancellationToken::new();
        for text in texts {
            journal.record((Severity::Info, Topic::Endpoint), Some("blue"), "web", &text);
        }
        stop.cancel();
        writer.run(stop).await;
        journal
    }

    #[tokio::test]
    async fn events_survive_a_restart_and_a_torn_line() {
        let directory = tempfile::tempdir().unwrap();
        journal_with(directory.path(), ["joined".to_owned()].into_iter()).await;
        let newer = directory.path().join(NEWER);
        OpenOptions::new().append(true).open(&newer).unwrap().write_all(b"{\"at_ms\":3,").unwrap();
        let journal = journal_with(directory.path(), ["left".to_owned()].into_iter()).await;
        let texts = async |query| {
            journal.events(query).await.into_iter().map(|event| event.text).collect::<Vec<_>>()
        };
        assert_eq!(texts(EventQuery::default()).await, ["joined", "left"]);
        let green = EventQuery { network: Some("green".to_owned()), ..EventQuery::default() };
        assert!(texts(green).await.is_empty());
        let later = EventQuery { since_ms: u64::MAX, ..EventQuery::default() };
        assert!(texts(later).await.is_empty());
    }

    #[tokio::test]
    async fn files_are_bounded_and_keep_the_newest_events() {
        let directory = tempfile::tempdir().unwrap();
        let long = "x".repeat(2 * TEXT_MAX);
        let mut journal = Journal::default();
        for round in 0..6 {
            let texts = (0..2000).map(|n| format!("{round} {n} {long}"));
            journal = journal_with(directory.path(), texts).await;
        }
        let length = |name| fs::metadata(directory.path().join(name)).unwrap().len();
        assert!(length(NEWER) + length(OLDER) < 4 * BYTES_MAX);
        let kept = journal.events(EventQuery::default()).await;
        assert!(kept.last().unwrap().text.starts_with("5 1999 "));
        assert!(kept.iter().all(|event| event.text.len() == TEXT_MAX));
    }
}
