//! A manager's agent creates one network for the whole Swarm.

use serde_json::Value;
use weft_tests::testbed::{Docker, Role, eventually};

use super::{
    COMPOSE_FILE, balances, cli, doctor_is_silent, id, inspect, port_is_published, project,
    succeeds_with, weft,
};

async fn settings_survive_a_prune(docker: &Docker, flags: &str) {
    let (host, manager) = (&docker.testbed.hosts[0], &docker.engines[0]);
    let create = format!("network create blog --docker --json {flags}");
    let before: Value = weft(host, &create).json();
    let policy = docker.testbed.path("policy.yml");
    let text = "name: closed\nnetwork: blog\nmode: enforce\nisolate: {ingress: all}\n";
    std::fs::write(&policy, text).expect("a file");
    weft(host, &format!("policy apply {}", policy.display())).done();
    assert!(cli(manager, "network prune --force").stdout.contains("blog"));
    let driver = async || inspect(manager, "blog", "{{.Driver}}").filter(|it| !it.is_empty());
    eventually("the Swarm has the network again", driver).await;
    // The command would fail if a setting had changed.
    let after: Value = weft(host, &create).json();
    assert_eq!(before["subnets"][0]["pool"], after["subnets"][0]["pool"]);
    let [client, server] = [(); 2].map(|()| manager.run(&["--network", "blog"]));
    let ping = format!("exec {} ping -c1 -W1 {}", client.id, server.addresses("blog")[0]);
    assert!(cli(manager, &ping).stdout.contains("100% packet loss"), "the policy still applies");
    weft(host, "policy rm closed").done();
    eventually("the ping passes", async || (cli(manager, &ping).code == 0).then_some(())).await;
    cli(manager, &format!("rm --force {} {}", client.id, server.id)).done();
    weft(host, "network rm blog").done();
    assert_eq!(id(manager, "blog"), None);
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn one_attachable_network_serves_the_stack_and_returns_after_a_prune() {
        let mut docker = Docker::without_weft(2).await;
        docker.join_swarm(1, Role::Worker);
        crate::adoption::package::set_up(&mut docker).await;
        let (hosts, manager) = (&docker.testbed.hosts, &docker.engines[0]);
        weft(&hosts[1], "network create shop --docker").fails(1, "on a manager");
        for flags in ["--internal --ipv6 --mtu 1300", "-o gateway=weft --multicast"] {
            settings_survive_a_prune(&docker, flags).await;
        }
        let created = weft(&hosts[0], "network create shop --docker");
        succeeds_with(&created, "the Swarm has `shop` on `h1`, `h2`");
        let kind = inspect(manager, "shop", "{{.Scope}} {{.Attachable}} {{.Driver}}");
        assert_eq!(kind.as_deref(), Some("swarm true weft:latest"));
        assert_eq!(id(&docker.engines[1], "shop"), None);

        let file = project(&docker).join("docker-compose.yml");
        if manager.major_version() < 23 {
            // This client's `docker stack deploy` rejects every file without a version.
            std::fs::write(&file, format!("version: '3.8'\n{COMPOSE_FILE}")).expect("a file");
        }
        cli(manager, &format!("stack deploy --resolve-image=never -c {} shop", file.display()))
            .done();
        port_is_published(&docker).await;
        let client = docker.engines[1].run(&["--network", "shop"]);
        let fetch = ["sh", "-c", "timeout 3 wget -qO- http://redis/cgi-bin/who || true"];
        eventually("`redis` responds", async || (!client.exec(&fetch).is_empty()).then_some(()))
            .await;

        let global = "--detach --no-resolve-image --mode global --network shop --name Cache shop";
        cli(manager, &format!("service create {global}")).done();
        let both = async || <[_; 2]>::try_from(docker.tasks("Cache")).ok();
        let [(_, far), (_, near)] = eventually("each node has a task", both).await;
        balances(&hosts[1], "Cache", &client, &[&near, &far]).await;
        cli(manager, "service update --detach --label-add weft.service.prefer-local=true Cache")
            .done();
        balances(&hosts[1], "Cache", &client, &[&near]).await;
        doctor_is_silent(&hosts[0]).await;

        weft(&hosts[1], "network rm shop").fails(1, "in use by the Swarm service");
        client.remove();
        cli(manager, "service rm Cache shop_web shop_redis").done();
        let is_removed = async || (weft(&hosts[1], "network rm shop").code == 0).then_some(());
        eventually("the tasks have stopped", is_removed).await;
        assert_eq!(id(manager, "shop"), None);
    }
}
