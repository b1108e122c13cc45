//! Builds a plan's cluster with the commands of the manual, and applies its events.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use weft_api::control::MemberState;
use weft_tests::testbed::{
    Fault, Internet, PATIENCE, Sandbox, Testbed, addresses, bind_in, eventually_within,
    kernel_has_wireguard, knows,
};

use super::checks::{self, RECOVERY};
use super::model::Model;
use super::plan::{Event, Join, Plan};

const NETWORK: &str = "blue";
/// How long the traffic is observed while a restarted agent adopts its paths.
const RESTART_OBSERVATION: Duration = Duration::from_secs(8);

/// An encrypted cluster with one container on each host.
pub(super) struct Cluster {
    pub(super) containers: BTreeMap<usize, (Sandbox, IpAddr)>,
    pub(super) testbed: Testbed,
    pub(super) internet: Internet,
    pub(super) model: Model,
    /// The test case and its current step, for messages.
    pub(super) context: String,
    name: String,
    /// The number of containers so far.
    attached: usize,
    started: Instant,
}

impl Cluster {
    pub(super) async fn form(name: &str, plan: &Plan) -> Self {
        let (testbed, internet) = Internet::build(&plan.sites).await;
        let count = testbed.hosts.len();
        let mut cluster = Self {
            containers: BTreeMap::new(),
            testbed,
            internet,
            model: Model::new(plan, vec![false; count]),
            context: name.to_owned(),
            name: name.to_owned(),
            attached: 0,
            started: Instant::now(),
        };
        for host in &cluster.testbed.hosts {
            // A host's route that covers the mesh addresses must not matter.
            host.run("ip", &["route", "add", "blackhole", "0.0.0.0/8"]);
        }
        cluster.testbed.start_agents(&[]).await;
        cluster.testbed.hosts[0].weft(&["init"]).done();
        cluster.testbed.hosts[0].weft(&["network", "create", NETWORK]).done();
        for (host, join) in (1..).zip(&plan.joins) {
            cluster.begin(&format!("the join of h{}", host + 1));
            cluster.join(host, *join).await;
        }
        let mut is_mesh = Vec::new();
        for host in 0..count {
            is_mesh.push(cluster.is_mesh_node(host).await);
            cluster.attach(host).await;
        }
        cluster.model = Model::new(plan, is_mesh);
        cluster.check("the new cluster").await;
        let is_kernel = kernel_has_wireguard();
        eprintln!("{name}: the kernel has WireGuard: {is_kernel}");
        assert!(cluster.testbed.hosts.iter().all(|it| it.wireguard_go().is_empty() == is_kernel));
        cluster
    }

    /// Gives the issuer's public address only if the invitation cannot have it.
    async fn join(&self, host: usize, Join { issuer, is_ipv6 }: Join) {
        let public = match is_ipv6 {
            true => self.internet.public_ipv6(issuer),
            false => self.internet.public_address(issuer),
        };
        let status = self.testbed.hosts[issuer].client.status().await.expect("a status");
        let is_reachable = status.advertise.ip() == public
            || (self.model.are_neighbours(host, issuer) && !self.is_mesh_node(issuer).await);
        let address = (!is_reachable).then(|| public.to_string());
        let joined = self.testbed.invite_and_join(issuer, host, address.as_deref().as_slice());
        assert_eq!(joined.code, 0, "{}: {joined:?}", self.context);
    }

    async fn is_mesh_node(&self, host: usize) -> bool {
        let status = self.testbed.hosts[host].client.status().await.expect("a status");
        !self.testbed.hosts[host].addresses().contains(&status.advertise.ip())
    }

    async fn attach(&mut self, host: usize) {
        self.begin(&format!("a container on h{}", host + 1));
        knows(&self.testbed.hosts[host].client, NETWORK).await;
        self.attached += 1;
        let name = format!("c{}", self.attached);
        let (sandbox, endpoint) = self.testbed.attach(host, NETWORK, &name).await;
        self.containers.insert(host, (sandbox, addresses(&endpoint)[0]));
    }

    fn begin(&mut self, step: &str) {
        self.context = format!("{}, {step}", self.name);
        eprintln!("{} (at {} s)", self.context, self.started.elapsed().as_secs());
    }

