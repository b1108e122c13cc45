//! A Docker host forwards no traffic between its own interfaces because of Weft.

use std::net::{IpAddr, UdpSocket};
use std::os::unix::net::UnixListener;

use weft_tests::testbed::policy::Labelled;
use weft_tests::testbed::{Release, Sandbox, Testbed, Underlay, eventually};

use super::fixture::{PORT, arrives, never_arrives, route_by_default, sh, stops, udp};

const SYSCTLS: &str = "sysctl -n net.ipv4.ip_forward net.ipv6.conf.all.forwarding";
const SERVER: [&str; 2] = ["192.168.77.2", "fd00:77::2"];

/// A host with a neighbour on its uplink, and a server on a private LAN.
struct Fixture {
    sender: UdpSocket,
    receiver: UdpSocket,
    server: Sandbox,
    testbed: Testbed,
}

impl Fixture {
    async fn new() -> Self {
        let mut testbed = Testbed::new(Underlay::V4).await;
        testbed.add_host().await;
        testbed.add_host().await;
        weft_tests::callers::start(&mut testbed, 0, "local");
        testbed.hosts[0].answers().await;
        testbed.hosts[0].client.init(&weft_tests::testbed::unencrypted()).await.expect("init");
        let (host, neighbour) = (&testbed.hosts[0], &testbed.hosts[1]);
        // Under socket activation, the socket exists before the engine has started.
        std::fs::create_dir_all(testbed.path("h1/docker")).expect("a directory");
        drop(UnixListener::bind(testbed.path("h1/docker/docker.sock")).expect("a socket"));
        let server = testbed.sandbox("server");
        let lan = format!(
            "sysctl -qw net.ipv4.ip_forward=0 net.ipv4.conf.all.accept_redirects=0
             ip link add br-lan up type bridge
             ip link add lan up master br-lan type veth peer eth0 netns {}
             ip address add 192.168.77.1/24 dev br-lan
             ip address add fd00:77::1/64 dev br-lan nodad",
            server.text()
        );
        sh(&host.namespace, &lan);
        sh(server.namespace(), &configure(2));
        route_by_default(neighbour, host);
        let (sender, receiver) =
            (udp(&neighbour.namespace, "::", 0), udp(server.namespace(), "::", PORT));
        Self { sender, receiver, server, testbed }
    }

    async fn start_container(&self) -> Labelled {
        self.testbed.hosts[0].weft(&["network", "create", "blue", "--ipv6"]).done();
        let container = self.testbed.container(0, "web", "blue");
        container.sandbox.reaches(&self.testbed.hosts[1].addresses()).await;
        container.sandbox.reaches(&server()).await;
        container
    }

    fn sh(&self, script: &str) -> String {
        sh(&self.testbed.hosts[0].namespace, script)
    }
}

fn server() -> [IpAddr; 2] {
    SERVER.map(|ip| ip.parse().expect("an address"))
}

