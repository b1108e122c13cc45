//! Docker hosts, a machine on their LAN, and the programs that the tests run.

use std::io::Read;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use weft_agent_client::views::Finding;
use weft_api::control::CheckStatus;
use weft_datapath::kernel::namespace::{Namespace, run_in};
use weft_tests::testbed::{Container, Distribution, Docker, Engine, Host, IMAGE, Ran, eventually};

/// How long one connection attempt may take.
const ATTEMPT: Duration = Duration::from_secs(1);

/// A kind of network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Bridge,
    Default,
    WeftGateway,
}

impl Mode {
    pub(super) const ALL: [Self; 3] = [Self::Bridge, Self::Default, Self::WeftGateway];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Bridge => "bridged",
            Self::Default => "default-mode",
            Self::WeftGateway => "weft-mode",
        }
    }
}

pub(super) struct Lab {
    program: PathBuf,
    pub(super) docker: Docker,
}

impl Lab {
    pub(super) async fn new(hosts: usize) -> Self {
        Self::of(hosts, &Distribution::under_test()).await
    }

    pub(super) async fn of(hosts: usize, distribution: &Distribution) -> Self {
        let mut docker = Docker::cluster_of(hosts, distribution, &[]).await;
        docker.testbed.add_host().await;
        let [source, program] = ["program.c", "program"].map(|name| docker.testbed.path(name));
        std::fs::write(&source, include_str!("program.c")).expect("a file");
        let built =
            Command::new("musl-gcc").arg("-static").arg(source).arg("-o").arg(&program).status();
        assert!(built.expect("musl-gcc; run `scripts/setup engine`").success());
        Self { program, docker }
    }

    pub(super) fn engine(&self) -> &Engine {
        &self.docker.engines[0]
    }

    pub(super) fn host(&self) -> &Host {
        &self.docker.testbed.hosts[0]
    }

    pub(super) fn lan(&self) -> &Host {
        self.docker.testbed.hosts.last().expect("a host")
    }

    /// Runs `docker` on the first host, with arguments that hold no spaces.
    pub(super) fn docker(&self, arguments: &str) -> Ran {
        self.engine().docker(&words(arguments))
    }

    pub(super) fn try_network(&self, mode: Mode, name: &str, options: &str) -> Ran {
        let weft = format!("-d weft --ipam-driver weft --ipam-opt network={name}");
        let driver = match mode {
            Mode::Bridge => String::new(),
            Mode::Default => weft,
            Mode::WeftGateway => format!("{weft} -o gateway=weft"),
        };
        self.docker(&format!("network create {driver} {options} {name}"))
    }

    /// Runs a sleeping container on the first host.
    pub(super) fn run(&self, options: &str) -> Container {
        self.engine().run(&words(options))
    }

    /// Starts `program.c` as a container's process, after connecting all of its networks.
    pub(super) fn start(
        &self,
        (host, networks): (usize, &[&str]),
        options: &str,
        arguments: &str,
    ) -> Program<'_> {
        let engine = &self.docker.engines[host];
        let create = format!(
            "create -v {}:/program --network {} {options} {IMAGE} /program {arguments}",
            self.program.display(),
            networks[0]
        );
        let id = engine.docker(&words(&create)).line();
        for network in &networks[1..] {
            engine.docker(&["network", "connect", network, &id]).done();
        }
        engine.docker(&["start", &id]).done();
        Program { engine, container: engine.container(&id) }
    }

    /// Waits for a warning of the first host's doctor that contains `detail`, and returns its hint.
    pub(super) async fn hint(&self, detail: &str) -> String {
        let find = async || {
            let is_meant =
                |it: &Finding| it.status != CheckStatus::Ok && it.detail.contains(detail);
            self.host().doctor().checks.into_iter().find(is_meant)?.hint
        };
        eventually(&format!("doctor warns: {detail}"), find).await
    }
}

/// A container that runs `program.c`.
pub(super) struct Program<'a> {
    engine: &'a Engine,
    pub(super) container: Container,
}

impl Program<'_> {
    pub(super) fn output(&self) -> String {
        let ran = self.engine.docker(&["logs", &self.container.id]);
        assert_eq!(ran.stderr, "");
        ran.stdout
    }

    /// Returns whether the program has received the datagrams of `sender` at all `groups`.
    pub(super) fn has_found(&self, sender: &str, groups: &str) -> bool {
        let output = self.output();
        groups.split(' ').all(|group| output.lines().any(|it| it == format!("{group} {sender}")))
    }
}

pub(super) fn words(text: &str) -> Vec<&str> {
    text.split_whitespace().collect()
}

fn connect(client: &Namespace, to: SocketAddr) -> Option<TcpStream> {
    run_in(client, || TcpStream::connect_timeout(&to, ATTEMPT)).expect("the namespace").ok()
}

/// Returns whether `program serve` responds at an address.
pub(super) fn is_served(client: &Namespace, to: SocketAddr) -> bool {
    connect(client, to).is_some_and(|mut stream| {
        stream.set_read_timeout(Some(ATTEMPT)).expect("a timeout");
        stream.read_exact(&mut [0]).is_ok()
    })
}

/// Connects to `to`, and returns the source address that a server on `port` sees, if any.
pub(super) fn source_seen(
    client: &Namespace,
    to: impl Into<SocketAddr>,
    (server, port): (&Namespace, u16),
) -> Option<IpAddr> {
    let listener = run_in(server, || TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)));
    let listener = listener.expect("the namespace").expect("a free port");
    listener.set_nonblocking(true).expect("a socket");
    let (_stream, deadline) = (connect(client, to.into())?, Instant::now() + ATTEMPT);
    // `docker-proxy` accepts the connection before it connects to the server.
    while Instant::now() < deadline {
        if let Ok((_, source)) = listener.accept() {
            return Some(source.ip().to_canonical());
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    None
}
