//! Separates an image's labels from those that the operator set (ADR 72). The engine reports them
//! merged, so a label that equals the image's counts as the image's.

use std::collections::BTreeMap;

use serde::Deserialize;
use weft_policy::LabelHashes;

use super::container::{ContainerConfig, SERVICE};

type Labels = BTreeMap<String, String>;

const TASK_ID: &str = "com.docker.swarm.task.id";
const TASK_ID_LENGTH: usize = 25;
const SWARM_PREFIX: &str = "com.docker.swarm.";
/// The labels after `com.docker.swarm.` that a Swarm sets on every task.
const SWARM_KEYS: [&str; 6] =
    ["node.id", "service.id", "service.name", "task", "task.id", "task.name"];
/// The labels after `com.docker.compose.` that Compose sets on every container.
const COMPOSE_KEYS: [&str; 4] = ["oneoff", "project", "service", "version"];
/// Compose sets these labels on containers, but not on the images that it builds.
const COMPOSE_MARKS: [&str; 2] = ["com.docker.compose.config-hash", "com.docker.compose.oneoff"];
/// This label only restricts. If it were ignored, an image could cancel the operator's restriction
/// by repeating it.
pub(crate) const RESTRICTION: &str = "weft.publish.from";

/// The effective value of the setting `trust_image_labels`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ImageTrust {
    /// Image labels and host names count like the operator's labels and names.
    #[default]
    Trusted,
    /// Like `Trusted`, but only because an earlier release ran on this host.
    Inherited,
    /// Image labels and host names grant nothing.
    Distrusted,
}

/// The response to `GET /images/ID/json`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(try_from = "ImageResponse")]
pub struct Image {
    /// The image's labels.
    pub labels: LabelHashes,
}

impl Image {
    fn with(labels: &Labels) -> Self {
        let mut image = Self::default();
        labels.iter().for_each(|(key, value)| image.labels.insert(key, value));
        image
    }

    /// Reconstructs an image from its container's labels, and from what an earlier release stored
    /// for that container. Returns `None` if that release could not read the image either.
    pub(super) fn inferred(all: &Labels, stored: &weft_policy::Labels) -> Option<Self> {
        let (own, others): (Labels, Labels) =
            all.clone().into_iter().partition(|(key, value)| stored.has_trusted(key, value));
        let needs_image = |key: &String| key != RESTRICTION && !key.starts_with(SWARM_PREFIX);
        own.keys().any(needs_image).then(|| Self::with(&others))
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ImageResponse {
    architecture: Option<String>,
    config: Option<ContainerConfig>,
}

impl TryFrom<ImageResponse> for Image {
    type Error = &'static str;

    /// The containerd image store omits the configuration of an image whose content is incomplete.
    fn try_from(response: ImageResponse) -> Result<Self, Self::Error> {
        let has_platform = response.architecture.is_some_and(|it| !it.is_empty());
        let config = response.config.filter(|_| has_platform);
        let config = config.ok_or("the engine returned no configuration for the image")?;
        Ok(Self::with(&config.labels.unwrap_or_default()))
    }
}

/// The labels that a container has from its image.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ImageLabels {
    pub(crate) trust: ImageTrust,
    pub(crate) labels: Labels,
    /// Why the image cannot be read. Any label may then be the image's.
    pub(crate) error: Option<String>,
}

impl ImageLabels {
    /// Finds the image's labels among a container's, and removes them if they are distrusted.
    pub(super) fn split(
        (name, all): (&str, &mut Labels),
        image: Result<Image, String>,
        trust: ImageTrust,
    ) -> Self {
        let error = image.as_ref().err().cloned();
        let known = image.ok().map(|it| it.labels);
        let is_own = |key: &str| {
            known.as_ref().zip(all.get(key)).is_some_and(|(it, value)| !it.contains(key, value))
        };
        // An image cannot choose its container's name, which for a task is `SERVICE.SLOT.ID`.
        let is_task = all.get(SERVICE).zip(all.get(TASK_ID)).is_some_and(|(service, id)| {
            let rest = name.strip_prefix(&format!("/{service}."));
            rest.and_then(|rest| rest.split_once('.')).is_some_and(|(_, end)| end == id)
                && if known.is_some() { is_own(TASK_ID) } else { id.len() == TASK_ID_LENGTH }
        });
        let is_composed = COMPOSE_MARKS.into_iter().any(is_own);
        let is_overwritten = |key: &str| {
            let is_among = |prefix, keys: &[&str]| {
                key.strip_prefix(prefix).is_some_and(|it| keys.contains(&it))
            };
            (is_task && is_among(SWARM_PREFIX, &SWARM_KEYS))
                || (is_composed && is_among("com.docker.compose.", &COMPOSE_KEYS))
        };
        let mut labels = all.clone();
        labels.retain(|key, _| !is_own(key) && !is_overwritten(key));
        if trust == ImageTrust::Distrusted {
            all.retain(|key, _| !labels.contains_key(key) || key == RESTRICTION);
        }
        Self { trust, labels, error }
    }

