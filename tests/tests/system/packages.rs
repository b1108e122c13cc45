//! The packages and the tarball that `scripts/dist` builds.
//!
//! The tests use the Debian packages, or the RPM packages if `WEFT_TEST_RPM` is set
//! (`scripts/packaged`).

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{self, Receiver, Sender, TryRecvError};

use cni::libcni::RuntimeConf;
use serde_json::json;
use tokio::task::JoinHandle;
use weft_tests::testbed::{
    Release, Runtime, Sandbox, SteadyPing, Systemd, Testbed, Underlay, addresses, built, pod,
};

/// The paths of a manually installed binary and unit file.
const BY_HAND: [&str; 2] = ["/usr/local/bin/weft", "/etc/systemd/system/weft.service"];
/// The `rpm` command for a Debian host. There, RPM does not know the installed dependencies, and
/// keeps its database in the home directory by default.
const RPM: [&str; 4] = ["rpm", "--nodeps", "--dbpath", "/var/lib/rpm"];
/// Debian's name for the machine's architecture.
const ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };

/// Returns the only file built by `scripts/dist` whose name has this prefix and suffix.
fn package(start: &str, end: &str) -> PathBuf {
    let directory = built("dist", "WEFT_PROFILE=dev scripts/dist deb tar");
    let files = std::fs::read_dir(&directory).expect("a directory").flatten();
    let mut found: Vec<_> = files
        .map(|file| file.path())
        .filter(|path| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            name.starts_with(start) && name.ends_with(end)
        })
        .collect();
    let one = found.pop().unwrap_or_else(|| panic!("no `{start}*{end}`: run scripts/dist"));
    assert!(found.is_empty(), "{one:?} and {found:?}: remove the files of other versions");
    one
}

fn output(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).output().expect("it starts");
    assert!(output.status.success(), "{program} {arguments:?}: {output:?}");
    String::from_utf8(output.stdout).expect("text")
}

fn text(path: &Path) -> &str {
    path.to_str().expect("a path of ours")
}

fn is_rpm() -> bool {
    std::env::var_os("WEFT_TEST_RPM").is_some()
}

/// Calls CNI ADD, CHECK and DEL in a loop until the sender of `going` is dropped. No call may fail.
/// Returns the number of iterations.
fn keep_calling(runtime: &Runtime, pod: &RuntimeConf, going: &Receiver<()>) -> usize {
    let list = runtime.list("called", "1.1.0", json!({"network": "blue"}), &[]);
    let mut containers = 0;
    while going.try_recv() == Err(TryRecvError::Empty) {
        runtime.added(&list, pod);
        runtime.check(&list, pod).expect("CHECK succeeds");
        runtime.del(&list, pod);
        containers += 1;
    }
    containers
}

/// A host with its own systemd, on which packages are installed.
struct Machine {
    systemd: Systemd,
}

impl Machine {
    /// Installs the current package, unless the package manager considers it no newer than the
    /// installed one.
    fn install(&self) {
        if is_rpm() {
            let package = package("weft-", &format!("-1.{}.rpm", std::env::consts::ARCH));
            self.systemd.run(&[&RPM[..], &["--upgrade", text(&package)]].concat()).done();
        } else {
            let package = package("weft_", &format!("-1_{ARCHITECTURE}.deb"));
            let dpkg = ["dpkg", "--refuse-downgrade", "--skip-same-version", "--install"];
            self.systemd.run(&[&dpkg[..], &[text(&package)]].concat()).done();
        }
    }

    /// Installs the last release's package.
    fn downgrade(&self) {
        if is_rpm() {
            let package = Release::Last.rpm();
            let line = [&RPM[..], &["--upgrade", "--oldpackage", text(&package)]].concat();
            self.systemd.run(&line).done();
        } else {
            let package = Release::Last.packages().join("weft.deb");
            self.systemd.run(&["dpkg", "--install", text(&package)]).done();
        }
    }

    fn remove(&self) {
        let rpm = [&RPM[..], &["--erase", "weft"]].concat();
        self.systemd.run(if is_rpm() { &rpm } else { &["dpkg", "--remove", "weft"] }).done();
    }

    /// Installs the last release's binary and unit without a package.
    fn install_by_hand(&self) {
        let program = Release::Last.binary();
        let unit = program.with_extension("service");
        self.systemd.run(&["cp", text(&program), BY_HAND[0]]).done();
        self.systemd.run(&["cp", text(&unit), BY_HAND[1]]).done();
        self.systemd.systemctl(&["reenable", "weft"]).done();
        self.systemd.systemctl(&["restart", "weft"]).done();
    }

