//! The labels by which policies know a container, and the effect of distrusting images (ADR 72).

use weft_api::NetworkId;
use weft_names::service_of_task;
use weft_node::State;
use weft_node::access::swarm_services::SwarmServices;
use weft_node::labels::EngineLabels;
use weft_policy::{Labels, Policy, Selector};

use crate::engine::{
    Container, ContainerNetwork, Containers, ImageTrust, RESTRICTION, SERVICE, weft_labels,
};

/// Returns a container's labels in one network.
pub(crate) fn labels_of(
    records: &SwarmServices,
    network: NetworkId,
    container: &Container,
    place: &ContainerNetwork,
) -> EngineLabels {
    let service = place.service.as_ref().and(service_of_task(&place.names));
    let record = service.and_then(|name| records.get(&(network, name.to_owned())));
    let record = record.filter(|record| record.id == place.service_id);
    let is_alias = |name: &&String| {
        record.is_some_and(|it| it.aliases.iter().any(|alias| alias.eq_ignore_ascii_case(name)))
    };
    let is_distrusted = container.image.trust == ImageTrust::Distrusted;
    let names = place.host_name.iter().chain(&place.image_alias);
    let names = names.filter(|name| is_distrusted && !is_alias(name));
    let untrusted = Labels::untrusted(container.image.distrusted(), names.map(String::as_str));
    let own = Labels::of(container.labels.iter().map(|(key, value)| (&**key, &**value)));
    let own = own.and_then(|own| untrusted.with(&own));
    EngineLabels {
        container: if service.is_some() {
            own.and_then(|it| it.with(&Labels::incomplete()))
        } else {
            own
        },
        service: record.and_then(|record| record.label_digests.clone()),
        membership: container.membership.clone(),
    }
}

/// Lists the containers on Weft networks whose images cannot be read, each with the reason.
pub fn unreadable_images(state: &State, containers: &Containers) -> Vec<(String, String)> {
    let unreadable = containers.inspected().filter(|(_, container)| {
        let mut places = container.places.iter();
        container.image.needs_retry()
            && places.any(|place| state.endpoints().of_engine(&place.endpoint).is_some())
    });
    unreadable.filter_map(|(name, it)| Some((name.to_owned(), it.image.error.clone()?))).collect()
}

/// On an upgraded host, lists the containers that `trust_image_labels = false` would affect, each
/// with a label or host name on which it relies. `policies` has each policy's network.
pub fn affected_by_distrust(
    state: &State,
    containers: &Containers,
    policies: &[(NetworkId, &Policy)],
) -> Vec<(String, String)> {
    let inherited =
        containers.inspected().filter(|(_, it)| it.image.trust == ImageTrust::Inherited);
    let affected = inherited.filter_map(|(name, container)| {
        let labels = &container.image.labels;
        let cause = container.places.iter().find_map(|place| {
            let network = state.endpoints().of_engine(&place.endpoint)?.network;
            if container.image.error.is_some() {
                return Some("unreadable image".to_owned());
            }
            let own = weft_labels(labels.clone()).into_keys().find(|key| key != RESTRICTION);
            let own = own.or_else(|| labels.contains_key(SERVICE).then(|| SERVICE.to_owned()));
            let suffix = format!(".{}", state.network_name(network).to_ascii_lowercase());
            let policies = policies.iter().filter(|(of, _)| *of == network);
            let mut selectors = policies.flat_map(|(_, policy)| granting_selectors(policy));
            let selected = selectors.find(|selector| {
                if let Selector::Label { key, values } = selector {
                    return labels
                        .get(key)
                        .is_some_and(|it| values.is_empty() || values.contains(it));
                }
                let Selector::Service(name) = selector else { return false };
                let names = [name.as_str(), name.strip_suffix(&suffix).unwrap_or(name)];
                place.host_name.as_deref().is_some_and(|own| {
                    names.contains(&own) || selector.prefix().is_some_and(|it| own.starts_with(it))
                })
            });
            own.or_else(|| selected.map(ToString::to_string))
        })?;
        Some((name.to_owned(), cause))
    });
    affected.collect()
}

/// Lists the selectors whose match lets a connection pass.
fn granting_selectors(policy: &Policy) -> impl Iterator<Item = &Selector> {
    let allowed = policy
        .allow
        .iter()
        .flat_map(|rule| rule.from.iter().chain(&rule.to).chain(rule.same_selector()));
    allowed
        .chain(policy.deny.iter().flat_map(|rule| rule.except_from.iter().chain(&rule.except_to)))
}
