//! `weft network encrypt` (ADR 99).

mod features;

use std::net::IpAddr;
use std::time::Duration;

use serde_json::{Value, json};
use weft_agent_daemon::control::Detail;
use weft_api::Definition;
use weft_api::control::CheckStatus;
use weft_datapath::kernel::namespace::run_in;
use weft_tests::live_encryption::{
    Connection, Pair, STEPS, UNFINISHED, encrypt, is_readable, survives_a_kill,
    switches_under_traffic,
};
use weft_tests::testbed::{
    Cut, Host, Release, Runtime, Sandbox, Testbed, Underlay, addresses, eventually,
    kernel_has_wireguard, knows, pod, transfer, weft_binary,
};

async fn is_encrypted(host: &Host, network: &str) -> bool {
    let found = host.client.network(network, Detail::Plain).await.expect("the network");
    found.driver == Definition::ENCRYPTED_OVERLAY
}

async fn doctor_is_silent(host: &Host) {
    eventually("doctor reports nothing about tunnels or networks", async || {
        let mut checks = host.doctor().checks;
        checks.retain(|one| {
            let topics = ["encrypt", "tunnel", "network", "data path", "fast path", "shortcut"];
            one.status != CheckStatus::Ok && topics.iter().any(|it| one.check.contains(it))
        });
        checks.iter().for_each(|check| eprintln!("{check:?}"));
        checks.is_empty().then_some(())
    })
    .await;
}

async fn remove(testbed: &Testbed, network: &str, pair: Pair) {
    pair.detach(testbed).await;
    eventually("the network is removed", async || {
        (testbed.hosts[0].weft(&["network", "rm", network]).code == 0).then_some(())
    })
    .await;
    eventually("the second host knows of the removal", async || {
        testbed.hosts[1].client.network(network, Detail::Plain).await.err()
    })
    .await;
}

fn ip(sandbox: &Sandbox, line: &str) {
    let run = || std::process::Command::new("ip").args(line.split(' ')).status();
    assert!(run_in(sandbox.namespace(), run).expect("the namespace").expect("ip").success());
}

