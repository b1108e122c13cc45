//! Doctor and trace agree with a real client about egress through `docker_gwbridge`.

use std::net::SocketAddr;
use std::process::Command;

use weft_agent_client::views::{Finding, TraceStatus};
use weft_api::control::CheckStatus;
use weft_tests::testbed::reporter::{self, ATTEMPT, Reporter};
use weft_tests::testbed::{Container, Distribution, Docker, Host, eventually};

const CHECK: &str = "docker gateway";
const RULES: &str = "rules for `docker_gwbridge` are missing";
/// From Engine 28, rules in this table drop replies that are routed directly to a container.
const ALLOW_DIRECT_ROUTING: &str = "iptables -t raw -F";

/// The container `app` in a default network, and a server on a machine outside the cluster.
struct Fixture {
    app: Container,
    flags: &'static [&'static str],
    to: SocketAddr,
    _server: Reporter,
    docker: Docker,
}

impl Fixture {
    /// `prepare` is a script that runs on the host before the engine starts with `flags`.
    async fn new(prepare: &str, flags: &'static [&'static str]) -> Self {
        let mut docker = Docker::hosts(1).await;
        sh(&docker.testbed.hosts[0], prepare);
        docker.testbed.found(&["--docker-socket", "/run/docker/plugins/weft.sock"]).await;
        docker.start(flags).await;
        docker.testbed.add_host().await;
        let [host, lan] = &docker.testbed.hosts[..] else { unreachable!() };
        let server = Reporter::start(&lan.namespace, "lan", 80);
        sh(
            lan,
            "nft 'table ip seen { chain in { type filter hook prerouting priority 0; \
            tcp sport 65432 counter; }; }'",
        );
        sh(host, &format!("ip route add default via {}", lan.address()));
        host.weft(&["network", "create", "shop", "--docker"]).done();
        let app = docker.engines[0].run(&["--name=app", "--network=shop", "--restart=always"]);
        eventually("the container has its name", async || {
            host.weft(&["ps"]).stdout.contains("app").then_some(())
        })
        .await;
        Self { app, to: (lan.address(), 80).into(), flags, _server: server, docker }
    }

    fn host(&self) -> &Host {
        &self.docker.testbed.hosts[0]
    }

    fn problems(&self) -> Vec<Finding> {
        let topics = [CHECK, "firewall", "routing", "forwarding"];
        let mut checks = self.host().doctor().checks;
        checks.retain(|check| {
            check.status != CheckStatus::Ok && topics.iter().any(|it| check.check.starts_with(it))
        });
        // Before Engine 28, doctor warns if Docker did not enable forwarding itself.
        checks.retain(|check| !check.detail.contains("its policy is ACCEPT"));
        checks
    }

    async fn works(&self) {
        reporter::reaches(self.app.sandbox().namespace(), self.to).await;
        assert_eq!(self.problems(), []);
        for to in [self.to.to_string(), self.to.ip().to_string()] {
            let trace = async || self.host().try_trace("app", &to).ok();
            assert_eq!(eventually("the container is known", trace).await.report.fault, None);
        }
    }

    /// Checks that a client fails, and that doctor and trace give this cause and a remedy.
    fn fails(&self, cause: &str, remedy: &str) {
        assert!(reporter::tcp(self.app.sandbox().namespace(), self.to, ATTEMPT).is_err());
        let explains = |detail: &str, hint: &Option<String>| {
            detail.contains(cause) && hint.as_ref().is_some_and(|hint| hint.contains(remedy))
        };
        let problems = self.problems();
        let [check] = &problems[..] else { panic!("{problems:#?}") };
        assert_eq!((&*check.check, check.status), (CHECK, CheckStatus::Fail), "{check:?}");
        assert!(explains(&check.detail, &check.hint), "{check:?}");
        for to in [self.to.to_string(), self.to.ip().to_string()] {
            let trace = self.host().trace("app", &to);
            let fault = trace.report.fault.as_ref().expect("a fault");
            assert_eq!(
                (trace.status, fault.hop.id()),
                (TraceStatus::Failed, "way out"),
                "{trace:#?}"
            );
            assert!(explains(&fault.detail, &fault.hint), "{trace:#?}");
        }
        self.no_probe_has_left();
    }

    fn no_probe_has_left(&self) {
        let seen = sh(&self.docker.testbed.hosts[1], "nft list table ip seen");
        assert!(seen.contains("packets 0 "), "a probe left the host: {seen}");
    }

    async fn restart_docker(&mut self) {
        let engine = &mut self.docker.engines[0];
        engine.stop();
        engine.start(self.flags);
        engine.answers().await;
        eventually("the container runs", async || self.app.runs().then_some(())).await;
    }
}

