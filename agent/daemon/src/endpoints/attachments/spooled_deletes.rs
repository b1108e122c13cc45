//! Runs deferred deletions: CNI DELs that were spooled beside the control socket while the agent
//! was down, and attachments whose sandboxes did not survive a reboot.

use std::io;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;
use weft_agent_client::backoff::Backoff;
use weft_agent_client::spool::{Listed, Spool};
use weft_api::control::{AgentError, AttachmentRef};
use weft_node::endpoints::Endpoint;

use super::directory_watch::DirectoryWatch;
use super::{Attachments, allocations};
use crate::control::Answer;
use crate::runtime::boot::host_boot;

/// The delays after a deletion or the directory watch has failed.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(2));
/// The endpoint option with the boot ID at creation. A stale endpoint has no sandbox to hold it.
const BOOT: &str = "weft.endpoint.boot";

/// Returns the option that records the current boot in a new attachment.
pub(super) fn boot_option() -> Option<(String, String)> {
    Some((BOOT.to_owned(), host_boot()?))
}

impl Attachments {
    /// Processes existing and newly spooled DELs, until `stop`.
    pub(crate) async fn process_spool_until(&self, stop: CancellationToken) {
        let mut backoff = BACKOFF;
        while !stop.is_cancelled() {
            // Watch before reading, so that no file is missed.
            let watched = self.watch_spool();
            let processed = self.process_spool().await;
            let arrived = async {
                processed?;
                watched.map_err(internal)?.next().await.map_err(internal)
            };
            let Some(Err(error)) = stop.run_until_cancelled(arrived).await else {
                backoff.reset();
                continue;
            };
            if backoff == BACKOFF {
                tracing::warn!(%error, "cannot process queued CNI DEL requests; will retry");
            }
            stop.run_until_cancelled(backoff.wait()).await;
        }
    }

    /// Watches the directory in which the CNI plugin stores a DEL when it cannot reach the agent.
    /// One read at start-up is not enough, because a DEL may be stored just after the agent has
    /// restarted.
    fn watch_spool(&self) -> io::Result<DirectoryWatch> {
        let spool = self.spool();
        spool.make()?;
        DirectoryWatch::watch(spool.directory())
    }

    /// Processes all spooled DELs. Returns the last error.
    async fn process_spool(&self) -> Answer<()> {
        let spool = self.spool();
        let Listed { detached, damaged } =
            spawn_blocking(move || spool.list()).await.map_err(internal)?.map_err(internal)?;
        for path in damaged {
            tracing::warn!(path = %path.display(), "cannot read a queued CNI DEL request");
        }
        let mut ended = Ok(());
        for one in detached {
            let _lock = self.lock(&one.key).await;
            if let Err(error) = self.delete_if_spooled(&one).await {
                ended = Err(error);
            }
        }
        ended
    }

    /// Runs the CNI DEL that was queued on disk for this attachment while the agent was down, if
    /// there is one. The caller holds the attachment's lock, so that the DEL cannot delete a later
    /// attachment with the same key.
    pub(super) async fn delete_if_spooled(&self, one: &AttachmentRef) -> Answer<()> {
        let (spool, one) = (self.spool(), one.clone());
        if !spool.has(&one) {
            return Ok(());
        }
        self.delete_locked(&one).await?;
        let AttachmentRef { network, key, .. } = &one;
        tracing::info!(network, container = key.container_id, ifname = key.ifname, "detached");
        spawn_blocking(move || spool.remove(&one)).await.map_err(internal)?.map_err(internal)
    }

    /// Queues a CNI DEL on disk for each container that was attached before the host last rebooted.
    /// No sandbox survives a reboot, and the runtime may never send a DEL for such a container.
    pub(crate) async fn spool_earlier_boot(&self, endpoints: &[Endpoint]) {
        let ended = of_earlier_boot(endpoints, host_boot().as_deref());
        let spool = self.spool();
        let write = move || ended.iter().try_for_each(|one| spool.add(one));
        let written = spawn_blocking(write).await.map_err(internal);
        if let Err(error) = written.and_then(|written| written.map_err(internal)) {
            tracing::warn!(%error, "cannot queue CNI DEL requests for containers from before the \
                 reboot");
        }
    }

    fn spool(&self) -> Spool {
        Spool::beside(&self.settings.socket)
    }
}

/// Returns the attachments among `endpoints` that belong to an earlier boot, except those of
/// allocations that may return.
fn of_earlier_boot(endpoints: &[Endpoint], boot: Option<&str>) -> Vec<AttachmentRef> {
    let ended = endpoints.iter().filter_map(|endpoint| {
        let container = endpoint.container.as_ref()?;
        let then = match &endpoint.sandbox {
            Some(sandbox) => sandbox.boot.as_ref(),
            None => endpoint.options.get(BOOT),
        };
        then.zip(boot)
            .filter(|(then, now)| then != now && allocations::in_docker(endpoint).is_none())?;
        Some(AttachmentRef {
            network: endpoint.network_name.clone(),
            configuration: container.configuration.clone(),
            key: container.key.clone(),
        })
    });
    ended.collect()
}

fn internal(error: impl std::fmt::Display) -> AgentError {
    AgentError::internal(format!("cannot access the queue of CNI DEL requests: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoints::attachments::tests::joined;

    #[test]
    fn selects_only_containers_of_an_earlier_boot() {
        let of_boot = |boot: Option<&str>| {
            let (mut endpoint, mut sandbox) = joined();
            sandbox.boot = boot.map(str::to_owned);
            endpoint.sandbox = Some(sandbox);
            endpoint
        };
        let by_hand = Endpoint { container: None, ..of_boot(Some("before")) };
        let created = Endpoint { sandbox: None, ..of_boot(Some("before")) };
        let all = [of_boot(Some("now")), of_boot(None), by_hand, created, of_boot(Some("before"))];
        let ended = of_earlier_boot(&all, Some("now"));
        assert_eq!(ended.len(), 1);
        assert_eq!((&ended[0].network[..], &ended[0].key.container_id[..]), ("blue", "web"));
        let mut stale = Endpoint { sandbox: None, stale: true, ..of_boot(None) };
        stale.options.insert(BOOT.to_owned(), "before".to_owned());
        let stale = [stale];
        assert_eq!(of_earlier_boot(&stale, Some("now")), ended);
        assert!(of_earlier_boot(&stale, Some("before")).is_empty());
        assert!(of_earlier_boot(&all, None).is_empty(), "the current boot id is unknown");
    }
}
