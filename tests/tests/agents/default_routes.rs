//! A container has IPv4 egress if any of its networks provides IPv4 egress, and likewise for IPv6.

use std::process::Command;

use serde_json::json;
use weft_api::control::NetworkCreate;
use weft_datapath::kernel::namespace::run_in;
use weft_tests::testbed::{Runtime, Server, Testbed, eventually, pod};

#[tokio::test(flavor = "multi_thread")]
async fn a_later_network_provides_the_default_routes_that_earlier_ones_lack() {
    let mut testbed = Testbed::cluster(1).await;
    let lan = testbed.add_host().await;
    let (host, runtime) = (&testbed.hosts[0], Runtime::on(&testbed, 0));
    let (by_hand, by_cni) = (testbed.sandbox("app"), testbed.sandbox("pod"));
    let lan = testbed.hosts[lan].addresses();
    let networks = [("closed", true, false), ("ipv4", false, false), ("dual", false, true)];
    for (families, (name, internal, ipv6)) in networks.into_iter().enumerate() {
        let request = NetworkCreate { internal, ipv6, ..NetworkCreate::named(name) };
        host.client.create_network(&request).await.unwrap();
        host.attach(name, "app", &by_hand).await;
        let mut attachment = pod("pod", &by_cni);
        attachment.if_name = name.to_owned();
        let list = runtime.list(name, "1.0.0", json!({"internal": internal, "ipv6": ipv6}), &[]);
        let added = runtime.added(&list, &attachment);
        assert_eq!(added.routes.len(), usize::from(!internal), "one new default route: {added:?}");
        runtime.check(&list, &attachment).unwrap();
        for sandbox in [&by_hand, &by_cni] {
            sandbox.reaches(&lan[..families]).await;
            sandbox.reaches_none_of(&lan[families..]).await;
        }
    }
    testbed.hosts[0].kill();
    testbed.hosts[0].start(&[]);
    testbed.settled().await;
    for sandbox in [&by_hand, &by_cni] {
        sandbox.reaches(&lan).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_remaining_networks_provide_the_default_routes_after_a_detach() {
    let mut testbed = Testbed::cluster(1).await;
    let lan = testbed.add_host().await;
    let (host, runtime) = (&testbed.hosts[0], Runtime::on(&testbed, 0));
    let (by_hand, by_cni) = (testbed.sandbox("app"), testbed.sandbox("pod"));
    let lan = testbed.hosts[lan].addresses();
    let mut attached = Vec::new();
    for name in ["first", "closed", "ipv4", "dual"] {
        let (internal, ipv6) = (name == "closed", name != "ipv4");
        let request = NetworkCreate { internal, ipv6, ..NetworkCreate::named(name) };
        host.client.create_network(&request).await.unwrap();
        host.attach(name, name, &by_hand).await;
        let mut attachment = pod("pod", &by_cni);
        attachment.if_name = name.to_owned();
        let list = runtime.list(name, "1.0.0", json!({"internal": internal, "ipv6": ipv6}), &[]);
        runtime.added(&list, &attachment);
        attached.push((name, list, attachment));
    }
    // The number of address families with egress after each network is detached.
    for (detached, families) in [("first", 2), ("dual", 1), ("ipv4", 0)] {
        let index = attached.iter().position(|(name, ..)| *name == detached).unwrap();
        let (_, list, attachment) = attached.remove(index);
        testbed.hosts[0].detach(detached).await;
        runtime.del(&list, &attachment);
        for is_restarted in [false, true] {
            if is_restarted {
                testbed.hosts[0].kill();
                testbed.hosts[0].start(&[]);
                testbed.settled().await;
            }
            for sandbox in [&by_hand, &by_cni] {
                sandbox.reaches(&lan[..families]).await;
                sandbox.reaches_none_of(&lan[families..]).await;
            }
            for (_, list, attachment) in &attached {
                runtime.check(list, attachment).unwrap();
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_later_network_replaces_no_default_route() {
    let testbed = Testbed::cluster(1).await;
    let (host, sandbox) = (&testbed.hosts[0], testbed.sandbox("app"));
    let ip = |arguments: &str| {
        let run = || Command::new("ip").args(arguments.split(' ')).output();
        let output = run_in(sandbox.namespace(), run).unwrap().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let attach = async |name: &str, internal| {
        let request = NetworkCreate { internal, ipv6: true, ..NetworkCreate::named(name) };
        host.client.create_network(&request).await.unwrap();
        host.attach(name, name, &sandbox).await;
    };
    attach("closed", true).await;
    ip("-6 route add unreachable default");
    let own = ip("-6 route show default");
    attach("blue", false).await;
    let through_blue = ip("-4 route show default");
    assert!(through_blue.contains("via"), "{through_blue}");
    host.detach("closed").await;
    attach("green", false).await;
    assert_eq!([ip("-4 route show default"), ip("-6 route show default")], [through_blue, own]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_first_cni_network_keeps_an_unreachable_default_route() {
    let testbed = Testbed::cluster(1).await;
    let (runtime, sandbox) = (Runtime::on(&testbed, 0), testbed.sandbox("pod"));
    let ip = |arguments: &str| {
        let run = || Command::new("ip").args(arguments.split(' ')).output();
        String::from_utf8(run_in(sandbox.namespace(), run).unwrap().unwrap().stdout).unwrap()
    };
    ip("-4 route add unreachable default");
    runtime.added(&runtime.list("blue", "1.0.0", json!({}), &[]), &pod("pod", &sandbox));
    assert_eq!(ip("-4 route show default").trim(), "unreachable default");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_port_that_cannot_move_after_a_detach_is_reported() {
    let testbed = Testbed::cluster(1).await;
    let (host, runtime) = (&testbed.hosts[0], Runtime::on(&testbed, 0));
    let sandbox = testbed.sandbox("pod");
    let [(list, first), _] = [("first", 8080), ("second", 8081)].map(|(name, port)| {
        let mut attachment = pod("pod", &sandbox);
        attachment.if_name = name.to_owned();
        let ports = json!([{"hostPort": port, "containerPort": 80, "protocol": "tcp"}]);
        attachment.capability_args.insert("portMappings".to_owned(), ports);
        let own = json!({"publishPorts": true, "capabilities": {"portMappings": true}});
        let list = runtime.list(name, "1.0.0", own, &[]);
        runtime.added(&list, &attachment);
        (list, attachment)
    });
    let _other_owner = Server::tcp(&host.namespace, "0.0.0.0:8081");
    runtime.del(&list, &first);
    eventually("an event names the port", async || {
        let events = host.weft(&["events"]).stdout;
        events.lines().any(|it| it.contains("warning") && it.contains("8081")).then_some(())
    })
    .await;
}
