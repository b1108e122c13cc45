//! One resolver in one sandbox.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc::Sender;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;
use weft_names::Behind;
use weft_overlay::netlink::nft::dns_redirect::{Lookups, RENEW_EVERY, Resolver};
use weft_overlay::netlink::{Connection, Namespace, link};

use super::namespaces::{is_hosts, open};
use super::queries::Queries;
use super::resolv_conf::ResolvConf;
use super::server::{self, Clients};
use super::services::{Balancer, Stir};
use super::sockets::{self, SERVER};
use super::{Known, Report};

/// The interface that the server's address is on.
const LOOPBACK: &str = "lo";
/// How often it is looked for a sandbox that is about to be made, at most and at least.
const SOON: Duration = Duration::from_millis(1);
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// After which time a sandbox is tried again that could not be served.
const AFTER_FAULT: Duration = Duration::from_secs(5);

/// Where a resolver is to be.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Place {
    /// The path of the namespace, as its sandbox is known.
    pub(super) path: String,
    /// Tells it from another one that was there before.
    pub(super) id: String,
    /// Who is asked about other names.
    pub(super) behind: Behind,
    /// What `ip netns` calls it, where only that gives it a name server.
    pub(super) netns: Option<String>,
    /// The socket by which this resolver is found.
    pub(super) socket: PathBuf,
}

/// What becomes of a sandbox.
#[derive(Debug)]
pub(super) enum SandboxEvent {
    /// It is served, or cannot be yet.
    Settled(Report),
    /// Its namespace ended, and its path may soon be another's.
    Gone(String),
}

/// Serves a sandbox while it is there. What fails is tried again.
pub(super) async fn run(
    place: Place,
    known: Arc<Known>,
    events: Sender<SandboxEvent>,
    ends: CancellationToken,
) {
    let begun = Instant::now();
    while !ends.is_cancelled() {
        let namespace = match place.behind {
            Behind::Engine | Behind::Swarm => made(&place.path, begun).await,
            Behind::Host => match open(&place.path).filter(|one| !is_hosts(one)) {
                Some(namespace) => namespace,
                None => return drop(events.send(SandboxEvent::Gone(place.path)).await),
            },
        };
        let served = serve(&place, Arc::new(namespace), known.clone(), &events, ends.clone());
        if let Err(error) = served.await {
            report(&events, &place, Some(format!("{error:#}")), None).await;
            // Where another resolver took the table away, this one is told to end by then.
            sleep(AFTER_FAULT).await;
        }
    }
}

async fn report(
    events: &Sender<SandboxEvent>,
    place: &Place,
    error: Option<String>,
    services: Option<String>,
) {
    let report = Report { sandbox: place.path.clone(), error, services };
    // The receiver is gone only when the process exits.
    drop(events.send(SandboxEvent::Settled(report)).await);
}

/// Waits until there is a namespace at a path. Engines before 28 make it after they joined it.
async fn made(path: &str, begun: Instant) -> Namespace {
    loop {
        if let Some(namespace) = open(path) {
            return namespace;
        }
        // Little later than it is there, and seldom when that takes long.
        sleep((begun.elapsed() / 128).clamp(SOON, LOOK_EVERY)).await;
    }
}

async fn serve(
    place: &Place,
    namespace: Arc<Namespace>,
    known: Arc<Known>,
    events: &Sender<SandboxEvent>,
    ends: CancellationToken,
) -> anyhow::Result<()> {
    let inode = namespace.inode();
    let _placed = Placed::note(known.clone(), inode, &place.path);
    let mut balancer = Balancer::new(known.clone(), namespace.clone());
    let answering = match place.behind {
        Behind::Swarm => None,
        Behind::Engine | Behind::Host => Some(Answering::begin(place, namespace, known).await),
    };
    // Virtual addresses work even if the kernel refuses to redirect queries.
    let services_fault = balancer.follow(Stir::Shift).await.flatten();
    let mut answering = answering.transpose()?;
    report(events, place, None, services_fault).await;
    // What is open here keeps a namespace whose container is gone.
    let mut look = interval(LOOK_EVERY.min(RENEW_EVERY));
    look.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut has_ended = false;
    loop {
        tokio::select! {
            _ = look.tick() => {
                if open(&place.path).map(|there| there.inode()) != Some(inode) {
                    return Ok(());
                }
                if let Some(answering) = &mut answering {
                    answering.lookups.renew().await?;
                }
            }
            // Whoever comes next has the addresses from then on.
            stir = balancer.stirs(), if !has_ended => {
                if let Some(fault) = balancer.follow(stir).await {
                    report(events, place, None, fault).await;
                }
            }
            () = ends.cancelled(), if !has_ended => {
                if let Some(answering) = &mut answering {
                    answering.end_queries().await?;
                }
                has_ended = true;
            }
        }
    }
}

/// The resolver's sockets in a sandbox, and what leads its queries there.
struct Answering {
    lookups: Lookups,
    file: Option<ResolvConf>,
    _tasks: JoinSet<()>,
}

impl Answering {
    async fn begin(
        place: &Place,
        namespace: Arc<Namespace>,
        known: Arc<Known>,
    ) -> anyhow::Result<Self> {
        if place.behind == Behind::Host {
            // Whoever makes a namespace by hand may not have thought of it.
            link::set_up(&mut Connection::open(&namespace).await?, LOOPBACK).await?;
        }
        let (udp, tcp) = sockets::listen(&namespace).await?;
        let (udp_port, tcp_port) = (udp.local_addr()?.port(), tcp.local_addr()?.port());
        let led = Resolver { server: SERVER, udp: udp_port, tcp: tcp_port };
        let lookups = Lookups::lead(&namespace, led).await?;
        let file = place.netns.as_deref().and_then(|name| ResolvConf::write(name, &place.socket));
        let queries = Queries::new(known, namespace, place.behind == Behind::Engine).await;
        let tasks = server::serve(Clients::Sandbox(queries), udp, tcp);
        Ok(Self { lookups, file, _tasks: tasks })
    }

    /// Takes no further queries here; those that came are answered.
    async fn end_queries(&mut self) -> anyhow::Result<()> {
        self.lookups.end_queries().await?;
        if let Some(file) = self.file.take() {
            file.leave();
        }
        Ok(())
    }
}

/// A sandbox in its namespace, as long as this is there.
struct Placed {
    known: Arc<Known>,
    namespace: u64,
    path: String,
}

impl Placed {
    fn note(known: Arc<Known>, namespace: u64, path: &str) -> Self {
        let mut places = known.places();
        *places.entry(namespace).or_default().entry(path.to_owned()).or_default() += 1;
        drop(places);
        // Another sandbox may stand in the namespace, too.
        known.shifted.send_replace(());
        Self { known, namespace, path: path.to_owned() }
    }
}

impl Drop for Placed {
    fn drop(&mut self) {
        let mut places = self.known.places();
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
        self.known.shifted.send_replace(());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_comes_before_the_last_one_is_gone_stays() {
        let known = Arc::new(Known::default());
        let last = Placed::note(known.clone(), 7, "/run/netns/web");
        let next = Placed::note(known.clone(), 7, "/run/netns/web");
        drop(last);
        assert!(known.places().contains_key(&7));
        drop(next);
        assert!(known.places().is_empty());
    }
}
