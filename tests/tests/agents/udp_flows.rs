//! A UDP flow stays with a backend that has lost its rank for 3 s, on every route. TCP connections
//! stay for good.

use std::net::{Ipv6Addr, TcpListener, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use weft_datapath::kernel::namespace::run_in;
use weft_tests::failover::PORT;
use weft_tests::testbed::reporter::{self, ATTEMPT};
use weft_tests::testbed::{Cut, PATIENCE, eventually};

use crate::failover::disturbances::drop_probes;
use crate::service_routes::{Balancer, Fixture, Route};

/// The names of the servers on the second and third host.
const SURVIVOR: &str = "0";
const VICTIM: &str = "1";
const CUT: Cut = Cut::Between(0, 2);
const SHORT_CUT: Duration = Duration::from_millis(1200);
const UDP_FLOW_DELAY: Duration = Duration::from_secs(3);
const SEND_INTERVAL: Duration = Duration::from_millis(100);
const FLOWS_PER_ROUTE: usize = 8;

struct Flow<'r> {
    route: &'r Route,
    socket: UdpSocket,
    has_moved: bool,
}

/// Opens UDP flows and a TCP connection to the victim on each route.
async fn open(fixture: &Fixture) -> (Vec<Flow<'_>>, Vec<TcpStream>) {
    let (mut flows, mut streams) = (Vec::new(), Vec::new());
    for route in &fixture.routes {
        let connect = async || {
            let stream = reporter::open(&route.from, 0, route.to, ATTEMPT).ok()?;
            (reporter::report_of(&stream).ok()?.server == VICTIM).then_some(stream)
        };
        streams.push(eventually("a connection reaches the victim", connect).await);
        for _ in 0..FLOWS_PER_ROUTE {
            let try_flow = |_| {
                let socket = reporter::udp_socket(&route.from, route.to);
                (reporter::udp(&socket, 1, ATTEMPT).ok()?.server == VICTIM).then_some(socket)
            };
            let socket = eventually("a flow reaches it", async || (0..8).find_map(try_flow)).await;
            socket.set_nonblocking(true).expect("a socket option");
            flows.push(Flow { route, socket, has_moved: false });
        }
    }
    (flows, streams)
}

