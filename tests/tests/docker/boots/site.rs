//! A host that reboots, its peer, a neighbour on their uplink, and a LAN behind the host.

use std::io::Write;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::process::Command;
use std::time::{Duration, Instant};

use weft_datapath::kernel::namespace::{Namespace, run_in};
use weft_tests::testbed::{GOSSIP_PORT, Host, Machines, Sandbox};

use super::plan::{Boot, Change, Event};

const HOST: usize = 0;
const PEER: usize = 1;
const NEIGHBOUR: usize = 2;
/// The host's address, and the one that alternates with it whenever the host is renumbered.
const ADDRESSES: [&str; 2] = ["198.18.7.1", "198.18.7.101"];
const SECOND_ADDRESS: &str = "198.18.7.201";
const LAN_SERVER: [&str; 2] = ["192.168.50.2", "fd00:50::2"];
const PORT: u16 = 443;
/// Docker waits 15 s in each call to a missing plugin.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(300);
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(400);
const FUNCTIONS: &str = r#"
    server() {
      docker run --detach --restart always --name "$1" "${@:2}" busybox nc -ll -p 80 -e echo ok
    }
    runs() {
      for name; do [[ $(docker inspect -f '{{.State.Running}}' "$name") == true ]] || return; done
    }
    reaches() { [[ $(docker exec "$1" nc -w 2 "$2" "$3") == ok ]]; }
    green() {
      docker network create --driver weft --ipam-driver weft --ipam-opt network=green \
        --opt gateway=weft --ipv6 --subnet 10.62.0.0/24 --subnet fd00:62::/64 green
    }
"#;

/// How the host treats traffic that involves no container, in IPv4 and IPv6.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Forwarding {
    policies: [String; 2],
    pub(super) reaches_lan: [bool; 2],
}

pub(super) struct Site {
    machines: Machines,
    lan: Sandbox,
    addresses: [&'static str; 2],
    uplink: &'static str,
    /// Whether the host has a container in the encrypted network `red`.
    is_encrypted: bool,
}

impl Site {
    /// Boots the hosts. Weft is installed, but has never run.
    pub(super) async fn new() -> Self {
        let engine = std::env::var("WEFT_HOSTS_ENGINE").unwrap_or("26".to_owned());
        let machines = Machines::boot_with_agents(2, &engine).await;
        let lan = machines.testbed.sandbox("lan");
        let site =
            Self { machines, lan, addresses: ADDRESSES, uplink: "eth0", is_encrypted: false };
        serve(&Namespace::open(site.lan.path()).expect("the LAN's namespace"));
        serve(&site.host(NEIGHBOUR).namespace);
        // Each boot starts the units at their times.
        site.sh(HOST, "rm /etc/systemd/system/multi-user.target.wants/*; server plain");
        site
    }

    /// Creates the cluster, with two `--docker` networks and an exposed `gateway=weft` network.
    pub(super) fn deploy(&self) {
        let firewall = format!(
            "nft 'table ip wall {{ chain in {{ type filter hook input priority 0; \
             ip saddr {SECOND_ADDRESS} drop; }}; }}'"
        );
        self.sh(
            PEER,
            &format!(
                "{firewall}; systemctl start weft; weft init --encrypted=false; weft token -o token"
            ),
        );
        self.machines.copy("token", PEER, HOST);
        let peer = self.host(PEER).address();
        self.sh(HOST, &format!("systemctl start weft; weft join --token-file token {peer}"));
        self.sh(PEER, "weft network create blue --docker; green");
        self.sh(PEER, "server far-blue --network blue; server far-green --network green");
        self.sh(PEER, "weft network create red --docker --encrypted; server far-red --network red");
        self.sh(HOST, "green; weft expose green; server near-green --network green");
        self.await_script(HOST, "docker network inspect blue red", TIMEOUT).expect("the networks");
        self.sh(HOST, "server near-blue --network blue");
        let others = "docker run -d --restart always --name sidecar --network container:near-blue \
              busybox sleep 1000000
            docker run -d --restart unless-stopped --name stopped --network blue busybox sleep 1000
            docker stop stopped";
        self.sh(HOST, others);
    }

