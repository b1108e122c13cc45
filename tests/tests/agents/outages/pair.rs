//! The network, client and server of one case, and the actions on them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::json;
use weft_agent_client::views::ServiceView;
use weft_api::control::{EndpointResource, NetworkResource};
use weft_datapath::kernel::namespace::{Namespace, run_in};
use weft_planner::names;
use weft_tests::testbed::{Host, PATIENCE, Ran, Runtime, Sandbox, Testbed, addresses, pod};

use super::case::{Action, Case, Place, Target, wall};
use super::client::{Behaviour, Client, Destination};
use super::server::{self, Mode, PORT, Running};
use super::site::{ROUTER, Site};

/// More than the entries of the kernel's map.
const FLOOD_PORTS: u16 = 40_000;

pub(super) struct Pair<'s> {
    site: &'s Site,
    /// The name of the network, and the start of its containers' names.
    pub(super) name: String,
    number: u8,
    /// The name of the network's namespace.
    pin: String,
    /// The client's and the server's.
    sandboxes: [Sandbox; 2],
    addresses: Vec<IpAddr>,
    virtual_ip: Option<IpAddr>,
    variables: Vec<(&'static str, String)>,
    server: Running<Mode>,
    client: Option<Client>,
    others: Vec<Box<dyn Send>>,
}

fn weft(host: &Host, line: &str) -> Ran {
    host.weft(&Vec::from_iter(line.split_whitespace()))
}

fn await_success(host: &Host, line: &str) {
    let deadline = Instant::now() + PATIENCE;
    while weft(host, line).code != 0 {
        assert!(Instant::now() < deadline, "`weft {line}` fails on {}", host.name);
        thread::sleep(Duration::from_millis(250));
    }
}

fn add_pod(testbed: &Testbed, host: usize, (network, name): (&str, &str), sandbox: &Sandbox) {
    let (runtime, mut pod) = (Runtime::on(testbed, host), pod(&format!("{name}-1"), sandbox));
    pod.args.push(("K8S_POD_NAME".to_owned(), name.to_owned()));
    runtime.added(&runtime.list(network, "1.0.0", json!({}), &[]), &pod);
}

impl<'s> Pair<'s> {
    pub(super) fn new(site: &'s Site, case: &Case, number: u8) -> Self {
        let (testbed, name) = (site.testbed(), format!("case{number}"));
        let [first, second, router] = &testbed.hosts[..] else { panic!("three hosts") };
        let subnets = format!("--subnet 10.90.{number}.0/24 --subnet fd90:{number}::/64");
        weft(first, &format!("network create {name} {subnets} {}", case.network_options)).done();
        let inspect = format!("network inspect {name} --json");
        await_success(second, &inspect);
        let network: NetworkResource = weft(second, &inspect).json();
        let sandboxes = ["app", "db"].map(|role| testbed.sandbox(&format!("{name}-{role}")));
        let attach = |host, role: &str, sandbox: &Sandbox, options: &str| -> EndpointResource {
            let place = format!("--name {name}-{role} --netns {}", sandbox.text());
            weft(host, &format!("attach {name} --json {place} {options}")).json()
        };
        let server = attach(second, "db", &sandboxes[1], "");
        match case.client_options {
            Some(options) => drop(attach(first, "app", &sandboxes[0], options)),
            None => add_pod(&testbed, 0, (&name, &format!("{name}-app")), &sandboxes[0]),
        }
        let virtual_ip = [Target::VirtualIp, Target::Published].contains(&case.target).then(|| {
            let create = format!("service create {name}-db --network {name} --port {PORT} --json");
            let publish = format!("-p 800{number}:{PORT}");
            let publish = if case.target == Target::Published { &publish } else { "" };
            weft(first, &format!("{create} {publish}")).json::<ServiceView>().addresses[0]
        });
        let outside = IpAddr::from([192, 0, 2, number]);
        router.run("ip", &["address", "add", &outside.to_string(), "dev", "lo"]);
        let (addresses, vni) = (addresses(&server), network.subnets[0].vni);
        let variables = vec![
            ("CASE", name.clone()),
            // The network's IPv4 addresses are `$PREFIX.0/24`.
            ("PREFIX", format!("10.90.{number}")),
            ("FILE", testbed.path(&format!("{name}.yml")).display().to_string()),
            ("SERVER", addresses[0].to_string()),
            ("SERVER_MAC", server.mac.expect("a MAC").to_string()),
            ("SERVER_NETNS", sandboxes[1].text().to_owned()),
            ("SERVER_PORT", names::port(server.id)),
            ("VIP", virtual_ip.map(|it| it.to_string()).unwrap_or_default()),
            ("H1", first.address().to_string()),
            ("H2", second.address().to_string()),
            ("ROUTER", router.address().to_string()),
            ("LINK", names::host_link(network.id)),
            ("BRIDGE", names::bridge(vni)),
            ("TUNNEL", names::vxlan(vni)),
        ];
        let server = if case.target == Target::Outside {
            server::tcp(&router.namespace, outside)
        } else {
            server::tcp(sandboxes[1].namespace(), Ipv6Addr::UNSPECIFIED.into())
        };
        let others: Vec<Box<dyn Send>> = vec![Box::new(server::echo(sandboxes[1].namespace()))];
        let (pin, client) = (names::namespace(network.id), None);
        Self {
            site,
            name,
            number,
            pin,
            sandboxes,
            addresses,
            virtual_ip,
            variables,
            server,
            client,
            others,
        }
    }

