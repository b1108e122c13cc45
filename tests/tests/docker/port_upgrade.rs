//! Connections through the host survive an upgrade and a rollback of the agent.

use std::io::{Read, Write};
use std::net::{IpAddr, TcpListener, TcpStream};

use weft_datapath::kernel::namespace::{Namespace, run_in};
use weft_tests::testbed::{Docker, PATIENCE, Release, weft_binary};

fn listen(namespace: &Namespace) -> TcpListener {
    run_in(namespace, || TcpListener::bind("0.0.0.0:80")).expect("the namespace").expect("a port")
}

/// Returns the client's and the server's end.
fn connect(from: &Namespace, to: (IpAddr, u16), listener: &TcpListener) -> [TcpStream; 2] {
    let client = run_in(from, || TcpStream::connect_timeout(&to.into(), PATIENCE));
    let client = client.expect("the namespace").expect("a connection");
    [client, listener.accept().expect("a client").0]
}

fn transfer(mut from: &TcpStream, mut to: &TcpStream) {
    from.write_all(b"data").expect("the connection is open");
    to.set_read_timeout(Some(PATIENCE)).expect("a socket option");
    to.read_exact(&mut [0; 4]).expect("the data arrives");
}

#[tokio::test(flavor = "multi_thread")]
async fn published_and_egress_connections_survive_upgrade_and_rollback() {
    let (today, before) = (weft_binary(), Release::Last.binary());
    let mut docker = Docker::hosts(1).await;
    docker.testbed.hosts[0].install(&before);
    docker.start_agent(0).await;
    docker.testbed.hosts[0].weft(&["init"]).done();
    docker.start(&[]).await;
    docker.testbed.add_host().await;
    docker.engines[0].create_network("blue", &["--opt", "gateway=weft"]);
    let container = docker.engines[0].run(&["--network", "blue", "-p", "8080:80"]);
    let sandbox = container.sandbox();
    let inside = listen(sandbox.namespace());
    let outside = listen(&docker.testbed.hosts[1].namespace);
    // The open connections, each as (end on the LAN, end in the container). The LAN end sends first
    // in the later check, because its packets are the ones that depend on the firewall mark.
    let mut open = Vec::new();
    for weft in [&today, &before, &today] {
        let [host, lan] = &mut docker.testbed.hosts[..] else { panic!("two hosts") };
        open.push(connect(&lan.namespace, (host.address(), 8080), &inside));
        let [client, server] = connect(sandbox.namespace(), (lan.address(), 80), &outside);
        open.push([server, client]);
        let pings = sandbox.stream_to(lan.address());
        host.stop();
        host.install(weft);
        docker.start_agent(0).await;
        docker.testbed.settled().await;
        pings.lost_nothing().await;
        for [outer, inner] in &open {
            transfer(outer, inner);
            transfer(inner, outer);
        }
    }
    // No routing rule of the other release may remain. After a flush of the firewall rules, such a
    // rule would let outside traffic into the network.
    docker.testbed.hosts[0].run("sh", &["-c", "! ip -d rule | grep -v 'proto kernel'"]);
    container.remove();
}
