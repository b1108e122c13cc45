//! Sends requests during the steps that must lose none.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, setns};
use weft_datapath::kernel::namespace::Namespace;

use super::client::{request, resolve};
use super::cluster::{Cluster, Replica, ensure, text};
use super::files::{self, REVISION};
use super::model::{DB, Label, Mode, Model, WEB};
use super::plan::Step;

const INTERVAL: Duration = Duration::from_millis(50);
/// Allows three retransmissions of a SYN.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A client of a stack's web service.
pub(super) struct Traffic {
    stack: usize,
    responders: Arc<Mutex<BTreeSet<String>>>,
    /// The client stops when this is dropped.
    running: Sender<()>,
    failures: JoinHandle<Vec<String>>,
}

impl Traffic {
    fn start(stack: usize, namespace: &Namespace, to: SocketAddr) -> Self {
        let namespace = namespace.try_clone().expect("a descriptor");
        let (running, stopped) = channel();
        let responders = Arc::new(Mutex::new(BTreeSet::new()));
        let seen = Arc::clone(&responders);
        let failures = thread::spawn(move || {
            setns(&namespace, CloneFlags::CLONE_NEWNET).expect("the namespace");
            let (start, mut failures) = (Instant::now(), Vec::new());
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                match request(to, TIMEOUT) {
                    Ok(response) => seen.lock().expect("a lock").extend([response.id]),
                    Err(error) => failures.push(format!("after {:.1?}: {error}", start.elapsed())),
                }
            }
            failures
        });
        Self { stack, responders, running, failures }
    }
}

impl Cluster {
    /// Starts clients if the step leaves a web service its address, its port and a healthy backend.
    pub(super) fn start_traffic(&mut self, step: Step, before: &Model, replicas: &[Replica]) {
        let (Step::Update(stack, ..) | Step::RollBack(stack)) = step else { return };
        let models = [before, &self.model];
        let [[old, old_db], [new, new_db]] = models.map(|model| &model.stacks[stack].services);
        let is_lossless = old_db == new_db
            && (&old.name, old.port, old.fixed_vip) == (&new.name, new.port, new.fixed_vip)
            && [old, new].iter().all(|service| service.has_vip(before.mode))
            && models.iter().all(|model| model.running(stack, WEB) >= 2);
        if !is_lossless {
            return;
        }
        if let Some(db) = replicas.iter().find(|one| (one.stack, one.service) == (stack, DB)) {
            let vip = (0..5).find_map(|_| resolve(&db.namespace, &old.name).ok()?.pop_first());
            let to = SocketAddr::new(vip.expect("the web service resolves"), old.port);
            self.traffic.push(Traffic::start(stack, &db.namespace, to));
        }
        // `backends_serve_traffic` needs a client that reaches all backends.
        let is_selective =
            [old, new].iter().any(|s| s.has(Label::Sticky) || s.has(Label::PreferLocal));
        // `deploy.labels` change immediately, but container labels only with the first new task.
        let stays_declared = !old.has_deploy_labels || new.has_deploy_labels;
        if stays_declared
            && old.public_port == new.public_port
            && models.iter().all(|model| model.is_public(stack, WEB))
            && (before.mode == Mode::Swarm || !is_selective || !self.traffic.is_empty())
        {
            let to = SocketAddr::new(self.live_host().address(), old.public_port);
            self.traffic.push(Traffic::start(stack, &self.outside.namespace, to));
        }
    }

    /// Waits until a host's new backends get requests, as an operator does before the next host.
    pub(super) async fn backends_serve_traffic(&self, host: usize) {
        let Some(traffic) = self.traffic.first() else { return };
        let revision = &files::service(&self.model, traffic.stack, WEB)["labels"][REVISION];
        let all = self.docker.engines[host].cli.list("/containers/json").expect("containers");
        for backend in all.iter().filter(|one| one["Labels"][REVISION] == *revision) {
            let id = &text(&backend["Id"])[..12];
            let has_responded = || traffic.responders.lock().expect("a lock").contains(id);
            self.until(async || ensure(has_responded(), || format!("{id} gets no request"))).await;
        }
    }

    pub(super) fn lost_no_request(&mut self) {
        let stop = |traffic: Traffic| {
            drop(traffic.running);
            traffic.failures.join().expect("a client")
        };
        let failures: Vec<String> = self.traffic.drain(..).flat_map(stop).collect();
        self.defer(ensure(failures.is_empty(), || format!("requests failed: {failures:?}")));
    }
}
