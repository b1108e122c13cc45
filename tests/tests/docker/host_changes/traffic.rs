//! Continuous traffic between all pairs of endpoints and the LAN, recorded at the receivers.
//!
//! Traffic is sent in numbered rounds. Sending and receiving sockets are separate, so no firewall
//! can take a forbidden datagram for a reply.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use nix::sys::socket::{setsockopt, sockopt};
use serde::{Deserialize, Serialize};
use weft_datapath::kernel::namespace::{Namespace, run_in};
use weft_tests::testbed::{PATIENCE, eventually};

use super::endpoints::{Frontend, INTERNAL, NETWORKS, RED};

const PORT: u16 = 7000;
const DENIED_PORT: u16 = 7002;
/// The policy of every network. It denies `DENIED_PORT`, and all traffic of a container whose name
/// is unknown.
pub(super) const POLICY: &str = "\
interfaces: all
isolate: {ingress: all, egress: all}
allow: [{from: all, except_from: name:nobody, to: all, except_to: name:nobody}]
deny: [{from: all, to: all, ports: 7002/udp}]";
const BUFFER_BYTES: usize = 8 << 20;
const INTERVAL: Duration = Duration::from_millis(250);
/// The size of a fragmented datagram. It exceeds every MTU, so the first fragment is as large as
/// the sender's interface allows.
const FRAGMENTED_BYTES: usize = 1600;

/// After an outage TCP may wait this long to retransmit (TCP_RTO_MAX), although the path works.
const TCP_BACKOFF_MAX: Duration = Duration::from_secs(120);

/// A participant that both sends and receives test traffic: the LAN machine or an endpoint.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Party {
    Lan,
    Endpoint { id: usize, host: usize, network: usize, frontend: Frontend },
}

impl Party {
    pub(super) fn host(self) -> Option<usize> {
        if let Self::Endpoint { host, .. } = self { Some(host) } else { None }
    }

    fn network(self) -> Option<usize> {
        if let Self::Endpoint { network, .. } = self { Some(network) } else { None }
    }
}

