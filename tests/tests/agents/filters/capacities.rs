//! The sizes of the eBPF maps, and resizes under traffic.

use std::collections::{BTreeSet, VecDeque};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;
use std::{fs, thread};

use weft_agent_client::views::EbpfMaps;
use weft_datapath::kernel::namespace::{Namespace, run_in};
use weft_tests::testbed::{
    PATIENCE, Release, Testbed, Underlay, connections, reporter, weft_binary,
};

use super::{Fixture, POLICY, preload, weft};

const LARGE: &str = "max_connections = 100000\nmax_flows = 30001\nmax_backends = 100000";
const SMALLEST: &str = "max_connections = 12288\nmax_flows = 2048\nmax_backends = 4096";
const SMALL_HOST_BYTES_MAX: u64 = 30_000_000;

/// Opens TCP connections, and returns both ends of each.
struct Connector(Namespace, SocketAddr, TcpListener);

impl Connector {
    fn new(client: &Namespace, to: SocketAddr, server: &Namespace) -> Self {
        let listener = run_in(server, || TcpListener::bind((Ipv4Addr::UNSPECIFIED, to.port())));
        let listener = listener.expect("the namespace").expect("a free port");
        Self(client.try_clone().expect("a descriptor"), to, listener)
    }

    fn open(&self) -> [TcpStream; 2] {
        let client = reporter::open(&self.0, 0, self.1, PATIENCE).expect("the server accepts");
        [client, self.2.accept().expect("a connection").0]
    }
}

/// The server sends first, because a client's packet would restore a lost flow.
fn assert_open([client, server]: &mut [TcpStream; 2]) {
    server.write_all(&[1]).and_then(|()| client.read_exact(&mut [0])).expect("an open connection");
}

/// Flows that depend on their entries in the load balancer, the return path and the policy filter.
struct IdleFlows([[TcpStream; 2]; 2], [UdpSocket; 2]);

impl IdleFlows {
    fn assert_open(&mut self) {
        self.0.iter_mut().for_each(assert_open);
        let [client, server] = &self.1;
        server.send(&[1]).and_then(|_| client.recv(&mut [0])).expect("the reply passes");
    }
}

impl Fixture {
    /// The first host has 2 GiB of memory. Also returns the file that makes its agent crash.
    async fn small() -> (Self, PathBuf) {
        let mut testbed = Testbed::new(Underlay::V4).await;
        testbed.add_host().await;
        testbed.add_host().await;
        let crash = preload(&mut testbed, include_str!("small_host.c"));
        testbed.found(&[]).await;
        let fixture = Self::on(testbed).await;
        fixture.has_filters(&BTreeSet::new()).await;
        (fixture, crash)
    }

    fn maps(&self) -> EbpfMaps {
        let mut status: serde_json::Value = weft(&self.testbed.hosts[0], "status --json").json();
        serde_json::from_value(status["ebpf_maps"].take()).expect("the maps' status")
    }

    fn start_with(&mut self, config: &str) {
        let path = self.testbed.config();
        fs::write(&path, config).expect("a file");
        self.host().start(&["--config", &path]);
    }

    async fn resize(&mut self, config: &str) -> EbpfMaps {
        let outdated = self.filters().into_values().collect();
        if self.host().runs() {
            self.host().stop();
        }
        self.start_with(config);
        self.testbed.settled().await;
        self.has_filters(&outdated).await;
        self.maps()
    }

    fn backend(&self) -> &Namespace {
        self.servers.1.namespace()
    }

    fn to_service(&self) -> Connector {
        Connector::new(self.web.namespace(), (self.api.ip(), 81).into(), self.backend())
    }

