//! Implements the control API's views of the cluster.

use std::sync::Arc;

use async_trait::async_trait;
use tokio::sync::mpsc;
use weft_agent_client::docker_networks::{DockerNetwork, NodeEngine};
use weft_agent_client::failed_nodes::FailedNodes;
use weft_agent_client::views::{
    ContainerView, DoctorQuery, EbpfMaps, Event, Findings, Inventory, Listing, ServiceView, Trace,
};
use weft_api::control::{ContainerQuery, EventQuery, ServiceQuery, TraceRequest, WatchLine};
use weft_node::access;

use super::Diagnostics;
use crate::containers::is_called;
use crate::control::{Answer, ClusterViews};

#[async_trait]
impl ClusterViews for Diagnostics {
    async fn containers(&self, query: ContainerQuery) -> Answer<Listing<ContainerView>> {
        let directory = self.directory(query.network).await?;
        let mut items = directory.containers;
        if let Some(name) = query.name {
            let name = name.trim_end_matches('.').to_ascii_lowercase();
            items.retain(|one| is_called(&one.container, &name));
        }
        Ok(Listing { items, unknown: directory.unknown })
    }

    async fn services(&self, query: ServiceQuery) -> Answer<Listing<ServiceView>> {
        let directory = self.directory(query.network).await?;
        let mut published = self.core.with_node(|node, _| access::published(node)).await?;
        let mut items = directory.services;
        for view in &mut items {
            let key = (view.service.network_id, view.service.name.to_ascii_lowercase());
            view.published = published.remove(&key).map(|record| record.publication);
        }
        Ok(Listing { items, unknown: directory.unknown })
    }

    async fn inventory(&self) -> Answer<Inventory> {
        self.cluster_inventory().await
    }

    async fn doctor(&self, query: DoctorQuery) -> Answer<Findings> {
        self.diagnose_nodes(query.node).await
    }

    async fn await_engines(&self, network: DockerNetwork) -> Answer<Vec<NodeEngine>> {
        self.await_all_engines(network).await
    }

    async fn failed_nodes(&self) -> Answer<FailedNodes> {
        self.core.with_node(|node, _| crate::failed_nodes::all(node)).await
    }

    async fn ebpf_maps(&self) -> Answer<EbpfMaps> {
        Ok(self.overlay.ebpf_maps().await)
    }

    async fn trace(&self, request: TraceRequest) -> Answer<Trace> {
        self.trace_any(request).await
    }

    async fn events(&self, query: EventQuery) -> Answer<Vec<Event>> {
        Ok(self.list_events(query).await)
    }

    async fn follow_events(
        self: Arc<Self>,
        query: EventQuery,
    ) -> Answer<mpsc::Receiver<WatchLine<Event>>> {
        self.watch_events(query).await
    }
}
