//! The `wireguard-go` process. A kernel that has WireGuard never needs it, and there the tests end
//! once they have seen that the agents prefer the kernel.

use std::fs;
use std::net::UdpSocket;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::sys::signal::Signal;
use serde_json::Value;
use weft_api::control::{CheckStatus, LeaveRequest};
use weft_tests::encrypted::wire::{Capture, VPN_PORT, WIREGUARD_PORT};
use weft_tests::encrypted::{PLAIN, Pair, SECRET, cluster, create_networks};
use weft_tests::testbed::{
    Host, Release, Testbed, Underlay, bind_in, eventually, kernel_has_wireguard,
};

/// Connects two containers. Returns `None` if the kernel encrypts their traffic.
async fn connect(testbed: &Testbed) -> Option<Pair> {
    let host = &testbed.hosts[0];
    let status = || host.weft(&["status", "--json"]).json::<Value>();
    let pair = Pair::attach(testbed, SECRET).await;
    pair.talk().await;
    let has_module = kernel_has_wireguard();
    let expected = if has_module { "kernel" } else { "wireguard-go" };
    assert_eq!(status()["encryption"]["wireguard"], expected);
    let text = host.weft(&["status"]).stdout;
    assert!(text.lines().any(|it| it.starts_with("WireGuard") && it.contains(expected)), "{text}");
    assert_eq!(host.wireguard_go().len(), usize::from(!has_module));
    (!has_module).then_some(pair)
}

async fn socket(host: &Host) -> PathBuf {
    let name = host.wireguard_device().await;
    let socket = Path::new("/var/run/wireguard").join(format!("{name}.sock"));
    assert!(socket.exists(), "{socket:?}");
    socket
}

