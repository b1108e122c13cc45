//! Health checks of service backends, as the application observes them.

use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::time::Duration;

use socket2::{Domain, SockRef, Socket, Type};
use weft_datapath::kernel::namespace::run_in;
use weft_tests::testbed::{PATIENCE, Sandbox, Testbed, addresses, eventually, with_subnets};

use crate::port_filter::compile_launcher;

const PORT: u16 = 80;
/// A time that spans five health checks.
const SEVERAL_CHECKS: Duration = Duration::from_millis(2500);

/// A dual-stack container with the name `web`.
struct Fixture {
    server: Sandbox,
    addresses: Vec<IpAddr>,
    testbed: Testbed,
}

impl Fixture {
    async fn new(config: &str) -> Self {
        let testbed = Testbed::configured(1, config).await;
        let network = with_subnets("blue", &["10.81.0.0/24", "fd81::/64"]);
        testbed.hosts[0].client.create_network(&network).await.expect("a network");
        let (server, endpoint) = testbed.attach(0, "blue", "web").await;
        Self { server, addresses: addresses(&endpoint), testbed }
    }

    fn create_service(&self) {
        let create = ["service", "create", "web", "--network", "blue", "--port", "80"];
        self.testbed.hosts[0].weft(&create).done();
    }

    fn inside<T: Send>(&self, call: impl FnOnce() -> std::io::Result<T> + Send) -> T {
        run_in(self.server.namespace(), call).expect("the namespace").expect("a system call")
    }

    fn listen(&self, address: &str) -> TcpListener {
        let listener = self.inside(|| TcpListener::bind(address));
        listener.set_nonblocking(true).expect("a socket option");
        listener
    }

    fn connect(&self) -> TcpStream {
        self.inside(|| TcpStream::connect_timeout(&(self.addresses[0], PORT).into(), PATIENCE))
    }

    fn nft(&self, script: &str) {
        assert!(self.inside(|| Command::new("nft").arg(script).status()).success(), "{script}");
    }

    /// Returns whether the container is a backend over IPv4, and over IPv6.
    async fn health(&self) -> [bool; 2] {
        let services = self.testbed.hosts[0]
            .client
            .services(&Default::default())
            .await
            .map(|listing| listing.items);
        let service = services.expect("services").remove(0);
        let served = || service.containers.iter().flat_map(|one| &one.serves);
        [served().any(IpAddr::is_ipv4), served().any(IpAddr::is_ipv6)]
    }

    async fn becomes(&self, health: [bool; 2]) {
        let has_become = async || (self.health().await == health).then_some(());
        eventually(&format!("the health over IPv4 and IPv6 is {health:?}"), has_become).await;
    }
}

/// Accepts and counts the waiting connections.
fn accept_all(listener: &TcpListener) -> usize {
    listener.incoming().map_while(Result::ok).take(1000).count()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_listener_is_checked_without_a_connection() {
    let fixture = Fixture::new("").await;
    let listener = fixture.listen("[::]:80");
    fixture.create_service();
    fixture.becomes([true, true]).await;
    tokio::time::sleep(SEVERAL_CHECKS).await;
    assert_eq!(accept_all(&listener), 0);
    drop(listener);
    fixture.becomes([false, false]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_check_that_cannot_look_up_the_listener_connects_and_is_reported() {
    let mut fixture = Fixture::new("").await;
    let code = include_str!("health_checks/without_sock_diag.c");
    let launcher = compile_launcher(&fixture.testbed, code);
    fixture.testbed.upgrade_to(&launcher).await;
    let listener = fixture.listen("[::]:80");
    fixture.create_service();
    fixture.becomes([true, true]).await;
    let host = &fixture.testbed.hosts[0];
    host.finds("services", "cannot look up listeners").await;
    assert!(host.log().contains("Permission denied"), "the log names the cause");
    drop(listener);
    fixture.becomes([false, false]).await;
    host.weft(&["service", "rm", "web", "--network", "blue"]).done();
    host.finds_well("services").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_listeners_on_the_containers_address_count() {
    let fixture = Fixture::new("").await;
    let socket = fixture.inside(|| Socket::new(Domain::IPV6, Type::STREAM, None));
    socket.set_only_v6(true).unwrap();
    socket.bind(&SocketAddr::from((Ipv6Addr::UNSPECIFIED, PORT)).into()).unwrap();
    socket.listen(16).unwrap();
    let _others = [fixture.listen("127.0.0.1:80"), fixture.listen("0.0.0.0:81")];
    fixture.create_service();
    fixture.becomes([false, true]).await;
    let _own = fixture.listen(&format!("{}:80", fixture.addresses[0]));
    drop(socket);
    fixture.becomes([true, false]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_accept_queue_is_unhealthy_only_while_it_does_not_drain() {
    let fixture = Fixture::new("").await;
    let listener = fixture.listen("[::]:80");
    // The kernel queues one connection more than the backlog.
    SockRef::from(&listener).listen(1).unwrap();
    fixture.create_service();
    fixture.becomes([true, true]).await;
    let mut clients = vec![fixture.connect(), fixture.connect()];
    fixture.becomes([false, false]).await;

    // An overloaded server: a client refills the queue after each accept.
    for _ in 0..25 {
        eventually("the overloaded server is healthy", async || {
            listener.accept().expect("a waiting connection");
            clients.push(fixture.connect());
            tokio::time::sleep(SEVERAL_CHECKS / 25).await;
            (fixture.health().await == [true, true]).then_some(())
        })
        .await;
    }
    fixture.becomes([false, false]).await;
    assert_eq!(accept_all(&listener), 2);
    fixture.becomes([true, true]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redirected_port_is_checked_by_connections_at_the_configured_interval() {
    const REDIRECT: &str = "table ip sidecar { chain c { type nat hook output priority -100; \
                            tcp dport 80 dnat to 127.0.0.1:8080; }; }";
    let (often, seldom) =
        (Fixture::new("").await, Fixture::new("health_connect_interval_ms = 3600000").await);
    let [busy, quiet] = [&often, &seldom].map(|fixture| {
        fixture.nft(REDIRECT);
        fixture.create_service();
        fixture.listen("127.0.0.1:8080")
    });
    seldom.becomes([true, false]).await;
    often.becomes([true, false]).await;
    accept_all(&busy);
    for _ in 0..4 {
        eventually("a check connects", async || busy.accept().ok()).await;
    }
    assert_eq!((accept_all(&quiet), seldom.health().await), (1, [true, false]));
    drop(busy);
    often.becomes([false, false]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn health_checks_release_a_deleted_namespace() {
    let fixture = Fixture::new("").await;
    let listener = fixture.listen("[::]:80");
    fixture.create_service();
    fixture.becomes([true, true]).await;
    // The kernel deletes this pair when it destroys the container's namespace.
    let Fixture { server, testbed, .. } = fixture;
    let add = ["link", "add", "witness", "type", "veth", "peer", "inner", "netns", server.text()];
    testbed.hosts[0].run("ip", &add);
    drop(listener);
    server.vanish();
    eventually("the namespace is destroyed", async || {
        let mut show = Command::new("ip");
        show.args(["link", "show", "witness"]);
        (testbed.hosts[0].run_there(show).code != 0).then_some(())
    })
    .await;
}
