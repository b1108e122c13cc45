//! TCP connections through a service last as long as direct ones.

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::time::Duration;

use socket2::{Domain, Socket, Type};
use weft_datapath::kernel::namespace::run_in;
use weft_datapath::kernel::sysctl;
use weft_tests::testbed::{
    PATIENCE, Release, Sandbox, Testbed, eventually, eventually_within, weft_binary, with_subnets,
};

use crate::port_filter::launcher_without_bpf;

const PORT: u16 = 80;
const ANY_PORT: u16 = 0;

/// A client, and a dual-stack service with one backend.
struct Fixture {
    client: Sandbox,
    server: Sandbox,
    listener: TcpListener,
    addresses: Vec<IpAddr>,
    testbed: Testbed,
}

/// How a host translates virtual IPs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Balancer {
    Ebpf,
    /// The fallback on hosts without eBPF.
    Nftables,
}

const BALANCERS: [Balancer; 2] = [Balancer::Ebpf, Balancer::Nftables];

struct Connection {
    client: TcpStream,
    server: TcpStream,
}

impl Fixture {
    /// `settings` are sysctls of the client, which shorten the kernel's timeouts.
    async fn new(balancer: Balancer, settings: &[(&str, &str)]) -> Self {
        let mut testbed = Testbed::cluster(1).await;
        if balancer == Balancer::Nftables {
            let launcher = launcher_without_bpf(&testbed);
            testbed.upgrade_to(&launcher).await;
        }
        let host = &testbed.hosts[0];
        let network = with_subnets("blue", &["10.81.0.0/24", "fd81::/64"]);
        host.client.create_network(&network).await.expect("a network");
        let (client, _) = testbed.attach(0, "blue", "client").await;
        let (server, _) = testbed.attach(0, "blue", "web").await;
        let settings: Vec<_> = settings.iter().map(|(key, to)| ((*key).to_owned(), *to)).collect();
        sysctl::write_all(client.namespace(), &settings).expect("settings");
        let listener = listen(&server);
        host.weft(&["service", "create", "web", "--network", "blue", "--port", "80"]).done();
        let services = host.client.services(&Default::default()).await.expect("services").items;
        let addresses = services[0].addresses.clone();
        assert_eq!(addresses.len(), 2, "one address per family");
        Self { client, server, listener, addresses, testbed }
    }

    fn try_connect(&self, from: u16, to: SocketAddr) -> std::io::Result<TcpStream> {
        let open = || Socket::new(Domain::IPV6, Type::STREAM, None);
        let socket = run_in(self.client.namespace(), open).expect("the namespace")?;
        socket.bind(&SocketAddr::from((Ipv6Addr::UNSPECIFIED, from)).into())?;
        let address = match to.ip() {
            IpAddr::V4(address) => address.to_ipv6_mapped(),
            IpAddr::V6(address) => address,
        };
        let to = SocketAddr::from((address, to.port()));
        socket.connect_timeout(&to.into(), Duration::from_millis(500))?;
        Ok(socket.into())
    }

    /// Opens one connection per address family.
    async fn connect(&self, from: [u16; 2]) -> Vec<Connection> {
        let mut connections = Vec::new();
        for (address, from) in self.addresses.iter().zip(from) {
            let connect = async || self.try_connect(from, (*address, PORT).into()).ok();
            let client = eventually_within(PATIENCE * 2, "the service accepts", connect).await;
            let source = client.local_addr().ok();
            // Skip abandoned attempts.
            let mut accepted = self.listener.incoming().flatten();
            let server = accepted.find(|one| one.peer_addr().ok() == source).expect("a stream");
            connections.push(Connection { client, server });
        }
        connections
    }

    /// Waits until new connections reach no backend. A backend would either accept or refuse a
    /// connection, so any other error shows that none was reached.
    async fn has_no_backend(&self) {
        for address in &self.addresses {
            eventually("the service has no backend", async || {
                let error = self.try_connect(ANY_PORT, (*address, PORT).into()).err()?;
                (error.kind() != std::io::ErrorKind::ConnectionRefused).then_some(())
            })
            .await;
        }
    }
}

fn listen(sandbox: &Sandbox) -> TcpListener {
    let bind = || TcpListener::bind((Ipv6Addr::UNSPECIFIED, PORT));
    run_in(sandbox.namespace(), bind).expect("the namespace").expect("a listener")
}

fn nft(sandbox: &Sandbox, script: &str) {
    let status = run_in(sandbox.namespace(), || Command::new("nft").arg(script).status());
    assert!(status.expect("the namespace").expect("nft starts").success(), "{script}");
}

#[track_caller]
fn transfer(mut from: &TcpStream, mut to: &TcpStream) {
    from.write_all(b"data").expect("the connection is open");
    to.set_read_timeout(Some(PATIENCE)).expect("a timeout");
    to.read_exact(&mut [0; 4]).expect("the data arrives");
}

