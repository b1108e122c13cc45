//! The labels that this node publishes for its endpoints, beside their names.
//!
//! An entry without labels marks its container as unidentified. Earlier releases write such
//! entries, and so does a node that cannot enforce policies, whose containers can forge addresses.

use std::time::Instant;

use weft_api::EndpointId;
use weft_policy::Labels;

use crate::Node;
use crate::endpoints::Endpoint;

/// The prefix of the endpoint options that are labels: `weft.label.KEY=VALUE`.
const LABEL_OPTION: &str = "weft.label.";
/// The endpoint option that stores the digests of the labels that a container engine reported.
const ENGINE_LABELS: &str = "weft.endpoint.label_digests";

fn option_labels(endpoint: &Endpoint) -> impl Iterator<Item = (&str, &str)> {
    let options = endpoint.options.iter();
    options.filter_map(|(key, value)| Some((key.strip_prefix(LABEL_OPTION)?, value.as_str())))
}

/// Returns `None` while an engine has not reported the container, or if it has too many labels.
pub(crate) fn labels_of(endpoint: &Endpoint) -> Option<Labels> {
    match endpoint.engine {
        Some(_) => endpoint.options.get(ENGINE_LABELS)?.parse().ok(),
        None => Labels::of(option_labels(endpoint)),
    }
}

impl Node {
    /// Sets the labels that an engine reported for an endpoint's container. They are stored and
    /// published with the container's names, so rename the endpoint next.
    #[doc(hidden)]
    pub fn set_labels(&mut self, id: EndpointId, labels: &[(String, String)]) {
        let Some(life) = self.endpoints.life_mut(id) else { return };
        let reported = labels.iter().map(|(key, value)| (key.as_str(), value.as_str()));
        let digests = Labels::of(reported.chain(option_labels(&life.endpoint)));
        let options = &mut life.endpoint.options;
        options.remove(ENGINE_LABELS);
        options.extend(digests.map(|all| (ENGINE_LABELS.to_owned(), all.to_string())));
    }

    /// Records that this host cannot enforce policies, so that its peers distrust its containers.
    #[doc(hidden)]
    pub fn give_up_enforcing(&mut self, now: Instant) {
        if std::mem::replace(&mut self.can_enforce, false) {
            for id in self.endpoints.all().map(|one| one.id).collect::<Vec<_>>() {
                // An endpoint in transition publishes its entry when it has joined its sandbox.
                if self.endpoints.life(id).is_some_and(|life| life.transition.is_none()) {
                    self.publish_hostnames(id, now);
                }
            }
            self.settle(now);
        }
    }
}
