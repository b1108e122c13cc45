//! Finds the image that distinguishes a container's own labels from the inherited ones (ADR 72).

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use serde::Deserialize;
use serde_json::json;
use weft_agent_client::client::segment;
use weft_agent_client::engine::{Engine, EngineError};
use weft_agent_docker::engine::{Image, Inspection};
use weft_policy::Labels;

use super::image_store::ImageStore;
use crate::runtime::locks::locked;
use crate::runtime::migrations;

/// The minimum interval between two searches for unused images.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(600);

/// The images of this host's containers.
#[derive(Debug)]
pub(crate) struct Images {
    store: Arc<ImageStore>,
    /// The labels that an earlier release verified, by the engine's id of the endpoint.
    inherited: Vec<(String, Labels)>,
    cleaned_at: Mutex<Option<Instant>>,
}

impl Images {
    /// `inherited` has the labels that an earlier release stored for each endpoint.
    pub(crate) fn open(data_dir: &Path, mut inherited: Vec<(String, Labels)>) -> Self {
        // An agent that trusted images stored their labels like the operator's.
        if !migrations::distrusts_images(data_dir)
            && !inherited.iter().any(|(_, labels)| labels.has_untrusted())
        {
            inherited.clear();
        }
        Self { store: ImageStore::open(data_dir), inherited, cleaned_at: Mutex::default() }
    }

    /// Returns a container's image, even if the engine has removed it since it was first read.
    pub(super) async fn of(
        &self,
        engine: &Engine,
        container: &Inspection,
    ) -> Result<Image, EngineError> {
        let Some(id) = container.labelled_image() else { return Ok(Image::default()) };
        let platform = container.foreign_platform().map(|it| json!(it).to_string());
        let stored = self.store.get(id, platform.as_deref());
        if let Some(image) = stored.or_else(|| self.store.get(container.id(), None)) {
            return Ok(image);
        }
        let query = platform.as_ref().map(|it| format!("?platform={}", segment(it)));
        let path = format!("/images/{}/json{}", segment(id), query.unwrap_or_default());
        let (id, platform, image) = match engine.read(&path).await {
            Ok(image) => (id, platform, image),
            Err(error) => {
                (container.id(), None, container.inferred_image(&self.inherited).ok_or(error)?)
            }
        };
        self.store.insert(id, platform, &image);
        self.store.save().await;
        Ok(image)
    }

    /// Removes the stored images that no container uses, unless that was tried recently.
    pub(super) async fn clean_up(&self, engine: &Engine) {
        #[derive(Deserialize)]
        struct Listed {
            #[serde(rename = "Id")]
            id: String,
            #[serde(rename = "ImageID")]
            image: String,
        }
        if self.is_cleanup_due() && self.store.begin_cleanup() {
            match engine.read::<Vec<Listed>>("/containers/json?all=1").await {
                Ok(all) => {
                    let ids = all.into_iter().flat_map(|it| [it.id, it.image]);
                    self.store.finish_cleanup(&ids.collect());
                }
                Err(error) => tracing::debug!(%error, "cannot list the images in use"),
            }
        }
        self.store.save().await;
    }

    fn is_cleanup_due(&self) -> bool {
        let mut last = locked(&self.cleaned_at);
        let is_due = last.is_none_or(|at| at.elapsed() >= CLEANUP_INTERVAL);
        if is_due {
            *last = Some(Instant::now());
        }
        is_due
    }
}
