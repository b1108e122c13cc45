//! All eBPF programs recover from the same faults.

mod capacities;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use weft_agent_client::views::ServiceView;
use weft_datapath::kernel::namespace::{Namespace, run_in};
use weft_tests::testbed::policy::{Labelled, Sender, Sink, send};
use weft_tests::testbed::reporter::{self, Reporter};
use weft_tests::testbed::router::{can_encapsulate, has_fast_path};
use weft_tests::testbed::{Host, PATIENCE, Ran, Testbed, eventually, knows, weft_binary};

const PORT: u16 = 5432;
const POLICY: &str = "\
network: blue
isolate: {ingress: name:db}
allow: [{from: name:web, to: name:db, ports: [5432/udp]}]
";

/// Each program's priorities, and its number of filters in a network with three ports: with the
/// fast path, and without it.
const PROGRAMS: [(&str, &[&str], [usize; 2]); 5] = [
    ("port_filter", &["7900"], [3, 3]),
    ("policy", &["7905", "7930"], [9, 8]),
    ("return_path", &["7910"], [7, 6]),
    ("balancer", &["7920"], [5, 4]),
    ("fast_path", &["7950"], [5, 0]),
];

/// The programs that this run's agents load.
fn programs() -> impl Iterator<Item = (&'static str, &'static [&'static str], usize)> {
    let column = usize::from(!has_fast_path());
    let all = PROGRAMS.map(|(name, priorities, counts)| (name, priorities, counts[column]));
    all.into_iter().filter(|(.., count)| *count > 0)
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    KilledAgent,
    DeletedTunnel,
    DeletedTunnelWithoutAgent,
    FailedLoad,
    FailedLoadWithoutTunnel,
    RemovedFilters,
    StaleFilters,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Filter {
    /// The link and the direction, as arguments of `tc filter`.
    place: String,
    priority: String,
    name: String,
    class: String,
}

/// The first host runs all programs for `web`, `db` and `intruder`. The second runs the backend of
/// the service `api`, and forwards a published port to `web`.
struct Fixture {
    web: Labelled,
    db: Labelled,
    intruder: Labelled,
    api: SocketAddr,
    sink: Sink,
    servers: ([Reporter; 2], Labelled),
    testbed: Testbed,
}

impl Fixture {
    async fn on(testbed: Testbed) -> Self {
        let host = &testbed.hosts[0];
        weft(host, "network create blue").done();
        knows(&testbed.hosts[1].client, "blue").await;
        let [web, db, intruder] =
            ["web", "db", "intruder"].map(|it| testbed.container(0, it, "blue"));
        let backend = testbed.container(1, "api", "blue");
        let servers = [&web, &backend].map(|it| Reporter::start(it.namespace(), "server", 80));
        let api: ServiceView = weft(host, "service create api --network blue --json").json();
        weft(host, "service create web --network blue -p 8080:80").done();
        host.enforce(POLICY);
        let (api, sink) = ((api.addresses[0], 80).into(), Sink::on(db.namespace(), PORT));
        Self { web, db, intruder, api, sink, servers: (servers, backend), testbed }
    }

    fn host(&mut self) -> &mut Host {
        &mut self.testbed.hosts[0]
    }

    /// Runs a script in the network's namespace on the first host.
    fn in_network(&self, script: &str) -> String {
        let (host, output) = (&self.testbed.hosts[0], self.testbed.path("output"));
        let enter = format!("nsenter --net={}", host.network_namespace().display());
        host.run("sh", &["-c", &format!("{enter} sh -ec \"$0\" >{}", output.display()), script]);
        fs::read_to_string(output).expect("the output")
    }

    /// Lists the filters with their programs' ids.
    fn filters(&self) -> BTreeMap<Filter, u32> {
        let listing = self.in_network(
            "for link in $(ip -o link | cut -d' ' -f2 | sed 's/[@:].*//'); do
               # An `ingress` qdisc lists the same filters for both sides.
               for side in ingress $(tc qdisc show dev $link | sed -n 's/.*clsact.*/egress/p'); do
                 tc filter show dev $link $side | sed \"s/^/dev $link $side,/\"
               done
             done",
        );
        let filters = listing.lines().filter_map(|line| {
            let after =
                |word| line.split(' ').skip_while(|it| *it != word).nth(1).map(str::to_owned);
            let name = line.split(' ').find(|word| word.starts_with("weft_"))?.to_owned();
            let place = line.split(',').next()?.to_owned();
            let filter = Filter { place, priority: after("pref")?, name, class: after("flowid")? };
            Some((filter, after("id")?.parse().ok()?))
        });
        filters.collect()
    }

    /// Waits until every program has all its filters, and none with an `outdated` id.
    async fn has_filters(&self, outdated: &BTreeSet<u32>) {
        for (program, priorities, count) in programs() {
            eventually(&format!("`{program}` has {count} current filters"), async || {
                let mut filters = self.filters();
                filters
                    .retain(|it, id| priorities.contains(&&*it.priority) && !outdated.contains(id));
                if filters.len() != count {
                    tokio::time::sleep(Duration::from_millis(500)).await;
                }
                (filters.len() == count).then_some(())
            })
            .await;
        }
    }

    /// Opens a connection through the load balancer, and one that needs the return path.
    async fn connect(&self) -> Vec<TcpStream> {
        let peer = &self.testbed.hosts[1];
        let published = (&peer.namespace, SocketAddr::from((peer.address(), 8080)));
        let mut streams = Vec::new();
        for (from, to) in [(self.web.namespace(), self.api), published] {
            reporter::reaches(from, to).await;
            let stream = run_in(from, || TcpStream::connect_timeout(&to, PATIENCE));
            let stream = stream.expect("the namespace").expect("the server accepts");
            stream.set_read_timeout(Some(PATIENCE)).expect("a timeout");
            reporter::report_of(&stream).expect("the server responds");
            streams.push(stream);
        }
        streams
    }

    /// Checks what the containers observe of the policy and of the port filter.
    async fn assert_protected(&mut self) {
        send(self.intruder.namespace(), self.db.at(PORT), "intruder");
        let before = self.sink.count("web");
        send(self.web.namespace(), self.db.at(PORT), &format!("web {before}"));
        self.sink.receives("web", before + 1).await;
        assert_eq!(self.sink.count("intruder"), 0);

        // Policies do not judge ARP, so only the port filter stops a request with `db`'s address.
        let (stolen, web) = (self.db.at(PORT).ip(), self.web.at(PORT).ip());
        let steal =
            format!("ip addr add {stolen} dev eth0; ip route add {web} dev eth0 src {stolen}");
        sh(self.intruder.namespace(), &format!("{steal}; ip neigh flush all"));
        sh(self.web.namespace(), "ip neigh flush all");
        send(self.intruder.namespace(), self.web.at(PORT), "forged");
        let learned = sh(self.web.namespace(), &format!("ip neigh show {stolen}"));
        assert!(!learned.contains(&self.intruder.mac.to_string()), "{learned}");
        sh(self.intruder.namespace(), &format!("ip addr del {stolen}/32 dev eth0"));
    }

    async fn assert_working(&mut self, open: &[TcpStream]) {
        let counter = if can_encapsulate() { "shortcut_to_hosts" } else { "shortcut_from_hosts" };
        let count =
            async |host: &Host| host.client.status().await.ok()?.counters.get(counter).copied();
        let before = count(self.host()).await;
        self.connect().await;
        self.assert_protected().await;
        eventually("packets take the fast path", async || {
            open.iter().for_each(|stream| reporter::assert_echoes(stream, 100));
            (count(&self.testbed.hosts[0]).await > before || !has_fast_path()).then_some(())
        })
        .await;
    }

    fn flood(&self) -> Sender {
        let pause = Duration::from_millis(1);
        Sender::start(self.intruder.namespace(), self.db.at(PORT), ("intruder", pause))
    }

    async fn restart(&mut self, meanwhile: &str) {
        self.host().kill();
        self.in_network(meanwhile);
        self.host().start(&[]);
        self.testbed.settled().await;
    }

    /// Returns the ids of the programs that must disappear.
    async fn inject(&mut self, fault: Fault, open: &[TcpStream]) -> BTreeSet<u32> {
        let delete_tunnel = "ip link del $(ip -o link show type vxlan | cut -d: -f2 | cut -d@ -f1)";
        let filters = self.filters();
        let each = |command: &str, rest: &str| {
            let line = |it: &Filter| {
                format!("tc filter {command} {} prio {} {rest}", it.place, it.priority)
            };
            filters.keys().map(line).collect::<Vec<_>>().join("\n")
        };
        let script = match fault {
            Fault::RemovedFilters => each("del", ""),
            Fault::StaleFilters => each("replace", "handle 1 bpf bytecode '1,6 0 0 0'"),
            Fault::DeletedTunnel
            | Fault::DeletedTunnelWithoutAgent
            | Fault::FailedLoadWithoutTunnel => delete_tunnel.to_owned(),
            Fault::KilledAgent | Fault::FailedLoad => String::new(),
        };
        match fault {
            Fault::RemovedFilters | Fault::StaleFilters | Fault::DeletedTunnel => {
                self.in_network(&script);
                return BTreeSet::new();
            }
            Fault::KilledAgent | Fault::DeletedTunnelWithoutAgent => self.restart(&script).await,
            Fault::FailedLoad | Fault::FailedLoadWithoutTunnel => {
                let switch = install_failing_loads(&mut self.testbed);
                fs::write(&switch, "").expect("the file");
                self.restart(&script).await;
                for (program, ..) in programs() {
                    self.host().finds("ebpf", &format!("`{program}`")).await;
                }
                if script.is_empty() {
                    open.iter().for_each(|stream| reporter::assert_echoes(stream, 100));
                } else {
                    assert_eq!(self.in_network("ip -o link show up type vxlan"), "");
                }
                self.assert_protected().await;
                fs::remove_file(switch).expect("the file");
            }
        }
        filters.into_values().collect()
    }
}

fn weft(host: &Host, command: &str) -> Ran {
    host.weft(&command.split_whitespace().collect::<Vec<_>>())
}

#[track_caller]
fn sh(namespace: &Namespace, script: &str) -> String {
    let ran = run_in(namespace, || Command::new("sh").args(["-ec", script]).output());
    let ran = ran.expect("the namespace").expect("sh starts");
    assert!(ran.status.success(), "{script}: {ran:?}");
    String::from_utf8_lossy(&ran.stdout).into_owned()
}

/// The first host's next agent cannot load its programs while the returned file exists.
fn install_failing_loads(testbed: &mut Testbed) -> PathBuf {
    preload(testbed, include_str!("filters/failing_loads.c"))
}

/// Preloads a library into the first host's next agents. Returns the file that enables its fault.
pub(crate) fn preload(testbed: &mut Testbed, code: &str) -> PathBuf {
    let paths = ["loads.c", "loads.so", "launcher", "fail"].map(|name| testbed.path(name));
    let [source, library, launcher, switch] = paths;
    fs::write(&source, code).expect("the source");
    let compiled =
        Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).status();
    assert!(compiled.expect("a C compiler").success());
    let weft = weft_binary();
    let script =
        format!("#!/bin/sh\nFAIL_LOADS={switch:?} LD_PRELOAD={library:?} exec {weft:?} \"$@\"\n");
    fs::write(&source, script).expect("the launcher");
    // A concurrent fork could inherit an executable that this process writes, causing ETXTBSY.
    testbed.hosts[0].run_agent(Command::new("install").args([&source, &launcher])).done();
    testbed.hosts[0].install(&launcher);
    switch
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_container_is_refused_until_an_enforced_policy_has_loaded() {
    let mut testbed = Testbed::cluster(1).await;
    weft(&testbed.hosts[0], "network create blue").done();
    testbed.hosts[0].enforce(POLICY);
    let switch = install_failing_loads(&mut testbed);
    fs::write(&switch, "").unwrap();
    testbed.hosts[0].stop();
    testbed.hosts[0].start(&[]);
    testbed.settled().await;
    let early = testbed.sandbox("early");
    let attach = format!("attach blue --netns {}", early.text());
    weft(&testbed.hosts[0], &attach).fails(1, "eBPF program `policy`");
    assert!(!sh(early.namespace(), "ip link").contains("eth0"));

    fs::remove_file(switch).unwrap();
    let [web, db, intruder] = ["web", "db", "intruder"].map(|it| testbed.container(0, it, "blue"));
    let mut sink = Sink::on(db.namespace(), PORT);
    send(intruder.namespace(), db.at(PORT), "intruder");
    send(web.namespace(), db.at(PORT), "web");
    sink.receives("web", 1).await;
    assert_eq!(sink.count("intruder"), 0);
    testbed.hosts[0].finds_well("ebpf").await;
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn connections_verdicts_and_filters_stay_in_an_upgrade() {
        let testbed = Testbed::cluster_of_last_release(2).await;
        let mut fixture = Fixture::on(testbed).await;
        let count = programs().map(|(.., count)| count).sum::<usize>();
        let is_complete = async || (fixture.filters().len() >= count).then_some(());
        eventually("the last release has its filters", is_complete).await;
        let (open, flood, before) = (fixture.connect().await, fixture.flood(), fixture.filters());
        let stream = fixture.web.sandbox.stream_to(fixture.api.ip());
        fixture.testbed.upgrade_to(&weft_binary()).await;
        fixture.has_filters(&before.values().copied().collect()).await;
        stream.lost_nothing().await;
        assert!(flood.end() > 0);
        fixture.assert_working(&open).await;
        let after = fixture.filters();
        assert!(
            before.keys().all(|it| after.contains_key(it)),
            "names, priorities and class ids stay"
        );
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn every_program_recovers_from_every_fault() {
        let mut fixture = Fixture::on(Testbed::cluster(2).await).await;
        fixture.has_filters(&BTreeSet::new()).await;
        let open = fixture.connect().await;
        for fault in [
            Fault::KilledAgent,
            Fault::DeletedTunnel,
            Fault::DeletedTunnelWithoutAgent,
            Fault::FailedLoad,
            Fault::FailedLoadWithoutTunnel,
            Fault::RemovedFilters,
            Fault::StaleFilters,
        ] {
            eprintln!("{fault:?}");
            let keeps_filters = !matches!(fault, Fault::RemovedFilters | Fault::StaleFilters);
            let flood = keeps_filters.then(|| fixture.flood());
            let outdated = fixture.inject(fault, &open).await;
            fixture.has_filters(&outdated).await;
            assert_ne!(flood.map(Sender::end), Some(0));
            fixture.assert_working(&open).await;
        }
        fixture.host().finds_well("ebpf").await;
    }
}
