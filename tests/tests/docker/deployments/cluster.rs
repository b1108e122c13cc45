//! Three hosts with engines, an outside client, and the containers that run on the hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::process::Command;
use std::sync::Mutex;
use std::time::{Duration, Instant, SystemTime};

use serde_json::Value;
use weft_datapath::kernel::namespace::Namespace;
use weft_tests::testbed::{Docker, Engine, Host, Ran, Role};

use super::files::{self, IMAGES, REVISION};
use super::model::{BLOG, DB, HOSTS, Mode, Model, SHOP, WEB};
use super::resources::Usage;
use super::traffic::Traffic;

/// Long enough for a Swarm's failover on a loaded machine.
pub(super) const DEADLINE: Duration = Duration::from_secs(180);

/// The error describes a difference from the model.
pub(super) type Outcome<T = ()> = Result<T, String>;

/// A running container of a stack.
pub(super) struct Replica {
    /// The short ID, with which the container's server responds.
    pub(super) id: String,
    pub(super) name: String,
    pub(super) stack: usize,
    pub(super) service: usize,
    pub(super) host: usize,
    pub(super) address: IpAddr,
    pub(super) namespace: Namespace,
}

pub(super) struct Cluster {
    pub(super) model: Model,
    pub(super) traffic: Vec<Traffic>,
    pub(super) outside: Host,
    pub(super) docker: Docker,
    /// The seed and the current step, for messages.
    pub(super) progress: String,
    pub(super) failures: Vec<String>,
    /// The Compose file that is up, by stack and host.
    pub(super) projects: BTreeMap<(usize, usize), Value>,
    /// The IDs of the containers of removed stacks, which may still be stopping.
    pub(super) removed: BTreeSet<String>,
    /// Since when all nodes must have enforced a policy on each stack.
    pub(super) protected_since: [Option<SystemTime>; 2],
    /// The agents' resource usage when everything was first removed.
    pub(super) baseline: Option<Vec<Usage>>,
    /// The most eBPF objects that an agent had open until then.
    pub(super) ebpf_peak: usize,
    /// The names of the containers that the engine has disconnected.
    pub(super) disconnected: Mutex<Vec<String>>,
}

pub(super) fn ensure(condition: bool, difference: impl FnOnce() -> String) -> Outcome {
    if condition { Ok(()) } else { Err(difference()) }
}

