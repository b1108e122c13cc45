//! Records an event when a fault closes this host's published ports or its egress.

use std::sync::Arc;
use std::time::Duration;

use weft_agent_client::views::{Finding, Severity, Topic};
use weft_agent_diagnostics::doctor::host_paths::is_unexamined;
use weft_agent_diagnostics::health::faults::{Change, Faults};
use weft_api::control::{CheckStatus, ListFilter};
use weft_collections::SortedMap;

use super::Doctor;
use super::host_paths::{Clients, Probing};
use crate::control::Answer;

const PAUSE_MIN: Duration = Duration::from_secs(10);
/// The check enters the namespace of each of Docker's containers, so each adds to the pause.
const PAUSE_PER_CONTAINER: Duration = Duration::from_secs(1);
const CONFIRMATION_DELAY: Duration = Duration::from_secs(5);

impl Doctor {
    pub(crate) async fn monitor_host(self: Arc<Self>) {
        let (mut faults, mut pause) = (Faults::default(), PAUSE_MIN);
        loop {
            tokio::time::sleep(if faults.is_waiting() { CONFIRMATION_DELAY } else { pause }).await;
            let read = self.host_checks().await;
            // A node outside a cluster has no containers.
            let has_failed = read.is_err() && self.core.is_member().await;
            let (checks, containers) = read.unwrap_or_default();
            if !has_failed {
                pause = PAUSE_MIN + PAUSE_PER_CONTAINER * containers as u32;
            }
            let failed = checks.iter().filter(|it| it.status == CheckStatus::Fail).cloned();
            let failed = failed.map(|it| ((it.check, it.code, it.subject), it.detail));
            let changes = faults.update(failed.collect::<SortedMap<_, _>>(), |(_, code, _)| {
                has_failed || code.is_some_and(|code| is_unexamined(code, &checks))
            });
            for ((check, ..), change) in changes {
                let (severity, text) = match change {
                    Change::Began(detail) => (Severity::Error, format!("fails: {detail}")),
                    Change::Ended => (Severity::Info, "passes again".to_owned()),
                };
                let subject = format!("check `{check}`");
                self.settings.journal.record((severity, Topic::Host), None, &subject, &text);
            }
        }
    }

    /// Returns the findings, and the number of containers that they cover.
    async fn host_checks(&self) -> Answer<(Vec<Finding>, usize)> {
        let clients = self.core.read(Clients::of).await?;
        let (count, networks) = (clients.count(), self.networks.list(ListFilter::default()).await?);
        let paths = self.host_paths.checks(&self.settings, clients, &networks, Probing::OnChange);
        Ok(([paths.await, self.access_checks().await?].concat(), count))
    }
}
