//! The administrator's firewall rules apply to Weft's traffic, and doctor names them.

use weft_tests::testbed::eventually;

use super::fixture::{Fixture, PORT, arrives, never_arrives, route_by_default, sh, stops, udp};

/// Docker's chains, as engines before 28 create them.
const DOCKER: &str = "iptables-nft -N DOCKER-USER; iptables-nft -A DOCKER-USER -j RETURN
    iptables-nft -I FORWARD -j DOCKER-USER; iptables-nft -P FORWARD DROP";

#[tokio::test(flavor = "multi_thread")]
async fn a_ban_applies_wherever_and_whenever_it_is_added() {
    let fixture = Fixture::new().await;
    let (host, lan) = (&fixture.host().namespace, [fixture.lan().address()]);
    let sender = udp(fixture.blue.sandbox.namespace(), "::", 0);
    let ban = |port| format!("-p udp --dport {port} -j DROP");
    let [allowed, before, appended] =
        [0, 1, 2].map(|offset| udp(&fixture.lan().namespace, "::", PORT + offset));
    sh(
        host,
        &DOCKER.replacen(';', &format!("; iptables-nft -A DOCKER-USER {};", ban(PORT + 1)), 1),
    );
    arrives(&sender, &lan, &allowed).await;
    never_arrives(&sender, &lan, &before).await;

    sh(host, &format!("iptables-nft -A FORWARD {}", ban(PORT + 2)));
    stops(&sender, &lan, &appended).await;

    sh(host, "iptables-nft-save -t filter | iptables-nft-restore");
    // `nft` omits the comments that `iptables-restore` has written.
    eventually("nft can save Weft's rules", async || {
        sh(host, "nft list chain ip filter FORWARD").find("comment \"weft from")
    })
    .await;
    sh(
        host,
        "saved=$(nft list table ip filter); echo \"delete table ip filter; $saved\" | nft -f -",
    );
    arrives(&sender, &lan, &allowed).await;
    let rules = sh(host, "iptables-nft -S");
    assert_eq!(rules.matches("-i weft-").count(), 1, "{rules}");
    assert_eq!(fixture.problems(), [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_starting_agent_removes_the_rules_of_earlier_releases() {
    let mut fixture = Fixture::new().await;
    let (link, lan) = (fixture.blue.network.clone(), [fixture.lan().address()]);
    let sender = udp(fixture.blue.sandbox.namespace(), "::", 0);
    let [allowed, banned] = [0, 1].map(|offset| udp(&fixture.lan().namespace, "::", PORT + offset));
    let host = &mut fixture.testbed.hosts[0];
    host.stop();
    sh(&host.namespace, DOCKER);
    // Weft's accept rule is above the administrator's ban, and a routing rule needs no mark.
    let saved = format!(
        "-I DOCKER-USER -p udp --dport {} -j DROP\n\
         -I DOCKER-USER -i {link} -m comment --comment \"weft from {link}\" -j ACCEPT",
        PORT + 1
    );
    let restore = format!("echo '*filter\n{saved}\nCOMMIT' | iptables-nft-restore --noflush");
    sh(&host.namespace, &restore);
    sh(&host.namespace, "ip rule add to 10.61.0.0/24 lookup 7950 priority 7950");
    host.start(&[]);
    host.is_one_of(1).await;

    eventually("both rules are gone", async || {
        let rules = sh(&host.namespace, "iptables-nft -S DOCKER-USER; ip rule show priority 7950");
        (!rules.contains("weft") && !rules.contains("10.61.0.0/24")).then_some(())
    })
    .await;
    arrives(&sender, &lan, &allowed).await;
    never_arrives(&sender, &lan, &banned).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_saved_ruleset_with_a_published_service_loads_again() {
    let fixture = Fixture::new().await;
    let host = fixture.host();
    let (backend, _) = fixture.testbed.attach(0, "blue", "web").await;
    let create = "service create web --network blue -p 5000:5000/udp -p 8080:80";
    host.weft(&create.split(' ').collect::<Vec<_>>()).done();
    host.weft(&["expose", "blue"]).done();
    let client = || udp(&fixture.lan().namespace, "::", 0);
    let server = udp(backend.namespace(), "::", PORT);
    arrives(&client(), &host.addresses(), &server).await;
    host.reload_ruleset().await;
    arrives(&client(), &host.addresses(), &server).await;
    backend.reaches(&fixture.lan().addresses()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rules_of_a_probe_can_be_saved_and_loaded() {
    let fixture = Fixture::new().await;
    let host = fixture.host();
    sh(&host.namespace, DOCKER);
    let saved = eventually("nft lists the table of a probe", async || {
        std::thread::scope(|scope| {
            let doctor = scope.spawn(|| host.doctor());
            let list = || (!doctor.is_finished()).then(|| host.nft("list table inet weft-probe"));
            std::iter::from_fn(list).find(|listed| listed.stdout.contains("weft probe"))
        })
    })
    .await;
    fixture.lan().nft(&saved.stdout).done();
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_chain_that_closes_egress_is_an_event_and_fails_doctor() {
        let fixture = Fixture::new().await;
        let host = fixture.host();
        let records = async |words: [&str; 3]| {
            eventually(&format!("an event has {words:?}"), async || {
                let events = host.weft(&["events", "--network", "blue"]).stdout;
                events.lines().any(|line| words.iter().all(|it| line.contains(it))).then_some(())
            })
            .await;
        };
        let chain = "chain forward { type filter hook forward priority 5; policy drop; }";
        sh(&host.namespace, &format!("nft 'table inet mine {{ {chain}; }}'"));
        never_arrives(
            &udp(fixture.blue.sandbox.namespace(), "::", 0),
            &[fixture.lan().address()],
            &udp(&fixture.lan().namespace, "::", PORT),
        )
        .await;
        records(["error", "firewall inet mine forward", "egress from `blue`"]).await;
        let doctor = host.weft(&["doctor"]);
        assert!(doctor.stdout.contains("FAIL  firewall inet mine forward"), "{doctor:?}");
        assert_eq!(doctor.code, 1);
        sh(&host.namespace, "nft delete table inet mine");
        records(["info", "firewall inet mine forward", "passes again"]).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_final_reject_counts_as_the_policy_only_if_docker_bypasses_it() {
        let fixture = Fixture::new().await;
        let (host, lan) = (&fixture.host().namespace, [fixture.lan().address()]);
        let sender = udp(fixture.blue.sandbox.namespace(), "::", 0);
        let receiver = udp(&fixture.lan().namespace, "::", PORT);
        sh(host, "iptables-nft -A FORWARD -o tun -j ACCEPT; iptables-nft -A FORWARD -j REJECT");
        fixture.host().finds("firewall ip filter FORWARD", "egress from `blue`").await;
        never_arrives(&sender, &lan, &receiver).await;
        for change in [DOCKER, "iptables-nft -A FORWARD -i br0 -j ACCEPT"] {
            sh(host, change);
            arrives(&sender, &lan, &receiver).await;
        }
        sh(host, "iptables-nft -I FORWARD -j DROP");
        fixture.host().finds("firewall ip filter FORWARD", "egress from `blue`").await;
        never_arrives(&sender, &lan, &receiver).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn doctor_names_a_chain_only_if_it_blocks_a_probe_and_no_probe_leaves() {
        let fixture = Fixture::new().await;
        let (host, lan) = (fixture.host(), fixture.lan());
        route_by_default(host, lan);
        let count = "nft 'table inet seen { chain in { type filter hook prerouting priority 0; \
            ip daddr 198.51.100.0/24 counter; ip6 daddr 2001:db8::/32 counter; }; }'";
        sh(&lan.namespace, count);
        let nft = |command: &str| sh(&host.namespace, &format!("nft '{command}'"));
        let check = "firewall inet mine forward";
        nft(
            "table inet mine { chain forward { type filter hook forward priority 5; policy drop; }; }",
        );
        host.finds(check, "the policy of chain").await;
        host.finds(check, "egress from `green` to [2001:db8:").await;
        nft("add rule inet mine forward iifname \"weft-*\" accept");
        host.finds(check, "probes: UDP replies to `blue`, UDP replies to `green`").await;
        nft("add rule inet mine forward ct state established accept");
        fixture.blue.sandbox.reaches(&lan.addresses()).await;
        assert_eq!(fixture.problems(), [""; 0]);

        let (backend, _) = fixture.testbed.attach(0, "blue", "web").await;
        host.weft(&["service", "create", "web", "--network", "blue", "-p", "5000:5000/udp"]).done();
        let (client, server) = (udp(&lan.namespace, "::", 0), udp(backend.namespace(), "::", PORT));
        nft("add rule inet mine forward reject");
        host.finds(check, "published port 5000/udp").await;
        never_arrives(&client, &host.addresses(), &server).await;
        nft("insert rule inet mine forward oifname \"weft-*\" accept");
        arrives(&client, &host.addresses(), &server).await;
        assert_eq!(fixture.problems(), [""; 0]);

        sh(&host.namespace, "iptables-legacy -P FORWARD DROP");
        host.finds("firewall iptables-legacy", "egress from `blue`").await;
        let seen = sh(&lan.namespace, "nft list table inet seen");
        assert_eq!(seen.matches("packets 0 ").count(), 2, "{seen}");
        // The agent also probes in the background.
        let left = || sh(&host.namespace, "nft list tables; ip link");
        let is_clean = async || (!left().contains("probe")).then_some(());
        eventually("the probes' table and link are removed", is_clean).await;
    }
}
