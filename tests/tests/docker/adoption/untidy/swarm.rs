//! The hosts of a generated Swarm, and their outages.

use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::Value;
use weft_tests::testbed::{Docker, Role};

use super::plan::{Layout, Outage};
use crate::adoption::overlay::{await_plugins, cli};
use crate::adoption::stack::NETWORK;

/// The Swarm tries to pull the image for each task. The host's own loopback refuses that at once.
pub(super) const IMAGE: &str = "127.0.0.1:5000/weft-test:1";
/// The first three bytes of the network's addresses.
pub(super) const PREFIX: &str = "10.20.0";
/// The limit of each wait. A Swarm needs up to a minute to replace a failed leader and its tasks.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(400);

pub(super) struct Swarm {
    pub(super) docker: Docker,
    pub(super) layout: Layout,
    title: String,
    start: Instant,
}

impl Swarm {
    pub(super) async fn create(title: &str, layout: Layout) -> Self {
        let (start, nodes) = (Instant::now(), layout.managers + layout.workers);
        let mut docker = Docker::hosts(nodes).await;
        docker.start(&[]).await;
        // A Swarm would notice a plugin that is enabled later only after 20 s.
        for host in 0..nodes {
            docker.start_packaged_agent(host).await;
            cli(&docker, host, &format!("tag {} {IMAGE}", weft_tests::testbed::IMAGE));
            docker.create_relay(host);
            cli(&docker, host, "plugin enable weft:latest");
        }
        let address = docker.testbed.hosts[0].address();
        cli(&docker, 0, &format!("swarm init --advertise-addr {address}"));
        docker.weft_swarm(0, &["setup", "--init", "--encrypted=false"]).done();
        for host in 1..nodes {
            let role = if host < layout.managers { Role::Manager } else { Role::Worker };
            docker.join_swarm(host, role);
            let file = docker.testbed.path("invitation").display().to_string();
            docker.testbed.hosts[0].weft(&["invite", "-o", &file]).done();
            docker.weft_swarm(host, &["setup", "--token-file", &file]).done();
        }
        await_plugins(&docker).await;
        let swarm = Self { docker, layout, title: title.to_owned(), start };
        swarm.log(&format!("{layout:?}"));
        swarm.cli(&format!(
            "network create --driver overlay --attachable --subnet {PREFIX}.0/24 \
             --label com.docker.stack.namespace=shop {NETWORK}"
        ));
        swarm
    }

    pub(super) fn log(&self, text: &str) {
        let prefix = format!("{} {:3} s", self.title, self.start.elapsed().as_secs());
        eprint!("{}", String::from_iter(text.lines().map(|line| format!("{prefix}: {line}\n"))));
    }

    /// Runs a `docker` command that must succeed on the operator's host.
    pub(super) fn cli(&self, line: &str) -> String {
        cli(&self.docker, self.layout.operator, line)
    }

    /// Reads a listing from the operator's engine, which fails while the Swarm has no leader.
    pub(super) fn list(&self, path: &str) -> Result<Vec<Value>, String> {
        let listed = self.docker.engines[self.layout.operator].cli.list(path);
        listed.ok_or_else(|| format!("cannot read {path}"))
    }

    /// Polls until `look` succeeds. After the timeout, panics with its last error.
    pub(super) fn until<T>(&self, what: &str, look: &mut dyn FnMut() -> Result<T, String>) -> T {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            match look() {
                Ok(found) => return found,
                Err(error) if Instant::now() >= deadline => {
                    self.fail(&format!("not within {TIMEOUT:?}: {what}: {error}"))
                }
                Err(_) => sleep(POLL_INTERVAL),
            }
        }
    }

    /// Prints the Swarm's tasks, and panics.
    pub(super) fn fail(&self, reason: &str) -> ! {
        for task in self.list("/tasks").unwrap_or_default() {
            let (service, status) = (&task["ServiceID"], &task["Status"]);
            let states = format!("{} -> {}", status["State"], task["DesiredState"]);
            self.log(&format!("task of {service}: {states} {} {}", task["NodeID"], status["Err"]));
        }
        self.log(&self.docker.engines[self.layout.operator].docker(&["service", "ls"]).stdout);
        panic!("{}: {reason}", self.title);
    }

    pub(super) fn has_outage(&self) -> bool {
        self.docker.testbed.hosts.iter().any(|host| !host.runs())
    }

    pub(super) fn begin(&mut self, outage: Outage) {
        match outage {
            Outage::Agent(host) => self.docker.testbed.hosts[host].stop(),
            Outage::AllAgents => self.docker.testbed.hosts.iter_mut().for_each(|it| it.stop()),
            Outage::Node(host) => {
                self.docker.power_off(host);
                self.await_node_states();
            }
        }
    }

    /// Starts the agents and hosts that are down.
    pub(super) async fn end_outage(&mut self) {
        if !self.has_outage() {
            return;
        }
        self.log("starting the agents and hosts that are down");
        for host in 0..self.docker.engines.len() {
            if !self.docker.testbed.hosts[host].runs() {
                self.docker.start_packaged_agent(host).await;
            }
            if !self.docker.engines[host].runs() {
                self.docker.engines[host].start(&[]);
                self.docker.engines[host].answers().await;
            }
        }
        self.docker.agents_know(self.docker.engines.len()).await;
        self.await_node_states();
    }

    fn await_node_states(&self) {
        self.until("the Swarm knows which nodes are down", &mut || {
            let nodes = self.list("/nodes")?;
            for engine in &self.docker.engines {
                let node = nodes.iter().find(|it| it["Description"]["Hostname"] == engine.name);
                let state = &node.ok_or("a node is missing")?["Status"]["State"];
                if state != if engine.runs() { "ready" } else { "down" } {
                    return Err(format!("{} is {state}", engine.name));
                }
            }
            Ok(())
        });
    }
}