pub(super) fn succeeded(ran: &Ran) -> Outcome {
    ensure(ran.code == 0, || format!("{ran:?}"))
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

impl Cluster {
    pub(super) async fn create(model: Model) -> Self {
        let mut docker = match model.mode {
            Mode::Compose => Docker::cluster(HOSTS).await,
            Mode::Swarm | Mode::Overlay => swarm(&model).await,
        };
        import_images(&docker);
        let outside = docker.testbed.add_host().await;
        let cluster = Self {
            model,
            traffic: Vec::new(),
            outside: docker.testbed.hosts.remove(outside),
            docker,
            progress: "setup".to_owned(),
            failures: Vec::new(),
            projects: BTreeMap::new(),
            removed: BTreeSet::new(),
            protected_since: [None; 2],
            baseline: None,
            ebpf_peak: 0,
            disconnected: Mutex::default(),
        };
        cluster.nodes_are_ready().await;
        cluster
    }

    /// Repeats `attempt` until it succeeds.
    pub(super) async fn until<T>(&self, attempt: impl AsyncFnMut() -> Outcome<T>) -> T {
        let outcome = self.within(DEADLINE, attempt).await;
        outcome.unwrap_or_else(|difference| panic!("{}:\n{difference}", self.progress))
    }

    /// Records a difference that does not affect the next steps. The run fails at its end.
    pub(super) fn defer(&mut self, outcome: Outcome) {
        if let Err(difference) = outcome {
            let failure = format!("{}: FAILED: {difference}", self.progress);
            eprintln!("{failure}\n{}", self.describe());
            self.failures.push(failure);
        }
    }

    /// Returns the first success, or the last difference. Prints the cause of a long wait.
    pub(super) async fn within<T>(
        &self,
        deadline: Duration,
        mut attempt: impl AsyncFnMut() -> Outcome<T>,
    ) -> Outcome<T> {
        let (start, mut next_report) = (Instant::now(), Duration::from_secs(15));
        loop {
            let difference = match attempt().await {
                Err(difference) if start.elapsed() < deadline => difference,
                outcome => return outcome,
            };
            let waited = start.elapsed();
            if waited > next_report {
                let first = difference.lines().next().unwrap_or_default();
                eprintln!("{}: waiting for {waited:.0?}: {first}", self.progress);
                next_report *= 2;
            }
            tokio::time::sleep(Duration::from_millis(300) + waited / 10).await;
        }
    }

    pub(super) fn manager(&self) -> &Engine {
        &self.docker.engines[self.model.only_manager.unwrap_or(self.model.live_hosts()[0])]
    }

    pub(super) fn live_host(&self) -> &Host {
        &self.docker.testbed.hosts[self.model.live_hosts()[0]]
    }

    /// The running containers, if they are exactly those that the model declares.
    pub(super) fn replicas(&self) -> Outcome<Vec<Replica>> {
        let mut listed = Vec::new();
        for host in self.model.live_hosts() {
            let all = self.docker.engines[host].cli.list("/containers/json");
            listed.extend(all.ok_or("an engine is down")?.into_iter().map(|one| (host, one)));
        }
        listed.retain(|(_, one)| !self.removed.contains(&text(&one["Id"])[..12]));
        let mut current = Vec::new();
        for (stack, service) in [(SHOP, WEB), (SHOP, DB), (BLOG, WEB), (BLOG, DB)] {
            let revision = &files::service(&self.model, stack, service)["labels"][REVISION];
            let own: Vec<_>;
            (own, listed) = listed.into_iter().partition(|c| c.1["Labels"][REVISION] == *revision);
            let (found, expected) = (own.len(), self.model.running(stack, service));
            ensure(found == expected, || {
                format!("{found} of {expected} containers of {} run", self.name(stack, service))
            })?;
            current.extend(own.into_iter().map(|(host, one)| (stack, service, host, one)));
        }
        ensure(listed.is_empty(), || format!("{} is outdated", listed[0].1["Names"]))?;
        let replica = |(stack, service, host, one): (usize, usize, usize, Value)| {
            let network = &one["NetworkSettings"]["Networks"][self.model.stacks[stack].network()];
            let address = text(&network["IPAddress"]).parse();
            let name = text(&one["Names"][0]).trim_start_matches('/').to_owned();
            let replace = || self.replace_if_broken(host, text(&one["Id"]), &name);
            let address = address.inspect_err(|_| replace()).ok()?;
            let id = text(&one["Id"])[..12].to_owned();
            let namespace = self.docker.engines[host].cli.namespace_of(&id)?;
            Some(Replica { id, name, stack, service, host, address, namespace })
        };
        let replicas: Option<_> = current.into_iter().map(replica).collect();
        Ok(replicas.ok_or("a container has no address or no process")?)
    }

    /// Engine 28 can attribute the exit of a failed start to the container's next start, and then
    /// disconnects the running container, with any driver. The engine's log identifies that case.
    fn replace_if_broken(&self, host: usize, id: &str, name: &str) {
        let engine = &self.docker.engines[host];
        if self.model.mode != Mode::Compose
            && engine.log().contains(&format!("cannot delete running task {id}"))
        {
            eprintln!("{}: replacing {id}, which the engine has disconnected", self.progress);
            engine.docker(&["rm", "--force", id]);
            self.disconnected.lock().expect("no panic").push(name.to_owned());
        }
    }

    /// A service's name in a Swarm.
    pub(super) fn name(&self, stack: usize, service: usize) -> String {
        let stack = &self.model.stacks[stack];
        format!("{}_{}", stack.name, stack.services[service].name)
    }
}

async fn swarm(model: &Model) -> Docker {
    let mut docker = Docker::without_weft(HOSTS).await;
    let update = ["swarm", "update", "--dispatcher-heartbeat=3s", "--task-history-limit=2"];
    docker.engines[0].docker(&update).done();
    let role = if model.only_manager.is_some() { Role::Worker } else { Role::Manager };
    (1..HOSTS).for_each(|host| docker.join_swarm(host, role));
    if model.mode == Mode::Swarm {
        for host in 0..HOSTS {
            docker.start_packaged_agent(host).await;
        }
        docker.weft_swarm(0, &["setup", "--init", "--encrypted=false"]).done();
        let token = docker.testbed.path("token").display().to_string();
        docker.testbed.hosts[0].weft(&["token", "-o", &token]).done();
        let set_up = |host| docker.weft_swarm(host, &["setup", "--token-file", &token]).done();
        std::thread::scope(|scope| {
            for host in 1..HOSTS {
                scope.spawn(move || set_up(host));
            }
        });
    }
    docker
}

fn import_images(docker: &Docker) {
    std::fs::write(docker.testbed.path("server.c"), include_str!("server.c")).expect("a file");
    let script = "musl-gcc -static -pthread server.c -o server && tar -cf server.tar server";
    let directory = docker.testbed.path("");
    let built = Command::new("sh").args(["-c", script]).current_dir(directory).status();
    assert!(built.expect("sh starts").success(), "the server does not compile");
    let layer = docker.testbed.path("server.tar").display().to_string();
    for engine in &docker.engines {
        for image in IMAGES {
            engine.docker(&["import", "--message", image, &layer, image]).done();
        }
    }
}
