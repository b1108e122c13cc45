//! Crashes, restarts, leader changes and power failures.

use std::net::{Ipv4Addr, TcpStream};
use std::process::Command;
use std::time::Duration;

use weft_api::control::ClusterState;
use weft_datapath::kernel::namespace::run_in;
use weft_tests::testbed::{Cut, Host};

use super::cluster::{Cluster, Outcome, ensure};
use super::model::{BLOG, HOSTS, Mode, SHOP};

/// A connection to this port makes the server exit.
const CRASH_PORT: u16 = 9001;
/// How long a started engine may take to register with the Swarm.
const REGISTRATION_SECONDS: u32 = 45;

impl Cluster {
    pub(super) async fn crash(&self, stack: usize, service: usize) {
        let mut replicas = self.until(async || self.replicas()).await.into_iter();
        let replica = replicas.find(|one| (one.stack, one.service) == (stack, service));
        let namespace = replica.expect("a running container").namespace;
        self.until(async || {
            let connect = || TcpStream::connect((Ipv4Addr::LOCALHOST, CRASH_PORT));
            let connected = run_in(&namespace, connect).expect("the namespace");
            ensure(connected.is_err(), || "the server still runs".to_owned())
        })
        .await;
    }

    pub(super) async fn restart_agent(&mut self, host: usize, stop: fn(&mut Host)) {
        if self.model.mode != Mode::Overlay {
            stop(&mut self.docker.testbed.hosts[host]);
            self.docker.start_packaged_agent(host).await;
            self.nodes_are_ready().await;
        }
    }

    pub(super) async fn start_engine(&mut self, host: usize) {
        self.docker.engines[host].start(&[]);
        self.docker.engines[host].answers().await;
        // If a node's old session expires while it registers again, the Swarm lists it as down
        // until its next session. With Weft, a restart could hide a fault of the plugin.
        if self.model.mode == Mode::Overlay && self.stays_down(host).await {
            let engine = &mut self.docker.engines[host];
            eprintln!("restarting {}, because the Swarm lists it as down", engine.name);
            engine.stop();
            engine.start(&[]);
            engine.answers().await;
        }
        self.nodes_are_ready().await;
    }

    async fn stays_down(&self, host: usize) -> bool {
        let path = format!("/nodes/{}", self.docker.engines[host].name);
        for _ in 0..REGISTRATION_SECONDS {
            tokio::time::sleep(Duration::from_secs(1)).await;
            if self.manager().cli.get(&path).is_some_and(|it| it["Status"]["State"] != "down") {
                return false;
            }
        }
        true
    }

    pub(super) async fn reboot(&mut self, host: usize) {
        self.docker.engines[host].stop();
        if self.model.mode != Mode::Overlay {
            self.docker.testbed.hosts[host].stop();
        }
        self.power_off(host);
        self.power_on(host).await;
    }

    pub(super) fn power_off(&mut self, host: usize) {
        self.docker.testbed.cut(&[Cut::Both(host)]);
        self.docker.power_off(host);
        // The uplink survives, and its filters, if it has any, would keep their eBPF maps.
        let arguments = ["qdisc", "del", "dev", "eth0", "clsact"];
        self.docker.testbed.hosts[host].run_agent(Command::new("tc").args(arguments));
    }

    /// Waits until every agent lists the host without power as failed. Traffic avoids that host
    /// sooner, but commands that check all live nodes are refused until then.
    pub(super) async fn await_failure_detection(&self) {
        if self.model.mode == Mode::Overlay || self.model.powered_off.is_none() {
            return;
        }
        for host in self.model.live_hosts().iter().map(|host| &self.docker.testbed.hosts[*host]) {
            self.until(async || {
                let status = host.client.status().await.map_err(|error| error.to_string())?;
                ensure(status.members.failed > 0, || format!("{} lists no failed node", host.name))
            })
            .await;
        }
    }

    pub(super) async fn power_on(&mut self, host: usize) {
        self.docker.testbed.cut(&[]);
        if self.model.mode != Mode::Overlay {
            self.docker.start_packaged_agent(host).await;
        }
        self.start_engine(host).await;
        if self.model.mode == Mode::Compose {
            // The operator repeats the commands that the host has missed.
            self.update_project(SHOP, host);
            self.update_project(BLOG, host);
        }
    }

    /// Replaces the only manager, or stops the leader's engine until another manager leads.
    pub(super) async fn change_leader(&mut self, only_manager: Option<usize>) {
        let old = self.until(async || self.leader_seen_by(only_manager.unwrap_or(0))).await;
        let next = (old + 1) % HOSTS;
        if only_manager.is_some() {
            let [from, to] = [old, next].map(|host| &self.docker.engines[host]);
            from.docker(&["node", "promote", &to.name]).done();
            self.until(async || self.leader_seen_by(next)).await;
            self.command(&["node", "demote", &from.name]).await;
            self.until(async || self.has_worker_certificate(old)).await;
        } else {
            self.docker.engines[old].stop();
        }
        let unchanged = || "the leader has not changed".to_owned();
        self.until(async || ensure(self.leader_seen_by(next)? != old, unchanged)).await;
        if only_manager.is_some() {
            self.nodes_are_ready().await;
        } else {
            self.start_engine(old).await;
        }
    }

    /// A demoted engine that restarts with a manager's certificate can rejoin the managers, and
    /// then leaves them without a quorum.
    fn has_worker_certificate(&self, host: usize) -> Outcome {
        let directory = self.docker.testbed.path(&self.docker.engines[host].name);
        let file = directory.join("var-lib/docker/swarm/certificates/swarm-node.crt");
        let shown =
            Command::new("openssl").args(["x509", "-noout", "-subject", "-in"]).arg(file).output();
        let subject = String::from_utf8_lossy(&shown.expect("openssl starts").stdout).into_owned();
        ensure(subject.contains("swarm-worker"), || format!("the demoted node has {subject}"))
    }

    fn leader_seen_by(&self, host: usize) -> Outcome<usize> {
        let engines = &self.docker.engines;
        let nodes = engines[host].cli.list("/nodes").unwrap_or_default();
        let leader = nodes.iter().find(|node| node["ManagerStatus"]["Leader"] == true);
        let name = &leader.ok_or("the Swarm has no leader")?["Description"]["Hostname"];
        Ok(engines.iter().position(|engine| *name == engine.name).expect("one of the hosts"))
    }

    /// Waits until the hosts with power are members of the Swarm and of Weft's cluster.
    pub(super) async fn nodes_are_ready(&self) {
        let (mode, live) = (self.model.mode, self.model.live_hosts());
        for host in live.iter().map(|host| &self.docker.testbed.hosts[*host]) {
            self.until(async || {
                if mode != Mode::Overlay {
                    let status = host.client.status().await.map_err(|error| error.to_string())?;
                    let knows_all = status.members.alive >= live.len() as u64;
                    let is_ready = status.state == ClusterState::Ready && knows_all;
                    ensure(is_ready, || format!("{} is not ready: {status:?}", host.name))?;
                }
                if mode != Mode::Compose {
                    let node = self.manager().cli.get(&format!("/nodes/{}", host.name));
                    let node = node.ok_or("the Swarm has no leader")?;
                    let plugins = node["Description"]["Engine"]["Plugins"].to_string();
                    let is_ready = node["Status"]["State"] == "ready"
                        && node["ManagerStatus"]["Reachability"] != "unreachable"
                        && (mode == Mode::Overlay || plugins.contains("weft:latest"));
                    ensure(is_ready, || format!("{} is not ready for tasks: {node}", host.name))?;
                }
                Ok(())
            })
            .await;
        }
    }
}
