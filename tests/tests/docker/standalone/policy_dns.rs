//! Policies for the DNS queries that Docker's embedded server forwards.

use std::net::IpAddr;

use weft_tests::testbed::Docker;
use weft_tests::testbed::lookup::{name_server, resolve};

const NAME: &str = "example.test";

async fn isolate_egress(options: &[&str], interfaces: &str) {
    let mut docker = Docker::cluster(1).await;
    docker.testbed.add_host().await;
    let (engine, host, lan) =
        (&docker.engines[0], &docker.testbed.hosts[0], &docker.testbed.hosts[1]);
    let (stub, outside) = (IpAddr::from([127, 0, 0, 53]), lan.address());
    let _servers = [name_server(&host.namespace, stub), name_server(&lan.namespace, outside)];
    engine.set_name_servers(&[stub, [127, 0, 0, 54].into(), outside]);
    engine.create_network("blue", options);
    engine.docker(&["network", "create", "--internal", "own"]).done();
    host.enforce("network: blue\nisolate: {egress: all}");
    let unfiltered = options.is_empty().then_some(stub);
    assert_eq!(resolve(engine.run(&["--network=blue"]).sandbox().namespace(), NAME), unfiltered);
    host.enforce(&format!(
        "network: blue\n{interfaces}\nisolate: {{egress: all}}\nallow:\n\
         - {{from: name:open, to: all, ports: 53/udp}}\n\
         - {{from: label:lan, to: {outside}, ports: 53/udp}}"
    ));
    let own_server = format!("--dns={outside}");
    let flags: [&[&str]; 4] =
        [&["--name=closed"], &["--name=open"], &["--label=lan"], &["--label=lan", &own_server]];
    let clients = flags.map(|flags| engine.run(&[&["--network=blue"], flags].concat()).sandbox());
    let neighbour = engine.run(&["--network=own", "--name=neighbour"]).addresses("own")[0];
    engine.docker(&["network", "connect", "own", "closed"]).done();
    let check = || {
        let servers = clients.each_ref().map(|client| resolve(client.namespace(), NAME));
        assert_eq!(servers, [None, Some(stub), Some(outside), Some(outside)]);
        assert_eq!(resolve(clients[0].namespace(), "neighbour"), Some(neighbour));
        // The resolver asks the engine for a bare name, and that query must not be forwarded.
        assert_eq!(resolve(clients[0].namespace(), "stranger"), None);
    };
    check();
    docker.testbed.hosts[0].kill();
    check();
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn isolated_egress_covers_the_hosts_name_servers_with_wefts_gateway() {
        isolate_egress(&["-o", "gateway=weft"], "").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn only_interfaces_all_covers_the_hosts_name_servers_with_dockers_gateway() {
        isolate_egress(&[], "interfaces: all").await;
    }
}