impl fmt::Debug for Party {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self::Endpoint { id, host, network, frontend } = self else {
            return f.write_str("LAN");
        };
        write!(f, "e{id} ({frontend:?}, {}, host {host})", NETWORKS[*network])
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Probe {
    Udp4,
    Udp6,
    Fragmented,
    /// A datagram that only the policy forbids.
    Denied,
    /// A connection that stays open through all steps.
    Tcp,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Flow {
    pub(super) from: Party,
    pub(super) to: Party,
    pub(super) probe: Probe,
}

impl Flow {
    /// Returns whether the flow must get through. Endpoints reach their own network, and also the
    /// LAN unless their network is internal.
    fn is_allowed(&self) -> bool {
        let from = self.from.network();
        let is_connected =
            from == self.to.network() || (self.to == Party::Lan && from != Some(INTERNAL));
        is_connected && self.probe != Probe::Denied
    }

    /// Returns whether the flow is egress through `docker_gwbridge`. Such flows need Docker's own
    /// firewall rules, which Docker does not restore after a flush.
    fn belongs_to_docker(&self) -> bool {
        self.to == Party::Lan
            && matches!(self.from, Party::Endpoint { network: RED, frontend: Frontend::Docker, .. })
    }
}

struct Sockets {
    /// IPv4, then IPv6.
    addresses: [IpAddr; 2],
    sender: UdpSocket,
    receivers: [UdpSocket; 2],
}

/// A TCP connection that carries one byte in each round of traffic.
struct Connection {
    client: TcpStream,
    server: TcpStream,
    next_round: u32,
}

#[derive(Default)]
struct State {
    round: u32,
    parties: BTreeMap<Party, Sockets>,
    connections: BTreeMap<Flow, Connection>,
    /// For each flow, the numbers of the sending rounds whose packets arrived.
    received: BTreeMap<Flow, BTreeSet<u32>>,
}

impl State {
    fn datagram_flows(&self) -> Vec<Flow> {
        let mut flows = Vec::new();
        for &from in self.parties.keys() {
            for &to in self.parties.keys().filter(|to| **to != from) {
                let large = (from.network() == to.network()).then_some(Probe::Fragmented);
                let probes = [Probe::Udp4, Probe::Udp6, Probe::Denied].into_iter().chain(large);
                flows.extend(probes.map(|probe| Flow { from, to, probe }));
            }
        }
        flows.retain(|flow| !flow.belongs_to_docker());
        flows
    }

    /// Sends one round of test packets. Send errors are ignored, because the receiver detects the
    /// missing packets.
    fn send(&mut self) {
        for flow in self.datagram_flows() {
            let mut payload = serde_json::to_vec(&(flow, self.round)).expect("JSON");
            if flow.probe == Probe::Fragmented {
                payload.resize(FRAGMENTED_BYTES, b' ');
            }
            let to = self.parties[&flow.to].addresses[usize::from(flow.probe == Probe::Udp6)];
            let port = if flow.probe == Probe::Denied { DENIED_PORT } else { PORT };
            let _ = self.parties[&flow.from].sender.send_to(&payload, (to, port));
        }
        for connection in self.connections.values_mut() {
            let _ = connection.client.write_all(&[0]);
        }
        self.round += 1;
    }

    fn receive(&mut self) {
        let mut buffer = [0; FRAGMENTED_BYTES];
        let all =
            self.parties.iter().flat_map(|(to, it)| it.receivers.iter().map(|one| (*to, one)));
        for (to, receiver) in all {
            while let Ok((length, source)) = receiver.recv_from(&mut buffer) {
                let (sent, round): (Flow, u32) =
                    serde_json::from_slice(&buffer[..length]).expect("an intact datagram");
                let flow = Flow { to, ..sent };
                let source = source.ip().to_canonical();
                let sender = self.parties.get(&flow.from);
                let is_masqueraded = sender.is_some_and(|from| !from.addresses.contains(&source));
                // Count an allowed flow only if its source address is right: masqueraded towards
                // the LAN, and unchanged otherwise. With a wrong source address, replies could not
                // arrive.
                if !flow.is_allowed() || is_masqueraded == (to == Party::Lan) {
                    self.received.entry(flow).or_default().insert(round);
                }
            }
        }
        for (flow, connection) in &mut self.connections {
            for _ in 0..connection.server.read(&mut buffer).unwrap_or_default() {
                self.received.entry(*flow).or_default().insert(connection.next_round);
                connection.next_round += 1;
            }
        }
    }

    fn forbidden(&self) -> String {
        let forbidden = self.received.iter().filter(|(flow, _)| !flow.is_allowed());
        forbidden.map(|(flow, rounds)| format!("{flow:?}: {}\n", rounds.len())).collect()
    }

    /// Lists the allowed flows, among those that `select` accepts, that lost the packet of any of
    /// these sending rounds.
    fn missing(&self, rounds: Range<u32>, select: impl Fn(&Flow) -> bool) -> String {
        let flows = self.datagram_flows().into_iter().chain(self.connections.keys().copied());
        let describe = |flow: Flow| {
            let count = self.received.get(&flow).map_or(0, |all| all.range(rounds.clone()).count());
            (count < rounds.len()).then(|| format!("{flow:?}: {count} of {}\n", rounds.len()))
        };
        flows.filter(|flow| flow.is_allowed() && select(flow)).filter_map(describe).collect()
    }
}

/// Sends from a thread until it is dropped.
pub(super) struct Traffic(Arc<Mutex<State>>);

impl Traffic {
    pub(super) fn start() -> Self {
        let state = Arc::new(Mutex::new(State::default()));
        let weak = Arc::downgrade(&state);
        std::thread::spawn(move || {
            while let Some(state) = weak.upgrade() {
                std::thread::sleep(INTERVAL);
                let Ok(mut state) = state.lock() else { return };
                state.send();
                state.receive();
            }
        });
        Self(state)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("the traffic thread has not panicked")
    }

    pub(super) fn add(&self, party: Party, namespace: &Namespace, addresses: [IpAddr; 2]) {
        let bind = |port: u16| {
            let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port)).expect("a socket");
            socket.set_nonblocking(true).expect("a socket option");
            socket
        };
        let [sender, receiver, denied] =
            run_in(namespace, || [0, PORT, DENIED_PORT].map(bind)).expect("the namespace");
        // Enlarge the socket buffers, so that datagrams queued for an unreachable neighbour do not
        // block the other flows.
        setsockopt(&sender, sockopt::SndBufForce, &BUFFER_BYTES).expect("a socket option");
        setsockopt(&receiver, sockopt::RcvBufForce, &BUFFER_BYTES).expect("a socket option");
        self.state()
            .parties
            .insert(party, Sockets { addresses, sender, receivers: [receiver, denied] });
    }

