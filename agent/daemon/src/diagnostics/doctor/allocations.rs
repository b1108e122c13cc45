//! Observes whether the agent could restore the network of Nomad's allocations.

use serde::Deserialize;
use weft_agent_client::runtimes::pause_container;
use weft_agent_client::views::Finding;
use weft_agent_diagnostics::doctor::nomad;

use super::Doctor;
use crate::control::Answer;
use crate::endpoints::attachments::allocations::in_docker;

/// A container in the engine's list.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Listed {
    /// Each name starts with a slash.
    names: Vec<String>,
}

impl Doctor {
    pub(super) async fn allocation_check(&self) -> Answer<Option<Finding>> {
        let mut unknown = self.allocations().await?;
        if !unknown.is_empty() && self.docker.as_ref().is_some_and(|it| it.engine.socket().exists())
        {
            // The check `docker names` reports an unreadable engine.
            let listed: Option<Vec<Listed>> = self.read_engine("/containers/json?all=1").await;
            let Some(listed) = listed else { return Ok(None) };
            // An allocation may have ended since the first read.
            let current = self.allocations().await?;
            unknown.retain(|id| {
                let name = format!("/{}", pause_container(id));
                current.contains(id) && !listed.iter().any(|one| one.names.contains(&name))
            });
        }
        Ok(nomad::engine_unknown(&unknown))
    }

    /// Lists the attached allocations whose namespace belongs to a pause container.
    async fn allocations(&self) -> Answer<Vec<String>> {
        let ids = self.core.read_endpoints(|all| {
            let joined = all.all().filter(|endpoint| endpoint.sandbox.is_some());
            joined.filter_map(in_docker).map(str::to_owned).collect()
        });
        ids.await
    }
}