    async fn check(&mut self, step: &str) {
        self.begin(step);
        checks::all_pairs(self).await;
    }

    pub(super) async fn apply(&mut self, event: Event) {
        self.begin(&format!("{event:?}"));
        match event {
            Event::Renumber(host) => _ = self.internet.renumber(host),
            Event::ExpireMappings(host) => self.internet.expire_mappings(host),
            Event::LowerMtu(host, bytes) => self.add_fault(Fault::Mtu(host, bytes)),
            Event::Outage(fault) => {
                self.add_fault(fault);
                checks::all_pairs(self).await;
                self.model.faults.pop();
                self.internet.set_faults(&self.model.faults);
            }
            Event::KillAgent(host) => self.kill_agent(host).await,
            Event::Reboot(host) => self.reboot(&[host]).await,
            Event::RebootAll(first) => {
                let count = self.containers.len();
                self.reboot(&Vec::from_iter((first..count).chain(0..first))).await;
            }
        }
        self.check(&format!("after {event:?}")).await;
    }

    fn add_fault(&mut self, fault: Fault) {
        self.model.faults.push(fault);
        self.internet.set_faults(&self.model.faults);
    }

    /// No pair may lose a packet, not even the host's own pairs and those that it relays.
    async fn kill_agent(&mut self, host: usize) {
        let pairs = checks::certain_pairs(self);
        let (running, stopped) = watch::channel(());
        let exchange = |[a, b]: [usize; 2]| {
            let [one, other] = [a, b].map(|end| self.socket(end));
            ([a, b], tokio::spawn(exchange_until(one, other, stopped.clone())))
        };
        let exchanges: Vec<_> = pairs.into_iter().map(exchange).collect();
        self.testbed.hosts[host].kill();
        let observer = &self.testbed.hosts[usize::from(host == 0)].client;
        let name = &self.testbed.hosts[host].name;
        eventually_within(RECOVERY, "the agent is declared failed", async || {
            let members = observer.members().await.ok()?;
            members.into_iter().find(|it| it.name == *name && it.state == MemberState::Failed)
        })
        .await;
        self.start(host).await;
        sleep(RESTART_OBSERVATION).await;
        drop(running);
        for (pair, exchange) in exchanges {
            let result = exchange.await.expect("a task");
            assert!(result.is_ok(), "{}: hosts {pair:?} lost a datagram: {result:?}", self.context);
        }
    }

    fn socket(&self, host: usize) -> UdpSocket {
        let (sandbox, address) = &self.containers[&host];
        let socket = bind_in(sandbox.namespace(), || std::net::UdpSocket::bind((*address, 0)));
        socket.set_nonblocking(true).expect("a socket option");
        UdpSocket::from_std(socket).expect("a socket")
    }

    async fn reboot(&mut self, hosts: &[usize]) {
        for host in hosts {
            // The old container's namespace must end with its host.
            self.containers.remove(host);
            self.testbed.hosts[*host].power_off();
        }
        for host in hosts {
            self.start(*host).await;
        }
        for host in hosts {
            self.attach(*host).await;
        }
    }

    async fn start(&mut self, host: usize) {
        self.testbed.hosts[host].start(&[]);
        self.testbed.hosts[host].answers().await;
    }
}

/// Passes one datagram back and forth. Unlike a stream, it overflows no buffer on a busy machine.
async fn exchange_until(
    one: UdpSocket,
    other: UdpSocket,
    stopped: watch::Receiver<()>,
) -> std::io::Result<()> {
    while stopped.has_changed().is_ok() {
        for (from, to) in [(&one, &other), (&other, &one)] {
            from.send_to(&[0], to.local_addr()?).await?;
            timeout(PATIENCE, to.recv(&mut [0])).await??;
        }
        sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for host in self.testbed.hosts.iter().filter(|_| std::thread::panicking()) {
            let outputs = ["members", "doctor", "events"].map(|it| host.weft(&[it]).stdout);
            eprintln!("==== {}, on {}:\n{}", self.context, host.name, outputs.concat());
        }
    }
}
