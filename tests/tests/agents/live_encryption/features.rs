//! The features of a network that depend on its VXLAN devices, which the command replaces.

use std::net::{IpAddr, UdpSocket};
use std::process::Stdio;

use weft_tests::live_encryption::{Connection, Pair, encrypt, is_readable};
use weft_tests::testbed::{PATIENCE, Testbed, addresses, bind_in, reporter};

use super::{doctor_is_silent, ip};

#[tokio::test(flavor = "multi_thread")]
async fn an_outside_clients_connection_through_a_host_without_containers_survives() {
    const PORT: u16 = 8080;
    let mut testbed = Testbed::cluster(3).await;
    let outside = testbed.add_host().await;
    let pair = Pair::create(&testbed, "blue", &[]).await;
    let (entry, outside) = (&testbed.hosts[2], &testbed.hosts[outside].namespace);
    let ports = ["--publish=8080:8080", "--publish=8081:8081"];
    let create = ["service", "create", "blue-far", "--network=blue"];
    entry.weft(&[&create[..], &ports].concat()).done();
    let server = pair.far.0.namespace();
    let _reporter = reporter::Reporter::start(server, "far", PORT + 1);
    reporter::reaches(outside, (entry.address(), PORT + 1).into()).await;
    let connection = Connection::open_at(outside, server, (entry.address(), PORT).into());
    connection.continues().await;

    encrypt(&testbed.hosts[0], "blue");
    eprintln!("the connection paused for {:?}", connection.end().await);
    reporter::reaches(outside, (entry.address(), PORT + 1).into()).await;
    doctor_is_silent(entry).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn broadcasts_and_added_addresses_continue() {
    let testbed = Testbed::cluster(2).await;
    for (number, kind) in [(1, "multicast"), (2, "floating")] {
        let [subnet, range, added, broadcast] =
            ["0/24", "0/25", "200", "255:5353"].map(|end| format!("10.63.{number}.{end}"));
        let flags = [&format!("--{kind}"), "--subnet", &subnet, "--ip-range", &range];
        let pair = Pair::create(&testbed, kind, &flags).await;
        let (near, far) = (&pair.near.0, &pair.far.0);
        ip(far, &format!("address add {added}/24 dev eth0"));
        let added: IpAddr = added.parse().expect("an address");
        near.reaches(&[added]).await;
        let connection = Connection::open(near.namespace(), far.namespace(), added);

        encrypt(&testbed.hosts[0], kind);
        if kind == "multicast" {
            let [sender, receiver] =
                [near, far].map(|it| bind_in(it.namespace(), || UdpSocket::bind("0.0.0.0:5353")));
            sender.set_broadcast(true).expect("an option");
            receiver.set_read_timeout(Some(PATIENCE)).expect("an option");
            sender.send_to(b"hello", &broadcast).expect("a route");
            receiver.recv(&mut [0; 8]).expect("the broadcast");
        }
        eprintln!("the {kind} connection paused for {:?}", connection.end().await);
        ip(near, "neigh flush dev eth0");
        assert!(!is_readable(&testbed, [near, far], &[added]).await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn containers_that_start_during_the_command_are_encrypted() {
    let testbed = Testbed::cluster(3).await;
    let pair = Pair::create(&testbed, "blue", &[]).await;
    let mut command = testbed.hosts[0].command(&["network", "encrypt", "blue"]);
    let mut command = command.stdout(Stdio::null()).spawn().expect("weft starts");
    let mut started = Vec::new();
    while command.try_wait().expect("our own child").is_none() && started.len() < 100 {
        let number = started.len();
        started.push(testbed.attach(2 - number % 2, "blue", &format!("new-{number}")).await);
    }
    assert!(command.wait().expect("our own child").success());
    for (sandbox, endpoint) in &started {
        assert_eq!(sandbox.link("eth0").await.mtu, 1390, "{}", endpoint.name);
        assert!(!is_readable(&testbed, [&pair.near.0, sandbox], &addresses(endpoint)).await);
    }
}
