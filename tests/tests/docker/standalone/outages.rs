//! Outages between Docker containers on two hosts. Each outage makes an HTTP request fail, and
//! `weft trace` must name the host and the hop at which the packets are lost.

use std::net::IpAddr;

use weft_agent_client::views::{Event, TraceStatus};
use weft_tests::testbed::caller::SERVER;
use weft_tests::testbed::{Container, Docker, eventually};

struct Fixture {
    docker: Docker,
    app: Container,
    srv: Container,
}

impl Fixture {
    async fn new() -> Self {
        let docker = Docker::cluster(2).await;
        for engine in &docker.engines {
            engine.create_network("blue", &[]);
        }
        let app = docker.engines[0].run(&["--name=app", "--network=blue"]);
        let options = ["--name=srv", "--network=blue", "--network-alias=web", "--publish=8080:80"];
        let srv = docker.engines[1].run_program(&options, &["sh", "-c", SERVER]);
        docker.testbed.hosts[0].weft(&["service", "create", "web", "--network=blue"]).line();
        Self { docker, app, srv }
    }

    fn fetches(&self, to: &str) -> bool {
        let url = format!("http://{to}/cgi-bin/who");
        let fetch = ["exec", "app", "timeout", "1", "wget", "-qO-", &url];
        self.docker.engines[0].docker(&fetch).stdout.starts_with(&self.srv.id[..12])
    }

    async fn works(&self, to: &str) {
        eventually(&format!("HTTP and the trace to {to} succeed"), async || {
            let trace = self.docker.testbed.hosts[1].try_trace("app", to).ok()?;
            (trace.status == TraceStatus::Ok && self.fetches(to)).then_some(())
        })
        .await;
    }

    /// Checks that an HTTP request fails, and that traces from both nodes report this host and hop.
    #[track_caller]
    fn fails(&self, to: &str, (host, hop): (&str, &str), words: &str) {
        assert!(!self.fetches(to), "the fault has no effect");
        for node in &self.docker.testbed.hosts {
            let trace = node.trace("app", to);
            let fault = trace.report.fault.as_ref().unwrap_or_else(|| panic!("{trace:#?}"));
            let found = (trace.status, &*fault.host, fault.hop.id(), fault.detail.contains(words));
            assert_eq!(found, (TraceStatus::Failed, host, hop, true), "{trace:#?}");
        }
    }

    /// Runs one of the host's shell commands in a container's network namespace.
    fn inside(&self, container: &Container, line: &str) {
        let sandbox = container.sandbox();
        self.docker.testbed.hosts[0]
            .run("nsenter", &[&format!("--net={}", sandbox.text()), "sh", "-c", line]);
    }

    /// Checks an outage that one nftables rule in a container causes.
    async fn with_rule(
        &self,
        (container, hook, rule): (&Container, &str, &str),
        to: &str,
        place: (&str, &str),
    ) {
        self.works(to).await;
        let chain = format!("chain c {{ type filter hook {hook} priority raw; {rule}; }}");
        self.inside(container, &format!("nft 'table inet wall {{ {chain}; }}'"));
        self.fails(to, place, "");
        self.inside(container, "nft delete table inet wall");
    }

