//! A real podman with Weft's netavark plugin, in one cluster with a Docker Engine.

mod comparison;
mod mixed;
mod site;

use std::net::SocketAddr;

use serde_json::Value;
use weft_api::control::NetworkResource;
use weft_tests::testbed::web::{fetches, hostname_at, is_published};
use weft_tests::testbed::{Docker, Host, Podman, Ran, eventually};

/// The `containers.conf` setting that the podman guide requires for publishing ports with `-p`.
const NO_RESERVATION: &str = "enable_port_reservation = false";

/// Returns a function that runs a command line in a container.
fn inside<'a>(podman: &'a Podman, container: &'a str) -> impl Fn(&str) -> Ran {
    move |line| podman.podman(&format!("exec {container} {line}"))
}

async fn attachments_become(host: &Host, count: usize) {
    eventually(&format!("{} has {count} attachments", host.name), async || {
        (host.client.attachments(None).await.ok()?.len() == count).then_some(())
    })
    .await;
}

/// Removes podman's containers and the cluster's networks, and checks for leftovers.
async fn ends_clean(docker: &Docker, podman: &Podman, networks: &[&str]) {
    podman.podman("rm --all --force").done();
    let host = &docker.testbed.hosts[0];
    attachments_become(host, 0).await;
    podman.podman("network prune --force").done();
    for network in networks {
        eventually(&format!("`{network}` is removed"), async || {
            (host.weft(&["network", "rm", network]).code == 0).then_some(())
        })
        .await;
    }
    docker.nothing_is_left().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn podman_and_docker_containers_on_different_hosts_reach_each_other_by_name() {
    let docker = Docker::cluster(2).await;
    let (podman, engine) = (Podman::install(&docker, 0), &docker.engines[1]);
    podman.podman("network create -d weft --subnet 10.71.0.0/24 blue").done();
    engine.create_network("blue", &[]);
    let options = ["--name=db", "--hostname=db", "--network=blue"];
    let db = engine.run_program(&options, &["httpd", "-f", "-h", "/etc"]);
    let fixed = "--ip 10.71.0.77 --mac-address 02:00:00:00:00:77";
    podman.serve("web", &format!("--network blue --network-alias shop {fixed}")).done();

    let in_db = |line: &str| {
        engine.docker(&["exec", "db"].into_iter().chain(line.split(' ')).collect::<Vec<_>>())
    };
    fetches(inside(&podman, "web"), "db", "db").await;
    for name in ["web", "shop", "web.blue", "10.71.0.77"] {
        fetches(in_db, name, "web").await;
    }
    let inspected: Value = podman.podman("inspect web").json();
    let blue = &inspected[0]["NetworkSettings"]["Networks"]["blue"];
    assert_eq!([&blue["IPAddress"], &blue["MacAddress"]], ["10.71.0.77", "02:00:00:00:00:77"]);
    podman.serve("twin", "--network blue --ip 10.71.0.77").refuses(&["10.71.0.77"]);

    for command in ["restart web", "network reload web"] {
        podman.podman(command).done();
        fetches(in_db, "shop", "web").await;
        fetches(inside(&podman, "web"), "db", "db").await;
    }

    // A second network is separate until the container connects to it.
    podman.podman("network create -d weft --internal red").done();
    podman.serve("cache", "--network red").done();
    assert_ne!(inside(&podman, "cache")("/bin/ping -c 1 -W 1 10.71.0.77").code, 0);
    podman.podman("network connect --alias front red web").done();
    fetches(inside(&podman, "cache"), "front", "web").await;
    fetches(inside(&podman, "web"), "cache", "cache").await;
    podman.podman("network disconnect red web").done();
    attachments_become(&docker.testbed.hosts[0], 2).await;
    fetches(in_db, "web", "web").await;
    fetches(inside(&podman, "web"), "db", "db").await;

    db.remove();
    engine.remove_network("blue");
    ends_clean(&docker, &podman, &["blue", "red"]).await;
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn published_ports_survive_an_agent_restart_and_close_with_their_container() {
        let mut docker = Docker::cluster(2).await;
        let podman = Podman::install(&docker, 0);
        podman.podman("network create -d weft --ipv6 blue").done();
        podman.podman("network create -d weft red").done();
        let options = "--network blue,red -p 8079-8080:79-80 -p 127.0.0.1:8081:80 -p 8080:80/udp";
        podman.serve("refused", options).refuses(&["enable_port_reservation = false"]);
        attachments_become(&docker.testbed.hosts[0], 0).await;
        podman.configure(NO_RESERVATION);
        podman.serve("web", options).done();
        podman.serve("client", "--network red").done();
        podman.serve("twin", "--network red -p 8080:80").refuses(&["8080", "in use"]);

        let [v4, v6] = docker.testbed.hosts[0].addresses();
        let local = SocketAddr::from(([127, 0, 0, 1], 8081));
        let works = async |docker: &Docker| {
            let [here, there] = &docker.testbed.hosts[..] else { panic!("two hosts") };
            for address in [v4, v6] {
                is_published(there, (address, 8080).into(), "web").await;
            }
            is_published(here, local, "web").await;
            assert_eq!(hostname_at(there, (v4, 8081).into()), None);
        };
        works(&docker).await;

        // A container can be removed while the agent is down. The restarted agent must also restore
        // the nftables rules that were deleted meanwhile.
        docker.testbed.hosts[0].kill();
        works(&docker).await;
        fetches(inside(&podman, "client"), "web", "web").await;
        podman.podman("rm --force client").done();
        docker.testbed.hosts[0].nft("delete table inet weft").done();
        docker.start_agent(0).await;
        attachments_become(&docker.testbed.hosts[0], 2).await;
        works(&docker).await;

        // The ports move to the remaining network, together with the default route.
        podman.podman("network disconnect blue web").done();
        is_published(&docker.testbed.hosts[1], (v4, 8080).into(), "web").await;
        docker.testbed.hosts[0].kill();
        docker.testbed.hosts[0].nft("delete table inet weft").done();
        docker.start_agent(0).await;
        is_published(&docker.testbed.hosts[1], (v4, 8080).into(), "web").await;

        podman.podman("rm --force web").done();
        assert_eq!(hostname_at(&docker.testbed.hosts[1], (v4, 8080).into()), None);
        podman.serve("next", "--network red -p 8080:80").done();
        is_published(&docker.testbed.hosts[1], (v4, 8080).into(), "next").await;
        ends_clean(&docker, &podman, &["blue", "red"]).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn network_options_reach_the_cluster_and_unsupported_uses_are_refused() {
        let docker = Docker::cluster(1).await;
        let (podman, host) = (Podman::install(&docker, 0), &docker.testbed.hosts[0]);
        let create = |options: &str| podman.podman(&format!("network create -d weft {options}"));
        create("--subnet 10.72.0.0/24 --gateway 10.72.0.9 -o mtu=1300 -o multicast=true blue")
            .done();
        let blue: NetworkResource = host.weft(&["network", "inspect", "blue", "--json"]).json();
        assert_eq!((blue.mtu, blue.subnets[0].gateway), (Some(1300), "10.72.0.9".parse().ok()));
        assert_eq!(blue.options["multicast"], "true");

        // Create a podman network for the existing Weft network `blue`. Settings that are omitted
        // here, such as the gateway and MTU, come from `blue`.
        create("-o network=blue -o dns=false --subnet 10.72.0.0/24 --ip-range 10.72.0.64/28 part")
            .done();
        podman.serve("web", "--network part --dns 192.0.2.53").done();
        let attached = host.client.attachments(Some("blue")).await.expect("attachments");
        let address = attached[0].endpoint.address.expect("an address").ip();
        let range: ipnetwork::IpNetwork = "10.72.0.64/28".parse().expect("a range");
        assert!(range.contains(address), "{address}");
        assert_eq!(inside(&podman, "web")("/bin/cat /sys/class/net/eth0/mtu").line(), "1300");
        let resolver = inside(&podman, "web")("/bin/grep nameserver /etc/resolv.conf");
        assert_eq!(resolver.stdout, "nameserver 192.0.2.53\n");

        for (options, words) in [
            ("-o network=blue --subnet 10.73.0.0/24", "already exists with a different subnet"),
            ("-o mutlicast=true", "did you mean `multicast`?"),
            ("-o isolate=true", "no option `isolate`"),
            ("-o mtu=large", "option `mtu` is `large`"),
            ("-o socket=/run/absent.sock", "cannot reach the Weft agent"),
            ("--ipam-driver dhcp", "do not support `--ipam-driver`"),
            ("--route 10.9.0.0/24,10.72.0.9", "do not support `--route`"),
            ("--subnet 10.73.0.0/24 --ip-range 10.73.0.5-10.73.0.9", "not a CIDR block"),
        ] {
            create(&format!("{options} other")).refuses(&[words]);
        }
        ends_clean(&docker, &podman, &["blue"]).await;
        podman.rootless("network create -d weft mine").refuses(&["rootless", "run podman as root"]);
    }
}
