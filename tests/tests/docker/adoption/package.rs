//! The packaged agent behind the relay plugin.

use std::process::Stdio;

use serde_json::{Value, json};
use weft_agent_client::views::TraceStatus;
use weft_api::control::{NetworkResource, StatusResource};
use weft_tests::testbed::{
    Docker, IMAGE, Release, Role, eventually, eventually_within, weft_binary,
};

use super::stack::{self, Client, FAILOVER, NETWORK, SERVICE};

/// Writes the output of `weft invite` or `weft token` to a file, and returns the path.
fn token_file(docker: &Docker, command: &str) -> String {
    let file = docker.testbed.path("token").display().to_string();
    docker.testbed.hosts[0].weft(&[command, "-o", &file]).done();
    file
}

/// Starts the packaged agent on each node, and runs `weft swarm setup` as the Swarm guide
/// describes.
pub(crate) async fn set_up(docker: &mut Docker) {
    for host in 0..docker.engines.len() {
        docker.start_packaged_agent(host).await;
    }
    docker.weft_swarm(0, &["setup"]).fails(2, "not in a Weft cluster");
    docker.weft_swarm(0, &["setup", "--init"]).done();
    let is_reported = async || {
        let plugins = ["node", "inspect", "--format={{.Description.Engine.Plugins}}", "self"];
        docker.engines[0].docker(&plugins).stdout.contains("weft:latest").then_some(())
    };
    eventually("the Swarm knows of the plugin", is_reported).await;
    // `--init` is refused here: a worker cannot create the Weft cluster, and a second manager must
    // not create another one.
    docker.weft_swarm(1, &["setup", "--init"]).refuses(&["hint: "]);
    for host in 1..docker.engines.len() {
        let file = token_file(docker, if host == 1 { "invite" } else { "token" });
        // The command can be repeated, although the invitation has only one use.
        for _ in 0..2 {
            docker.weft_swarm(host, &["setup", "--token-file", &file]).done();
        }
    }
    docker.agents_know(docker.engines.len()).await;
    let repeated = docker.weft_swarm(0, &["setup", "--init", "--json"]).json::<Value>();
    assert_eq!(repeated, json!({"steps": []}));
}