    async fn idle_flows(&self) -> IdleFlows {
        let (host, peer) = (&self.testbed.hosts[0], &self.testbed.hosts[1]);
        let policy = POLICY.replace("{ingress", "{egress: name:db, ingress");
        host.enforce(&policy.replace("/udp", "/udp, 81/udp"));
        weft(host, "service create intruder --network blue -p 81:81").done();
        let (published, server) = ((peer.address(), 81).into(), self.intruder.namespace());
        let probe = reporter::Reporter::start(server, "server", 81);
        reporter::reaches(&peer.namespace, published).await;
        drop(probe);
        self.connect().await;
        let connectors = [self.to_service(), Connector::new(&peer.namespace, published, server)];

        let server = run_in(self.db.namespace(), || UdpSocket::bind(self.db.at(81)));
        let server = server.expect("the namespace").expect("a free port");
        let client = reporter::udp_socket(self.web.namespace(), self.db.at(81));
        client.set_read_timeout(Some(PATIENCE)).expect("a timeout");
        client.send(&[1]).and_then(|_| server.connect(client.local_addr()?)).expect("a flow");
        IdleFlows(connectors.map(|it| it.open()), [client, server])
    }
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_small_host_has_small_maps_and_resizes_them_without_losing_a_connection() {
        let (mut fixture, crash) = Fixture::small().await;
        let (mut idle, flood, small) =
            (fixture.idle_flows().await, fixture.flood(), fixture.maps());
        eprintln!("{}", weft(fixture.host(), "status").stdout);
        assert!(
            small.max_connections == 24_576 && small.bytes <= SMALL_HOST_BYTES_MAX,
            "{small:?}"
        );

        let ((running, stopped), connector) = (mpsc::channel::<()>(), fixture.to_service());
        let new_connections = thread::spawn(move || {
            let mut recent = VecDeque::new();
            while stopped.recv_timeout(Duration::from_millis(3)) == Err(RecvTimeoutError::Timeout) {
                recent.truncate(8);
                recent.push_front(connector.open());
                recent.iter_mut().for_each(assert_open);
            }
        });
        assert!(fixture.resize(LARGE).await.bytes > 2 * small.bytes);
        idle.assert_open();
        assert!(fixture.resize(SMALLEST).await.bytes < small.bytes);
        idle.assert_open();
        drop(running);
        new_connections.join().unwrap();

        fixture.host().stop();
        fs::write(&crash, "").unwrap();
        fixture.start_with(LARGE);
        assert_eq!(fixture.host().ends().await, None);
        idle.assert_open();
        fixture.assert_protected().await;
        fs::remove_file(crash).unwrap();
        assert!(fixture.resize("").await.bytes <= SMALL_HOST_BYTES_MAX);
        idle.assert_open();
        assert!(flood.end() > 0);
        fixture.assert_working(&fixture.connect().await).await;
        fixture.host().finds_well("ebpf").await;
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn an_old_installation_keeps_its_limits_and_resized_maps_survive_a_rollback() {
        let mut fixture = Fixture::on(Testbed::cluster_of_last_release(2).await).await;
        let (mut idle, flood) = (fixture.idle_flows().await, fixture.flood());
        // An installation from before the limits followed the host's memory lacks this file.
        fs::remove_file(fixture.host().data_dir().join("scaled-limits")).expect("the marker");
        preload(&mut fixture.testbed, include_str!("small_host.c"));
        assert_eq!(fixture.resize("max_flows = 4096").await.max_connections, 98_304);
        idle.assert_open();
        assert!(fixture.resize(SMALLEST).await.bytes <= SMALL_HOST_BYTES_MAX);
        for program in [Release::Last.binary(), weft_binary()] {
            fixture.testbed.upgrade_to(&program).await;
            fixture.assert_working(&fixture.connect().await).await;
            idle.assert_open();
        }
        assert!(flood.end() > 0);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_limit_below_the_current_use_is_refused_and_the_previous_one_applies() {
        let (mut fixture, _) = Fixture::small().await;
        let (mut idle, service) = (fixture.idle_flows().await, fixture.api.ip());
        connections::hold(fixture.intruder.namespace(), 2000..5200, service, fixture.backend());
        let socket = reporter::udp_socket(fixture.intruder.namespace(), fixture.api);
        (1000..3200).for_each(|port| drop(socket.send_to(&[1], (service, port))));

        let refused = fixture.resize(SMALLEST).await.refused_resizes;
        assert_eq!(refused.len(), 4, "two limits of two programs: {refused:?}");
        fixture.host().finds("ebpf", "`max_connections` was not reduced to 12288").await;
        idle.assert_open();

        connections::hold(fixture.intruder.namespace(), 5200..8400, service, fixture.backend());
        for check in ["services", "policy"] {
            fixture.host().finds(check, "`intruder`").await;
        }
        idle.assert_open();

        let mut check = fixture.host().agent_command(&["--check"]);
        let ran = fixture.host().run_agent(check.env("WEFT_MAX_FLOWS", "0"));
        ran.fails(2, "a number from 2048 to 524288");
    }
}