fn sh(host: &Host, script: &str) -> String {
    let mut command = Command::new("sh");
    command.args(["-ec", script]);
    let ran = host.run_there(command);
    ran.done();
    ran.stdout
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flushed_ruleset_is_reported_until_docker_restarts() {
    let mut fixture = Fixture::new("", &[]).await;
    fixture.works().await;
    fixture.host().nft("flush ruleset").done();
    fixture.fails(RULES, "systemctl restart docker");
    fixture.host().finds("repairs", "see also `docker gateway`").await;
    fixture.fails(RULES, "systemctl restart docker");
    fixture.restart_docker().await;
    fixture.works().await;
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn an_engine_without_iptables_needs_the_administrators_rules() {
        let fixture = Fixture::new("", &["--iptables=false"]).await;
        fixture.fails(RULES, "\"iptables\": false");
        let chain = "chain out { type nat hook postrouting priority 100; masquerade random; }";
        fixture.host().nft(&format!("table ip mine {{ {chain}; }}")).done();
        fixture.works().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn changes_by_a_network_manager_or_a_firewall_are_named() {
        let mut fixture = Fixture::new("", Distribution::iptables_flags()).await;
        let host = fixture.host();
        let veth = sh(host, "ip -o link show master docker_gwbridge | grep -o 'veth[0-9a-f]*'");
        let veth = veth.trim();
        sh(host, &format!("ip link set {veth} nomaster"));
        fixture.fails("detached from `docker_gwbridge`", "network manager");
        sh(host, &format!("ip link set {veth} master docker_gwbridge"));
        sh(host, "ip link set docker_gwbridge down");
        fixture.fails("is down", "network manager");
        sh(host, "ip link set docker_gwbridge up");
        fixture.works().await;

        sh(host, "iptables -I DOCKER-USER -i docker_gwbridge -j REJECT");
        assert!(reporter::tcp(fixture.app.sandbox().namespace(), fixture.to, ATTEMPT).is_err());
        host.finds("firewall ip filter DOCKER-USER", "egress from `docker_gwbridge`").await;
        let hint = host.trace("app", &fixture.to.ip().to_string()).report.fault.unwrap().hint;
        assert!(hint.as_ref().is_some_and(|hint| hint.contains("docker_gwbridge")), "{hint:?}");
        sh(host, "iptables -F; iptables -P FORWARD DROP");
        fixture.fails("dropped by the policy", "systemctl restart docker");

        sh(host, "ip address flush dev docker_gwbridge");
        fixture.fails("lacks its address", "network manager");
        fixture.restart_docker().await;
        fixture.works().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_legacy_drop_policy_is_reported_only_for_wefts_gateway() {
        let legacy = r#"mount --bind /usr/sbin/xtables-legacy-multi /usr/sbin/xtables-nft-multi"#;
        let fixture = Fixture::new(legacy, Distribution::iptables_flags()).await;
        let (host, engine) = (fixture.host(), &fixture.docker.engines[0]);
        sh(host, "iptables-legacy -P FORWARD DROP; iptables-legacy -S | grep docker_gwbridge");
        fixture.works().await;

        host.weft(&["network", "create", "own", "--docker", "-o", "gateway=weft"]).done();
        let other = engine.run(&["--network=own"]);
        assert!(reporter::tcp(other.sandbox().namespace(), fixture.to, ATTEMPT).is_err());
        let problems = fixture.problems();
        let [check] = &problems[..] else { panic!("{problems:#?}") };
        assert!(check.detail.ends_with("probes: egress from `own` to 198.51.100.119:443"));

        sh(host, "iptables-legacy -t nat -F");
        assert!(reporter::tcp(fixture.app.sandbox().namespace(), fixture.to, ATTEMPT).is_err());
        host.finds(CHECK, RULES).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_administrators_nat_rules_raise_no_alarm_and_let_no_probe_leave() {
        let fixture = Fixture::new("", &[]).await;
        let (host, lan) = (fixture.host(), fixture.to.ip());
        let redirect = format!("PREROUTING -p tcp --dport 443 -j DNAT --to-destination {lan}:80");
        sh(host, &format!("iptables -t nat -I {redirect}"));
        fixture.works().await;
        fixture.no_probe_has_left();

        sh(host, &format!("iptables -t nat -D {redirect}"));
        sh(host, &format!("iptables -t nat -I POSTROUTING -d {lan} -j RETURN"));
        sh(host, ALLOW_DIRECT_ROUTING);
        let routed = format!("ip route add default via {}", host.address());
        let silent = "echo 1 >/proc/sys/net/ipv4/icmp_echo_ignore_all";
        sh(&fixture.docker.testbed.hosts[1], &format!("{routed}; {silent}"));
        reporter::reaches(fixture.app.sandbox().namespace(), fixture.to).await;
        assert_eq!(fixture.problems(), []);
        let fault = host.trace("app", &lan.to_string()).report.fault.expect("lost pings");
        assert_eq!(fault.hop.id(), "outside", "{fault:?}");
        fixture.no_probe_has_left();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_routed_bridge_needs_no_masquerading() {
        let fixture = Fixture::new("", Distribution::iptables_flags()).await;
        let engine = &fixture.docker.engines[0];
        engine.docker(&["stop", "app"]).done();
        engine.remove_network("docker_gwbridge");
        let create = "network create --subnet=172.30.0.0/24 \
            -o com.docker.network.bridge.name=docker_gwbridge \
            -o com.docker.network.bridge.enable_ip_masquerade=false docker_gwbridge";
        engine.docker(&Vec::from_iter(create.split(' '))).done();
        engine.docker(&["start", "app"]).done();
        sh(fixture.host(), ALLOW_DIRECT_ROUTING);
        let route = format!("ip route add 172.30.0.0/24 via {}", fixture.host().address());
        sh(&fixture.docker.testbed.hosts[1], &route);
        fixture.works().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_lack_of_ipv6_egress_is_announced_and_explained() {
        let fixture = Fixture::new("", &[]).await;
        let (host, engine) = (fixture.host(), &fixture.docker.engines[0]);
        let to = SocketAddr::new(fixture.docker.testbed.hosts[1].addresses()[1], 80);
        for (gateway, works) in [("engine", false), ("weft", true)] {
            let (name, option) = (format!("by-{gateway}"), format!("gateway={gateway}"));
            let created =
                host.weft(&["network", "create", &name, "--docker", "--ipv6", "-o", &option]);
            assert_eq!(created.stderr.contains("for IPv6 egress"), !works, "{created:?}");
            let container = engine.run(&["--name", &name, "--network", &name]).sandbox();
            if works {
                reporter::reaches(container.namespace(), to).await;
            } else {
                assert!(reporter::tcp(container.namespace(), to, ATTEMPT).is_err());
            }
            let trace = async || host.try_trace(&name, &to.to_string()).ok();
            let fault = eventually("the container is known", trace).await.report.fault;
            let has_remedy = fault.and_then(|it| it.hint).map(|it| it.contains("-o gateway=weft"));
            assert_eq!(has_remedy, (!works).then_some(true));
        }
    }
}