async fn process_exits(host: &Host) {
    eventually("the process exits", async || host.wireguard_go().is_empty().then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_process_outlives_the_agent_and_ends_when_the_node_leaves() {
    let mut testbed = cluster(2).await;
    let Some(pair) = connect(&testbed).await else { return };
    let host = &mut testbed.hosts[0];
    let (process, socket) = (host.wireguard_go(), socket(host).await);
    for end_agent in [Host::stop, Host::kill] {
        end_agent(host);
        pair.talk().await;
        host.start(&[]);
        host.is_one_of(2).await;
        pair.talk().await;
        assert_eq!(host.wireguard_go(), process);
    }
    host.detach("secret-near").await;
    host.client.leave(&LeaveRequest::default()).await.expect("a leave");
    host.kill();
    process_exits(host).await;
    assert!(!socket.exists() && host.kernel().await.is_clean());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_that_publishes_a_port_recovers_once_it_has_the_program() {
    let mut testbed = Testbed::new(Underlay::V4).await;
    for _ in 0..2 {
        testbed.add_host().await;
    }
    let programs = testbed.path("programs");
    fs::create_dir(&programs).expect("a directory");
    testbed.hosts[1].set_variable("PATH", &programs);
    testbed.found(&[]).await;
    create_networks(&testbed).await;
    let [first, host] = &testbed.hosts[..] else { panic!("two hosts") };
    let _web = testbed.attach(0, SECRET, "web").await;
    first.weft(&["service", "create", "web", "--network", SECRET, "--publish", "8080:80"]).done();
    if !kernel_has_wireguard() {
        host.finds("host-access", "cannot be created").await;
        let sandbox = testbed.sandbox("refused");
        let path = sandbox.namespace().path().to_str().expect("a path");
        host.weft(&["attach", SECRET, "--netns", path]).refuses(&["no WireGuard"]);
        let installed = ["/usr/bin/wireguard-go", "/usr/bin/wireguard"].map(Path::new);
        let installed = installed.into_iter().find(|it| it.exists()).expect("`wireguard-go`");
        std::os::unix::fs::symlink(installed, programs.join("wireguard-go")).expect("a link");
    }
    host.finds_well("host-access").await;
    connect(&testbed).await;
    let repairs = host.doctor().checks.into_iter().find(|it| it.check == "repairs");
    assert_eq!(repairs.expect("the check").status, CheckStatus::Ok);
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_are_only_on_a_socket_for_root() {
    let mut testbed = Testbed::new(Underlay::V4).await;
    for _ in 0..2 {
        let host = testbed.add_host().await;
        testbed.hosts[host].set_variable("WEFT_LOG", "trace".as_ref());
    }
    testbed.found(&[]).await;
    create_networks(&testbed).await;
    let Some(_pair) = connect(&testbed).await else { return };
    let host = &testbed.hosts[0];
    let mode = fs::metadata(socket(host).await).expect("the socket").permissions().mode();
    assert_eq!(mode & 0o077, 0, "{mode:o}");
    let read = |file| fs::read_to_string(format!("/proc/{}/{file}", host.wireguard_go()[0]));
    let (arguments, environment) = (read("cmdline").unwrap(), read("environ").unwrap());
    assert_eq!(
        arguments,
        format!("wireguard-go\0--foreground\0{}\0", host.wireguard_device().await)
    );
    assert!(environment.split_terminator('\0').all(|it| it.starts_with("PATH=")), "{environment}");
    let keys = host.kernel().await.observed.wireguard.expect("the device").device.encryption;
    let log = host.log();
    assert!(log.contains("started `wireguard-go`"));
    for key in keys.peers.values().map(|peer| &peer.preshared).chain([&keys.private]) {
        let hex: String = key.as_bytes().iter().map(|byte| format!("{byte:02x}")).collect();
        assert!(!log.contains(&hex) && !log.contains(&format!("{:?}", key.as_bytes())));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_leaks_while_the_process_is_gone_and_the_agent_restarts_it() {
    let mut testbed = cluster(2).await;
    let Some(secret) = connect(&testbed).await else { return };
    let plain = Pair::attach(&testbed, PLAIN).await;
    let host = &mut testbed.hosts[0];
    let capture = Capture::on(host);
    let ping = secret.near.0.stream_to(secret.far()[0]);
    host.signal_wireguard_go(Signal::SIGKILL);
    secret.talk().await;
    eprintln!("pings during the restart: {:?}", ping.end().await);

    host.kill();
    host.signal_wireguard_go(Signal::SIGKILL);
    process_exits(host).await;
    secret.are_silent().await;
    plain.talk().await;
    host.start(&[]);
    secret.talk().await;
    let seen = capture.end();
    assert_eq!(seen.plain_of(&secret.far()), 0);
    assert!(seen.plain_of(&plain.far()) > 0, "the capture contains cleartext packets");
    assert_eq!(host.wireguard_go().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_remains_if_the_process_and_the_network_ended_while_the_agent_was_down() {
    let mut testbed = cluster(2).await;
    let Some(pair) = connect(&testbed).await else { return };
    let host = &mut testbed.hosts[0];
    let socket = socket(host).await;
    host.detach("secret-near").await;
    host.stop();
    host.signal_wireguard_go(Signal::SIGKILL);
    let other = &testbed.hosts[1];
    other.detach("secret-far").await;
    let is_removed = async || (other.weft(&["network", "rm", SECRET]).code == 0).then_some(());
    eventually("the network is removed", is_removed).await;
    let host = &mut testbed.hosts[0];
    host.start(&[]);
    host.answers().await;
    let is_clean = async || (host.kernel().await.pins.is_empty() && !socket.exists()).then_some(());
    eventually("the namespace and the socket are removed", is_clean).await;
    drop(pair);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_attach_names_a_port_that_is_in_use() {
    let testbed = Testbed::cluster(1).await;
    let (host, sandbox) = (&testbed.hosts[0], testbed.sandbox("web"));
    let other = bind_in(&host.namespace, || UdpSocket::bind(("0.0.0.0", WIREGUARD_PORT)));
    create_networks(&testbed).await;
    let attach = || host.weft(&["attach", SECRET, "--netns", sandbox.text(), "--name", "web"]);
    attach().refuses(&["UDP port 7951", "wireguard_port"]);
    host.finds("encryption", "UDP port 7951").await;
    drop(other);
    attach().done();
    host.finds_well("encryption").await;
}

/// The port of a cluster that release 0.6.0 has created is in the range of ephemeral ports.
#[tokio::test(flavor = "multi_thread")]
async fn the_agents_own_sockets_leave_the_port_free() {
    const PROBER_SOCKETS: usize = 8;
    let mut testbed = Testbed::cluster(1).await;
    let (sandbox, host) = (testbed.sandbox("web"), &mut testbed.hosts[0]);
    let set_range = |host: &Host, first: u16, last: u16| {
        host.run("sysctl", &["-qw", &format!("net.ipv4.ip_local_port_range={first} {last}")]);
    };
    set_range(host, VPN_PORT, VPN_PORT + 9);
    // Eight random ports out of ten include WireGuard's port in four of five starts.
    for _ in 0..4 {
        host.stop();
        host.start(&["--wireguard-port", &VPN_PORT.to_string()]);
        host.answers().await;
        eventually("the prober has opened its sockets on other ports", async || {
            let filter = format!("sport > :{VPN_PORT}");
            let listed = host.run_agent(Command::new("ss").args(["-Huan", &filter]));
            (listed.stdout.lines().count() >= PROBER_SOCKETS).then_some(())
        })
        .await;
    }
    set_range(host, 32_768, 50_999);
    host.weft(&["network", "create", SECRET, "--encrypted"]).done();
    host.weft(&["attach", SECRET, "--netns", sandbox.text(), "--name", "web"]).done();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_program_is_found_under_the_name_that_older_packages_give_it() {
    let mut testbed = Testbed::new(Underlay::V4).await;
    let (directory, path) = (testbed.path("bin"), std::env::var_os("PATH").expect("a search path"));
    let mut programs = std::env::split_paths(&path).map(|it| it.join("wireguard-go"));
    let program = programs.find(|it| it.exists()).expect("`wireguard-go` is installed");
    fs::create_dir(&directory).expect("a directory");
    std::os::unix::fs::symlink(program, directory.join("wireguard")).expect("a link");
    testbed.add_host().await;
    testbed.add_host().await;
    testbed.hosts[0].set_variable("PATH", &directory);
    testbed.found(&[]).await;
    create_networks(&testbed).await;
    Pair::attach(&testbed, SECRET).await.talk().await;
    testbed.hosts[0].detach("secret-near").await;
    testbed.hosts[0].client.leave(&LeaveRequest::default()).await.expect("a leave");
    let is_clean = async || testbed.hosts[0].kernel().await.is_clean().then_some(());
    eventually("the device is removed", is_clean).await;
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn doctor_reports_a_process_that_cannot_restart() {
        let mut testbed = Testbed::new(Underlay::V4).await;
        let directory = testbed.path("bin");
        fs::create_dir(&directory).expect("a directory");
        let program = directory.join("wireguard-go");
        let install = |body: &str| {
            let path = std::env::var("PATH").expect("a search path");
            fs::write(&program, format!("#!/bin/sh\nPATH='{path}'\n{body}\n")).expect("a file");
            fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).expect("a mode");
        };
        let working = r#"exec wireguard-go "$@""#;
        install(working);
        testbed.add_host().await;
        testbed.add_host().await;
        testbed.hosts[0].set_variable("PATH", &directory);
        testbed.found(&[]).await;
        create_networks(&testbed).await;
        let Some(pair) = connect(&testbed).await else { return };
        let host = &testbed.hosts[0];
        for cause in ["stopped at startup", "is not installed"] {
            if cause == "is not installed" {
                fs::remove_file(&program).expect("the file");
            } else {
                install(r#"test "$1" = --version"#);
            }
            host.signal_wireguard_go(Signal::SIGKILL);
            host.finds("encryption", cause).await;
            let checks = host.doctor().checks;
            let found = checks.iter().find(|it| it.check == "encryption").expect("a finding");
            let hint = found.hint.as_deref().unwrap_or_default();
            assert_eq!(found.status, CheckStatus::Fail);
            assert!(hint.contains("modprobe wireguard") && hint.contains("wireguard-go"), "{hint}");
            pair.are_silent().await;
            install(working);
            pair.talk().await;
            host.finds_well("encryption").await;
        }
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_process_that_hangs_or_loses_its_socket_is_replaced() {
        let testbed = cluster(2).await;
        let Some(pair) = connect(&testbed).await else { return };
        let host = &testbed.hosts[0];
        host.signal_wireguard_go(Signal::SIGSTOP);
        pair.talk().await;
        let before = host.wireguard_go();
        assert_eq!(before.len(), 1);
        fs::remove_file(socket(host).await).expect("the socket");
        eventually("another process runs", async || {
            matches!(host.wireguard_go()[..], [pid] if pid != before[0]).then_some(())
        })
        .await;
        pair.talk().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn encrypted_traffic_continues_after_a_rollback_and_an_upgrade() {
        let old = Release::Last.binary();
        let mut testbed = cluster(2).await;
        let Some(secret) = connect(&testbed).await else { return };
        let plain = Pair::attach(&testbed, PLAIN).await;
        let host = &mut testbed.hosts[0];
        let (current, capture) =
            (PathBuf::from(host.command(&[]).get_program()), Capture::on(host));
        for program in [old, current] {
            host.stop();
            host.install(&program);
            host.start(&[]);
            host.is_one_of(2).await;
            secret.talk().await;
            plain.talk().await;
        }
        let seen = capture.end();
        assert_eq!(seen.plain_of(&secret.far()), 0);
        assert!(seen.plain_of(&plain.far()) > 0, "the capture contains cleartext packets");
    }
}
