//! The operations on exposed networks and published services.

use std::sync::Arc;

use async_trait::async_trait;
use weft_agent_client::access::{ExposeRequest, ExposureResource, Locality, ServiceSpec};
use weft_api::control::ServiceResource;

use super::{Answer, NetworkRef};

/// The server side of [`weft_agent_client::access::Access`], which documents the methods.
#[expect(missing_docs, reason = "documented on the client")]
#[async_trait]
pub trait AccessApi: Send + Sync + 'static {
    async fn expose(
        self: Arc<Self>,
        network: NetworkRef,
        request: ExposeRequest,
    ) -> Answer<ExposureResource>;

    async fn unexpose(self: Arc<Self>, network: NetworkRef) -> Answer<()>;

    async fn exposures(&self) -> Answer<Vec<ExposureResource>>;

    async fn create_service(self: Arc<Self>, spec: ServiceSpec) -> Answer<ServiceResource>;

    async fn locality(&self, network: NetworkRef, service: String) -> Answer<Locality>;

    async fn set_locality(
        &self,
        network: NetworkRef,
        service: String,
        new: Locality,
    ) -> Answer<Locality>;
}
