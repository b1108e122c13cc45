//! The operations on network policies and flows.

use std::sync::Arc;

use async_trait::async_trait;
use weft_agent_client::policy::{
    Applied, ApplyRequest, CheckRequest, FlowQuery, Flows, LearnRequest, Learned, PolicySummary,
};
use weft_policy::{Prediction, ScopedPolicy};

use super::{Answer, NetworkRef};

/// The server side of [`weft_agent_client::policy::Policies`], which documents the methods.
#[expect(missing_docs, reason = "documented on the client")]
#[async_trait]
pub trait PolicyApi: Send + Sync + 'static {
    async fn apply(self: Arc<Self>, request: ApplyRequest) -> Answer<Applied>;

    async fn list(&self) -> Answer<Vec<PolicySummary>>;

    async fn inspect(&self, network: NetworkRef, name: String) -> Answer<ScopedPolicy>;

    async fn remove(self: Arc<Self>, network: NetworkRef, name: String) -> Answer<Applied>;

    async fn check(&self, network: NetworkRef, request: CheckRequest) -> Answer<Vec<Prediction>>;

    async fn audit(self: Arc<Self>, network: NetworkRef) -> Answer<Applied>;

    async fn learn(&self, network: NetworkRef, request: LearnRequest) -> Answer<Learned>;

    async fn flows(&self, query: FlowQuery) -> Answer<Flows>;
}
