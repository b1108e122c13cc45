//! Encryption as a cluster's default, and the ways to opt out.

use serde_json::{Value, json};
use weft_agent_client::docker_networks::DOCKER_OPTION;
use weft_agent_client::encryption::encrypted_cluster_id;
use weft_agent_client::views::Finding;
use weft_agent_daemon::control::Detail;
use weft_agent_daemon::core::identity::Identity;
use weft_agent_daemon::core::store::Store;
use weft_api::control::{CheckStatus, NetworkCreate};
use weft_tests::callers::{plugins, start_again};
use weft_tests::encrypted::Pair;
use weft_tests::encrypted::paths::has_no_tunnel_problem;
use weft_tests::testbed::{
    Capture, Host, PATIENCE, Runtime, Testbed, Underlay, eventually, kernel_has_wireguard, knows,
    pod, transfer,
};

/// An address that nodes only advertise. No packet is sent to it.
const PUBLIC: &str = "11.0.0.1";

/// Stops an agent, and gives its cluster the id that `weft init` would have chosen.
/// That command needs WireGuard, which some tests hide.
fn stop_and_encrypt(host: &mut Host) {
    host.stop();
    let store = Store::open(&host.data_dir().join("weft.redb")).expect("the state file");
    let mut identity = Identity::load(&store).expect("a readable file").expect("a member");
    identity.cluster = encrypted_cluster_id(identity.cluster);
    store.commit(&[identity.to_write()]).expect("a write");
}

async fn driver(host: &Host, network: &str) -> String {
    host.client.network(network, Detail::Plain).await.expect("the network").driver
}