    fn address(&self) -> IpAddr {
        self.srv.addresses("blue")[0]
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn faults_in_the_client_and_the_server_are_located() {
        let fixture = Fixture::new().await;
        let Fixture { docker, app, srv } = &fixture;
        fixture.works(&format!("{}:8080", docker.testbed.hosts[1].address())).await;
        fixture.with_rule((srv, "input", "tcp dport 80 drop"), "srv:80", ("h2", "firewall")).await;
        fixture.with_rule((app, "output", "tcp dport 80 drop"), "srv:80", ("h1", "firewall")).await;
        fixture.with_rule((app, "output", "tcp dport 80 drop"), "web:80", ("h1", "firewall")).await;

        srv.exec(&["httpd", "-p", "127.0.0.1:81", "-h", "/www"]);
        fixture.fails("srv:81", ("h2", "listener"), "httpd on 127.0.0.1:81");

        fixture.works("srv:80").await;
        docker.engines[1].docker(&["pause", "srv"]).line();
        fixture.fails("srv:80", ("h2", "listener"), "does not accept connections");
        docker.engines[1].docker(&["unpause", "srv"]).line();

        for (file, line) in [("hosts", "127.0.0.9 srv"), ("resolv.conf", "nameserver 127.0.0.9")] {
            fixture.works("srv:80").await;
            app.exec(&["sh", "-c", &format!("cp /etc/{file} /saved && echo {line} >/etc/{file}")]);
            fixture.fails("srv:80", ("h1", "name"), "127.0.0.9");
            fixture.fails("srv", ("h1", "name"), "127.0.0.9");
            app.exec(&["sh", "-c", &format!("cat /saved >/etc/{file}")]);
        }

        let events: Vec<Event> = docker.testbed.hosts[0].weft(&["events", "--json"]).json();
        let starts =
            events.iter().filter(|event| event.text.contains(&fixture.address().to_string()));
        assert_eq!(starts.map(|event| &*event.subject).collect::<Vec<_>>(), ["srv"], "{events:#?}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn faults_in_the_network_are_located() {
        let fixture = Fixture::new().await;
        let Fixture { docker, app, srv } = &fixture;
        fixture.works("srv:80").await;

        let other = docker.engines[0]
            .run_program(&["--name=other", "--network=blue"], &["sh", "-c", SERVER]);
        fixture.inside(&other, &format!("ip address add {}/32 dev eth0", fixture.address()));
        other.exec(&["arping", "-U", "-c", "3", "-I", "eth0", &fixture.address().to_string()]);
        // Weft's anti-spoofing port filter drops that gratuitous ARP, so add the wrong neighbour
        // entry manually.
        fixture.works("srv:80").await;
        let mac = other.exec(&["cat", "/sys/class/net/eth0/address"]);
        let entry = format!("{} dev eth0 lladdr {}", fixture.address(), mac.trim());
        fixture.inside(app, &format!("ip neighbour replace {entry} nud permanent"));
        fixture.fails("srv:80", ("h1", "neighbour"), "`other` on `h1`");
        other.remove();
        fixture.inside(app, "ip neighbour flush all nud permanent");

        fixture.works("srv:80").await;
        let mac = srv.exec(&["cat", "/sys/class/net/eth0/address"]);
        fixture.inside(srv, "ip link set eth0 address 02:00:00:00:00:99");
        fixture.fails("srv:80", ("h2", "interface"), "has MAC 02:00:00:00:00:99, expected");
        fixture.inside(srv, &format!("ip link set eth0 address {}", mac.trim()));

        // Without `--ipam-opt network=`, each engine gets a separate network.
        for engine in &docker.engines {
            engine
                .docker(&["network", "create", "--driver=weft", "--ipam-driver=weft", "red"])
                .line();
        }
        docker.engines[0].docker(&["network", "connect", "red", "app"]).done();
        docker.engines[1].run_program(&["--name=apart", "--network=red"], &["sh", "-c", SERVER]);
        eventually("the server is listed", async || {
            (docker.testbed.hosts[0].weft(&["resolve", "apart"]).code == 0).then_some(())
        })
        .await;
        fixture.fails("apart:80", ("h1", "network"), "isolated");

        fixture.works("srv:80").await;
        let host = &docker.testbed.hosts[0];
        let limit = "qdisc add dev eth0 root tbf rate 100kbit burst 4kb limit 64kb";
        host.run("tc", &limit.split(' ').collect::<Vec<_>>());
        let flood = format!("timeout 60 ping -q -i 0.005 -s 1400 {}", fixture.address());
        docker.engines[0].docker(&["exec", "--detach", "app", "sh", "-c", &flood]).done();
        eventually("HTTP is too slow", async || (!fixture.fetches("srv:80")).then_some(())).await;
        let trace = host.trace("app", "srv:80");
        let fault = trace.report.fault.as_ref().unwrap();
        assert_eq!((&*fault.host, fault.hop.id()), ("h1", "uplink"), "{trace:#?}");
        host.run("tc", &["qdisc", "del", "dev", "eth0", "root"]);
    }
}