    /// The path of the running agent's executable.
    fn program(&self) -> String {
        let process = format!("/proc/{}/exe", self.systemd.property("MainPID"));
        self.systemd.run(&["readlink", &process]).line()
    }

    fn state(&self, word: &str) -> String {
        self.systemd.systemctl(&[word, "weft.service"]).stdout.trim().to_owned()
    }

    /// Lists the firewall rules, routing rules and `tc` filters.
    fn rules(&self) -> String {
        let list = "nft --stateless list ruleset; ip -4 rule; ip -6 rule; \
                    ip -4 route show table all; tc filter show dev eth0 ingress";
        // A background probe of the firewall adds a table for a moment.
        let mut listings = (0..50).map(|_| self.systemd.run(&["sh", "-ec", list]));
        let listed = listings.find(|it| !it.stdout.contains("weft-probe")).expect("a probe ends");
        assert_eq!(listed.code, 0, "{listed:?}");
        listed.stdout
    }

    /// Lists the files that a package or an agent may have left behind.
    fn files(&self) -> String {
        // `/run/written` has all changes to overlayfs mounts. The other places have tmpfs mounts.
        let places = ["/run/written", "/run/weft", "/etc/systemd", "/usr/lib/systemd"];
        let find = [&["find"], &places[..], &["-name", "*weft*"]].concat();
        self.systemd.run(&find).stdout
    }
}

/// Two hosts with systemd.
struct Cluster {
    machines: Vec<Machine>,
    sandboxes: [Sandbox; 3],
    testbed: Testbed,
}

/// A loop of CNI calls that runs until it is stopped or dropped.
struct Calls(Sender<()>, JoinHandle<usize>);

impl Calls {
    async fn lost_none(self) {
        drop(self.0);
        assert!(self.1.await.expect("no call fails") > 0);
    }
}

impl Cluster {
    async fn boot() -> Self {
        let mut testbed = Testbed::new(Underlay::V4).await;
        for _ in 0..2 {
            testbed.add_host().await;
        }
        // Create the containers' network namespaces first, because a booted host sees only those
        // that existed when it booted.
        let sandboxes = ["near", "far", "called"].map(|name| testbed.sandbox(name));
        let boot = |host| Machine { systemd: Systemd::boot_for_packages(host) };
        Self { machines: testbed.hosts.iter().map(boot).collect(), sandboxes, testbed }
    }

    /// Forms the cluster, and starts continuous pings and CNI calls.
    async fn start_workload(&self) -> ([SteadyPing; 2], Calls) {
        let Self { testbed, sandboxes: [near, far, called], .. } = self;
        testbed.hosts[0].client.init(&Default::default()).await.expect("a cluster");
        testbed.join(1).await;
        testbed.settled().await;
        testbed.hosts[0].weft(&["network", "create", "blue"]).done();
        let here = testbed.hosts[0].attach("blue", "near", near).await;
        let there = testbed.hosts[1].attach("blue", "far", far).await;
        near.reaches(&addresses(&there)).await;
        let pings = [near.stream_to(addresses(&there)[0]), far.stream_to(addresses(&here)[0])];
        let (runtime, pod) = (Runtime::on(testbed, 1), pod("called", called));
        let (go, going) = mpsc::channel();
        let calls = tokio::task::spawn_blocking(move || keep_calling(&runtime, &pod, &going));
        (pings, Calls(go, calls))
    }