/// Checks that `init = true` creates no unencrypted cluster on a host without WireGuard.
async fn newcomer_waits_for_wireguard(host: &mut Host) {
    host.stop();
    host.start(&["--init"]);
    let has_refused = async || host.log().contains("`encrypted = false`").then_some(());
    eventually("the agent logs the remedies", has_refused).await;
    assert_eq!(host.client.status().await.expect("a status").cluster, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_encrypts_unless_the_operator_opts_out() {
    let mut testbed = Testbed::new(Underlay::V4).await;
    for (settings, command, expected) in [
        ("", "init", "overlay-encrypted"),
        ("init = true", "status", "overlay-encrypted"),
        ("encrypted = false", "init --encrypted", "overlay-encrypted"),
        ("encrypted = true\naccept_plaintext = true", "init", "overlay-encrypted"),
        ("", "init --encrypted=false", "overlay"),
        ("accept_plaintext = true", "init", "overlay"),
        ("init = true\nencrypted = false", "status", "overlay"),
    ] {
        let (host, config) = (testbed.add_host().await, testbed.config());
        std::fs::write(&config, settings).expect("a file");
        let host = &mut testbed.hosts[host];
        host.start(&["--config", &config]);
        host.answers().await;
        host.weft(&Vec::from_iter(command.split(' '))).done();
        host.is_one_of(1).await;
        host.weft(&["network", "create", "blue"]).done();
        assert_eq!(driver(host, "blue").await, expected, "{settings}; {command}");
        host.stop();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn by_default_two_hosts_need_three_ports_and_show_no_payload() {
    let mut testbed = Testbed::new(Underlay::V4).await;
    for _ in 0..2 {
        let host = testbed.add_host().await;
        let rules = "type filter hook input priority 0; policy drop; iif lo accept; \
            ct state established accept; tcp dport 7950 accept; udp dport { 7950, 7951 } accept;";
        testbed.hosts[host].nft(&format!("table inet wall {{ chain in {{ {rules} }}; }}")).done();
    }
    testbed.start_agents(&[]).await;
    let capture = Capture::on(&testbed.hosts[1].namespace);
    for ran in [
        testbed.hosts[0].weft(&["init"]),
        testbed.invite_and_join(0, 1, &[]),
        testbed.hosts[0].weft(&["network", "create", "blue"]),
    ] {
        assert!(ran.code == 0 && !ran.stderr.contains("warning"), "{ran:?}");
    }
    knows(&testbed.hosts[1].client, "blue").await;
    let pair = Pair::attach(&testbed, "blue").await;
    pair.talk().await;
    let sent = transfer(&pair.near.0, &pair.far.0, pair.far()[0], "password", 1 << 20, PATIENCE);
    sent.await.expect("a complete transfer");
    let captured = capture.end();
    assert!(captured.bytes > 1 << 18 && captured.labels.is_empty(), "{captured:?}");
    testbed.hosts.iter().for_each(has_no_tunnel_problem);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_host_with_wireguard_creates_or_joins_an_encrypted_cluster() {
    let mut testbed = Testbed::cluster(1).await;
    stop_and_encrypt(&mut testbed.hosts[0]);
    testbed.add_host().await;
    testbed.add_host().await;
    for host in &mut testbed.hosts {
        host.hide_wireguard_go();
        host.start(&[]);
        host.answers().await;
    }
    let [member, founder, newcomer] = &testbed.hosts[..] else { panic!("three hosts") };
    let invitation = testbed.path("invitation").display().to_string();
    member.weft(&["invite", "-o", &invitation]).done();
    for (host, ran) in [
        (founder, founder.weft(&["init"])),
        (newcomer, newcomer.weft(&["join", "--token-file", &invitation])),
    ] {
        let status: Value = host.weft(&["status", "--json"]).json();
        if kernel_has_wireguard() {
            ran.done();
            assert_eq!(status["encryption"]["by_default"], true, "{status}");
        } else {
            ran.fails(1, "an encrypted cluster: this kernel has no WireGuard");
            ran.refuses(&["modprobe wireguard", "wireguard-go"]);
            assert_eq!(status["state"], "none");
            let finding = host.doctor().checks.into_iter().find(|it| it.check == "encryption");
            assert_eq!(finding.expect("a finding").status, CheckStatus::Warn);
        }
    }
    if !kernel_has_wireguard() {
        founder.weft(&["init"]).refuses(&["--encrypted=false"]);
        founder.weft(&["init", "--encrypted=false"]).done();
        newcomer_waits_for_wireguard(&mut testbed.hosts[2]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_encrypted_cluster_encrypts_by_default_through_every_interface() {
    let (mut testbed, callers) = plugins(1, "local", "").await;
    stop_and_encrypt(&mut testbed.hosts[0]);
    start_again(&mut testbed, 0, "local").await;
    let (host, docker, runtime) = (&testbed.hosts[0], &callers[0], Runtime::on(&testbed, 0));
    let cases = [("default", "overlay-encrypted"), ("exempt", "overlay")];
    for (number, (case, expected)) in cases.into_iter().enumerate() {
        let is_exempt = case == "exempt";
        let names = ["cli", "all-engines", "api", "cni", "docker"].map(|by| format!("{by}-{case}"));
        let [cli, all_engines, api, cni, local] = &names;
        let flag = Vec::from_iter(is_exempt.then_some("--encrypted=false"));
        let options = if is_exempt { json!({"encrypted": "false"}) } else { json!({}) };

        host.weft(&[&["network", "create", cli], &flag[..]].concat()).done();
        let mut request = NetworkCreate::named(api);
        request.options = serde_json::from_value(options.clone()).expect("options");
        host.client.create_network(&request).await.expect("a network");
        request.name.clone_from(all_engines);
        request.options.insert(DOCKER_OPTION.to_owned(), "true".to_owned());
        host.client.create_network(&request).await.expect("a `--docker` network");
        let list = runtime.list(cni, "1.0.0", options.clone(), &[]);
        let added = runtime.add(&list, &pod(case, &testbed.sandbox(case)));
        assert!(added.is_ok(), "{added:?}");
        let subnet = format!("10.7.{number}.0/24");
        let gateway = docker.gateway(&docker.pool(local, &subnet), "");
        let options = json!({"com.docker.network.generic": options});
        docker.network(&format!("{number:012}{:052}", 0), &subnet, &gateway, options);
        for name in &names {
            assert_eq!(driver(host, name).await, expected, "{name}");
        }
    }

    assert!(host.weft(&["status"]).stdout.contains("on by default; unencrypted networks: 5"));

    testbed.hosts[0].stop();
    start_again(&mut testbed, 0, "global").await;
    for (number, (case, expected)) in cases.into_iter().enumerate() {
        let name = format!("swarm-{case}");
        let mut options = json!({"network": name});
        if case == "exempt" {
            options["encrypted"] = "false".into();
        }
        let data = json!([{"AddressSpace": "", "Pool": format!("10.8.{number}.0/24"),
                           "Gateway": format!("10.8.{number}.1/24")}]);
        let id = format!("l90db1umq2kdmpkbhk7z0gkz{number}");
        let body = json!({"NetworkID": id, "Options": options, "IPv4Data": data});
        docker.call("NetworkDriver.AllocateNetwork", body);
        assert_eq!(driver(&testbed.hosts[0], &name).await, expected, "{name}");
    }
}

/// Returns a host that drops its packets to [`PUBLIC`].
async fn public_host() -> Testbed {
    let mut testbed = Testbed::new(Underlay::V4).await;
    testbed.add_host().await;
    let chain = format!("type filter hook output priority 0; ip daddr {PUBLIC} counter drop;");
    testbed.hosts[0].run("nft", &[&format!("table ip wall {{ chain out {{ {chain} }}; }}")]);
    testbed
}

/// Starts the first host's agent with the address [`PUBLIC`], and more settings.
async fn start_public(testbed: &mut Testbed, more: &str) {
    let (config, host) = (testbed.config(), &mut testbed.hosts[0]);
    if host.runs() {
        host.stop();
    }
    let settings = format!("local_address = \"{}\"\n{more}", host.address());
    std::fs::write(&config, settings).expect("a file");
    host.start(&["--config", &config, "--advertise", PUBLIC]);
    host.answers().await;
}

/// Joins a new host, which rewrites the public address to the private one before any packet leaves.
/// Returns the number of warnings.
async fn join_public(testbed: &mut Testbed) -> usize {
    let (private, invitation) = (testbed.hosts[0].address(), testbed.path("invitation"));
    let invitation = invitation.to_str().expect("a path");
    testbed.hosts[0].weft(&["invite", "-o", invitation]).done();
    let new = testbed.add_host().await;
    let new = &mut testbed.hosts[new];
    let chain = format!("type nat hook output priority 0; ip daddr {PUBLIC} dnat to {private};");
    new.run("nft", &[&format!("table ip private {{ chain out {{ {chain} }}; }}")]);
    new.run("ip", &["route", "add", PUBLIC, "via", &private.to_string()]);
    new.start(&[]);
    new.answers().await;
    warnings(new, &format!("join --token-file {invitation}"))
}

/// Runs a command, and counts its warnings about plaintext.
fn warnings(host: &Host, line: &str) -> usize {
    let ran = host.weft(&Vec::from_iter(line.split(' ')));
    ran.done();
    let words = ["warning: ", PUBLIC, "weft network encrypt", "accept_plaintext"];
    ran.stderr.lines().filter(|line| words.iter().all(|word| line.contains(word))).count()
}

fn finding(host: &Host) -> Option<Finding> {
    host.doctor().checks.into_iter().find(|it| it.check == "plaintext")
}

#[tokio::test(flavor = "multi_thread")]
async fn an_opt_out_causes_no_warning_on_any_node() {
    let mut testbed = public_host().await;
    start_public(&mut testbed, "").await;
    assert_eq!(warnings(&testbed.hosts[0], "init"), 0);
    assert_eq!(warnings(&testbed.hosts[0], "network create blue --encrypted=false"), 0);
    assert_eq!(finding(&testbed.hosts[0]), None);

    testbed.hosts[0].weft(&["leave", "--force"]).done();
    assert_eq!(warnings(&testbed.hosts[0], "init --encrypted=false"), 0);
    assert_eq!(warnings(&testbed.hosts[0], "network create blue"), 0);
    start_public(&mut testbed, "").await;
    assert_eq!(join_public(&mut testbed).await, 0);
    assert!(testbed.hosts.iter().all(|host| finding(host).is_none()));
}

mod tier_ci {
    use weft_tests::testbed::{Release, weft_binary};

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_earlier_default_causes_warnings_until_the_operator_encrypts_or_accepts() {
        let (release, mut testbed) = (Release::Last.binary(), public_host().await);
        testbed.hosts[0].install(&release);
        start_public(&mut testbed, "").await;
        testbed.hosts[0].install(&weft_binary());
        testbed.hosts[0].weft(&["init"]).refuses(&["another release's agent"]);
        testbed.hosts[0].install(&release);
        testbed.hosts[0].weft(&["init"]).done();
        testbed.hosts[0].install(&weft_binary());
        start_public(&mut testbed, "").await;
        let host = &testbed.hosts[0];
        host.is_one_of(1).await;
        assert_eq!(warnings(host, "network create secret --encrypted"), 0);
        assert_eq!(finding(host), None);
        assert_eq!(warnings(host, "network create blue"), 1);
        let found = finding(host).expect("a finding");
        assert_eq!(found.status, CheckStatus::Warn);
        assert!(found.detail.contains("of `blue` is unencrypted"), "{found:?}");
        assert!(found.hint.as_ref().is_some_and(|it| it.contains("`weft network encrypt --all`")));

        start_public(&mut testbed, "accept_plaintext = true").await;
        let host = &testbed.hosts[0];
        assert_eq!(warnings(host, "network create green"), 0);
        assert_eq!(finding(host), None);
        let counter = host.nft("list table ip wall").stdout;
        assert!(counter.contains("packets 0 "), "{counter}");
        assert_eq!(join_public(&mut testbed).await, 1);
    }
}
