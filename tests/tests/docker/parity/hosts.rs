//! A bridge network and a Weft network side by side, on a Debian host with the real firewalld, ufw,
//! wg-quick and systemd-resolved.
//!
//! `WEFT_HOSTS` selects the profiles: `all`, or combinations such as `ufw+bans ipv6+vpn`.
//! `WEFT_HOSTS_ENGINE=28` selects Debian testing instead of Debian 13.

mod profiles;

use std::io::Write;
use std::net::{IpAddr, TcpListener};
use std::process::Command;
use std::time::{Duration, Instant};

use weft_agent_client::views::NodeReport;
use weft_api::control::CheckStatus;
use weft_datapath::kernel::namespace::run_in;
use weft_tests::testbed::{Machines, Ran, eventually};

use self::profiles::Profile;
use super::upstream::{self, EXTERNAL_NAME};

const FUNCTIONS: &str = include_str!("hosts/functions.sh");
/// The host with the profiles, a second node, and the LAN's router.
const HOST: usize = 0;
const PEER: usize = 1;
const ROUTER: usize = 2;
/// The router's addresses that the hosts reach by their default routes.
const INTERNET: [&str; 2] = ["192.0.2.50", "2001:db8:50::1"];
const TIMEOUT: Duration = Duration::from_secs(90);
const DEPLOY: &str = "weft_network blue 61; weft_network green 62
    server weft blue 61.10 -p 8061:80; server other green 62.10; weft expose blue";

/// A connection or a DNS query, and the response that the client must get.
struct Path {
    name: String,
    client: usize,
    command: String,
    expected: String,
}

struct Site {
    machines: Machines,
    profiles: Vec<Profile>,
}

impl Site {
    async fn new(profiles: Vec<Profile>) -> Self {
        let engine = std::env::var("WEFT_HOSTS_ENGINE").unwrap_or("26".to_owned());
        let site = Self { machines: Machines::boot_with_agents(2, &engine).await, profiles };
        site.start_router();
        site.sh(HOST, "wg genkey >key1; wg genkey >key2").done();
        ["key1", "key2"].iter().for_each(|key| site.machines.copy(key, HOST, PEER));
        // Engines before 27 need these settings for IPv6 NAT.
        let prepare = r#"systemctl stop docker; nft flush ruleset; sysctl -qw net.ipv4.ip_forward=0
            sed -i 's/{/{"experimental": true, "ip6tables": true, /' /etc/docker/daemon.json
            rm /etc/resolv.conf; echo nameserver $ROUTER >/etc/resolv.conf"#;
        site.sh(HOST, prepare).done();
        for profile in &site.profiles {
            site.sh(PEER, profile.peer).done();
            site.sh(HOST, profile.setup).done();
        }
        for (machine, address) in [(HOST, "$HOST"), (PEER, "$PEER")] {
            let advertise = format!("echo \"advertise = '{address}'\" >>/etc/weft/weft.toml");
            site.sh(machine, &format!("{advertise}; systemctl start weft docker")).done();
        }
        site.sh(HOST, "weft init --encrypted=false; weft token -o token").done();
        site.sh(HOST, "network plain 60; server bridge plain 60.10 -p 8060:80").done();
        site.machines.copy("token", HOST, PEER);
        site.sh(PEER, "weft join --token-file token $HOST").done();
        site.sh(HOST, DEPLOY).done();
        let labels = "--network-alias web --label weft.service=web:80 --label weft.publish=8080:80";
        site.sh(PEER, &format!("weft_network blue 61; server remote blue 61.20 {labels}")).done();
        site
    }

    /// Starts a DNS server, and servers that respond with the client's address.
    fn start_router(&self) {
        let router = &self.machines.testbed.hosts[ROUTER];
        let IpAddr::V4(address) = router.address() else { panic!("an IPv4 underlay") };
        upstream::start(&router.namespace, address);
        for ip in INTERNET {
            router.run("ip", &["address", "add", ip, "dev", "lo"]);
        }
        let routes = "ip route add 10.61.0.0/24 via $HOST; ip route add fd00:61::/64 via $HOST6";
        self.sh(ROUTER, routes).done();
        for port in [25, 443] {
            let listener = run_in(&router.namespace, || TcpListener::bind(("::", port)));
            let listener = listener.expect("the namespace").expect("a port");
            std::thread::spawn(move || {
                while let Ok((mut stream, client)) = listener.accept() {
                    let _ = writeln!(stream, "{}", client.ip().to_canonical());
                }
            });
        }
    }

    fn sh(&self, machine: usize, script: &str) -> Ran {
        let hosts = &self.machines.testbed.hosts;
        let variables = ["HOST", "PEER", "ROUTER"].iter().zip(hosts).map(|(name, host)| {
            format!("{name}={} {name}6={}\n", host.addresses()[0], host.addresses()[1])
        });
        let script = format!("{}{FUNCTIONS}{script}", variables.collect::<String>());
        if machine == ROUTER {
            return hosts[ROUTER].run_agent(Command::new("bash").args(["-ec", &script]));
        }
        self.machines.sh(machine, &script)
    }

