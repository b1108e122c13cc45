//! Reads the engine's view of its Swarm.

use std::net::{IpAddr, SocketAddr};

use serde::Deserialize;

use super::{EngineApi, EngineError};

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Info {
    #[serde(default)]
    swarm: Swarm,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct Swarm {
    #[serde(rename = "NodeID")]
    node_id: String,
    remote_managers: Option<Vec<Manager>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Manager {
    #[serde(rename = "NodeID", default)]
    node_id: String,
    addr: String,
}

impl EngineApi {
    /// Lists the Swarm's managers other than this node. Workers know them too.
    pub(crate) async fn other_managers(&self) -> Result<Vec<IpAddr>, EngineError> {
        let Info { swarm } = self.read("/info").await?;
        let managers = swarm.remote_managers.into_iter().flatten();
        let others = managers.filter(|manager| manager.node_id != swarm.node_id);
        Ok(others.filter_map(|one| Some(one.addr.parse::<SocketAddr>().ok()?.ip())).collect())
    }
}