/// Runs a `weft swarm` command that needs an agent restart, and restarts the agent as systemd
/// would.
fn with_restart(docker: &mut Docker, host: usize, arguments: &[&str]) {
    let mut command = docker.swarm_command(host, arguments);
    let mut command = command.stderr(Stdio::piped()).spawn().expect("weft starts");
    let mut steps = String::new();
    let stderr = std::io::BufReader::new(command.stderr.take().expect("a pipe"));
    for line in std::io::BufRead::lines(stderr).map_while(Result::ok) {
        if line.contains("restart `weft agent` now") {
            let agent = &mut docker.testbed.hosts[host];
            if agent.runs() {
                agent.stop();
            }
            agent.start(&[]);
        }
        steps += &format!("{line}\n");
    }
    assert!(command.wait().expect("an exit status").success(), "{steps}");
    assert!(steps.contains("restarting the agent"), "{steps}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stack_moves_to_weft_survives_an_upgrade_and_a_leader_change_and_moves_back() {
    let mut docker = Docker::without_weft(3).await;
    docker.join_swarm(1, Role::Manager);
    docker.join_swarm(2, Role::Worker);
    let overlay = json!({"driver": "overlay"});
    stack::deploy(&docker, 0, &overlay).await;
    stack::runs(&docker, NETWORK, 3).await;
    for host in &mut docker.testbed.hosts {
        host.install(&Release::Last.binary());
    }
    set_up(&mut docker).await;

    // Docker never changes an existing network's driver, so the Weft network needs a new name.
    let mut weft = stack::on_weft();
    weft["name"] = "shop_weft".into();
    stack::deploy(&docker, 0, &weft).await;
    stack::runs(&docker, "shop_weft", 3).await;
    let client = Client::on(&docker, 2, "shop_weft");
    client.reaches(3).await;

    // Upgrade each agent, and keep the last release's relay plugin, as a package upgrade does.
    // Move the Swarm's leadership to a manager whose agent is down during the election.
    let (vip, calls) = (stack::listed_vip(&docker, 0), client.keep_calling().await);
    for host in &mut docker.testbed.hosts {
        host.install(&weft_binary());
    }
    docker.testbed.hosts[1].stop();
    stack::hand_over(&docker, 0, 1).await;
    docker.start_packaged_agent(1).await;
    for host in [2, 0] {
        docker.testbed.hosts[host].stop();
        docker.start_packaged_agent(host).await;
        docker.agents_know(3).await;
    }
    stack::nodes_reconnect(&docker, 0, 1).await;
    docker.engines[1].docker(&["service", "update", "--quiet", "--force", SERVICE]).done();
    stack::runs(&docker, "shop_weft", 3).await;
    client.reaches(3).await;
    calls.all_succeeded();
    assert_eq!(stack::listed_vip(&docker, 1), vip);

    let host = &docker.testbed.hosts[2];
    host.weft(&["network", "inspect", "shop_weft"]).done();
    for name in ["web", SERVICE] {
        assert_eq!(host.weft(&["resolve", name]).stdout.lines().count(), 3, "{name}");
    }

    let (task, listed) = (format!("{SERVICE}."), host.weft(&["ps", "shop_weft"]).stdout);
    assert_eq!(listed.lines().filter(|line| line.starts_with(&task)).count(), 3, "{listed}");
    assert!(host.weft(&["service", "inspect", SERVICE]).stdout.contains("3/3 healthy"));
    let from = client.0.addresses("shop_weft")[0].to_string();
    eventually("a trace reaches each task", async || {
        let trace = host.try_trace(&from, "web:80").ok()?;
        let tasks = trace.backends.iter().filter(|one| one.name.starts_with(&task));
        (trace.status == TraceStatus::Ok && tasks.count() == 3).then_some(())
    })
    .await;

    // The engine must not log "Inconsistent driver" errors. Each verbose network listing would
    // repeat them, and so fill the engine's log.
    assert!(docker.engines.iter().all(|engine| !engine.log().contains("Inconsistent driver")));

    docker.weft_swarm(1, &["remove"]).fails(1, "shop_weft");
    client.0.remove();
    stack::deploy(&docker, 1, &overlay).await;
    stack::runs(&docker, NETWORK, 3).await;
    let is_removed = async || {
        (docker.engines[1].docker(&["network", "rm", "shop_weft"]).code == 0).then_some(())
    };
    eventually("the network is removed", is_removed).await;
    docker.nothing_is_left().await;
    for host in 0..3 {
        let is_removed = async || (docker.weft_swarm(host, &["remove"]).code == 0).then_some(());
        eventually("the plugin is removed", is_removed).await;
        assert_eq!(docker.engines[host].docker(&["plugin", "ls", "--quiet"]).line(), "");
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn local_networks_of_an_upgraded_host_work_beside_the_relay_in_either_boot_order() {
        let mut docker = Docker::without_weft(2).await;
        docker.join_swarm(1, Role::Worker);
        for host in &mut docker.testbed.hosts {
            host.install(&Release::Last.binary());
        }
        docker.testbed.found(&["--docker-socket", "/run/docker/plugins/weft.sock"]).await;
        let local = [0, 1].map(|host| {
            docker.engines[host].create_network("local", &[]);
            let name = format!("--name=local{host}");
            docker.engines[host].run(&[&name, "--network=local", "--restart=always"])
        });
        // Unlike a fresh installation, an upgrade adds no defaults file, so `weft swarm setup` has
        // to enable the plugin again.
        docker.testbed.upgrade_to(&weft_binary()).await;
        for host in 0..2 {
            with_restart(&mut docker, host, &["setup"]);
        }
        stack::deploy(&docker, 0, &stack::on_weft()).await;
        stack::runs(&docker, NETWORK, 2).await;
        let client = Client::on(&docker, 0, NETWORK);
        for is_agent_first in [false, true] {
            docker.power_off(1);
            if is_agent_first {
                docker.start_packaged_agent(1).await;
            }
            docker.engines[1].start(&[]);
            if !is_agent_first {
                let waits = async || {
                    docker.engines[1].log().contains("waiting for the agent").then_some(())
                };
                eventually("the relay waits for the agent", waits).await;
                docker.start_packaged_agent(1).await;
            }
            docker.engines[1].answers().await;
            stack::runs(&docker, NETWORK, 2).await;
            client.reaches(2).await;
            eventually("the local container runs", async || local[1].runs().then_some(())).await;
            local[0].sandbox().reaches(&local[1].addresses("local")).await;
        }
        // A container that is on both a Swarm network and a standalone network resolves names in
        // both.
        docker.engines[0].docker(&["network", "connect", "local", &client.0.id]).done();
        eventually("the remote container resolves", async || {
            let ping = ["exec", &client.0.id, "ping", "-c1", "-W1", "local1"];
            (docker.engines[0].docker(&ping).code == 0).then_some(())
        })
        .await;
        client.reaches(2).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn local_containers_on_a_swarm_host_keep_their_addresses_after_a_power_loss() {
        let mut docker = Docker::without_weft(2).await;
        docker.join_swarm(1, Role::Worker);
        set_up(&mut docker).await;
        docker.engines[1].create_network("local", &[]);
        let run = |name| docker.engines[1].run(&[name, "--network=local", "--restart=always"]);
        let containers = ["--name=db", "--name=cache", "--name=web"].map(run);
        let addresses = || containers.each_ref().map(|container| container.addresses("local"));
        let before = addresses();
        let is_named = async || docker.testbed.hosts[1].weft(&["ps"]).stdout.find("web");
        eventually("the agent knows the containers' names", is_named).await;

        docker.power_off(1);
        docker.start_packaged_agent(1).await;
        docker.engines[1].start(&[]);
        docker.engines[1].answers().await;
        let all_run = async || containers.iter().all(|it| it.runs()).then_some(());
        eventually("the containers run", all_run).await;
        assert_eq!(addresses(), before);
        let listed = docker.testbed.hosts[1].weft(&["endpoint", "ls"]).stdout;
        assert!(!listed.contains("stale"), "{listed}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_mesh_workers_refusal_of_unencrypted_networks_is_reported_or_prevented() {
        let mut docker = Docker::without_weft(2).await;
        docker.join_swarm(1, Role::Worker);
        for host in 0..2 {
            docker.start_packaged_agent(host).await;
        }
        docker.weft_swarm(0, &["setup", "--init", "--encrypted=false"]).done();
        let (file, hosts) = (token_file(&docker, "invite"), &docker.testbed.hosts);
        hosts[1].weft(&["join", "--mesh", "--token-file", &file]).done();
        docker.weft_swarm(1, &["setup"]).done();
        let manager = |line: &str| docker.engines[0].docker(&Vec::from_iter(line.split(' ')));
        manager("network create --driver=overlay old").done();
        docker.weft_swarm(0, &["adopt", "old", "--yes"]).fails(1, "could not start on mesh nodes");

        hosts[0].weft(&["network", "create", "plain", "--docker"]).done();
        let create = "service create --detach --no-resolve-image --name=web --network=plain";
        manager(&format!("{create} --constraint=node.role==worker {IMAGE}")).done();
        hosts[1].finds("mesh node", "`plain` cannot start here").await;
        hosts[0].weft(&["network", "encrypt", "plain"]).done();
        eventually("the task runs", async || docker.tasks("web").pop()).await;
        hosts[1].finds_well("mesh node").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_full_plugin_migrates_without_losing_a_request() {
        let nodes = 2;
        let mut docker = Docker::without_weft(nodes).await;
        (1..nodes).for_each(|host| docker.join_swarm(host, Role::Worker));
        docker.install_released_plugin().await;
        let mut network = stack::on_weft();
        network["ipam"] = json!({"driver": "weft:latest"});
        stack::deploy(&docker, 0, &network).await;
        stack::runs(&docker, NETWORK, nodes).await;
        let client = Client::on(&docker, 0, NETWORK);
        client.reaches(nodes).await;
        docker.weft_swarm(0, &["setup"]).fails(1, "contains an agent and its state");
        for host in (0..nodes).rev() {
            let status =
                |docker: &Docker| docker.testbed.hosts[host].weft(&["status", "--json"]).json();
            let before: StatusResource = status(&docker);
            let config = format!("data_dir = {:?}\n", docker.testbed.hosts[host].data_dir());
            std::fs::write(docker.testbed.path(&format!("h{}/weft.toml", host + 1)), config)
                .expect("a file");
            let calls = client.keep_calling().await;
            with_restart(&mut docker, host, &["migrate"]);
            docker.agents_know(nodes).await;
            calls.all_succeeded();
            assert_eq!(
                (status(&docker).node, status(&docker).endpoints),
                (before.node, before.endpoints)
            );
        }
        let settings = std::fs::read_to_string(docker.testbed.path("h1/weft.defaults.toml"));
        assert!(settings.expect("a file").contains("rest_seconds = 7"));
        assert_eq!(
            docker.weft_swarm(0, &["migrate", "--json"]).json::<Value>(),
            json!({"steps": []})
        );
        // Check for failed requests only after the migration. The old DNS resolver stopped together
        // with the managed plugin, so the new resolver started without DNS records.
        let calls = client.keep_calling().await;
        docker.engines[0].docker(&["service", "update", "--quiet", "--force", SERVICE]).done();
        stack::runs(&docker, NETWORK, nodes).await;
        client.reaches(nodes).await;
        calls.all_succeeded();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn removed_nodes_block_no_deployment_and_hidden_refusals_are_reported() {
        let mut docker = Docker::without_weft(3).await;
        (1..3).for_each(|host| docker.join_swarm(host, Role::Worker));
        set_up(&mut docker).await;
        let mut fixed = stack::on_weft();
        fixed["ipam"] = json!({"config": [{"subnet": "10.77.0.0/24"}]});
        stack::deploy(&docker, 0, &fixed).await;
        stack::runs(&docker, NETWORK, 3).await;
        let network = |docker: &Docker| {
            docker.testbed.hosts[0].weft(&["network", "inspect", NETWORK, "--json"]).json()
        };
        let before: NetworkResource = network(&docker);
        // Power off one node. On another node, kill only the Docker engine: its agent and its task
        // keep running, but the Swarm cannot stop the task.
        docker.power_off(1);
        docker.engines[2].kill();
        let manager = &docker.engines[0];
        manager.docker(&["node", "rm", "--force", "h2", "h3"]).done();
        stack::remove(&docker).await;
        let is_gone =
            async || (manager.docker(&["network", "inspect", NETWORK]).code != 0).then_some(());
        eventually("the network is removed", is_gone).await;
        stack::deploy(&docker, 0, &fixed).await;
        stack::runs(&docker, NETWORK, 1).await;
        assert_ne!(network(&docker).id, before.id);
        Client::on(&docker, 0, NETWORK).reaches(1).await;

        let (create, host) =
            (["network", "create", "--driver=weft:latest"], &docker.testbed.hosts[0]);
        manager.docker(&[&create[..], &["-o", "mtu=1400", "typo"]].concat()).done();
        host.finds("swarm allocation", "`typo` refused: there is no option `mtu`").await;
        let events = host.weft(&["events"]).stdout;
        assert!(events.contains("Swarm network `typo` refused"), "{events}");
        manager.docker(&[&create[..], &["--ipam-driver=weft", "untagged"]].concat()).done();
        host.finds("swarm allocation", "`untagged` is not allocated").await;
        host.finds("swarm allocation", "serves only local networks").await;
        manager.docker(&["network", "rm", "typo", "untagged"]).done();
        host.finds_well("swarm allocation").await;
        manager
            .docker(&["network", "create", "-d", "overlay", "--subnet=10.78.0.0/24", "old"])
            .done();
        let same = ["--ipam-driver=weft:latest", "--subnet=10.78.0.0/24", "new"];
        manager.docker(&[&create[..], &same].concat()).done();
        host.finds("swarm subnet", "`new` overlaps network `old`").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn setup_makes_a_node_disposable() {
        let mut docker = Docker::without_weft(1).await;
        docker.start_packaged_agent(0).await;
        assert_eq!(docker.weft_swarm(0, &["setup", "--forget-after-seconds", "9"]).code, 2);
        with_restart(&mut docker, 0, &["setup", "--init", "--forget-after-seconds", "900"]);
        docker.testbed.hosts[0].finds("quorum", "`h1` cannot be removed automatically").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_service_stays_reachable_after_a_leader_without_the_plugin_changed_its_vip() {
        let docker = Docker::swarm(2).await;
        let mut network = stack::on_weft();
        network["ipam"] = json!({"driver": "weft:latest"});
        stack::deploy(&docker, 0, &network).await;
        stack::runs(&docker, NETWORK, 2).await;
        let client = Client::on(&docker, 0, NETWORK);
        client.reaches(2).await;
        let (old, leader) = (client.resolve().await, &docker.engines[1]);
        leader.docker(&["plugin", "disable", "--force", "weft"]).done();
        stack::hand_over(&docker, 0, 1).await;
        let has_failed = async || leader.log().contains("failed allocating service").then_some(());
        eventually("the leader fails to restore the service", has_failed).await;
        leader.docker(&["plugin", "enable", "weft"]).done();
        docker.agents_know(2).await;
        // Create and remove a spare network. The removal of any network makes the Swarm leader
        // retry restoring the service.
        leader.docker(&["network", "create", "--driver=overlay", "spare"]).done();
        leader.docker(&["network", "rm", "spare"]).done();
        let new = eventually_within(FAILOVER, "the Swarm assigns another VIP", async || {
            stack::listed_vip(&docker, 1).filter(|vip| *vip != old)
        })
        .await;
        stack::nodes_reconnect(&docker, 0, 1).await;
        leader.docker(&["service", "update", "--quiet", "--force", SERVICE]).done();
        stack::runs(&docker, NETWORK, 2).await;
        assert_eq!(client.resolve().await, new, "only the engine keeps the old address");
        client.reaches_at(old, 2).await;
        client.reaches_at(new, 2).await;
        docker.testbed.hosts[1].finds("swarm service", "disagree on the virtual IP").await;
    }
}