    pub(super) fn connect(&self, from: (Party, &Namespace), to: (Party, &Namespace)) {
        let address = SocketAddr::new(self.state().parties[&to.0].addresses[0], 0);
        let listener = run_in(to.1, || TcpListener::bind(address)).expect("the namespace");
        let listener = listener.expect("a listener");
        let address = listener.local_addr().expect("an address");
        let client = run_in(from.1, || TcpStream::connect_timeout(&address, PATIENCE));
        let client = client.expect("the namespace").expect("a connection");
        let (server, _) = listener.accept().expect("a connection");
        client.set_nodelay(true).and(server.set_nonblocking(true)).expect("socket options");
        let mut state = self.state();
        let connection = Connection { client, server, next_round: state.round };
        state.connections.insert(Flow { from: from.0, to: to.0, probe: Probe::Tcp }, connection);
    }

    pub(super) fn remove_host(&self, host: usize) {
        let mut state = self.state();
        let stays = |party: &Party| party.host() != Some(host);
        state.parties.retain(|party, _| stays(party));
        state.connections.retain(|flow, _| stays(&flow.from) && stays(&flow.to));
    }

    /// Waits until `problems` is empty. Fails at once if a forbidden datagram has arrived.
    async fn wait(&self, failure: &str, timeout: Duration, problems: impl Fn(&State) -> String) {
        let deadline = Instant::now() + timeout;
        loop {
            let problems = problems(&self.state());
            let forbidden = self.state().forbidden();
            assert!(forbidden.is_empty(), "forbidden datagrams arrived:\n{forbidden}");
            if problems.is_empty() {
                return;
            }
            assert!(Instant::now() < deadline, "{failure}:\n{problems}");
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// Waits until a few more rounds of test packets have been sent.
    pub(super) async fn runs_for_a_while(&self) {
        let end = self.state().round + 3;
        eventually("traffic is sent", async || (self.state().round >= end).then_some(())).await;
    }

    /// Waits until every allowed flow delivers its packets in two consecutive new sending rounds.
    /// Returns the number of the next round.
    pub(super) async fn recovers(&self) -> u32 {
        self.runs_for_a_while().await;
        for (with_tcp, timeout) in [(false, PATIENCE), (true, TCP_BACKOFF_MAX)] {
            let select = |flow: &Flow| with_tcp || flow.probe != Probe::Tcp;
            let missing = |state: &State| state.missing(state.round - 3..state.round - 1, select);
            self.wait("allowed flows did not recover", timeout, missing).await;
        }
        self.state().round
    }

    pub(super) async fn lost_nothing(&self, rounds: Range<u32>, select: impl Fn(&Flow) -> bool) {
        let missing = |state: &State| state.missing(rounds.clone(), &select);
        self.wait("unrelated flows lost datagrams", PATIENCE, missing).await;
    }
}