fn configure(number: u8) -> String {
    format!(
        "ip link set eth0 up; ip address add 192.168.77.{number}/24 dev eth0
         ip address add fd00:77::{number}/64 dev eth0 nodad
         ip route add default via 192.168.77.1; ip route add default via fd00:77::1"
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn the_lan_stays_closed_from_the_first_network_until_after_the_last() {
    let mut fixture = Fixture::new().await;
    let _container = fixture.start_container().await;
    never_arrives(&fixture.sender, &server(), &fixture.receiver).await;
    // A flow that gets a reply while the rules are missing ends with their repair.
    fixture.testbed.hosts[0].freeze();
    fixture.sh("nft 'flush ruleset; table inet own { chain c { ct state new; }; }'");
    arrives(&fixture.sender, &server(), &fixture.receiver).await;
    arrives(&fixture.receiver, &fixture.testbed.hosts[1].addresses(), &fixture.sender).await;
    fixture.testbed.hosts[0].thaw();
    stops(&fixture.sender, &server(), &fixture.receiver).await;

    // Frames that the host only bridges pass the same hook.
    let guest = fixture.testbed.sandbox("guest");
    fixture
        .sh(&format!("ip link add vm up master br-lan type veth peer eth0 netns {}", guest.text()));
    sh(guest.namespace(), &configure(3));
    guest.reaches(&server()).await;
    fixture.server.reaches(&["192.168.77.3".parse().unwrap()]).await;

    let host = &fixture.testbed.hosts[0];
    host.weft(&["detach", "web"]).done();
    host.weft(&["network", "rm", "blue"]).done();
    eventually("forwarding is off", async || (fixture.sh(SYSCTLS) == "0\n0\n").then_some(())).await;
    never_arrives(&fixture.sender, &server(), &fixture.receiver).await;
    assert_eq!(fixture.sh("sysctl -n net.ipv4.conf.all.accept_redirects"), "0\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_is_silent_about_the_traffic_that_wefts_own_table_drops() {
    let fixture = Fixture::new().await;
    // Doctor does not probe a bridge that has only veth ports.
    fixture.sh("ip link delete br-lan; ip address add 192.168.77.1/24 dev lan
        ip address add fd00:77::1/64 dev lan nodad");
    let _container = fixture.start_container().await;
    never_arrives(&fixture.sender, &server(), &fixture.receiver).await;
    assert_eq!(fixture.sh(SYSCTLS), "2\n2\n");
    let mut checks = fixture.testbed.hosts[0].doctor().checks;
    checks.retain(|it| it.check == "forwarding" || it.check.starts_with("firewall"));
    assert_eq!(checks, []);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_administrator_can_enable_forwarding_before_and_after_weft() {
    let fixture = Fixture::new().await;
    fixture.sh("sysctl -qw net.ipv6.conf.all.forwarding=1");
    let _container = fixture.start_container().await;
    let [ipv4, ipv6] = server();
    arrives(&fixture.sender, &[ipv6], &fixture.receiver).await;
    stops(&fixture.sender, &[ipv4], &fixture.receiver).await;
    fixture.sh("sysctl -qw net.ipv4.ip_forward=1");
    arrives(&fixture.sender, &[ipv4], &fixture.receiver).await;
    let host = &fixture.testbed.hosts[0];
    host.weft(&["detach", "web"]).done();
    host.weft(&["network", "rm", "blue"]).done();
    let is_removed =
        async || (!fixture.sh("nft list tables").contains("inet weft\n")).then_some(());
    eventually("Weft's table is removed", is_removed).await;
    arrives(&fixture.sender, &server(), &fixture.receiver).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarding_on_single_interfaces_outlasts_wefts_networks() {
    let fixture = Fixture::new().await;
    fixture.sh("sysctl -qw net.ipv4.conf.eth0.forwarding=1");
    let _container = fixture.start_container().await;
    let (host, neighbour) = (&fixture.testbed.hosts[0], [fixture.testbed.hosts[1].address()]);
    for is_removed in [false, true] {
        if is_removed {
            host.weft(&["detach", "web"]).done();
            host.weft(&["network", "rm", "blue"]).done();
            let is_off = async || (fixture.sh(SYSCTLS) == "0\n0\n").then_some(());
            eventually("forwarding is off", is_off).await;
        }
        arrives(&fixture.sender, &server()[..1], &fixture.receiver).await;
        never_arrives(&fixture.receiver, &neighbour, &fixture.sender).await;
    }
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_rollback_leaves_no_rule_that_blocks_a_router() {
        let mut fixture = Fixture::new().await;
        let container = fixture.start_container().await;
        let host = &mut fixture.testbed.hosts[0];
        host.stop();
        host.install(&Release::Last.binary());
        host.start(&[]);
        host.is_one_of(1).await;
        fixture.sh("sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1");
        arrives(&fixture.sender, &server(), &fixture.receiver).await;
        container.sandbox.reaches(&server()).await;
    }
}
