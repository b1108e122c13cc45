//! The resolver process without an agent. The test sends the updates and reads the reports.

use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::os::fd::{AsFd, AsRawFd};
use std::process::Stdio;

use simple_dns::rdata::RData;
use simple_dns::{CLASS, Packet, RCODE, ResourceRecord};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::runtime::Handle;
use tokio::time::timeout;
use weft_api::NetworkId;
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::link;
use weft_datapath::kernel::namespace::{Namespace, make_anonymous, run_in};
use weft_names::{Sandbox, SwarmRecord, Update, Upstream, View, ViewNetwork};
use weft_tests::testbed::lookup::SERVER;
use weft_tests::testbed::{PATIENCE, Server, weft_binary};

use super::lookup;

const BLUE: NetworkId = NetworkId::from_bytes([1; 16]);

/// A resolver on a host without links, and one container.
struct Resolver {
    process: Child,
    reports: Lines<BufReader<ChildStdout>>,
    container: Namespace,
    _directory: TempDir,
}

impl Resolver {
    async fn start() -> Self {
        let [host, container] = [(); 2].map(|()| make_anonymous().expect("a namespace"));
        let mut inside = Connection::open(&container).await.expect("a socket");
        link::set_up(&mut inside, "lo").await.expect("a loopback interface");
        let (directory, runtime) = (tempfile::tempdir().expect("a directory"), Handle::current());
        let mut command = Command::new(weft_binary());
        command.arg0("weft-resolver").arg(directory.path().join("dns.sock")).kill_on_drop(true);
        let spawn = || {
            let _entered = runtime.enter();
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()
        };
        let mut process = run_in(&host, spawn).expect("the namespace").expect("the program");
        let reports = BufReader::new(process.stdout.take().expect("a pipe")).lines();
        let mut resolver = Self { process, reports, container, _directory: directory };
        // A running resolver echoes an empty line.
        resolver.send_line("").await;
        resolver.next_line().await;
        resolver
    }

    async fn send_line(&mut self, line: &str) {
        let input = self.process.stdin.as_mut().expect("a pipe");
        input.write_all(format!("{line}\n").as_bytes()).await.expect("a running resolver");
    }

    async fn next_line(&mut self) -> String {
        let line = timeout(PATIENCE, self.reports.next_line()).await.expect("a report in time");
        line.ok().flatten().expect("a running resolver")
    }

    async fn send(&mut self, update: Update) {
        self.send_line(&serde_json::to_string(&update).expect("JSON")).await;
    }

    /// Returns the error in the next report.
    async fn next_error(&mut self) -> Option<String> {
        let report: serde_json::Value =
            serde_json::from_str(&self.next_line().await).expect("JSON");
        report["error"].as_str().map(str::to_owned)
    }

    async fn add_container(&mut self, behind: Upstream) {
        let descriptor = self.container.as_fd().as_raw_fd();
        let sandbox = Sandbox {
            path: format!("/proc/{}/fd/{descriptor}", std::process::id()),
            id: String::new(),
            behind,
            networks: Vec::new(),
            others: Vec::new(),
            engine_told: true,
            netns: None,
        };
        let mut view = View::new(vec![ViewNetwork::weft(BLUE, "blue".to_owned())]);
        view.has_own_servers = true;
        self.send(Update::View(sandbox, view)).await;
    }

    async fn limit_descriptors(&self, limit: u32) {
        let id = self.process.id().expect("a running resolver");
        let arguments = [format!("--pid={id}"), format!("--nofile={limit}:")];
        assert!(Command::new("prlimit").args(arguments).status().await.expect("prlimit").success());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_container_that_is_added_during_a_descriptor_shortage_is_served_afterwards() {
    let mut resolver = Resolver::start().await;
    resolver.limit_descriptors(3).await;
    resolver.add_container(Upstream::Host).await;
    assert!(resolver.next_error().await.unwrap().contains("Too many open files"));
    resolver.limit_descriptors(1024).await;
    assert_eq!(resolver.next_error().await, None);
}

/// Imitates the engine's DNS server, given names and the last octets of their addresses. Names in
/// `.test` come from its upstream server, which Weft's own queries do not reach.
fn engine(container: &Namespace, records: &'static [(&str, u8)]) -> Server {
    let socket = run_in(container, || UdpSocket::bind(SERVER));
    let socket = socket.expect("the namespace").expect("a free port");
    socket.set_nonblocking(true).expect("a socket option");
    Server::poll(socket, move |socket| {
        let mut query = [0; 512];
        let Ok((_, client)) = socket.recv_from(&mut query) else { return false };
        // Only Weft's own queries have an authority record. Parse the question alone.
        let is_forwardable = query[9] == 0;
        query[8..12].fill(0);
        let mut reply = Packet::parse(&query).expect("a query").into_reply();
        let name = reply.questions[0].qname.clone();
        let found = records.iter().filter(|(known, _)| {
            *known == name.to_string() && (is_forwardable || !known.ends_with(".test"))
        });
        reply.answers.extend(found.map(|(_, last)| {
            let data = RData::A(Ipv4Addr::new(10, 0, 0, *last).into());
            ResourceRecord::new(name.clone(), CLASS::IN, 600, data)
        }));
        socket.send_to(&reply.build_bytes_vec().expect("a reply"), client).is_ok()
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_alias_does_not_resolve_although_the_engine_still_has_it() {
    const RECORDS: &[(&str, u8)] = &[
        ("removed", 2),
        ("removed.blue", 2),
        ("web", 2),
        ("current.blue", 2),
        ("new", 2),
        ("tasks.new", 9),
        ("external.test", 2),
        ("unpublished", 3),
        ("shared", 2),
        ("shared", 3),
    ];
    let mut resolver = Resolver::start().await;
    let _engine = engine(&resolver.container, RECORDS);
    let (name, aliases) = ("web".to_owned(), vec!["current".to_owned()]);
    let addresses = Some(vec![IpAddr::from([10, 0, 0, 2])]);
    let web = SwarmRecord { network: BLUE, name, aliases, addresses };
    resolver.send(Update::SwarmServices(vec![web])).await;
    resolver.add_container(Upstream::Engine).await;
    assert_eq!(resolver.next_error().await, None);
    for (name, last) in RECORDS {
        let answer = lookup(&resolver.container, name);
        if name.starts_with("removed") {
            assert_eq!(answer.code, RCODE::NameError, "{name}");
        } else {
            assert!(answer.addresses.contains(&[10, 0, 0, *last].into()), "{name}");
        }
    }
}
