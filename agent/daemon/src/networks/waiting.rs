//! The steps of a network's deletion that concern its waiting policies and exposures (ADR 50).

use std::time::Duration;

use tokio::time::{Instant, sleep};
use weft_api::NetworkId;
use weft_api::control::ControlError;
use weft_node::{Node, access, policies};

use super::Networks;
use crate::control::Answer;

const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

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
        let deadline = Instant::now() + RELEASE_TIMEOUT;
        let is_pending =
            move |node: &mut Node, _| access::waiting::is_being_released(node, network);
        while self.core.with_node(is_pending).await? && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}
