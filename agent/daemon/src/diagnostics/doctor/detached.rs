//! Finds running Docker containers that have lost their interface in a Weft network.

use serde_json::Value;
use weft_agent_client::views::Finding;
use weft_agent_diagnostics::doctor::engine;
use weft_agent_docker::engine::ContainerNetwork;
use weft_collections::SortedSet;

use super::Doctor;
use crate::control::Answer;
use crate::runtime::type_erasure::join_all;

/// The most containers that one run inspects.
const INSPECTED_MAX: usize = 32;

/// A container's attachment according to the engine.
struct Attachment {
    container: String,
    is_swarm_task: bool,
    place: ContainerNetwork,
}

impl Doctor {
    pub(super) async fn detached_container_checks(&self) -> Answer<Vec<Finding>> {
        let listed = self.engine.containers();
        let running = listed.running().flat_map(|(details, places)| {
            places.iter().map(|place| Attachment {
                container: details.name.clone(),
                is_swarm_task: details.swarm_service.is_some(),
                place: place.clone(),
            })
        });
        let suspects = self.without_interface(running.collect()).await?;
        // The engine's events lag behind a container that stops, but an inspection waits for it.
        let confirmed = suspects.into_iter().take(INSPECTED_MAX).map(async |suspect| {
            let Attachment { container, place, .. } = &suspect;
            let now: Value = self.read_engine(&format!("/containers/{container}/json")).await?;
            let endpoint = &now["NetworkSettings"]["Networks"][&place.network_name]["EndpointID"];
            let is_same = now["State"]["Running"] == true && *endpoint == *place.endpoint;
            is_same.then_some(suspect)
        });
        let confirmed = join_all(confirmed).await.into_iter().flatten().collect();
        let detached = self.without_interface(confirmed).await?.into_iter();
        let report = |it: Attachment| {
            engine::detached(&it.container, &it.place.network_name, it.is_swarm_task)
        };
        Ok(detached.map(report).collect())
    }

    /// Keeps the attachments to Weft's networks that have no endpoint in a container.
    async fn without_interface(&self, mut all: Vec<Attachment>) -> Answer<Vec<Attachment>> {
        if all.is_empty() {
            return Ok(all);
        }
        let kept = self.core.read_endpoints(move |endpoints| {
            let joined = endpoints.all().filter(|it| it.sandbox.is_some());
            let joined: SortedSet<_> =
                joined.filter_map(|it| Some(&it.engine.as_ref()?.engine_endpoint)).collect();
            all.retain(|Attachment { place, .. }| {
                !place.endpoint.is_empty()
                    && endpoints.hold(&place.network).is_some()
                    && !joined.contains(&&place.endpoint)
            });
            all
        });
        kept.await
    }
}
