//! Doctor's warnings about split databases, and about containers that cannot start.

use weft_tests::testbed::{Docker, IMAGE, eventually};

use super::{cli, id, weft};

#[tokio::test(flavor = "multi_thread")]
async fn a_name_with_separate_volumes_on_two_hosts_is_reported_until_they_are_replicas() {
    let docker = Docker::cluster(2).await;
    let (hosts, engines) = (&docker.testbed.hosts, &docker.engines);
    weft(&hosts[0], "network create shop --docker").done();
    for engine in engines {
        for flags in [
            "--name=shop-db-1 --network-alias=db -v data:/data",
            "--name=reader -v data:/data:ro -v /scratch",
        ] {
            engine.run(&Vec::from_iter(flags.split(' ').chain(["--network=shop"])));
        }
    }
    let warning = "`db` in `shop` resolves to containers with separate data: `shop-db-1` on `h1` \
                   (volume `data`), `shop-db-1` on `h2` (volume `data`)";
    for host in hosts {
        let is_listed =
            async || (weft(host, "ps").stdout.matches("reader").count() >= 2).then_some(());
        eventually("both readers are listed", is_listed).await;
        host.finds("stateful name", warning).await;
        let mut checks = host.doctor().checks;
        checks.retain(|one| one.check == "stateful name");
        assert_eq!(checks.len(), 1, "{checks:#?}");
    }
    let shown = weft(&hosts[0], "doctor --cluster").stdout;
    assert!(shown.contains("stateful name") && shown.contains("weft.service=db"), "{shown}");
    weft(&hosts[0], "service create db --network shop").done();
    hosts[0].finds("stateful name", warning).await;
    for engine in engines {
        cli(engine, "rm --force shop-db-1").done();
        let flags = "--network=shop --network-alias=db -v data:/data --label=weft.replica=true";
        engine.run(&Vec::from_iter(flags.split(' ')));
    }
    for host in hosts {
        let is_balanced = async || weft(host, "service ls").stdout.contains("2/2").then_some(());
        eventually("both replicas are backends", is_balanced).await;
        host.finds_well("stateful name").await;
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_container_whose_port_a_label_has_taken_is_reported() {
        let docker = Docker::cluster(1).await;
        let (host, engine) = (&docker.testbed.hosts[0], &docker.engines[0]);
        weft(host, "network create shop --docker").done();
        engine.run(&["--network=shop", "--name=proxy", "--restart=always", "-p", "8080:80"]);
        cli(engine, "stop -t0 proxy").done();
        host.finds_well("stopped container").await;

        engine.run(&["--network=shop", "--name=web", "--label=weft.publish=8080:80"]);
        let is_published = async || weft(host, "service ls").stdout.find("8080");
        eventually("the label has published the port", is_published).await;
        let fails = async || {
            let has_failed = cli(engine, "start proxy").code != 0;
            cli(engine, "stop -t0 proxy").done();
            has_failed.then_some(())
        };
        eventually("the proxy cannot start", fails).await;
        host.finds("stopped container", "`proxy` did not start").await;

        cli(engine, "rm --force web").done();
        let starts = async || (cli(engine, "start proxy").code == 0).then_some(());
        eventually("the proxy starts", starts).await;
        host.finds_well("stopped container").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_proxy_keeps_the_port_that_a_label_published_while_its_host_was_down() {
        let mut docker = Docker::cluster(2).await;
        weft(&docker.testbed.hosts[0], "network create shop --docker").done();
        let flags = ["--network=shop", "--name=proxy", "--restart=always", "-p", "8080:80"];
        let proxy = docker.engines[1].run(&flags);
        docker.power_off(1);
        docker.engines[0].run(&["--network=shop", "--name=web", "--label=weft.publish=8080:80"]);
        let is_published =
            async || weft(&docker.testbed.hosts[0], "service ls").stdout.find("8080");
        eventually("the label has published the port", is_published).await;

        docker.start_agent(1).await;
        docker.testbed.hosts[1]
            .finds("host-access", "while this host or its engine was down")
            .await;
        docker.engines[1].start(&[]);
        docker.engines[1].answers().await;
        assert!(proxy.runs(), "{}", proxy.inspect()["State"]);
        docker.testbed.hosts[1].finds("host-access", "another program had it first").await;

        // A redeployment makes the label try again.
        docker.power_off(1);
        cli(&docker.engines[0], "restart -t0 web").done();
        docker.start_agent(1).await;
        docker.testbed.hosts[1].finds("host-access", "`8080:80/tcp` is closed here").await;
        docker.engines[1].start(&[]);
        docker.engines[1].answers().await;
        assert!(proxy.runs(), "{}", proxy.inspect()["State"]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_hint_repairs_a_container_that_was_stopped_during_a_prune() {
        let docker = Docker::cluster(1).await;
        let (host, engine) = (&docker.testbed.hosts[0], &docker.engines[0]);
        weft(host, "network create shop --docker").done();
        let before = id(engine, "shop");
        engine.run(&["--network=shop", "--name=db"]);
        cli(engine, &format!("create --network=shop --name=unstarted {IMAGE}")).done();
        cli(engine, "stop -t0 db").done();
        host.finds_well("stopped container").await;
        assert!(cli(engine, "network prune --force").stdout.contains("shop"));
        let is_new = async || id(engine, "shop").filter(|new| Some(new) != before.as_ref());
        eventually("the network is re-created", is_new).await;
        cli(engine, "start db").refuses(&["not found"]);
        host.finds("stopped container", "`db` cannot start").await;

        let mut checks = host.doctor().checks;
        checks.retain(|one| one.check == "stopped container");
        assert_eq!(checks.len(), 1, "{checks:#?}");
        let hint = checks.remove(0).hint.expect("a hint");
        for command in hint.split('`').filter(|part| part.starts_with("docker network ")) {
            cli(engine, command.trim_start_matches("docker ")).done();
        }
        host.finds_well("stopped container").await;
        cli(engine, "start db unstarted").done();
    }
}