/// Renames a container's `eth0`. The agent is frozen meanwhile, because it would repair the
/// interface while the interface is down.
fn rename_interface(host: &mut Host, sandbox: &Sandbox) {
    host.freeze();
    ip(sandbox, "link set eth0 down");
    ip(sandbox, "link set eth0 name lan up");
    host.thaw();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_network_is_encrypted_and_its_connections_survive() {
    for underlay in [Underlay::V4, Underlay::V6] {
        let testbed = Testbed::cluster_on(underlay, 3).await;
        let pause = switches_under_traffic(&testbed).await;
        eprintln!("the connection paused for {pause:?} on {underlay:?}");
        for host in &testbed.hosts {
            doctor_is_silent(host).await;
        }
        eventually("VXLAN's port is no longer exempt from conntrack", async || {
            let rules = testbed.hosts[0].nft("list table inet weft-tunnels").stdout;
            (!rules.contains("4789")).then_some(())
        })
        .await;
        let idle = testbed.hosts[2].kernel().await;
        assert!(idle.observed.wireguard.is_some(), "a host without containers holds its device");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn services_policies_and_host_access_continue() {
    let testbed = Testbed::cluster(2).await;
    let [one, two] = &testbed.hosts[..] else { panic!("two hosts") };
    let pair = Pair::create(&testbed, "blue", &["--multicast"]).await;
    let other = Pair::create(&testbed, "green", &[]).await;
    let (guest, _) = testbed.attach(0, "blue", "guest").await;
    let (near, far) = (addresses(&pair.near.1)[0], addresses(&pair.far.1)[0]);
    let policy = testbed.path("policy.yml");
    let rules = "isolate: {ingress: all}\nallow:\n  - {from: name:blue-near, to: containers}\n  \
                 - {from: host, to: containers}\n";
    std::fs::write(&policy, format!("name: p\nnetwork: blue\nmode: enforce\n{rules}"))
        .expect("a file");
    one.weft(&["policy", "apply", policy.to_str().expect("a path")]).done();
    one.weft(&["expose", "blue"]).done();
    let service = two.weft(&["service", "create", "blue-far", "--network", "blue"]).line();
    let vip: IpAddr = service.parse().expect("an address");
    eventually("the service has its backend", async || {
        transfer(&pair.near.0, &pair.far.0, vip, "service", 1, Duration::from_secs(1)).await.ok()
    })
    .await;
    let (client, server) = (pair.near.0.namespace(), pair.far.0.namespace());
    let connections =
        [Connection::open(client, server, vip), Connection::open(&one.namespace, server, far)];
    guest.reaches_none_of(&[far]).await;

    encrypt(one, "blue");
    for connection in connections {
        connection.end().await;
    }
    assert!(!is_readable(&testbed, [&pair.near.0, &pair.far.0], &[far, vip]).await);
    guest.reaches_none_of(&[far, near]).await;
    assert!(other.is_readable(&testbed).await, "another network must not change");
    doctor_is_silent(one).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cni_configurations_keep_working_and_a_redeployment_is_encrypted_at_once() {
    let testbed = Testbed::cluster(2).await;
    let runtimes = [0, 1].map(|host| Runtime::on(&testbed, host));
    let options = json!({"encrypted": false, "subnet": "10.70.0.0/24"});
    let lists = [0, 1].map(|host| runtimes[host].list("pods", "1.0.0", options.clone(), &[]));
    let sandboxes = ["near", "far"].map(|name| testbed.sandbox(name));
    let pods = [pod("near", &sandboxes[0]), pod("far", &sandboxes[1])];
    let deploy = async || {
        runtimes[0].added(&lists[0], &pods[0]);
        knows(&testbed.hosts[1].client, "pods").await;
        runtimes[1].added(&lists[1], &pods[1]);
        let far = testbed.hosts[1].client.network("pods", Detail::Plain).await;
        addresses(&far.expect("the network").endpoints[0])
    };
    let ends = [&sandboxes[0], &sandboxes[1]];
    let far = deploy().await;
    assert!(is_readable(&testbed, ends, &far).await);

    encrypt(&testbed.hosts[1], "pods");
    assert!(!is_readable(&testbed, ends, &far).await);
    for host in 0..2 {
        runtimes[host].check(&lists[host], &pods[host]).expect("CHECK passes");
        runtimes[host].del(&lists[host], &pods[host]);
    }
    eventually("the network is removed", async || {
        (testbed.hosts[1].weft(&["network", "rm", "pods"]).code == 0).then_some(())
    })
    .await;
    eventually("the first host knows of the removal", async || {
        testbed.hosts[0].client.network("pods", Detail::Plain).await.err()
    })
    .await;
    let far = deploy().await;
    assert!(!is_readable(&testbed, ends, &far).await);
    let created = testbed.hosts[0].weft(&["network", "create", "pods", "--encrypted=false"]);
    assert!(created.code == 0 && created.stderr.contains("`pods` is encrypted"), "{created:?}");
    let status: Value = testbed.hosts[0].weft(&["status", "--json"]).json();
    assert_eq!(status["encryption"]["encrypted_names"], json!(["pods"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_command_names_what_cannot_follow_and_changes_nothing() {
    let mut testbed = Testbed::cluster(3).await;
    let pair = Pair::create(&testbed, "blue", &[]).await;
    let refuses = |testbed: &Testbed, network: &str, words: &[&str]| {
        testbed.hosts[0].weft(&["network", "encrypt", network]).refuses(words);
    };
    refuses(&testbed, "absent", &["absent"]);
    for arguments in [&["network", "encrypt"][..], &["network", "encrypt", "blue", "--all"]] {
        let ran = testbed.hosts[0].weft(arguments);
        assert!(ran.code == 2 && ran.stderr.contains("--all"), "{ran:?}");
    }
    testbed.hosts[0].weft(&["network", "create", "wide", "--mtu", "1450"]).done();
    refuses(&testbed, "wide", &["nothing has changed", "`wide` on `h1`", "at most 1390"]);
    refuses(&testbed, "--all", &["nothing has changed", "`wide`"]);

    let (odd, _) = testbed.attach(1, "blue", "odd").await;
    rename_interface(&mut testbed.hosts[1], &odd);
    refuses(&testbed, "blue", &["container `odd` on `h2`", "nothing has changed"]);
    testbed.hosts[1].detach("odd").await;
    testbed.hosts[0].weft(&["network", "rm", "wide"]).done();
    testbed.hosts[0].weft(&["network", "create", "secret", "--encrypted"]).done();
    let (odd, _) = testbed.attach(0, "secret", "odd").await;
    rename_interface(&mut testbed.hosts[0], &odd);
    refuses(&testbed, "--all", &["container `odd` on `h1`", "nothing has changed"]);
    testbed.hosts[0].detach("odd").await;

    testbed.hosts[2].kill();
    refuses(&testbed, "blue", &["node `h3` is unreachable", "weft forget"]);
    if !kernel_has_wireguard() {
        testbed.hosts[2].hide_wireguard_go();
        testbed.hosts[2].start(&[]);
        testbed.settled().await;
        refuses(&testbed, "blue", &["node `h3`: this kernel has no WireGuard", "wireguard-go"]);
    }
    assert!(pair.is_readable(&testbed).await);
    assert_eq!(pair.near.0.link("eth0").await.mtu, 1450);
    let status: Value = testbed.hosts[1].weft(&["status", "--json"]).json();
    assert_eq!(status["encryption"]["by_default"], false);
    assert_eq!(status["encryption"]["unfinished"], json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn all_encrypts_every_network_and_those_of_a_later_member() {
    let mut testbed = Testbed::cluster(2).await;
    let pairs =
        [Pair::create(&testbed, "blue", &[]).await, Pair::create(&testbed, "red", &[]).await];
    testbed.hosts[0].weft(&["network", "create", "secret", "--encrypted"]).done();
    let done: Value = testbed.hosts[0].weft(&["network", "encrypt", "--all", "--json"]).json();
    let expected = json!({
        "encrypted": ["blue", "red"],
        "already_encrypted": ["secret"],
        "skipped": [],
        "generated_names": [],
        "adopted": [],
        "docker_overlays": [],
    });
    assert_eq!(done, expected);
    for pair in &pairs {
        assert!(!pair.is_readable(&testbed).await);
    }

    let new = testbed.add_host().await;
    testbed.hosts[new].start(&[]);
    testbed.hosts[new].answers().await;
    testbed.invite_and_join(1, new, &[]).done();
    let new = &testbed.hosts[new];
    new.weft(&["network", "create", "green"]).done();
    new.weft(&["network", "create", "exempt", "--encrypted=false"]).done();
    assert!(is_encrypted(new, "green").await && !is_encrypted(new, "exempt").await);
    assert!(new.weft(&["status"]).stdout.contains("on by default"));
    let [blue, _] = pairs;
    remove(&testbed, "blue", blue).await;
    let blue = Pair::create(&testbed, "blue", &["--encrypted=false"]).await;
    assert!(!blue.is_readable(&testbed).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_reports_an_interrupted_command_and_a_repetition_finishes_it() {
    let mut testbed = Testbed::cluster(3).await;
    survives_a_kill(&mut testbed, 0, "connect").await;
}

mod tier_ci {
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_commands_agent_is_killed_at_each_step() {
        let mut testbed = Testbed::cluster(3).await;
        for step in STEPS {
            survives_a_kill(&mut testbed, 0, step).await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_members_agent_is_killed_at_each_step() {
        let mut testbed = Testbed::cluster(3).await;
        for step in STEPS {
            survives_a_kill(&mut testbed, 1, step).await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_command_names_why_wireguard_does_not_start() {
        let mut testbed = Testbed::cluster(1).await;
        let directory = testbed.path("bin");
        let program = directory.join("wireguard-go");
        std::fs::create_dir(&directory).expect("a directory");
        std::fs::write(&program, "#!/bin/sh\ntest \"$1\" = --version\n").expect("a file");
        std::fs::set_permissions(&program, Permissions::from_mode(0o755)).expect("a mode");
        let host = &mut testbed.hosts[0];
        host.stop();
        host.set_variable("PATH", &directory);
        host.start(&[]);
        host.is_one_of(1).await;
        host.weft(&["network", "create", "blue"]).done();
        let ran = host.weft(&["network", "encrypt", "blue"]);
        if !kernel_has_wireguard() {
            ran.refuses(&["nothing has changed", "stopped at startup"]);
        }
        assert_eq!(is_encrypted(host, "blue").await, kernel_has_wireguard());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_state_file_from_before_the_change_does_not_undo_it() {
        let mut testbed = Testbed::cluster(2).await;
        let pair = Pair::create(&testbed, "blue", &[]).await;
        let (file, backup) =
            (testbed.hosts[0].data_dir().join("weft.redb"), testbed.path("backup"));
        testbed.hosts[0].stop();
        std::fs::copy(&file, &backup).expect("a copy");
        testbed.hosts[0].start(&[]);
        testbed.settled().await;
        encrypt(&testbed.hosts[1], "blue");
        // No peer can reveal the restore.
        testbed.hosts.iter_mut().for_each(Host::stop);
        std::fs::copy(&backup, &file).expect("a copy");
        testbed.hosts[0].start(&[]);
        testbed.hosts[0].is_one_of(1).await;
        assert!(!is_encrypted(&testbed.hosts[0], "blue").await, "the file is from before");
        assert!(!pair.is_readable(&testbed).await);
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_hundred_containers_on_each_host_follow() {
        let testbed = Testbed::cluster(2).await;
        let _first = Pair::create(&testbed, "blue", &[]).await;
        let mut pairs = Vec::new();
        for number in 1..100 {
            let near = testbed.attach(0, "blue", &format!("near-{number}")).await;
            pairs.push(Pair {
                near,
                far: testbed.attach(1, "blue", &format!("far-{number}")).await,
            });
        }
        for pair in pairs.iter().step_by(10) {
            pair.near.0.reaches(&addresses(&pair.far.1)).await;
        }
        let connections = Vec::from_iter(pairs.iter().step_by(10).map(Pair::connect));
        encrypt(&testbed.hosts[0], "blue");
        let mut longest = Duration::ZERO;
        for connection in connections {
            longest = longest.max(connection.end().await);
        }
        eprintln!("the longest pause was {longest:?}");
        for pair in &pairs {
            assert_eq!(pair.near.0.link("eth0").await.mtu, 1390);
            assert_eq!(pair.far.0.link("eth0").await.mtu, 1390);
        }
    }

    /// The second host has one of the networks, so the first host reaches that one much later.
    #[tokio::test(flavor = "multi_thread")]
    async fn fifty_networks_follow() {
        let testbed = Testbed::cluster(2).await;
        let mut networks = Vec::new();
        for name in (0..50).map(|number| format!("net-{number}")) {
            testbed.hosts[0].weft(&["network", "create", &name]).done();
            let near = testbed.attach(0, &name, &name).await;
            networks.push((knows(&testbed.hosts[1].client, &name).await.id, name, near));
        }
        networks.sort_by_key(|it| it.0);
        let (_, name, near) = networks.pop().expect("a network");
        let pair = Pair { near, far: testbed.attach(1, &name, "far").await };
        pair.near.0.reaches(&addresses(&pair.far.1)).await;
        let connection = pair.connect();
        encrypt(&testbed.hosts[0], "--all");
        eprintln!("the connection paused for {:?}", connection.end().await);
        assert!(!pair.is_readable(&testbed).await);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_blocked_port_is_refused_before_any_network_changes() {
        let testbed = Testbed::cluster(2).await;
        let pair = Pair::create(&testbed, "blue", &[]).await;
        testbed.cut(&[Cut::Port(7951)]);
        let ran = testbed.hosts[0].weft(&["network", "encrypt", "blue"]);
        ran.refuses(&["nothing has changed", "no WireGuard handshake", "UDP port 7951"]);
        assert!(pair.is_readable(&testbed).await);
        testbed.hosts[1].finds_well(UNFINISHED).await;
        testbed.cut(&[]);
        encrypt(&testbed.hosts[0], "blue");
        assert!(!pair.is_readable(&testbed).await);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn either_release_encrypts_a_network_of_a_mixed_cluster_and_a_rollback_keeps_that() {
        let mut testbed = Testbed::cluster_of_last_release(2).await;
        let mut pairs = Vec::new();
        for network in ["blue", "green"] {
            pairs.push((network, Pair::create(&testbed, network, &[]).await));
        }
        testbed.replace_agent(0, &weft_binary()).await;
        for (host, (network, pair)) in testbed.hosts.iter().zip(&pairs) {
            let connection = pair.connect();
            encrypt(host, network);
            connection.end().await;
            assert!(!pair.is_readable(&testbed).await, "{network}");
        }
        testbed.replace_agent(0, &Release::Last.binary()).await;
        for (network, pair) in &pairs {
            assert!(is_encrypted(&testbed.hosts[0], network).await, "{network}");
            assert!(!pair.is_readable(&testbed).await, "{network}");
        }
    }
}