    /// Returns the labels that grant nothing.
    pub(crate) fn distrusted(&self) -> impl Iterator<Item = (&str, &str)> {
        let labels = self.labels.iter().filter(|_| self.trust == ImageTrust::Distrusted);
        labels.map(|(key, value)| (key.as_str(), value.as_str()))
    }

    /// Whether a later attempt to read the image could restore some labels.
    pub(crate) fn needs_retry(&self) -> bool {
        self.error.is_some() && self.trust == ImageTrust::Distrusted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(text: &str) -> Labels {
        let text = text.replace("swarm.", "com.docker.swarm.");
        let text = text.replace("compose.", "com.docker.compose.");
        let pairs = text.split_whitespace().map(|pair| pair.split_once('=').unwrap());
        pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
    }

    /// Returns the labels that count for a container that was created with the labels `given`.
    fn trusted(name: &str, image: &str, given: &str, is_readable: bool) -> Labels {
        let mut all = labels(&format!("{image} {given}"));
        let image = is_readable.then_some(Image::with(&labels(image))).ok_or_else(String::new);
        ImageLabels::split((name, &mut all), image, ImageTrust::Distrusted);
        all
    }

    #[test]
    fn only_labels_that_differ_from_the_images_count() {
        let image = "role=good env=test weft.publish=1:1 weft.publish.from=10.0.0.0/8";
        let given = "env=prod tier=data role=good";
        let expected = labels("env=prod tier=data weft.publish.from=10.0.0.0/8");
        assert_eq!(trusted("/one", image, given, true), expected);
        assert_eq!(trusted("/one", image, given, false), labels("weft.publish.from=10.0.0.0/8"));
    }

    #[test]
    fn compose_labels_count_only_if_compose_created_the_container() {
        let built = "compose.project=blog compose.service=web";
        let created = format!("{built} compose.oneoff=False compose.config-hash=1");
        assert_eq!(
            trusted("/web", &format!("{built} role=good"), &created, true),
            labels(&created)
        );
        assert_eq!(trusted("/web", built, &created, false), labels(""));
        assert_eq!(trusted("/web", built, "", true), labels(""));
        assert_eq!(trusted("/web", &created, "", true), labels(""));
    }

    #[test]
    fn swarm_labels_count_only_for_a_task() {
        let ids = ["2", "1"].map(|digit| digit.repeat(TASK_ID_LENGTH));
        let name = format!("/api.1.{}", ids[0]);
        let [task, earlier] = ids.map(|id| format!("swarm.service.name=api swarm.task.id={id}"));
        for is_readable in [true, false] {
            assert_eq!(trusted(&name, &earlier, &task, is_readable), labels(&task));
            assert_eq!(trusted("/redis", &task, "", is_readable), labels(""));
            let domain = "swarm.service.name=api swarm.task.id=com";
            assert_eq!(trusted("/api.example.com", domain, "", is_readable), labels(""));
        }
        assert_eq!(trusted(&name, &task, "", true), labels(""));
    }

    #[test]
    fn an_inferred_image_has_the_labels_that_an_earlier_release_did_not_verify() {
        let all = labels("role=good env=prod swarm.task.id=1");
        let inferred = |verified: &str| {
            let verified = labels(verified);
            let verified = verified.iter().map(|(key, value)| (&**key, &**value));
            let (stored, _) = weft_policy::Labels::of(verified).unwrap().without_hashes();
            Image::inferred(&all, &stored).map(|image| image.labels)
        };
        let expected = Image::with(&labels("role=good")).labels;
        assert_eq!(inferred("env=prod swarm.task.id=1"), Some(expected));
        assert_eq!(inferred("swarm.task.id=1"), None);
    }

    #[test]
    fn an_image_without_a_configuration_is_unreadable() {
        let is_readable = |text: &str| serde_json::from_str::<Image>(text).is_ok();
        assert!(is_readable(r#"{"Architecture": "amd64", "Config": {"Labels": null}}"#));
        assert!(!is_readable(r#"{"Architecture": "", "Config": {}}"#));
        assert!(!is_readable(r#"{"Architecture": "amd64", "Config": null}"#));
    }
}