#[track_caller]
fn assert_open(connections: &[Connection]) {
    for one in connections {
        transfer(&one.server, &one.client);
        transfer(&one.client, &one.server);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_survive_the_removal_of_their_service() {
    for balancer in BALANCERS {
        let fixture = Fixture::new(balancer, &[]).await;
        let connections = fixture.connect([ANY_PORT; 2]).await;
        fixture.testbed.hosts[0].weft(&["service", "rm", "web", "--network", "blue"]).done();
        fixture.has_no_backend().await;
        assert_open(&connections);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_survive_the_graceful_stop_of_the_last_backend() {
    for balancer in BALANCERS {
        let fixture = Fixture::new(balancer, &[]).await;
        let connections = fixture.connect([ANY_PORT; 2]).await;
        socket2::SockRef::from(&fixture.listener).shutdown(Shutdown::Read).unwrap();
        fixture.has_no_backend().await;
        assert_open(&connections);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backend_stays_in_its_service_while_its_agent_has_no_free_descriptor() {
    let fixture = Fixture::new(Balancer::Ebpf, &[]).await;
    fixture.connect([ANY_PORT; 2]).await;
    let host = &fixture.testbed.hosts[0];
    host.limit_descriptors(3);
    // These connections span five health checks.
    for _ in 0..10 {
        tokio::time::sleep(Duration::from_millis(250)).await;
        fixture.try_connect(ANY_PORT, (fixture.addresses[0], PORT).into()).expect("a backend");
    }
    host.limit_descriptors(1024);
    socket2::SockRef::from(&fixture.listener).shutdown(Shutdown::Read).unwrap();
    fixture.has_no_backend().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_out_of_window_segment_does_not_reset_a_connection() {
    for balancer in BALANCERS {
        let fixture = Fixture::new(balancer, &[]).await;
        let connections = fixture.connect([ANY_PORT; 2]).await;
        nft(
            &fixture.server,
            "add table inet test { chain out { type filter hook output priority 0; }; }",
        );
        for one in &connections {
            // Corrupt the next segment's sequence number. One mask moves the segment far ahead of
            // the TCP window, and the other moves it far behind.
            for mask in ["0x40000000", "0xc0000000"] {
                let next = "tcp flags psh numgen inc mod 1000000 == 0";
                let rule = format!("{next} tcp sequence set tcp sequence ^ {mask}");
                nft(&fixture.server, &format!("add rule inet test out {rule}"));
                transfer(&one.server, &one.client);
            }
        }
        assert_open(&connections);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_abandoned_connection_does_not_pin_its_source_port_to_a_removed_backend() {
    const PORTS: [u16; 2] = [5004, 5006];
    for balancer in BALANCERS {
        let mut fixture = Fixture::new(balancer, &[("ipv4/tcp_fin_timeout", "1")]).await;
        // The client closes, and the server never does.
        let connections = fixture.connect(PORTS).await;
        let _stuck: Vec<TcpStream> = connections.into_iter().map(|one| one.server).collect();
        let replacement = fixture.testbed.sandbox("replacement");
        fixture.listener = listen(&replacement);
        fixture.has_no_backend().await;
        let host = &fixture.testbed.hosts[0];
        host.detach("web").await;
        host.attach("blue", "web", &replacement).await;
        assert_open(&fixture.connect(PORTS).await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn services_return_after_a_container_flushes_its_ruleset() {
    for balancer in BALANCERS {
        let fixture = Fixture::new(balancer, &[]).await;
        assert_open(&fixture.connect([ANY_PORT; 2]).await);
        nft(&fixture.client, "flush ruleset");
        assert_open(&fixture.connect([ANY_PORT; 2]).await);
    }
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn connections_survive_a_rollback_and_an_upgrade() {
        let released = Release::Last.binary();
        let mut fixture = Fixture::new(Balancer::Ebpf, &[]).await;
        let mut connections = Vec::new();
        for (name, program) in [("rollback", released), ("upgrade", weft_binary())] {
            connections.extend(fixture.connect([ANY_PORT; 2]).await);
            fixture.testbed.upgrade_to(&program).await;
            // An attach returns only once the new resolver process has started.
            let _attached = fixture.testbed.attach(0, "blue", name).await;
            connections.extend(fixture.connect([ANY_PORT; 2]).await);
            assert_open(&connections);
        }
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn half_closed_connections_outlast_the_conntrack_timeout() {
        let fixture = Fixture::new(
            Balancer::Nftables,
            &[("netfilter/nf_conntrack_tcp_timeout_close_wait", "1")],
        )
        .await;
        let downloads = fixture.connect([ANY_PORT; 2]).await;
        let uploads = fixture.connect([ANY_PORT; 2]).await;
        let downloads = downloads.iter().map(|one| (&one.server, &one.client));
        let all: Vec<_> =
            downloads.chain(uploads.iter().map(|one| (&one.client, &one.server))).collect();
        for (_, receiver) in &all {
            receiver.shutdown(Shutdown::Write).unwrap();
        }
        tokio::time::sleep(Duration::from_secs(3)).await;
        for (sender, receiver) in all {
            transfer(sender, receiver);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn idle_connections_outlast_the_conntrack_timeout() {
        let fixture = Fixture::new(
            Balancer::Nftables,
            &[("netfilter/nf_conntrack_tcp_timeout_established", "14")],
        )
        .await;
        let connections = fixture.connect([ANY_PORT; 2]).await;
        // Exchange data first. Until data has been acknowledged, conntrack may apply a timeout
        // other than the one for established connections.
        assert_open(&connections);
        tokio::time::sleep(Duration::from_secs(16)).await;
        assert_open(&connections);
    }
}
