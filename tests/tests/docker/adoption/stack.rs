//! A stack with one web service, and a client that connects to it by name.

use std::net::IpAddr;
use std::time::Duration;

use serde_json::{Value, json};
use weft_tests::testbed::caller::{Caller, Calls, SERVER};
use weft_tests::testbed::{Container, Docker, IMAGE, eventually, eventually_within};

/// The engine's names of the network and the service.
pub(super) const NETWORK: &str = "shop_default";
pub(super) const SERVICE: &str = "shop_web";
/// The timeout for a Swarm's failover. A Swarm waits up to 30 s for a node that does not respond.
pub(super) const FAILOVER: Duration = Duration::from_secs(150);

/// Returns the stack file's settings for a Weft network. The network is attachable, so that the
/// standalone client container can join it.
pub(super) fn on_weft() -> Value {
    json!({"driver": "weft:latest", "attachable": true})
}

/// Deploys the stack `shop` from the engine `manager`, with a task on each node.
pub(super) async fn deploy(docker: &Docker, manager: usize, network: &Value) {
    // Use DNS round robin with Docker's overlay, which would need the kernel's IPVS for a virtual
    // IP.
    let mode = if network["driver"] == "overlay" { "dnsrr" } else { "vip" };
    let update = json!({"order": "start-first", "parallelism": 0, "monitor": "100ms"});
    let web = json!({
        "image": IMAGE,
        "command": ["sh", "-c", SERVER.replace('$', "$$")],
        "deploy": {"mode": "global", "endpoint_mode": mode, "update_config": update},
    });
    let stack =
        json!({"version": "3.8", "services": {"web": web}, "networks": {"default": network}});
    let file = docker.testbed.path("stack.yml");
    std::fs::write(&file, stack.to_string()).expect("a file");
    let deploy = ["stack", "deploy", "--resolve-image=never", "-c", file.to_str().expect("a path")];
    // Retry, because the engine refuses to deploy until the tasks of a removed stack have stopped.
    eventually("the stack is deployed", async || {
        (docker.engines[manager].docker(&[&deploy[..], &["shop"]].concat()).code == 0).then_some(())
    })
    .await;
}

/// Removes the stack `shop`, from the first engine.
pub(crate) async fn remove(docker: &Docker) {
    eventually("the stack is removed", async || {
        let ran = docker.engines[0].docker(&["stack", "rm", "shop"]);
        // Swarm refuses to remove the network until it has marked the service's tasks for removal.
        (!ran.stderr.contains("is in use by task")).then_some(ran)
    })
    .await
    .done();
}

/// Waits until exactly this many tasks run, all of them in `network`.
pub(super) async fn runs(docker: &Docker, network: &str, tasks: usize) {
    eventually_within(FAILOVER, &format!("{tasks} tasks run in `{network}`"), async || {
        let running = docker.tasks(SERVICE);
        let is_in = |task: &Container| {
            let inspected = docker.engines.iter().filter(|engine| engine.runs()).find_map(|one| {
                let ran = one.docker(&["inspect", "--format={{json .NetworkSettings}}", &task.id]);
                (ran.code == 0).then(|| ran.json::<Value>())
            });
            inspected.is_some_and(|settings| settings["Networks"][network].is_object())
        };
        (running.len() == tasks && running.iter().all(|(_, task)| is_in(task))).then_some(())
    })
    .await;
}

/// A container in the stack's network.
pub(super) struct Client(pub(super) Container);

impl Client {
    pub(super) fn on(docker: &Docker, engine: usize, network: &str) -> Self {
        Self(docker.engines[engine].run(&["--network", network]))
    }

    /// Resolves the service by the name that the stack's programs use.
    pub(super) async fn resolve(&self) -> IpAddr {
        eventually("`web` resolves", async || {
            let found = self.0.exec(&["sh", "-c", "nslookup -type=a web || true"]);
            found.lines().rev().find_map(|line| line.strip_prefix("Address: ")?.trim().parse().ok())
        })
        .await
    }

    /// Waits until exactly this many tasks respond at an address.
    pub(super) async fn reaches_at(&self, address: IpAddr, tasks: usize) {
        let caller = Caller::inside(self.0.sandbox().namespace());
        eventually_within(FAILOVER, &format!("{tasks} tasks respond at {address}"), async || {
            (caller.calls(address, 40).ok()?.0.len() == tasks).then_some(())
        })
        .await;
    }

    /// Waits until exactly this many tasks respond by name.
    pub(super) async fn reaches(&self, tasks: usize) {
        self.reaches_at(self.resolve().await, tasks).await;
    }

    /// Sends requests in the background until the caller stops them through the returned `Calls`.
    pub(super) async fn keep_calling(&self) -> Calls {
        Caller::inside(self.0.sandbox().namespace()).goes_on(self.resolve().await)
    }
}

/// Returns the virtual IP that the Swarm lists for the service, if it has one.
pub(super) fn listed_vip(docker: &Docker, manager: usize) -> Option<IpAddr> {
    let format = "--format={{range .Endpoint.VirtualIPs}}{{.Addr}}{{end}}";
    let listed = docker.engines[manager].docker(&["service", "inspect", format, SERVICE]);
    Some(listed.stdout.trim().parse::<ipnetwork::IpNetwork>().ok()?.ip())
}

/// Moves the leadership between the Swarm's two managers.
pub(super) async fn hand_over(docker: &Docker, from: usize, to: usize) {
    docker.engines[from].docker(&["node", "demote", &docker.engines[from].name]).done();
    eventually_within(FAILOVER, "the leader changes", async || {
        let format = "--format={{.ManagerStatus.Leader}}";
        let leads = docker.engines[to].docker(&["node", "inspect", format, "self"]);
        (leads.stdout.trim() == "true").then_some(())
    })
    .await;
}

/// Waits until all nodes have reconnected to the new leader after [`hand_over`].
///
/// The old leader's manager stops with a delay, and the nodes that used it reconnect with a
/// backoff. The Swarm lists such a node as ready until its heartbeat expires. It then ends the
/// node's tasks, which pauses an update. Only a new task that starts proves the connection.
pub(super) async fn nodes_reconnect(docker: &Docker, from: usize, to: usize) {
    eventually_within(FAILOVER, "the former leader is a worker", async || {
        let format = "--format={{.Swarm.LocalNodeState}} {{.Swarm.ControlAvailable}}";
        let state = docker.engines[from].docker(&["info", format]).stdout;
        (state.trim() == "active false").then_some(())
    })
    .await;
    let create = ["service", "create", "--detach", "--no-resolve-image", "--name=probe"];
    let options = ["--mode=global", "--stop-grace-period=0s", IMAGE];
    docker.engines[to].docker(&[&create[..], &options].concat()).done();
    eventually_within(FAILOVER, "each node starts a task", async || {
        docker.engines.iter().all(|engine| !engine.tasks("probe").is_empty()).then_some(())
    })
    .await;
    docker.engines[to].docker(&["service", "rm", "probe"]).done();
}