    /// Turns the host off, changes it, and boots it. Returns once the bridge's container runs.
    pub(super) fn reboot(&mut self, boot: &Boot) -> Result<(), String> {
        self.set_encrypted(boot.is_encrypted)?;
        self.power_off(boot);
        self.prepare_network(boot);
        let bind = || UdpSocket::bind(("0.0.0.0", GOSSIP_PORT)).expect("a free port");
        let namespace = &self.host(HOST).namespace;
        let mut port = boot.has_busy_port().then(|| run_in(namespace, bind).expect("a namespace"));
        self.machines.start(HOST);
        self.sh(HOST, "systemctl start docker.socket");
        let started = Instant::now();
        let mut happened = Vec::new();
        for batch in boot.events.chunk_by(|one, other| one.0 == other.0) {
            std::thread::sleep(Duration::from_millis(batch[0].0).saturating_sub(started.elapsed()));
            self.apply(boot, batch.iter().map(|(_, event)| *event), &mut happened, &mut port);
        }
        let awaited = boot.overdue.map_or(Ok(()), |event| self.goes_on_without(event));
        self.apply(boot, boot.overdue, &mut happened, &mut port);
        awaited.and(self.await_script(HOST, "runs plain", ENGINE_TIMEOUT))?;
        // Otherwise Docker starts the sidecar, and some engines do so before its network's owner.
        if boot.overdue == Some(Event::Agent) {
            self.await_script(HOST, "runs near-blue near-green sidecar", TIMEOUT)?;
        }
        Ok(())
    }

    /// Waits until the Weft containers reach their peers and the outside, like the bridge's.
    pub(super) fn await_containers(&self) -> Result<(), String> {
        let outside = self.host(NEIGHBOUR).address();
        for colour in ["blue", "green"].into_iter().chain(self.is_encrypted.then_some("red")) {
            let (near, far) = (format!("near-{colour}"), format!("far-{colour}"));
            let script = format!("reaches {near} {far} 80; reaches {near} {outside} {PORT}");
            self.await_script(HOST, &script, TIMEOUT)?;
            self.await_script(PEER, &format!("reaches {far} {near} 80"), TIMEOUT)?;
        }
        let member = format!("weft members | grep -F {}: | grep alive", self.addresses[0]);
        self.await_script(PEER, &member, TIMEOUT)?;
        self.await_script(HOST, "systemctl is-active weft; weft ping h2; ! runs stopped", TIMEOUT)
    }

    /// Waits longer for a host that should forward, so that a slow machine cannot fail the test.
    pub(super) fn forwarding(&self, is_router: bool) -> Forwarding {
        let [four, six] =
            [self.addresses[0].to_owned(), self.host(HOST).addresses()[1].to_string()];
        let routes = format!(
            "ip neighbour flush all; ip route replace 192.168.50.0/24 via {four}
            ip route replace fd00:50::/64 via {six}"
        );
        self.ip(NEIGHBOUR, &routes);
        // Without this control, a broken LAN would look closed.
        assert_eq!(reaches_lan(self.host(HOST), TIMEOUT), [true; 2], "the host reaches its LAN");
        let policy = |program| self.sh(HOST, &format!("{program} -S FORWARD | sed -n 1p"));
        let limit = if is_router { TIMEOUT } else { Duration::from_millis(1500) };
        let reaches_lan = reaches_lan(self.host(NEIGHBOUR), limit);
        Forwarding { policies: ["iptables", "ip6tables"].map(policy), reaches_lan }
    }

    /// Describes the host for a failure's report.
    pub(super) fn state(&self) -> String {
        let script = "set +e; exec 2>&1; systemctl status weft | head -n 12; weft members
            timeout 10 docker inspect -f '{{.Name}} {{.State.Status}} {{.State.Error}}' \
              plain near-blue near-green near-red sidecar stopped
            weft doctor | grep -v ^ok; weft events | tail -n 12";
        self.machines.sh(HOST, script).stdout
    }

    fn set_encrypted(&mut self, is_encrypted: bool) -> Result<(), String> {
        match (std::mem::replace(&mut self.is_encrypted, is_encrypted), is_encrypted) {
            (false, true) => {
                self.sh(HOST, "server near-red --network red");
                self.await_containers()
            }
            (true, false) => self.await_script(HOST, "docker rm --force near-red", TIMEOUT),
            (false, false) | (true, true) => Ok(()),
        }
    }

    fn power_off(&mut self, boot: &Boot) {
        self.sh(HOST, "docker network rm --force six");
        if boot.profile.has_ipv6_bridge {
            self.sh(HOST, "docker network create --ipv6 --subnet fd00:60::/64 six");
        }
        if boot.is_clean {
            self.sh(HOST, "systemctl stop docker.socket docker containerd weft");
        }
        self.ip(HOST, &format!("ip link set {} down name eth0", self.uplink));
        self.machines.power_off(HOST);
    }

    /// Gives the host its links, its LAN and its sysctls. The uplink lacks its own addresses.
    fn prepare_network(&mut self, boot: &Boot) {
        self.uplink = if boot.has(Change::RenamedUplink) { "ens3" } else { "eth0" };
        if boot.has(Change::Renumbered) {
            self.addresses.reverse();
        }
        let (uplink, lan) = (self.uplink, self.lan.path().display());
        let ([four, six], forwarding) = (LAN_SERVER, u8::from(boot.profile.is_router));
        let script = format!(
            "tee /proc/sys/net/ipv{{4,6}}/conf/{{all,default}}/forwarding <<<{forwarding}
            ip address flush dev eth0; ip link set eth0 name {uplink}; ip link set {uplink} up
            ip link add lan up type veth peer name eth0 netns {lan}
            ip address add 192.168.50.1/24 dev lan; ip address add fd00:50::1/64 dev lan nodad
            nsenter --net={lan} sh -ec 'ip link set eth0 up
              ip address add {four}/24 dev eth0; ip address add {six}/64 dev eth0 nodad
              ip route add default via 192.168.50.1; ip route add default via fd00:50::1'"
        );
        self.ip(HOST, &script);
        if boot.has(Change::SecondAddress) {
            self.ip(HOST, &format!("ip address add {SECOND_ADDRESS}/32 dev {uplink}"));
        }
    }