    fn address(&self, target: Target) -> SocketAddr {
        let number = self.number;
        match target {
            Target::Server => (self.addresses[0], PORT).into(),
            Target::ServerIpv6 => (self.addresses[1], PORT).into(),
            Target::WrongPort => (self.addresses[0], 8000).into(),
            Target::Unassigned => ([10, 90, number, 77], PORT).into(),
            Target::OtherNetwork => ([10, 91, number, 77], PORT).into(),
            Target::Loopback => ([127, 0, 0, 9], PORT).into(),
            Target::VirtualIp => (self.virtual_ip.expect("a service"), PORT).into(),
            Target::Published => {
                (self.site.testbed().hosts[0].address(), 8000 + u16::from(number)).into()
            }
            Target::Outside => (Ipv4Addr::new(192, 0, 2, number), PORT).into(),
        }
    }

    fn destination(&self, target: Target) -> Destination {
        let name = format!("{}-db", self.name);
        Destination { address: self.address(target), ipv6: self.addresses[1], name }
    }

    fn namespace(&self, place: Place) -> Namespace {
        let testbed = self.site.testbed();
        let opened = match place {
            Place::Client => self.sandboxes[0].namespace().try_clone(),
            Place::Server => self.sandboxes[1].namespace().try_clone(),
            Place::Host(host) => testbed.hosts[host].namespace.try_clone(),
            Place::Router => testbed.hosts[ROUTER].namespace.try_clone(),
            Place::Network(host) => {
                Namespace::open(testbed.hosts[host].run_dir().join("netns").join(&self.pin))
            }
        };
        opened.expect("a namespace")
    }

    pub(super) fn start_client(&mut self, case: &Case) {
        let (namespace, to) = (self.namespace(case.from), self.destination(case.target));
        self.client = Some(Client::start(&namespace, &case.programs, to));
    }

    pub(super) fn client(&self) -> &Client {
        self.client.as_ref().expect("a client that was started")
    }

    /// Runs a script, in which `weft` reaches the agent of this host.
    fn sh(&self, namespace: &Namespace, host: usize, script: &str) {
        let weft = self.site.testbed().hosts[host].command(&[]);
        let mut shell = Command::new("sh");
        shell.args(["-ec", &format!("weft() {{ \"$0\" \"$@\"; }}; {script}")]);
        shell.arg(weft.get_program()).envs(self.variables.clone());
        shell.envs(weft.get_envs().filter_map(|(name, value)| Some((name, value?))));
        let ran = run_in(namespace, || shell.output()).expect("the namespace").expect("sh starts");
        assert!(ran.status.success(), "{script}: {ran:?}");
    }

    pub(super) fn apply(&mut self, actions: &[Action]) {
        actions.iter().for_each(|action| self.apply_one(action));
    }

    fn apply_one(&mut self, action: &Action) {
        match action {
            Action::Script(place, script) => {
                self.sh(&self.namespace(*place), usize::from(*place == Place::Host(1)), script);
            }
            Action::Underlay(cuts) => self.site.testbed().cut(cuts),
            Action::Serve(mode) => self.server.set(*mode),
            Action::Aim(target) => self.client().aim(self.address(*target)),
            Action::NameServer(code) => self.site.name_server.set(*code),
            Action::Kill(host) => self.site.testbed().hosts[*host].kill(),
            Action::Start(host, arguments) => {
                let mut testbed = self.site.testbed();
                let (config, host) = (testbed.config(), &mut testbed.hosts[*host]);
                if host.runs() {
                    host.stop();
                }
                host.start(&[&["--config", &config][..], arguments].concat());
                await_success(host, "status");
            }
            Action::Replica => {
                let name = format!("{}-db", self.name);
                let sandbox = self.site.testbed().sandbox(&format!("{name}-replica"));
                add_pod(&self.site.testbed(), 1, (&self.name, &name), &sandbox);
                let server = server::tcp(sandbox.namespace(), Ipv6Addr::UNSPECIFIED.into());
                self.others.push(Box::new(server));
            }
            Action::Flood => {
                let flooder = self.site.testbed().container(0, "flooder", &self.name);
                self.sh(flooder.namespace(), 0, &wall("output", "meta l4proto tcp drop"));
                let programs = [(Behaviour::Scan(FLOOD_PORTS), Duration::from_secs(60))];
                let (start, to) = (Instant::now(), self.destination(Target::Server));
                let client = Client::start(flooder.namespace(), &programs, to);
                while client.results_since(start) == (0, 0) {
                    thread::sleep(Duration::from_millis(250));
                }
                assert_eq!(client.results_since(start), (1, 0), "the flood fails");
                self.others.push(Box::new(client));
            }
            Action::Wait(seconds) => thread::sleep(Duration::from_secs(*seconds)),
        }
    }
}
