//! Serves DNS and load balancing in one sandbox (a container's network namespace).

use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use tokio::sync::mpsc::Sender;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use weft_datapath::firewall::dns_aliases::Listener;
use weft_datapath::firewall::dns_redirect::{DnsRedirect, RENEW_EVERY, Resolver};
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::link;
use weft_datapath::kernel::namespace::Namespace;
use weft_names::{Sandbox, Upstream};

use super::namespaces::{is_at, is_host_namespace, open_namespace};
use super::podman_aliases::PodmanAliases;
use super::queries::Queries;
use super::resolv_conf::ResolvConf;
use super::server::{self, Clients};
use super::services::{Balancer, Trigger};
use super::sockets::{self, SERVER};
use super::{Report, Shared};

/// The interface that the server's address is on.
const LOOPBACK: &str = "lo";
/// Shortest interval between checks for a network namespace that does not exist yet.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(1);
/// Longest interval between checks for a network namespace that does not exist yet.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The number of served namespaces that are checked for deletion per second. With more namespaces,
/// each one is checked less often than once a second.
const CHECKS_PER_SECOND: u64 = 100;
/// Longest interval between two such checks of one namespace, in seconds. The resolver's sockets
/// keep a deleted namespace alive until the check, and the agent detaches its endpoints only then.
const CHECK_SECONDS_MAX: u64 = 5;
/// Delay before the setup of DNS in a sandbox is retried after an error.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The common start of all sandboxes' periodic checks. Their timers expire together, so the process
/// wakes once per interval, and not once per sandbox.
static FIRST_CHECK: LazyLock<Instant> = LazyLock::new(Instant::now);

/// The settings of a sandbox to serve.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SandboxConfig {
    /// The namespace's path, which identifies the sandbox.
    pub(super) path: String,
    /// Distinguishes the sandbox from an earlier one at the same path.
    pub(super) id: String,
    /// Where queries are forwarded if Weft has no record for the name.
    pub(super) behind: Upstream,
    /// The namespace's `ip netns` name, if it needs a `resolv.conf` from Weft.
    pub(super) netns: Option<String>,
    /// This resolver's handover socket.
    pub(super) socket: PathBuf,
}

impl SandboxConfig {
    pub(super) fn new(sandbox: &Sandbox, socket: &Path) -> Self {
        Self {
            path: sandbox.path.clone(),
            id: sandbox.id.clone(),
            behind: sandbox.behind,
            netns: sandbox.netns.clone(),
            socket: socket.to_owned(),
        }
    }
}

/// A change in a sandbox's status.
#[derive(Debug)]
pub(super) enum SandboxEvent {
    /// The resolver serves the sandbox, or its setup failed and will be retried.
    Settled(Report),
    /// The namespace was deleted, and its path may soon be reused.
    Gone(String),
}

/// Serves a sandbox for as long as it exists. Retries on failure.
pub(super) async fn run(
    place: SandboxConfig,
    shared: Arc<Shared>,
    events: Sender<SandboxEvent>,
    ends: CancellationToken,
) {
    let begun = Instant::now();
    while !ends.is_cancelled() {
        let has_engine = place.behind != Upstream::Host;
        let served = match open_namespace(&place.path) {
            Ok(Some(namespace)) if has_engine || !is_host_namespace(&namespace) => {
                serve(&place, Arc::new(namespace), shared.clone(), &events, ends.clone()).await
            }
            // Docker Engines before version 28 create the namespace only after they have called
            // the network driver's `Join`. Poll quickly at first, then back off.
            Ok(_) if has_engine => {
                sleep((begun.elapsed() / 128).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX)).await;
                continue;
            }
            Ok(_) => return drop(events.send(SandboxEvent::Gone(place.path)).await),
            Err(error) => Err(error.into()),
        };
        if let Err(error) = served {
            report(&events, &place.path, Some(format!("{error:#}")), None).await;
            sleep(RETRY_DELAY).await;
        }
    }
}

pub(super) async fn report(
    events: &Sender<SandboxEvent>,
    sandbox: &str,
    error: Option<String>,
    services: Option<String>,
) {
    let report = Report { sandbox: sandbox.to_owned(), error, services, ..Report::default() };
    // A send error is ignored, because the channel closes only when the process exits.
    drop(events.send(SandboxEvent::Settled(report)).await);
}

async fn serve(
    place: &SandboxConfig,
    namespace: Arc<Namespace>,
    shared: Arc<Shared>,
    events: &Sender<SandboxEvent>,
    ends: CancellationToken,
) -> anyhow::Result<()> {
    let inode = namespace.inode();
    let _placed = Registration::note(shared.clone(), inode, &place.path);
    let mut balancer = Balancer::new(shared.clone(), namespace.clone());
    let answering = DnsListener::begin(place, namespace.clone(), shared.clone()).await;
    // Write the load balancing rules before returning any DNS setup error, so that service
    // addresses work even if the kernel refuses to redirect DNS queries.
    let mut services_fault = balancer.follow(Trigger::BackendsChanged).await.flatten();
    let mut answering = answering?;
    let mut dns_fault = answering.follow_podman(&shared, &namespace).await.flatten();
    report(events, &place.path, dns_fault.clone(), services_fault.clone()).await;
    // Check periodically whether the container was deleted, because the open sockets would
    // otherwise keep its namespace alive.
    let must_renew = answering.lookups.expires();
    let mut check_at = Instant::now();
    let mut has_ended = false;
    loop {
        tokio::select! {
            () = sleep_until(check_at) => {
                let interval = if must_renew { RENEW_EVERY } else { check_interval(&shared) };
                check_at = next_check(interval);
                if !is_at(&namespace, &place.path) {
                    return Ok(());
                }
                answering.lookups.renew().await?;
            }
            () = answering.bridges_changed(), if !has_ended => {}
            // Stop updating the load balancing rules once a new resolver process has taken over.
            trigger = balancer.next_trigger(), if !has_ended => {
                if let Some(fault) = balancer.follow(trigger).await {
                    services_fault = fault;
                    report(events, &place.path, dns_fault.clone(), services_fault.clone()).await;
                }
            }
            () = ends.cancelled(), if !has_ended => {
                answering.end_queries().await?;
                has_ended = true;
            }
        }
        if !has_ended
            && let Some(fault) = answering.follow_podman(&shared, &namespace).await
            && fault != dns_fault
        {
            dns_fault = fault;
            report(events, &place.path, dns_fault.clone(), services_fault.clone()).await;
        }
    }
}

