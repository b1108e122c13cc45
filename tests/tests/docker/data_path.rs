//! The data path under running Docker containers: MTU changes and the port filter.

use std::net::{IpAddr, UdpSocket};

use weft_datapath::kernel::namespace::run_in;
use weft_tests::testbed::{Container, Docker, PATIENCE, eventually};

const NETWORK: &str = "blue";

fn bind(container: &Container, address: IpAddr) -> UdpSocket {
    let bound = run_in(container.sandbox().namespace(), || UdpSocket::bind((address, 0)));
    bound.expect("a namespace").expect("a socket")
}

#[tokio::test(flavor = "multi_thread")]
async fn container_cannot_take_another_containers_address() {
    let mut docker = Docker::cluster(1).await;
    docker.engines[0].create_network(NETWORK, &[]);
    let run = |()| docker.engines[0].run(&["--network", NETWORK, "--cap-add", "NET_ADMIN"]);
    let [client, owner, other] = [(); 3].map(run);
    let [client_ip, taken, other_ip] = [&client, &owner, &other].map(|c| c.addresses(NETWORK)[0]);
    client.sandbox().reaches(&[taken, other_ip]).await;
    other.exec(&["ip", "address", "add", &format!("{taken}/32"), "dev", "eth0"]);
    let (at_client, at_owner) = (bind(&client, client_ip), bind(&owner, taken));
    let source_seen_by = |socket: &UdpSocket| {
        socket.set_read_timeout(Some(PATIENCE)).unwrap();
        socket.recv_from(&mut [0]).expect("a datagram").1.ip()
    };
    let check = || {
        other.exec(&["sh", "-c", &format!("arping -U -c 1 -I eth0 {taken}")]);
        at_client.send_to(&[0], at_owner.local_addr().unwrap()).unwrap();
        assert_eq!(source_seen_by(&at_owner), client_ip);
        for source in [taken, other_ip] {
            bind(&other, source).send_to(&[0], at_client.local_addr().unwrap()).unwrap();
        }
        assert_eq!(source_seen_by(&at_client), other_ip);
    };
    check();
    docker.testbed.hosts[0].kill();
    check();
    docker.start_agent(0).await;
    check();
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn running_containers_follow_the_uplinks_mtu() {
        let mut docker = Docker::cluster(1).await;
        docker.engines[0].create_network(NETWORK, &[]);
        let containers = [(); 3].map(|()| docker.engines[0].run(&["--network", NETWORK]));
        let addresses: Vec<_> = containers.iter().flat_map(|c| c.addresses(NETWORK)).collect();
        for (uplink, restart) in [(1400_u32, false), (9000, false), (1420, true)] {
            if restart {
                docker.testbed.hosts[0].stop();
            }
            docker.testbed.hosts[0].run("ip", &["link", "set", "eth0", "mtu", &uplink.to_string()]);
            if restart {
                docker.start_agent(0).await;
            }
            let mtu = uplink - 50;
            for sandbox in containers.iter().map(Container::sandbox) {
                let changed = async || (sandbox.link("eth0").await.mtu == mtu).then_some(());
                eventually(&format!("the container has MTU {mtu}"), changed).await;
                sandbox.reaches_in_full(&addresses, mtu).await;
            }
        }
    }
}