    fn apply(
        &self,
        boot: &Boot,
        events: impl IntoIterator<Item = Event>,
        happened: &mut Vec<Event>,
        port: &mut Option<UdpSocket>,
    ) {
        let (uplink, address) = (self.uplink, self.addresses[0]);
        let [router, router6] = self.host(NEIGHBOUR).addresses();
        let source = if boot.has(Change::RouteSource) { SECOND_ADDRESS } else { address };
        let mut units = String::new();
        for event in events {
            happened.push(event);
            match event {
                Event::Agent => units.push_str(" weft"),
                Event::Engine => units.push_str(" docker"),
                Event::FreePort => *port = None,
                Event::DefaultRoute => {}
                Event::Ipv4Address => {
                    let script = format!(
                        "ip address add {address}/24 dev {uplink} noprefixroute
                        ip route add 198.18.7.0/24 dev {uplink} src {source}"
                    );
                    self.ip(HOST, &script);
                }
                Event::Ipv6Address => {
                    let script = format!(
                        "ip address add {}/64 dev {uplink} nodad
                        ip route add default via {router6}",
                        self.host(HOST).addresses()[1]
                    );
                    self.ip(HOST, &script);
                }
            }
            let needed = [Event::Ipv4Address, Event::DefaultRoute];
            if needed.contains(&event) && needed.iter().all(|one| happened.contains(one)) {
                if boot.has(Change::DefaultRouteOnLan) {
                    self.ip(HOST, &format!("ip route add default via {}", LAN_SERVER[0]));
                } else if !boot.has(Change::NoDefaultRoute) {
                    self.ip(HOST, &format!("ip route add default via {router} src {source}"));
                }
            }
        }
        if !units.is_empty() {
            self.sh(HOST, &format!("systemctl start --no-block{units}"));
        }
    }

    fn goes_on_without(&self, event: Event) -> Result<(), String> {
        if event == Event::FreePort {
            let script = "systemctl show --property StatusText weft | grep 'waiting.*7950'
                (weft status 2>&1 || true) | grep 'waiting.*7950'
                systemctl is-active weft; test -e /run/docker.pid";
            return self.await_script(HOST, script, TIMEOUT);
        }
        self.await_script(HOST, "runs plain", ENGINE_TIMEOUT)?;
        if event == Event::Ipv4Address {
            self.await_script(HOST, "runs near-blue near-green", TIMEOUT)?;
        }
        Ok(())
    }

    fn await_script(&self, machine: usize, script: &str, limit: Duration) -> Result<(), String> {
        let deadline = Instant::now() + limit;
        loop {
            let ran = self.machines.sh(machine, &format!("{FUNCTIONS}{script}"));
            if ran.code == 0 {
                return Ok(());
            } else if Instant::now() > deadline {
                return Err(format!("`{script}` fails on h{}: {}", machine + 1, ran.stderr));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn host(&self, machine: usize) -> &Host {
        &self.machines.testbed.hosts[machine]
    }

    fn sh(&self, machine: usize, script: &str) -> String {
        self.machines.sh(machine, &format!("{FUNCTIONS}{script}")).line()
    }

    /// Runs a script in a host's network namespace, even while the host is off.
    fn ip(&self, machine: usize, script: &str) {
        self.host(machine).run_agent(Command::new("bash").args(["-ec", script])).done();
    }
}

/// Starts a server that responds with `ok`.
fn serve(namespace: &Namespace) {
    let listener = run_in(namespace, || TcpListener::bind(("::", PORT)));
    let listener = listener.expect("the namespace").expect("a port");
    std::thread::spawn(move || {
        while let Ok((mut stream, _)) = listener.accept() {
            let _ = writeln!(stream, "ok");
        }
    });
}

fn reaches_lan(client: &Host, limit: Duration) -> [bool; 2] {
    std::thread::scope(|scope| {
        let attempts = LAN_SERVER.map(|server| {
            let server = SocketAddr::new(server.parse::<IpAddr>().expect("an address"), PORT);
            let connect = move || TcpStream::connect_timeout(&server, limit).is_ok();
            scope.spawn(move || run_in(&client.namespace, connect).expect("the namespace"))
        });
        attempts.map(|attempt| attempt.join().expect("a result"))
    })
}
