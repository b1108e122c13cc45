//! Lets a network's gateway accept the source addresses that its containers have in other networks.

use std::collections::BTreeMap;

use weft_api::EndpointId;
use weft_collections::SortedMap;

use super::OverlayTask;

impl OverlayTask {
    /// Call it before an endpoint is recorded as joined.
    pub(super) fn note_multihoming(&mut self, endpoint: EndpointId, sandbox_key: &str) {
        let is_shared = self.joined.values().any(|other| other.sandbox_key == sandbox_key);
        self.multihomed.take_if(|known| is_shared || known.contains(&endpoint));
    }

    /// Updates the gateways if a container on several networks has changed.
    pub(super) async fn update_multihoming(&mut self) {
        let has_left = |endpoint| !self.joined.contains_key(endpoint);
        if self.multihomed.as_ref().is_none_or(|known| known.iter().any(has_left)) {
            self.allow_multihoming().await;
        }
    }

    pub(super) async fn allow_multihoming(&mut self) {
        let sandboxes: BTreeMap<_, _> =
            self.joined.iter().map(|(id, one)| (*id, one.sandbox_key.as_str())).collect();
        let mut endpoints = SortedMap::<&str, Vec<EndpointId>>::new();
        for (id, key) in &sandboxes {
            endpoints.entry(key).or_default().push(*id);
        }
        self.multihomed =
            Some(endpoints.into_values().filter(|all| all.len() > 1).flatten().collect());
        self.executor.allow_multihoming(&self.planner, &sandboxes).await;
    }
}
