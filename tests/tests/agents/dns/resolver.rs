//! The resolver process without an agent. The test sends the updates and reads the reports.

use std::os::fd::{AsFd, AsRawFd};
use std::process::Stdio;

use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::runtime::Handle;
use tokio::time::timeout;
use weft_api::NetworkId;
use weft_names::{Sandbox, Update, Upstream, View, ViewNetwork};
use weft_overlay::netlink::namespace::{make_anonymous, run_in};
use weft_overlay::netlink::{Connection, Namespace, link};
use weft_tests::testbed::{PATIENCE, weft_binary};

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
