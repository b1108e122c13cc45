//! Two hosts with engines and agents, and a machine outside the cluster.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use tokio::runtime::{Builder, Runtime};
use weft_api::control::ClusterState;
use weft_tests::testbed::{Cut, Docker, Engine, Host, Ran, Role, weft_binary};

use super::plan::{HOSTS, MANAGER, Mode};
use super::{Outcome, ensure};

pub(super) const IMAGE: &str = "server:1";
/// Long enough for a Swarm's recovery from a reboot on a loaded machine.
pub(super) const DEADLINE: Duration = Duration::from_secs(120);
const PLUGIN: [&str; 2] = ["--docker-socket", "/run/docker/plugins/weft.sock"];
/// The first host's settings. Engine 20.10 ignores the feature, and keeps `overlay2`.
const CONTAINERD_STORE: &str = r#"{"features": {"containerd-snapshotter": true}}"#;
const BUILD_FILES: [(&str, &str); 2] = [
    ("Dockerfile", "FROM scratch\nCOPY server revision /\n"),
    ("docker-compose.yml", r#"{"services": {"server": {"image": "server:1", "build": "."}}}"#),
];

pub(super) struct Cluster {
    pub(super) mode: Mode,
    pub(super) outside: Host,
    pub(super) docker: Docker,
    builds: usize,
    runtime: Runtime,
}

/// Repeats `attempt` until it succeeds.
///
/// # Panics
/// It still fails after [`DEADLINE`].
pub(super) fn until(context: &str, attempt: &mut dyn FnMut() -> Outcome) {
    let (start, mut next_report) = (Instant::now(), Duration::from_secs(15));
    while let Err(difference) = attempt() {
        let waited = start.elapsed();
        assert!(waited < DEADLINE, "{context}:\n{difference}");
        if waited > next_report {
            let first = difference.lines().next().unwrap_or_default();
            eprintln!("{context}: waiting for {waited:.0?}: {first}");
            next_report *= 2;
        }
        std::thread::sleep(Duration::from_millis(200) + waited / 20);
    }
}

pub(super) fn succeeded(ran: &Ran) -> Outcome {
    ensure(ran.code == 0, || format!("{ran:?}"))
}

impl Cluster {
    pub(super) fn create(mode: Mode) -> Self {
        Self::with_agents(mode, &weft_binary())
    }

    pub(super) fn with_agents(mode: Mode, weft: &Path) -> Self {
        let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime");
        let mut docker = runtime.block_on(Docker::hosts(HOSTS));
        fs::write(docker.testbed.path("h1/docker/etc/daemon.json"), CONTAINERD_STORE)
            .expect("a file");
        docker.testbed.hosts.iter_mut().for_each(|host| host.install(weft));
        if mode == Mode::Compose {
            runtime.block_on(docker.testbed.found(&PLUGIN));
        }
        runtime.block_on(docker.start(&[]));
        let outside = runtime.block_on(docker.testbed.add_host());
        let outside = docker.testbed.hosts.remove(outside);
        let mut cluster = Self { mode, outside, docker, builds: 0, runtime };
        if mode == Mode::Swarm {
            cluster.form_swarm();
        }
        cluster.import_image();
        (0..HOSTS).for_each(|host| cluster.await_node(host));
        cluster
    }

    pub(super) fn host(&self, host: usize) -> &Host {
        &self.docker.testbed.hosts[host]
    }

    pub(super) fn manager(&self) -> &Engine {
        &self.docker.engines[MANAGER]
    }

    fn form_swarm(&mut self) {
        // A Swarm would notice a plugin that is enabled later only after 20 s.
        for host in 0..HOSTS {
            self.start_agent(host);
            self.docker.create_relay(host);
            self.docker.engines[host].docker(&["plugin", "enable", "weft:latest"]).done();
        }
        let address = self.host(MANAGER).address().to_string();
        let settings = ["--dispatcher-heartbeat=3s", "--task-history-limit=1"];
        let init = ["swarm", "init", "--advertise-addr", &address];
        self.manager().docker(&[&init[..], &settings].concat()).done();
        let mut setup = vec!["setup", "--init"];
        if !self.runtime.block_on(self.host(MANAGER).runs_release()) {
            setup.push("--encrypted=false");
        }
        self.docker.weft_swarm(MANAGER, &setup).done();
        let token = self.docker.testbed.path("token").display().to_string();
        self.host(MANAGER).weft(&["token", "-o", &token]).done();
        for host in (0..HOSTS).filter(|host| *host != MANAGER) {
            self.docker.join_swarm(host, Role::Worker);
            self.docker.weft_swarm(host, &["setup", "--token-file", &token]).done();
        }
    }

    fn import_image(&self) {
        let directory = self.docker.testbed.path("build");
        fs::create_dir(&directory).expect("a directory");
        for (name, text) in BUILD_FILES.into_iter().chain([("server.c", include_str!("server.c"))])
        {
            fs::write(directory.join(name), text).expect("a file");
        }
        let script = "musl-gcc -static -pthread server.c -o server && tar -cf server.tar server";
        let built = Command::new("sh").args(["-c", script]).current_dir(&directory).status();
        assert!(built.expect("sh starts").success(), "the server does not compile");
        let layer = directory.join("server.tar").display().to_string();
        for engine in &self.docker.engines {
            engine.docker(&["import", &layer, IMAGE]).done();
        }
    }

    /// Builds a changed image under the same tag. The containerd image store then deletes the old
    /// image, although containers use it. Returns the number of hosts on which that happened.
    pub(super) fn rebuild_image(&mut self) -> usize {
        self.builds += 1;
        let directory = self.docker.testbed.path("build");
        fs::write(directory.join("revision"), self.builds.to_string()).expect("a file");
        let deletes_image = |engine: &&Engine| {
            let old = engine.docker(&["image", "inspect", "--format={{.Id}}", IMAGE]).line();
            engine.cli.compose(&directory, &["build"]).done();
            engine.cli.get(&format!("/images/{old}/json")).is_none()
        };
        self.docker.engines.iter().filter(deletes_image).count()
    }

    fn start_agent(&mut self, host: usize) {
        match self.mode {
            Mode::Compose => self.runtime.block_on(self.docker.start_agent(host)),
            Mode::Swarm => self.runtime.block_on(self.docker.start_packaged_agent(host)),
        }
    }

    pub(super) fn restart_agent(&mut self, host: usize) {
        self.docker.testbed.hosts[host].stop();
        self.start_agent(host);
        self.await_node(host);
    }

    /// Upgrades or rolls back a host's agent.
    pub(super) fn install(&mut self, host: usize, weft: &Path) {
        self.docker.testbed.hosts[host].install(weft);
        self.restart_agent(host);
    }

    pub(super) fn power_off(&mut self, host: usize) {
        self.cut_off_stopped_hosts(Some(host));
        self.docker.power_off(host);
        // The uplink survives, and so would its filters, if it has any.
        self.host(host)
            .run_agent(Command::new("tc").args(["qdisc", "del", "dev", "eth0", "clsact"]));
    }

    pub(super) fn power_on(&mut self, host: usize) {
        self.start_agent(host);
        self.cut_off_stopped_hosts(None);
        let engine = &mut self.docker.engines[host];
        engine.start(&[]);
        self.runtime.block_on(engine.answers());
        self.await_node(host);
    }

    /// The kernel of a test host without power would still respond.
    fn cut_off_stopped_hosts(&self, also: Option<usize>) {
        let stopped = (0..HOSTS).filter(|host| !self.host(*host).runs()).chain(also);
        self.docker.testbed.cut(&Vec::from_iter(stopped.map(Cut::Both)));
    }

    /// Waits until a host's agent knows the running peers, and a Swarm can give the host tasks.
    fn await_node(&self, host: usize) {
        let running = (0..HOSTS).filter(|host| self.host(*host).runs()).count() as u64;
        let host = self.host(host);
        until(&format!("{} is not ready", host.name), &mut || {
            let status = self.runtime.block_on(host.client.status());
            let status = status.map_err(|error| error.to_string())?;
            let is_ready = status.state == ClusterState::Ready && status.members.alive >= running;
            ensure(is_ready, || format!("{status:?}"))?;
            if self.mode == Mode::Compose {
                return Ok(());
            }
            let node = self.manager().cli.get(&format!("/nodes/{}", host.name));
            let node = node.ok_or("the Swarm has no leader")?;
            let plugins = node["Description"]["Engine"]["Plugins"].to_string();
            let is_ready = node["Status"]["State"] == "ready" && plugins.contains("weft:latest");
            ensure(is_ready, || format!("the node accepts no tasks: {}", node["Status"]))
        });
    }

    fn describe(&self) -> String {
        let mut report = String::new();
        let mut show = |host: &str, line: &str, run: &dyn Fn(&[&str]) -> Ran| {
            let ran = run(&Vec::from_iter(line.split(' ').skip(1)));
            report += &format!("{host}$ {line}\n{}{}", ran.stdout, ran.stderr);
        };
        for engine in self.docker.engines.iter().filter(|engine| engine.runs()) {
            let line = "docker ps --all --format={{.Names}}:{{.Status}}";
            show(&engine.name, line, &|words| engine.docker(words));
        }
        for host in self.docker.testbed.hosts.iter().filter(|host| host.runs()) {
            for line in ["weft ps", "weft service ls", "weft doctor", "weft flows --denied"] {
                show(&host.name, line, &|words| host.weft(words));
            }
        }
        report
    }
}

/// The testbed then prints the ends of the engines' and the agents' logs.
impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.describe());
        }
    }
}