    /// Applies `how` to one host at a time. Checks that each agent then runs `program` in a new
    /// process, is still a member, and is enabled at boot.
    async fn change(&self, program: &str, how: impl Fn(&Machine)) {
        for (machine, host) in self.machines.iter().zip(&self.testbed.hosts) {
            let before = machine.systemd.property("MainPID");
            how(machine);
            assert_ne!(machine.systemd.property("MainPID"), before, "the new program is started");
            assert_eq!(machine.program(), program);
            assert_eq!(machine.state("is-enabled"), "enabled");
            host.is_one_of(2).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn packages_upgrade_and_downgrade_host_by_host_and_purge_cleanly() {
    let cluster = Cluster::boot().await;
    let (last, host) = (&cluster.machines[1], &cluster.testbed.hosts[1]);
    // The drop policy makes Weft add rules. The others are the administrator's, and must stay.
    let configure = "iptables -P FORWARD DROP; ip rule add priority 7953 lookup 100; \
                     iptables -A INPUT -p udp --dport 7950 -m comment --comment 'weft gossip'";
    last.systemd.run(&["sh", "-ec", configure]).done();
    let (before, rules) = (last.files(), last.rules());
    for machine in &cluster.machines {
        // A configuration file from a manual installation that predates the package.
        let write = "mkdir -p /etc/weft; echo '# ours' >/etc/weft/weft.toml";
        machine.systemd.run(&["sh", "-c", write]).done();
        machine.install();
        assert_eq!(machine.state("is-active"), "active");
        assert_eq!(machine.state("is-enabled"), "enabled");
        // The operator's edits are preserved.
        let configure = "echo 'log = \"debug\"' >>/etc/weft/weft.toml";
        machine.systemd.run(&["sh", "-c", configure]).done();
        // The upgrade guide's step before a rollback.
        machine.systemd.sh("echo 'wireguard_port = 7951' >>/etc/weft/weft.toml").done();
    }
    let (pings, calls) = cluster.start_workload().await;
    let version = || last.systemd.run(&["/usr/bin/weft", "--version"]).line();
    let current = version();
    cluster.change("/usr/bin/weft", Machine::downgrade).await;
    assert_ne!(version(), current);
    cluster.change("/usr/bin/weft", Machine::install).await;
    assert_eq!(version(), current);
    calls.lost_none().await;
    last.systemd.run(&["grep", "--quiet", "^# ours", "/etc/weft/weft.toml"]).done();
    last.systemd.run(&["grep", "--quiet", "^log = \"debug\"", "/etc/weft/weft.toml"]).done();
    last.systemd.run(&["test", "-x", "/opt/cni/bin/weft-cni"]).done();
    last.systemd.run(&["/usr/share/weft/removal-notice"]).done();
    last.systemd.run(&["/usr/libexec/netavark/weft", "info"]).done();

    last.remove();
    assert_eq!(last.state("is-active"), "inactive");
    for gone in ["/usr/bin/weft", "/opt/cni/bin/weft-cni", "/usr/libexec/netavark/weft"] {
        assert_ne!(last.systemd.run(&["stat", gone]).code, 0, "{gone}");
    }
    for ping in pings {
        ping.lost_nothing().await;
    }
    // RPM has no purge.
    if is_rpm() {
        return;
    }

    last.install();
    host.is_one_of(2).await;
    host.weft(&["service", "create", "far", "--network", "blue", "-p", "8080:80"]).line();
    last.remove();

    // Imitate Weft running as a Docker managed plugin, which has its socket at this path and uses
    // the same data directory. Purging the package must then keep the data.
    let plugin = "import socket, time; s = socket.socket(1); s.bind('/host/run/weft/weft.sock')";
    let purge = format!(
        "mkdir -p /host/run/weft; python3 -c \"{plugin}; time.sleep(60)\" & \
         for _ in {{1..400}}; do [[ -S /host/run/weft/weft.sock ]] && break; sleep 0.1; done; \
         /var/lib/dpkg/info/weft.postrm purge; kill $!; rm -r /host; test -d /var/lib/weft"
    );
    last.systemd.run(&["bash", "-c", &purge]).done();
    last.systemd.run(&["dpkg", "--purge", "weft"]).done();
    assert_eq!(last.files(), before, "files that are left");
    let kernel = host.kernel().await;
    assert!(kernel.links.is_empty(), "{kernel:?}");
    assert_eq!(last.rules(), rules);
}

#[test]
fn tarball_runs_in_place_and_has_no_directory_entries() {
    let tarball = package("weft-", &format!("-linux-{ARCHITECTURE}.tar.gz"));
    let list = output("tar", &["--list", "--file", text(&tarball)]);
    assert!(list.lines().all(|name| !name.ends_with('/')), "{list}");
    let root = tempfile::tempdir().expect("a directory");
    output("tar", &["--extract", "--directory", text(root.path()), "--file", text(&tarball)]);
    let weft = root.path().join("usr/bin/weft");
    let configuration = root.path().join("etc/weft/weft.toml");
    let check = ["agent", "--check", "--advertise", "192.0.2.1", "--config", text(&configuration)];
    assert!(output(text(&weft), &check).contains("192.0.2.1:7950"));
    // Runtimes find the plugin under this name.
    let plugin = root.path().join("opt/cni/bin/weft-cni");
    let versions = Command::new(plugin).env("CNI_COMMAND", "VERSION").output().expect("it starts");
    assert!(
        String::from_utf8_lossy(&versions.stdout).contains("supportedVersions"),
        "{versions:?}"
    );
    let netavark = root.path().join("usr/libexec/netavark/weft");
    assert!(output(text(&netavark), &["info"]).contains("api_version"));
}

#[test]
fn the_package_and_the_tarball_contain_the_alert_rules_and_the_dashboard() {
    let tarball = package("weft-", &format!("-linux-{ARCHITECTURE}.tar.gz"));
    let in_package = if is_rpm() {
        let package = package("weft-", &format!("-1.{}.rpm", std::env::consts::ARCH));
        output("rpm", &["--query", "--list", "--package", text(&package)])
    } else {
        let package = package("weft_", &format!("-1_{ARCHITECTURE}.deb"));
        output("dpkg-deb", &["--contents", text(&package)])
    };
    for list in [in_package, output("tar", &["--list", "--file", text(&tarball)])] {
        for file in ["alerts.yml", "alerts-test.yml", "dashboard.json"] {
            let path = format!("/usr/share/weft/prometheus/{file}");
            assert!(list.lines().any(|line| line.ends_with(&path)), "no {path} in {list}");
        }
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn cluster_installed_by_hand_migrates_to_packages_and_back() {
        let cluster = Cluster::boot().await;
        cluster.machines.iter().for_each(Machine::install_by_hand);
        let (pings, calls) = cluster.start_workload().await;
        let far = cluster.testbed.hosts[1].weft(&["endpoint", "inspect", "far", "--json"]).json();
        let far = addresses(&far)[0].to_string();
        let upgrade = |machine: &Machine| {
            machine.systemd.run(&[&["rm"], &BY_HAND[..]].concat()).done();
            machine.install();
            // `weft trace` must pass even while the other host runs the previous release. Retry
            // until the upgraded agent's state has propagated.
            let trace = || cluster.testbed.hosts[0].weft(&["trace", "near", &far]);
            let trace_passes = (0..20).any(|_| {
                std::thread::sleep(std::time::Duration::from_millis(200));
                trace().code == 0
            });
            assert!(trace_passes, "{:?}", trace());
        };
        cluster.change("/usr/bin/weft", upgrade).await;
        cluster.change(BY_HAND[0], Machine::install_by_hand).await;
        calls.lost_none().await;
        for ping in pings {
            ping.lost_nothing().await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn installation_respects_the_hosts_service_policy() {
        let cluster = Cluster::boot().await;
        let machine = &cluster.machines[0];
        let shell = |script| machine.systemd.run(&["sh", "-ec", script]).done();
        if is_rpm() {
            shell("mkdir -p /etc/systemd/system-preset");
            shell("echo 'disable *' >/etc/systemd/system-preset/00-none.preset");
            machine.install();
            assert_eq!(machine.state("is-enabled"), "disabled");
            assert_eq!(machine.state("is-active"), "inactive");
        } else {
            machine.install_by_hand();
            let before = machine.systemd.property("MainPID");
            shell(r"printf '#!/bin/sh\nexit 101\n' >/usr/sbin/policy-rc.d");
            shell("chmod +x /usr/sbin/policy-rc.d");
            machine.install();
            assert_eq!(machine.systemd.property("MainPID"), before);
            shell("dpkg --listfiles weft | grep changelog.Debian.gz");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn only_a_new_installation_serves_docker_without_configuration() {
        let cluster = Cluster::boot().await;
        let [new, upgraded] = &cluster.machines[..] else { panic!("two hosts") };
        upgraded.install_by_hand();
        upgraded.systemd.run(&[&["rm"], &BY_HAND[..]].concat()).done();
        let serves = |machine: &Machine| {
            machine.systemd.run(&["test", "-S", "/run/docker/plugins/weft.sock"]).code == 0
        };
        cluster.machines.iter().for_each(Machine::install);
        assert!(serves(new) && !serves(upgraded));
        // Installation scripts written for release 0.2.0 append this setting, which must keep
        // working.
        let append =
            r#"echo 'docker_socket = "/run/docker/plugins/weft.sock"' >>/etc/weft/weft.toml"#;
        for machine in &cluster.machines {
            machine.systemd.run(&["sh", "-c", append]).done();
            machine.systemd.systemctl(&["restart", "weft"]).done();
            assert!(serves(machine));
        }
    }
}
