//! What happened at this host, kept in two files of bounded length: one line of JSON an event.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use tokio::sync::{broadcast, mpsc};
use tokio_util::sync::CancellationToken;
use weft_api::control::{EventKind, EventQuery, EventResource};

/// The newer file is put in the older one's place when it is as long.
const BYTES_MAX: u64 = 2 << 20;
/// Events that may wait to be written. More at once are lost.
const QUEUED_MAX: usize = 4096;
/// Events that a follower may be behind.
const BEHIND_MAX: usize = 1024;
/// What a name or a text may add to a line, in bytes.
const TEXT_MAX: usize = 256;
const NEWER: &str = "events.jsonl";
const OLDER: &str = "events.older.jsonl";

/// Takes note of events; a clone writes into the same files.
#[derive(Debug, Clone, Default)]
pub struct Journal(Option<Arc<Shared>>);

#[derive(Debug)]
struct Shared {
    host: String,
    queue: mpsc::Sender<EventResource>,
    written: broadcast::Sender<EventResource>,
    heard: broadcast::Sender<EventResource>,
    files: Files,
}

/// Writes what was noted, until the agent stops.
#[derive(Debug)]
pub struct JournalWriter {
    queue: mpsc::Receiver<EventResource>,
    written: broadcast::Sender<EventResource>,
    heard: broadcast::Sender<EventResource>,
    files: Files,
}

#[derive(Debug, Clone)]
struct Files {
    newer: PathBuf,
    older: PathBuf,
}

impl Journal {
    /// Keeps the events of a host in a directory.
    pub fn new(directory: &Path, host: &str) -> (Self, JournalWriter) {
        let (sender, queue) = mpsc::channel(QUEUED_MAX);
        let (written, heard) =
            (broadcast::Sender::new(BEHIND_MAX), broadcast::Sender::new(BEHIND_MAX));
        let files = Files { newer: directory.join(NEWER), older: directory.join(OLDER) };
        let shared = Shared {
            host: host.to_owned(),
            queue: sender,
            written: written.clone(),
            heard: heard.clone(),
            files: files.clone(),
        };
        (Self(Some(Arc::new(shared))), JournalWriter { queue, written, heard, files })
    }

    /// Takes note of what happened just now. One that is made by default takes none.
    pub fn note(&self, kind: EventKind, network: Option<&str>, subject: &str, text: &str) {
        let Some(shared) = &self.0 else { return };
        let event = EventResource {
            at_ms: now_ms(),
            host: shared.host.clone(),
            kind,
            network: network.map(short),
            subject: short(subject),
            text: short(text),
        };
        if shared.queue.try_send(event).is_err() {
            tracing::debug!(subject, "too much happens at once: an event is not kept");
        }
    }

    /// Reads what is kept, in the order in which it happened.
    pub async fn read(&self, query: EventQuery) -> Vec<EventResource> {
        let Some(shared) = self.0.clone() else { return Vec::new() };
        let read = tokio::task::spawn_blocking(move || shared.files.read(&query));
        read.await.unwrap_or_default()
    }

    /// Passes on what happened at another host. That one keeps it.
    pub fn hear(&self, event: EventResource) {
        // Nobody may be listening.
        let _ = self.0.as_ref().map(|shared| shared.heard.send(event));
    }

    /// Hears of each event of this host once it is kept; `None` where none are.
    pub fn follow_own(&self) -> Option<broadcast::Receiver<EventResource>> {
        self.0.as_ref().map(|shared| shared.written.subscribe())
    }

    /// Hears of those of other hosts, too, as far as they are passed on.
    pub fn follow(&self) -> Option<broadcast::Receiver<EventResource>> {
        self.0.as_ref().map(|shared| shared.heard.subscribe())
    }
}

impl JournalWriter {
    /// Runs until `stop`, and writes what is left then.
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

    async fn write(&self, events: Vec<EventResource>) {
        let files = self.files.clone();
        let written = tokio::task::spawn_blocking(move || {
            let kept = files.append(&events);
            (events, kept)
        });
        let Ok((events, kept)) = written.await else { return };
        if let Err(error) = kept {
            tracing::warn!(%error, file = %self.files.newer.display(), "events are not kept");
        }
        for event in events {
            // Nobody may be listening.
            let _ = self.written.send(event.clone());
            let _ = self.heard.send(event);
        }
    }
}

impl Files {
    fn append(&self, events: &[EventResource]) -> io::Result<()> {
        // The last line may have been cut short by an end of the host.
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

    /// A line that an end of the host cut short is passed over.
    fn read(&self, query: &EventQuery) -> Vec<EventResource> {
        let lines = [&self.older, &self.newer].into_iter().filter_map(|path| File::open(path).ok());
        let lines = lines.flat_map(|file| BufReader::new(file).split(b'\n').map_while(Result::ok));
        let events = lines.filter_map(|line| serde_json::from_slice(&line).ok());
        let mut events: Vec<EventResource> = events.filter(|event| query.wants(event)).collect();
        events.sort_by_key(|event| event.at_ms);
        events
    }
}

/// The time of events: milliseconds since 1970, UTC.
pub(crate) fn now_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}

fn short(text: &str) -> String {
    let longest = text.len().min(TEXT_MAX);
    let end = (0..=longest).rev().find(|at| text.is_char_boundary(*at)).unwrap_or_default();
    text[..end].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn noted(directory: &Path, texts: impl Iterator<Item = String>) -> Journal {
        let (journal, writer) = Journal::new(directory, "h1");
        let stop = CancellationToken::new();
        for text in texts {
            journal.note(EventKind::Endpoint, Some("blue"), "web", &text);
        }
        stop.cancel();
        writer.run(stop).await;
        journal
    }

    #[tokio::test]
    async fn what_happened_is_there_after_a_restart_and_after_a_torn_line() {
        let directory = tempfile::tempdir().unwrap();
        noted(directory.path(), ["joined".to_owned()].into_iter()).await;
        let newer = directory.path().join(NEWER);
        OpenOptions::new().append(true).open(&newer).unwrap().write_all(b"{\"at_ms\":3,").unwrap();
        let journal = noted(directory.path(), ["left".to_owned()].into_iter()).await;
        let texts = async |query| {
            journal.read(query).await.into_iter().map(|event| event.text).collect::<Vec<_>>()
        };
        assert_eq!(texts(EventQuery::default()).await, ["joined", "left"]);
        let green = EventQuery { network: Some("green".to_owned()), ..EventQuery::default() };
        assert!(texts(green).await.is_empty());
        let later = EventQuery { since_ms: u64::MAX, ..EventQuery::default() };
        assert!(texts(later).await.is_empty());
    }

    #[tokio::test]
    async fn the_files_have_a_bound_and_keep_the_newest() {
        let directory = tempfile::tempdir().unwrap();
        let long = "x".repeat(2 * TEXT_MAX);
        let mut journal = Journal::default();
        for round in 0..6 {
            let texts = (0..2000).map(|n| format!("{round} {n} {long}"));
            journal = noted(directory.path(), texts).await;
        }
        let length = |name| fs::metadata(directory.path().join(name)).unwrap().len();
        assert!(length(NEWER) + length(OLDER) < 4 * BYTES_MAX);
        let kept = journal.read(EventQuery::default()).await;
        assert!(kept.last().unwrap().text.starts_with("5 1999 "));
        assert!(kept.iter().all(|event| event.text.len() == TEXT_MAX));
    }
}
