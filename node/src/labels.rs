//! The labels that this node publishes for its endpoints, beside their names.
//!
//! An entry without labels marks its container as unidentified. A node that cannot enforce
//! policies writes such entries, because its containers can forge addresses.

use std::collections::BTreeMap;

use weft_names::Membership;
use weft_policy::Labels;

use crate::endpoints::Endpoint;

/// The endpoint option that stores the [`Membership`] that a container engine reported, as JSON.
pub(crate) const MEMBERSHIP_OPTION: &str = "weft.endpoint.project";

/// The prefix of the endpoint options that are labels: `weft.label.KEY=VALUE`.
const LABEL_OPTION: &str = "weft.label.";
/// The endpoint option that stores the digests of the labels that a container engine reported.
pub(crate) const ENGINE_LABELS: &str = "weft.endpoint.label_digests";
/// The endpoint option that stores the digests of a task's `deploy.labels`.
const SERVICE_LABELS: &str = "weft.endpoint.service_label_digests";

/// The labels of an engine's container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EngineLabels {
    /// `None` if the container has too many labels.
    pub container: Option<Labels>,
    /// The labels of a task's service. `None` keeps the last ones, because a task outlives the
    /// record of its removed service.
    pub service: Option<Labels>,
    /// The project that the container's verified labels name.
    pub membership: Membership,
}

/// Whether only the engine's report may set an endpoint option, because it identifies a project.
pub fn is_reserved_option(key: &str) -> bool {
    [ENGINE_LABELS, SERVICE_LABELS, MEMBERSHIP_OPTION].contains(&key)
        || key.strip_prefix(LABEL_OPTION).is_some_and(|label| label.starts_with("com.docker."))
}

fn option_labels(endpoint: &Endpoint) -> impl Iterator<Item = (&str, &str)> {
    let options = endpoint.options.iter();
    options.filter_map(|(key, value)| Some((key.strip_prefix(LABEL_OPTION)?, value.as_str())))
}

/// Returns `None` while an engine has not reported the container, or if it has too many labels.
pub(crate) fn labels_of(endpoint: &Endpoint) -> Option<Labels> {
    if endpoint.engine.is_none() {
        return Labels::of(option_labels(endpoint));
    }
    let own: Labels = endpoint.options.get(ENGINE_LABELS)?.parse().ok()?;
    match endpoint.options.get(SERVICE_LABELS) {
        Some(service) => own.completed(&service.parse().ok()?),
        None => Some(own),
    }
}

/// Returns an endpoint's options with the labels that an engine has reported.
pub(crate) fn options_with(endpoint: &Endpoint, labels: EngineLabels) -> BTreeMap<String, String> {
    let given = Labels::of(option_labels(endpoint));
    let own = labels.container.zip(given).and_then(|(own, given)| own.with(&given));
    let mut options = endpoint.options.clone();
    options.remove(ENGINE_LABELS);
    for (key, digests) in [(ENGINE_LABELS, own), (SERVICE_LABELS, labels.service)] {
        options.extend(digests.map(|all| (key.to_owned(), all.to_string())));
    }
    options.remove(MEMBERSHIP_OPTION);
    if !labels.membership.is_empty() {
        let stored = serde_json::to_string(&labels.membership).expect("it has no maps");
        options.insert(MEMBERSHIP_OPTION.to_owned(), stored);
    }
    options
}
