//! A podman host, and a neighbour that is its router, its name server and a web server.

use std::io::{Read, Write};
use std::net::{IpAddr, TcpListener, UdpSocket};
use std::process::Command;
use std::sync::{Arc, Mutex};

use simple_dns::rdata::RData;
use simple_dns::{CLASS, Packet, PacketFlag, RCODE, ResourceRecord, TYPE};
use weft_tests::testbed::{Docker, Host, Podman, Ran, Server, bind_in};

/// The neighbour's name, and the only name that it resolves.
pub(super) const EXTERNAL_NAME: &str = "lan.example.test";

pub(super) struct Site {
    _servers: Vec<Server>,
    /// The names that the neighbour was asked for.
    pub(super) queries: Arc<Mutex<Vec<String>>>,
    pub(super) podman: Podman,
    pub(super) docker: Docker,
}

impl Site {
    /// Each host serves its name on port 80. The image has `probe.c` as `/bin/probe`, with musl.
    pub(super) async fn new() -> Self {
        let mut docker = Docker::cluster(1).await;
        docker.testbed.add_host().await;
        let podman = Podman::install(&docker, 0);
        podman.configure(super::NO_RESERVATION);
        let [host, neighbour] = &docker.testbed.hosts[..] else { panic!("two hosts") };
        for router in neighbour.addresses() {
            host.run("ip", &["route", "replace", "default", "via", &router.to_string()]);
        }
        // The engine's forwarding policy would drop the traffic of podman's bridges.
        for program in ["iptables", "ip6tables"] {
            let mut command = Command::new(program);
            command.args(["-P", "FORWARD", "ACCEPT"]);
            host.run_there(command).done();
        }
        // With the engine's bridge filter, podman's rules would masquerade broadcasts.
        host.run("sysctl", &["-eqw", "net.bridge.bridge-nf-call-iptables=0"]);
        docker.engines[0].set_name_servers(&[neighbour.address()]);
        let source = docker.testbed.path("probe.c");
        std::fs::write(&source, include_str!("probe.c")).expect("a file");
        let mut compiler = Command::new("musl-gcc");
        compiler.arg("-static").arg(source).arg("-o").arg(docker.testbed.path("image/bin/probe"));
        assert!(compiler.status().expect("musl-gcc starts").success());
        let queries = Arc::default();
        let servers = vec![
            name_server(neighbour, Arc::clone(&queries)),
            web_server(neighbour, "lan"),
            web_server(host, "host"),
        ];
        Self { _servers: servers, queries, podman, docker }
    }

    pub(super) fn host(&self) -> &Host {
        &self.docker.testbed.hosts[0]
    }

    pub(super) fn neighbour(&self) -> &Host {
        &self.docker.testbed.hosts[1]
    }

    /// Runs a script in a container. `fetch NAME` prints the host name that `NAME` serves.
    pub(super) fn sh(&self, container: &str, script: &str) -> Ran {
        let fetch = r#"fetch() { timeout 3 wget -qO- "http://$1/hostname"; }"#;
        let script = format!("PATH=/bin\n{fetch}\n{script}");
        std::fs::write(self.docker.testbed.path("image/script"), script).expect("a file");
        self.podman.podman(&format!("exec {container} /bin/sh /script"))
    }
}

fn name_server(host: &Host, queries: Arc<Mutex<Vec<String>>>) -> Server {
    let IpAddr::V4(address) = host.address() else { panic!("an IPv4 underlay") };
    let socket = bind_in(&host.namespace, || UdpSocket::bind((address, 53)));
    socket.set_nonblocking(true).expect("a socket option");
    Server::poll(socket, move |socket| {
        let mut query = [0; 1500];
        let Ok((length, client)) = socket.recv_from(&mut query) else { return false };
        let mut response = Packet::parse(&query[..length]).expect("a query").into_reply();
        response.set_flags(PacketFlag::RECURSION_AVAILABLE);
        let question = response.questions[0].clone();
        queries.lock().expect("a lock").push(question.qname.to_string());
        if question.qname.to_string() != EXTERNAL_NAME {
            *response.rcode_mut() = RCODE::NameError;
        } else if question.qtype == TYPE::A.into() {
            let data = RData::A(address.into());
            response.answers.push(ResourceRecord::new(question.qname, CLASS::IN, 0, data));
        }
        socket.send_to(&response.build_bytes_vec().expect("a response"), client).is_ok()
    })
}

fn web_server(host: &Host, name: &'static str) -> Server {
    let listener = bind_in(&host.namespace, || TcpListener::bind(("::", 80)));
    listener.set_nonblocking(true).expect("a socket option");
    Server::poll(listener, move |listener| {
        let Ok((mut stream, _)) = listener.accept() else { return false };
        let response = format!("HTTP/1.0 200 OK\r\n\r\n{name}\n");
        stream.read(&mut [0; 1500]).and_then(|_| stream.write_all(response.as_bytes())).is_ok()
    })
}
