//! Separates an image's labels from those that the operator set (ADR 72). The engine reports them
//! merged, so a label that equals the image's counts as the image's.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::container::{ContainerConfig, SERVICE};

type Labels = BTreeMap<String, String>;

const TASK_ID: &str = "com.docker.swarm.task.id";
/// The labels after `com.docker.swarm.` that a Swarm sets on every task.
const SWARM_KEYS: [&str; 6] =
    ["node.id", "service.id", "service.name", "task", "task.id", "task.name"];
/// The labels after `com.docker.compose.` that Compose sets on every container.
const COMPOSE_KEYS: [&str; 4] = ["oneoff", "project", "service", "version"];
/// Compose sets these labels on containers, but not on the images that it builds.
const COMPOSE_MARKS: [&str; 2] = ["com.docker.compose.config-hash", "com.docker.compose.oneoff"];
/// This label only restricts. If it were ignored, an image could cancel the operator's restriction
/// by repeating it.
const RESTRICTION: &str = "weft.publish.from";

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
#[serde(rename_all = "PascalCase")]
pub struct Image {
    config: Option<ContainerConfig>,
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
        let known = image.ok().map(|it| it.config.and_then(|it| it.labels).unwrap_or_default());
        let is_own = |key: &str| {
            all.contains_key(key) && known.as_ref().is_some_and(|it| it.get(key) != all.get(key))
        };
        // An image cannot choose its container's name, which for a task is `SERVICE.SLOT.ID`.
        let is_task = all.get(SERVICE).zip(all.get(TASK_ID)).is_some_and(|(service, id)| {
            name.starts_with(&format!("/{service}."))
                && name.ends_with(&format!(".{id}"))
                && (known.is_none() || is_own(TASK_ID))
        });
        let is_composed = COMPOSE_MARKS.into_iter().any(is_own);
        let is_overwritten = |key: &str| {
            let is_among = |prefix, keys: &[&str]| {
                key.strip_prefix(prefix).is_some_and(|it| keys.contains(&it))
            };
            (is_task && is_among("com.docker.swarm.", &SWARM_KEYS))
                || (is_composed && is_among("com.docker.compose.", &COMPOSE_KEYS))
        };
        let mut labels = all.clone();
        labels.retain(|key, _| !is_own(key) && !is_overwritten(key) && key != RESTRICTION);
        if trust == ImageTrust::Distrusted {
            all.retain(|key, _| !labels.contains_key(key));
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
        let config = ContainerConfig { labels: Some(labels(image)), ..ContainerConfig::default() };
        let image = is_readable.then_some(Image { config: Some(config) }).ok_or_else(String::new);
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
        let [task, earlier] = [2, 1].map(|id| format!("swarm.service.name=api swarm.task.id={id}"));
        for is_readable in [true, false] {
            assert_eq!(trusted("/api.1.2", &earlier, &task, is_readable), labels(&task));
            assert_eq!(trusted("/redis", &task, "", is_readable), labels(""));
        }
        assert_eq!(trusted("/api.1.2", &task, "", true), labels(""));
    }
}
