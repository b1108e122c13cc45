//! Two public hosts and two hosts behind NAT, connected by Weft or by Nebula.

use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::process::Command;
use std::time::{Duration, Instant};

use tokio::time::sleep;
use weft_datapath::kernel::namespace::{Namespace, run_in};
use weft_tests::testbed::{
    Capture, Internet, Nat, PATIENCE, Sandbox, Server, Site, Testbed, addresses, bind_in, knows,
};

use super::flow::{DATAGRAM_BYTES, Flow, Pace};

const RELAYS: [usize; 2] = [0, 1];
/// The sender and the receiver.
pub(super) const HOMES: [usize; 2] = [2, 3];
/// How long the relays' traffic is counted at a time.
const SAMPLE: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Product {
    Weft,
    Nebula,
}

pub(super) struct Overlay {
    product: Product,
    /// Weft's containers on the two homes. Nebula connects the hosts themselves.
    containers: Vec<Sandbox>,
    receiver: IpAddr,
    testbed: Testbed,
    pub(super) internet: Internet,
    /// When the last host had joined, and how long that took.
    pub(super) joined: Instant,
    pub(super) join_time: Duration,
}

impl Overlay {
    pub(super) async fn start(product: Product, nat: Nat) -> Self {
        let sites = [Site::public(), Site::public(), Site::behind(nat), Site::behind(nat)];
        let (testbed, internet) = Internet::build(&sites).await;
        let (containers, receiver) = (Vec::new(), nebula_address(HOMES[1]));
        let (joined, join_time) = (Instant::now(), Duration::ZERO);
        let mut overlay =
            Self { product, containers, receiver, testbed, internet, joined, join_time };
        match product {
            Product::Weft => overlay.start_weft().await,
            Product::Nebula => overlay.start_nebula(),
        }
        overlay
    }

    async fn start_weft(&mut self) {
        self.testbed.start_agents(&[]).await;
        self.testbed.hosts[0].weft(&["init"]).done();
        self.testbed.hosts[0].weft(&["network", "create", "blue"]).done();
        for host in 1..self.testbed.hosts.len() {
            let begin = Instant::now();
            self.testbed.invite_and_join(0, host, &[]).done();
            (self.joined, self.join_time) = (Instant::now(), begin.elapsed());
        }
        for (host, name) in HOMES.into_iter().zip(["client", "web"]) {
            knows(&self.testbed.hosts[host].client, "blue").await;
            let (sandbox, endpoint) = self.testbed.attach(host, "blue", name).await;
            self.containers.push(sandbox);
            self.receiver = addresses(&endpoint)[0];
        }
    }