/// Sends a datagram on each flow, and notes the replies of the other backend.
async fn exchange(flows: &mut [Flow<'_>]) {
    for flow in flows.iter() {
        drop(flow.socket.send(&[0]));
    }
    tokio::time::sleep(SEND_INTERVAL).await;
    for flow in flows {
        let mut reply = [0];
        while flow.socket.recv(&mut reply).is_ok() {
            flow.has_moved |= reply == SURVIVOR.as_bytes();
        }
    }
}

/// Lists the routes of the flows that have moved.
fn moved(flows: &[Flow<'_>]) -> Vec<String> {
    let moved = flows.iter().filter(|flow| flow.has_moved);
    moved.map(|flow| format!("{:?} to {}", flow.route.client, flow.route.to)).collect()
}

/// Whether new flows reach the victim on every route.
fn is_selected(fixture: &Fixture) -> bool {
    fixture.routes.iter().all(|route| {
        let ask = |_| reporter::udp(&reporter::udp_socket(&route.from, route.to), 1, ATTEMPT).ok();
        (0..12).filter_map(ask).any(|report| report.server == VICTIM)
    })
}

/// Keeps the flows busy until the victim receives new flows again, and for a second after that.
async fn await_recovery(fixture: &Fixture, flows: &mut [Flow<'_>]) {
    eventually("the victim is selected again", async || {
        exchange(flows).await;
        is_selected(fixture).then_some(())
    })
    .await;
    for _ in 0..10 {
        exchange(flows).await;
    }
}

async fn flows_survive_a_short_cut_and_move_in_a_long_one(balancer: Balancer) {
    let fixture = Fixture::new(balancer, &[1, 2]).await;
    let (mut flows, streams) = open(&fixture).await;
    let start = Instant::now();
    fixture.testbed.cut(&[CUT]);
    let cut_at = Instant::now();
    while cut_at.elapsed() < SHORT_CUT {
        exchange(&mut flows).await;
    }
    fixture.testbed.cut(&[]);
    // On a loaded machine, the cut can last so long that the flows must move.
    let was_short = start.elapsed() < UDP_FLOW_DELAY - ATTEMPT;
    await_recovery(&fixture, &mut flows).await;
    assert!(!was_short || moved(&flows).is_empty(), "a short cut moved {:#?}", moved(&flows));

    flows.retain(|flow| !flow.has_moved);
    let start = Instant::now();
    fixture.testbed.cut(&[CUT]);
    eventually("all flows move", async || {
        exchange(&mut flows).await;
        let moved = moved(&flows);
        assert!(moved.is_empty() || start.elapsed() >= UDP_FLOW_DELAY, "too early: {moved:#?}");
        (moved.len() == flows.len()).then_some(())
    })
    .await;
    fixture.testbed.cut(&[]);
    for stream in &streams {
        reporter::assert_echoes(stream, 100);
    }
}

/// Starts a flow with a request that contains its source port.
fn send_request(route: &Route) -> (UdpSocket, [u8; 2]) {
    let socket = reporter::udp_socket(&route.from, route.to);
    let request = socket.local_addr().expect("an address").port().to_be_bytes();
    socket.send(&request).expect("the request is sent");
    (socket, request)
}

async fn first_replies_survive_lost_probes(balancer: Balancer) {
    for _ in 0..3 {
        if try_first_replies(balancer).await {
            return;
        }
    }
    panic!("each attempt sent its replies late, and lost one");
}

/// The victim loses its rank while it works on the first request of a flow. Returns `false` if a
/// lost reply was sent so late that its flow may have moved, which happens on a loaded machine.
async fn try_first_replies(balancer: Balancer) -> bool {
    let mut fixture = Fixture::new(balancer, &[1, 2]).await;
    eventually("the victim is selected", async || is_selected(&fixture).then_some(())).await;
    fixture.backends[1].server = None;
    // The port check needs the TCP listener.
    let (server, _listener) = eventually("the port is free", async || {
        let any = (Ipv6Addr::UNSPECIFIED, PORT);
        let bind = || Some((UdpSocket::bind(any).ok()?, TcpListener::bind(any).ok()?));
        run_in(fixture.backends[1].sandbox.namespace(), bind).expect("the namespace")
    })
    .await;
    server.set_read_timeout(Some(SEND_INTERVAL)).expect("a socket option");
    let receive = || {
        let mut request = [0; 2];
        server.recv_from(&mut request).ok().map(|(_, client)| (request, client))
    };
    let mut flows = Vec::new();
    for route in &fixture.routes {
        let try_flow = async || {
            let (socket, sent) = send_request(route);
            let (_, client) = std::iter::from_fn(receive).find(|(request, _)| *request == sent)?;
            Some((route, socket, client))
        };
        flows.push(eventually("a request reaches the victim", try_flow).await);
    }

    let mut selected_at = Instant::now();
    drop_probes(&fixture.testbed.hosts[2], true);
    eventually("new flows avoid the victim", async || {
        let start = Instant::now();
        for route in &fixture.routes {
            (0..20).for_each(|_| drop(send_request(route)));
        }
        let is_reached = std::iter::from_fn(receive).count() > 0;
        if is_reached {
            selected_at = start;
        }
        (!is_reached).then_some(())
    })
    .await;
    // The agent deletes conntrack entries after it has changed the rules.
    tokio::time::sleep(SEND_INTERVAL * 3).await;
    for (_, _, client) in &flows {
        server.send_to(&[0], client).expect("the reply is sent");
    }
    let was_in_time = selected_at.elapsed() < UDP_FLOW_DELAY / 2;
    flows.iter().all(|(route, socket, _)| {
        socket.set_read_timeout(Some(PATIENCE)).expect("a socket option");
        let has_reply = socket.recv(&mut [0]).is_ok();
        assert!(has_reply || !was_in_time, "no reply: {:?} to {}", route.client, route.to);
        has_reply
    })
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn flows_move_only_after_three_seconds() {
        flows_survive_a_short_cut_and_move_in_a_long_one(Balancer::Ebpf("")).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn flows_move_only_after_three_seconds_without_ebpf() {
        flows_survive_a_short_cut_and_move_in_a_long_one(Balancer::Nftables).await;
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_change_of_rank_loses_no_first_reply() {
        first_replies_survive_lost_probes(Balancer::Ebpf("")).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_change_of_rank_loses_no_first_reply_without_ebpf() {
        first_replies_survive_lost_probes(Balancer::Nftables).await;
    }
}