    fn paths(&self) -> Vec<Path> {
        let has = |name| self.profiles.iter().any(|profile| profile.name == name);
        let hosts = &self.machines.testbed.hosts;
        let exit = hosts[if has("vpn") { PEER } else { HOST }].addresses().map(|ip| ip.to_string());
        let router = hosts[ROUTER].address().to_string();
        let exit6 = if has("ipv6") { exit[1].as_str() } else { "" };
        let (mail, banned) = if has("bans") { ("", "") } else { (exit[0].as_str(), "ok") };
        let [v4, v6] = INTERNET;
        let mut paths = Vec::new();
        let mut add = |driver: &str, (name, client, command, expected): (&str, _, String, &str)| {
            let name = format!("{driver}: {name}");
            paths.push(Path { name, client, command, expected: expected.to_owned() });
        };
        for (driver, number) in [("bridge", 60), ("weft", 61)] {
            for path in [
                ("egress", HOST, format!("fetch {v4} 443 {driver}"), exit[0].as_str()),
                ("IPv6 egress", HOST, format!("fetch {v6} 443 {driver}"), exit6),
                ("egress to port 25", HOST, format!("fetch {v4} 25 {driver}"), mail),
                ("port", ROUTER, format!("fetch $HOST 80{number}"), "ok"),
                ("IPv6 port", ROUTER, format!("fetch $HOST6 80{number}"), "ok"),
                ("port from the peer", PEER, format!("fetch $HOST 80{number}"), banned),
                ("port on loopback", HOST, format!("fetch 127.0.0.1 80{number}"), "ok"),
                ("from the host", HOST, format!("fetch 10.{number}.0.10 80"), "ok"),
                ("IPv6 from the host", HOST, format!("fetch fd00:{number}::10 80"), "ok"),
                ("outside name", HOST, format!("resolve {EXTERNAL_NAME} {driver}"), &router),
                ("other network", HOST, format!("fetch 10.{number}.0.10 80 other"), ""),
                ("IPv6 other network", HOST, format!("fetch fd00:{number}::10 80 other"), ""),
            ] {
                add(driver, path);
            }
        }
        for (name, client, command, expected) in [
            ("service", ROUTER, "fetch $HOST 8080", "ok"),
            ("IPv6 service", ROUTER, "fetch $HOST6 8080", "ok"),
            ("service from the peer", PEER, "fetch $HOST 8080", banned),
            ("remote container", HOST, "fetch 10.61.0.20 80 weft", "ok"),
            ("remote container from the host", HOST, "fetch 10.61.0.20 80", "ok"),
            ("remote name", HOST, "resolve remote weft", "10.61.0.20"),
            ("from the bridge", HOST, "fetch 10.61.0.10 80 bridge", ""),
            ("from the LAN", ROUTER, "fetch 10.61.0.10 80", ""),
            ("IPv6 from the LAN", ROUTER, "fetch fd00:61::10 80", ""),
        ] {
            add("weft", (name, client, command.to_owned(), expected));
        }
        // This backend accepts every packet in `nat PREROUTING`, ahead of Docker's own DNAT rules.
        if has("firewalld-iptables") {
            paths.retain(|path| path.client == HOST || !path.name.starts_with("bridge"));
        }
        paths
    }

    /// Waits until all paths have the expected result at once, and doctor is silent.
    fn is_healthy(&self, after: &str) {
        let (paths, deadline) = (self.paths(), Instant::now() + TIMEOUT);
        let check = |Path { name, client, command, expected }: &Path| {
            let got = self.sh(*client, command).line();
            (got != *expected).then(|| format!("{name}: got {got:?}, not {expected:?}"))
        };
        loop {
            let wrong: Vec<String> = std::thread::scope(|scope| {
                let threads: Vec<_> =
                    paths.iter().map(|path| scope.spawn(|| check(path))).collect();
                threads.into_iter().filter_map(|thread| thread.join().expect("a result")).collect()
            });
            let problems = self.problems();
            if wrong.is_empty() && problems.is_empty() {
                return;
            }
            let state = || self.sh(HOST, "ip rule; ip -6 rule; iptables -S FORWARD").stdout;
            assert!(
                Instant::now() < deadline,
                "after {after}: {wrong:#?} {problems:#?}\n{}",
                state()
            );
        }
    }

    /// Returns doctor's findings, except for those that an overloaded test machine causes.
    fn problems(&self) -> Vec<(String, String)> {
        let report: NodeReport = self.sh(HOST, "weft doctor --json || true").json();
        let found = report.checks.into_iter().filter(|check| {
            check.status != CheckStatus::Ok && !["clock", "probes"].contains(&check.check.as_str())
        });
        found.map(|check| (check.check, check.detail)).collect()
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn weft_works_wherever_a_bridge_works_and_doctor_reports_the_rest() {
        let selected = std::env::var("WEFT_HOSTS").unwrap_or(profiles::COMBINED.to_owned());
        for names in if selected == "all" { profiles::ALL } else { &selected }.split_whitespace() {
            eprintln!("host profile {names}");
            let site = Site::new(names.split('+').map(profiles::named).collect()).await;
            site.is_healthy("the first deployment");
            site.profiles.iter().for_each(|profile| site.sh(HOST, profile.reload).done());
            site.is_healthy("the reload");
            let remove = "docker rm --force weft other; docker network rm blue green";
            site.sh(HOST, &format!("systemctl restart weft; {remove}; {DEPLOY}")).done();
            site.is_healthy("the second deployment");

            for fault in site.profiles.iter().filter_map(|profile| profile.fault.as_ref()) {
                site.sh(HOST, fault.script).done();
                let is_reported =
                    async || site.problems().into_iter().find(|one| one.0 == fault.check);
                eventually(&format!("doctor reports `{}`", fault.check), is_reported).await;
                let name = format!("weft: {}", fault.path);
                let path = site.paths().into_iter().find(|path| path.name == name).expect("a path");
                assert_eq!(site.sh(path.client, &path.command).line(), "", "{name}");
            }
        }
    }
}