    /// Both public hosts are lighthouses and relays. All timers have their defaults.
    fn start_nebula(&mut self) {
        self.shell(0, "nebula-cert ca -name bench");
        let [one, other] = RELAYS.map(nebula_address);
        let [first, second] = RELAYS.map(|host| self.internet.public_address(host));
        for host in RELAYS.into_iter().chain(HOMES) {
            let role = if RELAYS.contains(&host) {
                "lighthouse: {am_lighthouse: true}, relay: {am_relay: true}".to_owned()
            } else {
                format!(
                    "lighthouse: {{hosts: [{one}, {other}]}}, relay: {{relays: [{one}, {other}]}}"
                )
            };
            let open = "[{proto: any, port: any, host: any}]";
            let config = format!(
                "{{{role}, punchy: {{punch: true, respond: true}},
                  static_host_map: {{{one}: ['{first}:4242'], {other}: ['{second}:4242']}},
                  listen: {{host: 0.0.0.0, port: 4242, send_recv_error: never}},
                  pki: {{ca: ca.crt, cert: n{host}.crt, key: n{host}.key}},
                  firewall: {{outbound: {open}, inbound: {open}}}}}"
            );
            std::fs::write(self.testbed.path(&format!("n{host}.yml")), config).expect("a file");
            let sign = format!("nebula-cert sign -name n{host} -ip {}/24", nebula_address(host));
            let start =
                format!("nebula -config n{host}.yml >n{host}.log 2>&1 & echo $! >n{host}.pid");
            self.shell(host, &format!("{sign}\n{start}"));
        }
        self.joined = Instant::now();
    }

    /// Runs a script on a host, in the testbed's directory. Its processes end with the host.
    fn shell(&self, host: usize, script: &str) {
        let mut shell = Command::new("sh");
        shell.args(["-ec", &format!("cd \"$0\"\n{script}")]).arg(self.testbed.path(""));
        self.testbed.hosts[host].run_there(shell).done();
    }

    pub(super) fn kill_daemon(&mut self, host: usize) {
        match self.product {
            Product::Weft => self.testbed.hosts[host].kill(),
            Product::Nebula => self.shell(host, &format!("kill -KILL $(cat n{host}.pid)")),
        }
    }

    fn ends(&self) -> [&Namespace; 2] {
        match self.product {
            Product::Weft => [0, 1].map(|end| self.containers[end].namespace()),
            Product::Nebula => HOMES.map(|host| &self.testbed.hosts[host].namespace),
        }
    }

    pub(super) fn flow(&self) -> Flow {
        self.flow_at(Pace::BUSY)
    }

    pub(super) fn flow_at(&self, pace: Pace) -> Flow {
        Flow::start(self.ends(), self.receiver, pace)
    }

    /// Makes the receiver the backend of a service, and connects to it until the result is dropped.
    pub(super) async fn use_backend(&self) -> Vec<Server> {
        if self.product == Product::Nebula {
            return Vec::new();
        }
        let [client, backend] = self.ends();
        let server = Server::tcp(backend, "0.0.0.0:80");
        let host = &self.testbed.hosts[HOMES[0]];
        let create = ["service", "create", "web", "--network", "blue", "--port", "80", "--json"];
        let create = async || Some(host.weft(&create)).filter(|ran| ran.code == 0);
        let service: serde_json::Value =
            weft_tests::testbed::eventually("the service exists", create).await.json();
        let address = service["addresses"][0].as_str().and_then(|it| it.parse().ok());
        let to = SocketAddr::new(address.expect("a virtual IP"), 80);
        let client = client.try_clone().expect("a descriptor");
        let idle = bind_in(&client, || UdpSocket::bind("0.0.0.0:0"));
        let connect = move |_: &UdpSocket| {
            drop(run_in(&client, || TcpStream::connect_timeout(&to, SAMPLE)));
            std::thread::sleep(SAMPLE);
            true
        };
        vec![server, Server::poll(idle, connect)]
    }

    /// Returns the relay of a flow, `None` for a direct path, or an error without traffic.
    async fn carrier(&self, flow: &Flow) -> Result<Option<usize>, ()> {
        let captures = RELAYS.map(|host| Capture::on(&self.testbed.hosts[host].namespace));
        let begin = Instant::now();
        sleep(SAMPLE).await;
        let delivered = (flow.arrived_since(begin) * DATAGRAM_BYTES) as u64;
        let bytes = captures.map(|capture| capture.end().bytes);
        if delivered < 20 * DATAGRAM_BYTES as u64 {
            return Err(());
        }
        Ok(RELAYS.into_iter().filter(|it| bytes[*it] > delivered / 2).max_by_key(|it| bytes[*it]))
    }

    /// Returns `None` if no relay comes to carry a flow.
    pub(super) async fn relay_in_use(&self) -> Option<usize> {
        let (flow, deadline) = (self.flow(), Instant::now() + PATIENCE);
        while Instant::now() < deadline {
            if let Ok(Some(relay)) = self.carrier(&flow).await {
                return Some(relay);
            }
        }
        None
    }

    /// Returns the seconds from `since` until a flow avoids the relays.
    pub(super) async fn is_direct(
        &self,
        flow: &Flow,
        since: Instant,
        timeout: Duration,
    ) -> Option<f64> {
        while since.elapsed() < timeout {
            let elapsed = since.elapsed();
            if self.carrier(flow).await == Ok(None) {
                return Some(elapsed.as_secs_f64());
            }
        }
        None
    }
}

fn nebula_address(host: usize) -> IpAddr {
    IpAddr::from([10, 9, 0, u8::try_from(host + 1).expect("few hosts")])
}