fn check_interval(shared: &Shared) -> Duration {
    let namespaces = shared.places().len() as u64;
    Duration::from_secs(namespaces.div_ceil(CHECKS_PER_SECOND).clamp(1, CHECK_SECONDS_MAX))
}

/// Returns the next time that is a whole number of intervals after [`FIRST_CHECK`].
fn next_check(interval: Duration) -> Instant {
    let passed = FIRST_CHECK.elapsed().div_duration_f64(interval) as u32;
    *FIRST_CHECK + interval * (passed + 1)
}

/// The resolver's sockets in a sandbox, and the rules that redirect queries to them.
struct DnsListener {
    lookups: DnsRedirect,
    file: Option<ResolvConf>,
    listener: Listener,
    queries: Arc<Queries>,
    podman: Option<PodmanAliases>,
    _tasks: JoinSet<()>,
}

impl DnsListener {
    async fn begin(
        place: &SandboxConfig,
        namespace: Arc<Namespace>,
        shared: Arc<Shared>,
    ) -> anyhow::Result<Self> {
        if place.behind == Upstream::Host {
            // In a manually created namespace, the loopback interface may be down.
            link::set_up(&mut Connection::open(&namespace).await?, LOOPBACK).await?;
        }
        let (udp, tcp) = sockets::listen(&namespace, SERVER.into()).await?;
        let (udp_port, tcp_port) = (udp.local_addr()?.port(), tcp.local_addr()?.port());
        let redirect = Resolver { server: SERVER, udp: udp_port, tcp: tcp_port };
        let lookups = DnsRedirect::lead(&namespace, redirect).await?;
        let file = place.netns.as_deref().and_then(|name| ResolvConf::write(name, &place.socket));
        let queries = Queries::new(shared, namespace, place.behind == Upstream::Engine).await;
        let queries = Arc::new(queries);
        let tasks = server::serve(Clients::Sandbox(queries.clone()), udp, tcp);
        let listener = Listener { address: SERVER.into(), udp: udp_port, tcp: tcp_port };
        Ok(Self { lookups, file, listener, queries, podman: None, _tasks: tasks })
    }

    /// Redirects the other name servers of a podman container. After an attempt, returns its error.
    async fn follow_podman(
        &mut self,
        shared: &Shared,
        namespace: &Arc<Namespace>,
    ) -> Option<Option<String>> {
        let describe = |error: anyhow::Error| {
            format!("cannot redirect queries for podman's DNS server (needs Linux 5.12): {error:#}")
        };
        if self.podman.is_none() {
            let id = shared.view(namespace.inode(), |_, view| view.podman_id.clone())??;
            let queries = self.queries.clone();
            match PodmanAliases::open(id, namespace.clone(), queries, self.listener).await {
                Ok(podman) => self.podman = Some(podman),
                Err(error) => return Some(Some(describe(error))),
            }
        }
        Some(self.podman.as_mut()?.follow().await?.err().map(describe))
    }

    /// Waits until a podman container's bridge networks may have changed.
    async fn bridges_changed(&mut self) {
        match &mut self.podman {
            Some(podman) => podman.changed().await,
            None => std::future::pending().await,
        }
    }

    /// Stops accepting queries. Outstanding ones are still answered.
    async fn end_queries(&mut self) -> anyhow::Result<()> {
        self.lookups.end_queries().await?;
        if let Some(podman) = &mut self.podman {
            podman.end_queries().await;
        }
        if let Some(file) = self.file.take() {
            file.leave();
        }
        Ok(())
    }
}

/// Records in `Shared::places` that a task serves a namespace under this path. Dropping the value
/// removes the record.
struct Registration {
    shared: Arc<Shared>,
    namespace: u64,
    path: String,
}

impl Registration {
    fn note(shared: Arc<Shared>, namespace: u64, path: &str) -> Self {
        let mut places = shared.places();
        *places.entry(namespace).or_default().entry(path.to_owned()).or_default() += 1;
        drop(places);
        // Notify the other tasks, because one of them may serve the same namespace under another
        // path.
        shared.note_places_changed();
        Self { shared, namespace, path: path.to_owned() }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut places = self.shared.places();
        if let Some(paths) = places.get_mut(&self.namespace) {
            if let Some(count) = paths.get_mut(&self.path) {
                *count -= 1;
            }
            paths.retain(|_, count| *count > 0);
            if paths.is_empty() {
                places.remove(&self.namespace);
            }
        }
        drop(places);
        self.shared.note_places_changed();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_registration_outlives_the_previous_one() {
        let shared = Arc::new(Shared::default());
        let last = Registration::note(shared.clone(), 7, "/run/netns/web");
        let next = Registration::note(shared.clone(), 7, "/run/netns/web");
        drop(last);
        assert!(shared.places().contains_key(&7));
        drop(next);
        assert!(shared.places().is_empty());
    }
}
