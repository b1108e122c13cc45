//! `weft init --encrypted`, and the warnings about unencrypted networks on public addresses.

use serde_json::{Value, json};
use weft_agent_client::docker_networks::DOCKER_OPTION;
use weft_agent_client::encryption::encrypted_cluster_id;
use weft_agent_daemon::control::Detail;
use weft_agent_daemon::core::identity::Identity;
use weft_agent_daemon::core::store::Store;
use weft_api::control::{CheckStatus, NetworkCreate};
use weft_tests::callers::{plugins, start_again};
use weft_tests::testbed::{Host, Runtime, Testbed, Underlay, kernel_has_wireguard, pod};

/// Stops an agent, and gives its cluster the id that `weft init --encrypted` would have chosen.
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
        (founder, founder.weft(&["init", "--encrypted"])),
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
        }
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

/// The node only advertises the address, and no packet is sent to it.
#[tokio::test(flavor = "multi_thread")]
async fn a_public_address_causes_warnings_until_the_operator_encrypts_or_accepts() {
    const PUBLIC: &str = "11.0.0.1";
    let mut testbed = Testbed::new(Underlay::V4).await;
    testbed.add_host().await;
    let (config, host) = (testbed.config(), &mut testbed.hosts[0]);
    let chain = format!("type filter hook output priority 0; ip daddr {PUBLIC} counter drop;");
    host.run("nft", &[&format!("table ip wall {{ chain out {{ {chain} }}; }}")]);
    let start = async |host: &mut Host, more: &str| {
        let settings = format!("local_address = \"{}\"\n{more}", host.address());
        std::fs::write(&config, settings).expect("a file");
        host.start(&["--config", &config, "--advertise", PUBLIC]);
        host.answers().await;
    };
    let warnings = |host: &Host, line: &str| {
        let ran = host.weft(&line.split(' ').collect::<Vec<_>>());
        ran.done();
        let is_warning = |line: &&str| line.starts_with("warning: ") && line.contains(PUBLIC);
        let has_remedies = |line: &&str| {
            line.contains("weft network encrypt") && line.contains("accept_plaintext")
        };
        ran.stderr.lines().filter(is_warning).filter(has_remedies).count()
    };
    let finding = |host: &Host| host.doctor().checks.into_iter().find(|it| it.check == "plaintext");

    start(host, "").await;
    assert_eq!(warnings(host, "init"), 1);
    assert_eq!(warnings(host, "network create secret --encrypted"), 0);
    assert_eq!(finding(host), None);
    assert_eq!(warnings(host, "network create blue"), 1);
    let found = finding(host).expect("a finding");
    assert_eq!(found.status, CheckStatus::Warn);
    assert!(found.detail.contains("of `blue` is unencrypted"), "{found:?}");
    assert!(found.hint.as_ref().is_some_and(|it| it.contains("`weft network encrypt --all`")));

    host.stop();
    start(host, "accept_plaintext = true").await;
    assert_eq!(warnings(host, "network create green"), 0);
    assert_eq!(finding(host), None);
    let counter = host.nft("list table ip wall").stdout;
    assert!(counter.contains("packets 0 "), "{counter}");

    // The new host rewrites the public address to the private one before any packet leaves.
    let (private, invitation) = (host.address(), testbed.path("invitation"));
    let invitation = invitation.to_str().expect("a path");
    testbed.hosts[0].weft(&["invite", "-o", invitation]).done();
    let new = testbed.add_host().await;
    let new = &mut testbed.hosts[new];
    let chain = format!("type nat hook output priority 0; ip daddr {PUBLIC} dnat to {private};");
    new.run("nft", &[&format!("table ip private {{ chain out {{ {chain} }}; }}")]);
    new.run("ip", &["route", "add", PUBLIC, "via", &private.to_string()]);
    new.start(&[]);
    new.answers().await;
    assert_eq!(warnings(new, &format!("join --token-file {invitation}")), 1);
}
