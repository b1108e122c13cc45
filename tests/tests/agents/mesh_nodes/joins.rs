//! `weft join` on a host that the members cannot reach.

use weft_tests::testbed::lookup::resolve;
use weft_tests::testbed::{Fault, Internet, Nat, Sandbox, Site, eventually, knows};

use super::fixture::{
    NETWORK, advertised, cluster, connect, found, has_silent_doctor, home, is_mesh_node, set, start,
};

#[tokio::test(flavor = "multi_thread")]
async fn a_host_behind_nat_joins_an_encrypted_cluster_with_one_command() {
    let (mut testbed, _internet) = Internet::build(&[Site::public(), Site::public(), home()]).await;
    found(&mut testbed).await;
    testbed.invite_and_join(0, 1, &[]).done();
    let joined = testbed.invite_and_join(0, 2, &[]);
    assert!(joined.code == 0 && joined.stderr.contains("as a mesh node"), "{joined:?}");
    assert!(is_mesh_node(&testbed.hosts[2]).await && !is_mesh_node(&testbed.hosts[1]).await);
    testbed.settled().await;

    let [at_home, public] = connect(&testbed, [2, 1], "web").await;
    let found =
        eventually("the name resolves", async || resolve(at_home.sandbox.namespace(), "web-b"));
    assert_eq!(found.await, public.address);
    testbed.hosts[2].weft(&["network", "create", "green"]).done();
    knows(&testbed.hosts[1].client, "green").await;
    for (host, ends) in [(2, ["web-a", "web-b"]), (1, ["web-b", "web-a"])] {
        has_silent_doctor(&testbed.hosts[host]).await;
        testbed.hosts[host].weft(&["trace", ends[0], ends[1]]).done();
    }
    let listed = testbed.hosts[1].weft(&["members", "--addresses"]).stdout;
    let mesh_address = advertised(&testbed.hosts[2]).await.to_string();
    assert!(!listed.contains(&mesh_address), "{listed}");

    let pings = public.sandbox.stream_to(at_home.address);
    testbed.hosts[2].stop();
    start(&mut testbed.hosts[2]).await;
    testbed.settled().await;
    pings.lost_nothing().await;
    assert_eq!(advertised(&testbed.hosts[2]).await.to_string(), mesh_address);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unencrypted_cluster_admits_a_mesh_node_only_on_request() {
    let (mut testbed, _internet) = Internet::build(&[Site::public(), home()]).await;
    testbed.start_agents(&[]).await;
    let [public, at_home] = &testbed.hosts[..] else { panic!("two hosts") };
    public.weft(&["init", "--encrypted=false"]).done();
    public.weft(&["network", "create", "plain"]).done();
    testbed.invite_and_join(0, 1, &[]).refuses(&["weft join --mesh"]);

    testbed.invite_and_join(0, 1, &["--mesh"]).done();
    let sandbox = Sandbox::make(at_home.run_dir().with_file_name("ns-refused"));
    let attach = ["attach", "plain", "--netns", sandbox.text(), "--name", "refused"];
    for command in [&attach[..], &["expose", "plain"]] {
        at_home.weft(command).refuses(&["weft network encrypt plain"]);
    }
    public.weft(&["service", "create", "web", "--network", "plain", "--publish", "8080:80"]).done();
    at_home.weft(&["network", "create", NETWORK, "--encrypted"]).done();
    connect(&testbed, [0, 1], "web").await;
    assert!(!at_home.nft("list ruleset").stdout.contains("8080"));

    public.weft(&["network", "encrypt", "plain"]).done();
    at_home.weft(&attach).done();
    let (_server, endpoint) = testbed.attach(0, "plain", "web").await;
    sandbox.reaches(&weft_tests::testbed::addresses(&endpoint)).await;
    assert!(at_home.nft("list ruleset").stdout.contains("weft-access"));

    at_home.weft(&["leave", "--force"]).done();
    assert_eq!(advertised(at_home).await, at_home.address());
    eventually("the host is clean", async || at_home.kernel().await.pins.is_empty().then_some(()))
        .await;
}

mod tier_ci {
    use weft_agent_client::views::Finding;
    use weft_api::control::CheckStatus;
    use weft_tests::testbed::{Release, Testbed, Underlay, weft_binary};

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_join_without_udp_names_the_port_and_leaves_no_member() {
        let (mut testbed, internet) = Internet::build(&[Site::public(), home()]).await;
        found(&mut testbed).await;
        internet.set_faults(&[Fault::BlockUdp(1)]);
        let endpoint = format!("{}:7951", internet.public_address(0));
        testbed.invite_and_join(0, 1, &["--mesh"]).refuses(&[&endpoint, "UDP"]);
        assert_eq!(testbed.hosts[0].client.members().await.unwrap().len(), 1);
        assert_eq!(testbed.hosts[1].client.status().await.unwrap().cluster, None);
        testbed.hosts[0].weft(&["network", "create", "green"]).done();

        internet.set_faults(&[]);
        testbed.invite_and_join(0, 1, &["--mesh"]).done();
        connect(&testbed, [0, 1], "web").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn only_the_first_join_through_one_to_one_nat_needs_the_public_address() {
        let sites = [Site::behind(Nat::OneToOne), home(), home().lan(2)];
        let (mut testbed, internet) = Internet::build(&sites).await;
        assert_eq!(testbed.hosts[0].address(), testbed.hosts[1].address());
        found(&mut testbed).await;
        testbed.invite_and_join(0, 1, &[]).refuses(&["`weft join PUBLIC_ADDRESS`"]);
        testbed.invite_and_join(0, 1, &[&internet.public_address(0).to_string()]).done();
        testbed.invite_and_join(0, 2, &[]).done();
        connect(&testbed, [0, 1], "web").await;
        connect(&testbed, [0, 2], "db").await;
        for host in &testbed.hosts {
            has_silent_doctor(host).await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_host_behind_nat_invites_a_host_at_another_site() {
        let (mut testbed, _internet) =
            Internet::build(&[Site::public(), home(), home().lan(2)]).await;
        found(&mut testbed).await;
        testbed.invite_and_join(0, 1, &["--mesh"]).done();
        let at_home = &testbed.hosts[1];
        let unused: serde_json::Value = at_home.weft(&["invite", "--json"]).json();
        let id = unused["id"].as_str().expect("an id");
        assert!(at_home.weft(&["invite", "ls"]).stdout.contains(id));
        at_home.weft(&["invite", "rm", id]).done();
        assert!(!testbed.hosts[0].weft(&["invite", "ls"]).stdout.contains(id));

        testbed.invite_and_join(1, 2, &[]).done();
        connect(&testbed, [1, 2], "web").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_host_cannot_advertise_a_mesh_address() {
        let (testbed, _internet) = Internet::build(&[Site::public()]).await;
        let host = &testbed.hosts[0];
        host.run("ip", &["address", "add", "0.128.0.1/24", "dev", "eth0"]);
        let mut agent = host.agent_command(&["--advertise", "0.128.0.1"]);
        host.run_agent(&mut agent).fails(2, "reserved for mesh nodes");
    }

    /// Some providers assign addresses in 240.0.0.0/4, which includes the path addresses.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_cluster_with_class_e_addresses_upgrades() {
        let mut testbed = Testbed::new(Underlay::V4).await;
        let addresses = ["240.0.0.1", "248.0.0.2"];
        for address in addresses {
            let index = testbed.add_host().await;
            let host = &mut testbed.hosts[index];
            host.run("ip", &["address", "add", &format!("{address}/4"), "dev", "eth0"]);
            host.install(&Release::Last.binary());
            host.start(&["--advertise", address]);
            host.answers().await;
        }
        testbed.hosts[0].weft(&["init"]).done();
        testbed.hosts[0].weft(&["network", "create", NETWORK]).done();
        testbed.invite_and_join(0, 1, &[]).done();
        let [one, other] = connect(&testbed, [0, 1], "web").await;

        for (index, address) in addresses.into_iter().enumerate() {
            let host = &mut testbed.hosts[index];
            host.stop();
            host.install(&weft_binary());
            host.start(&["--advertise", address]);
            testbed.settled().await;
        }
        testbed.hosts[0].weft(&["network", "encrypt", NETWORK]).done();
        one.exchanges_with(&other).await;
        for (host, address) in testbed.hosts.iter().zip(addresses) {
            assert_eq!(advertised(host).await.to_string(), address);
            // The check `mounts` depends on the test machine.
            let is_ok = |it: &Finding| it.status == CheckStatus::Ok || it.check == "mounts";
            let is_silent = async || host.doctor().checks.iter().all(is_ok).then_some(());
            eventually("doctor is silent", is_silent).await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_mesh_node_joins_the_other_release_and_keeps_its_path_when_both_switch() {
        let programs = [weft_binary(), Release::Last.binary()];
        for [member, mesh_node] in [[0, 1], [1, 0]] {
            let (mut testbed, _internet) = Internet::build(&[Site::public(), home()]).await;
            testbed.hosts[0].install(&programs[member]);
            testbed.hosts[1].install(&programs[mesh_node]);
            found(&mut testbed).await;
            testbed.invite_and_join(0, 1, &[]).done();
            assert!(is_mesh_node(&testbed.hosts[1]).await);
            let [public, at_home] = connect(&testbed, [0, 1], "web").await;
            for (host, program) in [(0, mesh_node), (1, member)] {
                testbed.replace_agent(host, &programs[program]).await;
                public.exchanges_with(&at_home).await;
            }
        }
    }
}

mod tier_long {
    use weft_tests::testbed::{Stack, Testbed, Underlay, kernel_has_wireguard};

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_mesh_node_invites_a_host_in_its_lan() {
        let (mut testbed, _internet) = Internet::build(&[Site::public(), home().hosts(2)]).await;
        found(&mut testbed).await;
        testbed.invite_and_join(0, 1, &["--mesh"]).done();
        testbed.invite_and_join(1, 2, &[]).done();
        testbed.settled().await;
        connect(&testbed, [0, 2], "web").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_cluster_has_its_old_devices_and_rules_once_the_last_mesh_node_has_left() {
        let (mut testbed, _internet) = Internet::build(&[Site::public(), home()]).await;
        testbed.start_agents(&[]).await;
        let public = &testbed.hosts[0];
        public.weft(&["init", "--encrypted=false"]).done();
        let state = async || (public.kernel().await.pins, public.saved_ruleset().await);
        let before = state().await;
        testbed.invite_and_join(0, 1, &["--mesh"]).done();
        assert_ne!(state().await, before);
        testbed.hosts[1].weft(&["leave"]).done();
        eventually("the host is as before", async || (state().await == before).then_some(())).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_forwarded_port_with_another_number_is_used() {
        let (mut testbed, mut internet) = Internet::build(&[home(), home().lan(2)]).await;
        internet.forward_port(0, 7950, 7950);
        internet.forward_port(0, 4000, 7951);
        internet.set_name("a.example", &[internet.public_address(0)]);
        set(&mut testbed.hosts[0], "endpoints", "a.example:4000");
        found(&mut testbed).await;
        testbed.invite_and_join(0, 1, &[]).done();
        connect(&testbed, [0, 1], "web").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_ipv6_only_host_joins_an_ipv4_cluster() {
        let sites = [Site::public().stack(Stack::Dual), home().stack(Stack::V6)];
        let (mut testbed, internet) = Internet::build(&sites).await;
        found(&mut testbed).await;
        testbed.invite_and_join(0, 1, &[&internet.public_ipv6(0).to_string()]).done();
        assert!(advertised(&testbed.hosts[1]).await.is_ipv4());
        connect(&testbed, [0, 1], "web").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_ipv6_cluster_gives_a_mesh_node_an_ipv6_address() {
        let sites = [Site::public().stack(Stack::V6), home().stack(Stack::V6)];
        let (testbed, _internet) = cluster(&sites).await;
        assert!(is_mesh_node(&testbed.hosts[1]).await);
        assert!(advertised(&testbed.hosts[1]).await.is_ipv6());
        connect(&testbed, [0, 1], "web").await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_member_without_wireguard_is_named_in_the_refusal() {
        let mut testbed = Testbed::new(Underlay::V4).await;
        while testbed.hosts.len() < 3 {
            testbed.add_host().await;
        }
        testbed.hosts[1].hide_wireguard_go();
        testbed.start_agents(&[]).await;
        testbed.hosts[0].weft(&["init", "--encrypted=false"]).done();
        testbed.invite_and_join(0, 1, &[]).done();
        let joined = testbed.invite_and_join(0, 2, &["--mesh"]);
        if kernel_has_wireguard() {
            joined.done();
        } else {
            joined.refuses(&["WireGuard is unavailable on `h2`"]);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_host_without_wireguard_cannot_join_a_cluster_with_mesh_nodes() {
        let mut testbed = Testbed::new(Underlay::V4).await;
        while testbed.hosts.len() < 3 {
            testbed.add_host().await;
        }
        testbed.hosts[2].hide_wireguard_go();
        testbed.start_agents(&[]).await;
        testbed.hosts[0].weft(&["init", "--encrypted=false"]).done();
        testbed.invite_and_join(0, 1, &["--mesh"]).done();
        let joined = testbed.invite_and_join(0, 2, &[]);
        if kernel_has_wireguard() {
            joined.done();
        } else {
            joined.refuses(&["a cluster with mesh nodes: this kernel has no WireGuard"]);
            assert_eq!(testbed.hosts[0].client.members().await.unwrap().len(), 2);
        }
        testbed.hosts[1].weft(&["network", "create", NETWORK, "--encrypted"]).done();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_setting_converts_a_member_and_keeps_its_containers() {
        let (mut testbed, _internet) = cluster(&[Site::public(), Site::public()]).await;
        let [one, other] = connect(&testbed, [0, 1], "web").await;
        testbed.hosts[1].weft(&["network", "create", "plain", "--encrypted=false"]).done();
        let _plain = testbed.attach(1, "plain", "old").await;
        set(&mut testbed.hosts[1], "mesh", "true");
        for is_possible in [false, true] {
            testbed.hosts[1].stop();
            start(&mut testbed.hosts[1]).await;
            testbed.settled().await;
            assert_eq!(is_mesh_node(&testbed.hosts[1]).await, is_possible);
            one.exchanges_with(&other).await;
            if !is_possible {
                testbed.hosts[1].finds("alarm", "weft network encrypt plain").await;
                testbed.hosts[1].detach("old").await;
            }
        }
    }
}
