//! What the clients of a service observe when a backend, its agent, its host or its tunnel fails.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};

use weft_datapath::kernel::namespace::Namespace;
use weft_tests::testbed::policy::Labelled;
use weft_tests::testbed::reporter::{self, ATTEMPT, Reporter};
use weft_tests::testbed::{Cut, PATIENCE, Sandbox, Testbed, eventually, eventually_within};

use super::fixture::{Fixture, NODES, PORT, sh, weft};
use crate::conntrack_fault::ConntrackFault;

/// A service's addresses in both IP families: its virtual IPs for a container on the first node,
/// and that node's published port for the outside machine.
struct Clients {
    container: Sandbox,
    routes: Vec<(Namespace, SocketAddr)>,
}

impl Clients {
    async fn of(fixture: &Fixture) -> Self {
        let (container, _) = fixture.testbed.attach(0, "blue", "client").await;
        let virtual_ips = fixture.publish("").await.addresses.into_iter();
        let inside = virtual_ips.map(|ip| (container.namespace(), (ip, PORT).into()));
        let entrances = fixture.entrances().into_iter().take(2);
        let routes = inside.chain(entrances.map(|to| (&fixture.outside().namespace, to)));
        let routes = routes.map(|(from, to)| (from.try_clone().expect("a namespace"), to));
        Self { routes: routes.collect(), container }
    }

    /// Opens a connection to one backend on each route.
    async fn connect(&self, server: &str) -> Vec<TcpStream> {
        let mut streams = Vec::new();
        for (from, to) in &self.routes {
            let open = async || {
                let stream = reporter::open(from, 0, *to, ATTEMPT).ok()?;
                (reporter::report_of(&stream).ok()?.server == server).then_some(stream)
            };
            streams.push(eventually(&format!("{to} leads to {server}"), open).await);
        }
        streams
    }
}

#[track_caller]
fn assert_open(streams: &[TcpStream]) {
    for stream in streams {
        reporter::assert_echoes(stream, 100);
    }
}

#[track_caller]
fn assert_reset(streams: &[TcpStream]) {
    for mut stream in streams {
        stream.write_all(&[0; 3000]).expect("an open socket");
        let outcome = stream.read(&mut [0]).map_err(|error| error.kind());
        assert_eq!(outcome, Err(ErrorKind::ConnectionReset), "{stream:?}");
    }
}

/// The backends are short-lived, so a periodic check would miss some of them.
#[tokio::test(flavor = "multi_thread")]
async fn connections_are_reset_when_another_container_takes_their_backends_address() {
    let fixture = Fixture::new().await;
    let clients = Clients::of(&fixture).await;
    // A successor that received the segments would respond with a reset itself.
    fixture.nodes()[0].enforce("network: blue\ndeny: [{from: all, to: 'name:new-*'}]");
    let host = &fixture.nodes()[1];
    host.detach("web").await;
    for number in 0..4 {
        let name = format!("old-{number}");
        let old = Labelled::attach(host, fixture.testbed.sandbox(&name), "blue --name web");
        let _server = Reporter::start(old.namespace(), &name, PORT);
        let streams = clients.connect(&name).await;
        host.detach("web").await;
        // Like a Docker container, the successor has its own MAC address.
        let (v4, v6) = (old.addresses[0], old.addresses[1]);
        let options = format!("blue --ip {v4} --ip {v6} --mac 02:00:00:00:00:0{number}");
        let _new = fixture.testbed.container(1, &format!("new-{number}"), &options);
        assert_reset(&streams);
    }
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn connections_continue_while_a_backend_drains_and_are_reset_once_it_is_detached() {
        let mut fixture = Fixture::new().await;
        let clients = Clients::of(&fixture).await;
        let (first, second) = (clients.connect("web").await, clients.connect("web").await);
        fixture.web.server = None;
        eventually("the backend has left the service", async || {
            let error = reporter::tcp(&clients.routes[0].0, clients.routes[0].1, ATTEMPT).err()?;
            (error.kind() != ErrorKind::ConnectionRefused).then_some(())
        })
        .await;
        // The next agent learns of the draining backend only from its connections.
        fixture.testbed.hosts[0].kill();
        fixture.testbed.hosts[0].start(&[]);
        fixture.testbed.settled().await;
        assert_open(&first);
        fixture.nodes()[1].detach("web").await;
        assert_reset(&first);
        // This time the service has another backend, and the container verifies checksums.
        let _other = fixture.add_backend(2, "other");
        let kept = clients.connect("other").await;
        sh(clients.container.namespace(), "ethtool -K eth0 tx off rx off");
        assert_reset(&second);
        assert_open(&kept);
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn connections_to_a_detached_backend_are_reset_despite_a_refused_conntrack_request() {
        for options in ["", "--floating"] {
            let testbed = Testbed::cluster(NODES).await;
            let mut fixture = Fixture::with_network_options(testbed, options).await;
            let fault = ConntrackFault::install(&mut fixture.testbed).await;
            let clients = Clients::of(&fixture).await;
            let streams = clients.connect("web").await;
            fault.refuse_one_deletion(async || fixture.nodes()[1].detach("web").await).await;
            assert_reset(&streams);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_lost_host_resets_its_connections_and_a_stopped_agent_does_not() {
        let mut fixture = Fixture::new().await;
        let _other = fixture.add_backend(2, "other");
        let clients = Clients::of(&fixture).await;
        let (kept, lost) = (clients.connect("web").await, clients.connect("other").await);
        let idle = clients.connect("other").await;
        fixture.testbed.hosts[1].stop();
        fixture.testbed.cut(&[Cut::Both(2)]);
        // The first node must tell the two peers apart even without their records.
        fixture.testbed.hosts[0].kill();
        fixture.testbed.hosts[0].start(&[]);
        let event = format!("host of {} ", fixture.nodes()[2].name);
        eventually_within(PATIENCE * 2, "the host is lost", async || {
            tokio::time::sleep(ATTEMPT).await;
            weft(&fixture.nodes()[0], "events").stdout.contains(&event).then_some(())
        })
        .await;
        assert_reset(&lost);
        assert_open(&kept);
        fixture.testbed.cut(&[]);
        clients.connect("other").await;
        assert_open(&idle[..2]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_published_port_avoids_the_backends_behind_a_tunnel_that_is_down() {
        let fixture = Fixture::new().await;
        let _other = fixture.add_backend(2, "other");
        fixture.publish("").await;
        let (outside, entrance) = (&fixture.outside().namespace, fixture.entrances()[0]);
        let reaches = async |servers: &[&str]| {
            eventually(&format!("{entrance} leads to {servers:?}"), async || {
                let ask = |_| Some(reporter::tcp(outside, entrance, ATTEMPT).ok()?.server);
                let reached: BTreeSet<_> = (0..30).map(ask).collect::<Option<_>>()?;
                reached.iter().eq(servers).then_some(())
            })
            .await;
        };
        reaches(&["other", "web"]).await;
        fixture.testbed.cut(&[Cut::Tunnel(2)]);
        reaches(&["web"]).await;
        fixture.testbed.cut(&[]);
        reaches(&["other", "web"]).await;
    }
}
