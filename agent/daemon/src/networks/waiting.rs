//! The steps of a network's deletion that concern its waiting policies and exposures (ADR 50).

use std::time::Duration;

use weft_api::NetworkId;
use weft_api::control::ControlError;
use weft_node::{Node, access, policies};

use super::Networks;
use crate::control::Answer;

const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);

impl Networks {
    /// Removes what would wait for the next network of this name.
    pub(super) async fn remove_waiting(&self, name: &str) -> Answer<()> {
        let network = name.to_owned();
        let removed = self.core.with_node(move |node, now| {
            policies::waiting::remove_all(node, &network, now)?;
            access::waiting::remove(node, &network, |_| true, now).map(drop)
        });
        removed.await?.map_err(|error| {
            ControlError::internal(format!(
                "network `{name}` was removed, but its policies or exposures remain: {error}"
            ))
        })
    }

    /// Gives the hosts that expose a network time to detach, once no engine uses it.
    pub(super) async fn await_exposing_hosts(&self, network: NetworkId) -> Answer<()> {
        let is_done = move |node: &Node, _| !access::waiting::is_being_released(node, network);
        self.core.wait_until(RELEASE_TIMEOUT, is_done).await.map(drop)
    }
}
