//! Keeps the hashes of images' labels on disk (ADR 95). An engine can remove an image that
//! containers still use, and their labels could then no longer be verified.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use serde::{Deserialize, Serialize};
use weft_agent_client::atomic_file;
use weft_agent_docker::engine::Image;
use weft_collections::SortedSet;
use weft_policy::LabelHashes;

use crate::runtime::locks::locked;

const FILE: &str = "image-labels.json";
/// The limits keep the file below 5 MB. Further images are read from the engine each time.
const IMAGES_MAX: usize = 4096;
const LABELS_MAX: usize = 1 << 17;

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Record {
    /// The id of the image, or of the one container for which the image was inferred.
    id: String,
    /// The platform as JSON, unless it is this host's.
    platform: Option<String>,
    labels: LabelHashes,
    /// An inspection has used the record since [`ImageStore::begin_cleanup`].
    #[serde(skip)]
    is_used: bool,
}

#[derive(Debug, Default)]
struct State {
    records: Vec<Record>,
    is_unsaved: bool,
}

/// The labels of the images that this host's containers use.
#[derive(Debug)]
pub(super) struct ImageStore {
    path: PathBuf,
    state: Mutex<State>,
    /// Held during a write. The value is whether the last write failed.
    writer: Mutex<bool>,
}

impl ImageStore {
    /// Reads the file. If it is damaged, the engine's images must verify the labels again.
    pub(super) fn open(data_dir: &Path) -> Arc<Self> {
        let path = data_dir.join(FILE);
        let read = std::fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        let records = read.unwrap_or_else(|error: io::Error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(path = %path.display(), %error, "cannot read the images' labels");
            }
            Vec::new()
        });
        let state = Mutex::new(State { records, is_unsaved: false });
        Arc::new(Self { path, state, writer: Mutex::default() })
    }

    pub(super) fn get(&self, id: &str, platform: Option<&str>) -> Option<Image> {
        let mut state = locked(&self.state);
        let mut records = state.records.iter_mut();
        let record = records.find(|it| it.id == id && it.platform.as_deref() == platform)?;
        record.is_used = true;
        Some(Image { labels: record.labels.clone() })
    }

    /// Adds an image, unless it is known or the store is full. Call [`Self::save`] next.
    pub(super) fn insert(&self, id: &str, platform: Option<String>, image: &Image) {
        let State { records, is_unsaved } = &mut *locked(&self.state);
        if records.iter().any(|it| it.id == id && it.platform == platform) {
            return;
        }
        let labels: usize = records.iter().map(|it| it.labels.count()).sum();
        // One image must not fill the store. Policies cannot identify its containers anyway.
        let count = image.labels.count();
        if records.len() >= IMAGES_MAX
            || labels + count > LABELS_MAX
            || count > weft_policy::Labels::MAX
        {
            return tracing::warn!(id, "cannot store the image's labels, because of their number");
        }
        let (id, labels) = (id.to_owned(), image.labels.clone());
        records.push(Record { id, platform, labels, is_used: true });
        *is_unsaved = true;
    }

    /// Call this before listing the containers for [`Self::finish_cleanup`], because the list can
    /// miss a container that is created meanwhile. Returns whether the store has any image.
    pub(super) fn begin_cleanup(&self) -> bool {
        let records = &mut locked(&self.state).records;
        records.iter_mut().for_each(|record| record.is_used = false);
        !records.is_empty()
    }

    /// Removes the images that no container uses. `ids` has all containers and their images.
    pub(super) fn finish_cleanup(&self, ids: &SortedSet<String>) {
        let State { records, is_unsaved } = &mut *locked(&self.state);
        let before = records.len();
        records.retain(|record| record.is_used || ids.contains(&record.id));
        *is_unsaved |= records.len() < before;
    }

    /// Writes the changes to disk. After a failure, the next call tries again.
    pub(super) async fn save(self: &Arc<Self>) {
        if locked(&self.state).is_unsaved {
            let store = self.clone();
            drop(tokio::task::spawn_blocking(move || store.write()).await);
        }
    }

    fn write(&self) {
        let mut has_failed = locked(&self.writer);
        let bytes = {
            let State { records, is_unsaved } = &mut *locked(&self.state);
            if !std::mem::take(is_unsaved) {
                return;
            }
            serde_json::to_vec(records).expect("a record has no maps")
        };
        let error = atomic_file::write_durably(&self.path, 0o600, &bytes).err();
        if let Some(error) = error.as_ref().filter(|_| !*has_failed) {
            tracing::warn!(path = %self.path.display(), %error, "cannot store the images' labels");
        }
        *has_failed = error.is_some();
        locked(&self.state).is_unsaved |= *has_failed;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image(labels: usize) -> Image {
        let mut image = Image::default();
        (0..labels).for_each(|number| image.labels.insert(&number.to_string(), "secret"));
        image
    }

    #[tokio::test]
    async fn an_image_is_stored_without_text_while_a_container_uses_it() {
        let directory = tempfile::tempdir().unwrap();
        let store = ImageStore::open(directory.path());
        for id in ["used", "unused", "just-created"] {
            store.insert(id, None, &image(1));
        }
        store.insert("huge", None, &image(weft_policy::Labels::MAX + 1));
        assert!(store.begin_cleanup());
        store.get("just-created", None).unwrap();
        store.finish_cleanup(&["used".to_owned(), "huge".to_owned()].into());
        store.save().await;

        let store = ImageStore::open(directory.path());
        let kept = ["used", "unused", "just-created", "huge"].map(|id| store.get(id, None));
        assert_eq!(kept.map(|it| it.is_some()), [true, false, true, false]);
        assert!(store.get("used", None).unwrap().labels.contains("0", "secret"));
        assert!(store.get("used", Some("another platform")).is_none());
        assert!(!std::fs::read_to_string(directory.path().join(FILE)).unwrap().contains("secret"));
    }

    #[tokio::test]
    async fn a_failed_write_is_repeated_and_a_damaged_file_verifies_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let data_dir = directory.path().join("missing");
        let store = ImageStore::open(&data_dir);
        store.insert("one", None, &image(1));
        store.save().await;
        std::fs::create_dir(&data_dir).unwrap();
        store.save().await;
        assert!(ImageStore::open(&data_dir).get("one", None).is_some());
        std::fs::write(data_dir.join(FILE), r#"[{"id": "one", "labels": "AAAA"}]"#).unwrap();
        assert!(ImageStore::open(&data_dir).get("one", None).is_none());
    }
}
