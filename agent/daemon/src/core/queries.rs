//! Short calls to the core that several components make.

use weft_agent_client::Answer;
use weft_api::control::ControlError;
use weft_api::{NodeId, Space, Write};

use super::CoreHandle;
use crate::runtime::errors::Names;

impl CoreHandle {
    /// Returns the id of this node, which must be in a cluster.
    pub(crate) async fn node_id(&self) -> Answer<NodeId> {
        self.with_node(|node, _| node.id()).await
    }

    /// Returns whether this node is in a cluster.
    pub(crate) async fn is_member(&self) -> bool {
        self.with_core(|core, _| core.identity().is_some()).await.unwrap_or(false)
    }

    /// Returns the names of all known members.
    pub(crate) async fn node_names(&self) -> Names {
        self.with_node(|node, _| node.db().members().map(|m| (m.id, m.name.clone())).collect())
            .await
            .unwrap_or_default()
    }

    /// Writes another component's records, such as the Docker plugin's, to the state file. Returns
    /// once they are on disk.
    pub(crate) async fn persist(&self, writes: impl IntoIterator<Item = Write>) -> Answer<()> {
        let writes: Vec<Write> = writes.into_iter().collect();
        self.with_core(move |core, _| core.persist(writes)).await
    }

    /// Reads the records whose keys start with `prefix`.
    pub(crate) async fn records(&self, prefix: &'static [u8]) -> Answer<Vec<(Vec<u8>, Vec<u8>)>> {
        let records = self
            .with_core(|core, _| core.load(Space::Controller))
            .await?
            .map_err(|error| ControlError::internal(error.to_string()))?;
        Ok(records.into_iter().filter(|(key, _)| key.starts_with(prefix)).collect())
    }
}
