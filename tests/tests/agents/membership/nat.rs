//! Joins and address changes across NAT, in clusters that do not encrypt by default.

use std::net::IpAddr;

use weft_agent_client::views::{Code, Finding, NodeReport};
use weft_api::control::{CheckStatus, ClusterState, NetworkCreate};
use weft_tests::testbed::{
    GOSSIP_PORT, Host, Internet, Nat, PATIENCE, Site, Testbed, eventually, eventually_within,
};

use super::fixture::{Pair, accept, invite, start, token_file};

const CLOUD: Site = Site::behind(Nat::OneToOne);

async fn with_founder(sites: &[Site]) -> (Testbed, Internet) {
    let (mut testbed, internet) = Internet::build(sites).await;
    testbed.start_agents(&[]).await;
    testbed.hosts[0].weft(&["init", "--encrypted=false"]).done();
    (testbed, internet)
}

/// Restarts an agent with the two settings for a host behind NAT.
async fn advertise(testbed: &mut Testbed, host: usize, public: IpAddr) {
    let config = testbed.path(&format!("public-{host}.toml")).display().to_string();
    let host = &mut testbed.hosts[host];
    let settings = format!("advertise = \"{public}\"\nlocal_address = \"{}\"\n", host.address());
    std::fs::write(&config, settings).unwrap();
    host.stop();
    start(host, &["--config", &config]).await;
}

/// Checks that a refused host is in no cluster, and that the cluster has no record of it.
async fn assert_no_trace(testbed: &Testbed, refused: usize, members: usize) {
    let status = testbed.hosts[refused].client.status().await.unwrap();
    assert!(status.cluster.is_none() && status.state != ClusterState::Ready, "{status:?}");
    let founder = &testbed.hosts[0].client;
    assert_eq!(founder.members().await.unwrap().len(), members);
    founder.create_network(&NetworkCreate::named("unblocked")).await.unwrap();
}

fn failures(host: &Host) -> Vec<Finding> {
    let ran = host.weft(&["doctor", "--json"]);
    let mut checks = serde_json::from_str::<NodeReport>(&ran.stdout).unwrap().checks;
    checks.retain(|check| check.status == CheckStatus::Fail);
    assert_eq!(ran.code == 0, checks.is_empty(), "{ran:?}");
    checks
}

#[tokio::test(flavor = "multi_thread")]
async fn a_join_is_refused_until_the_seeds_advertised_address_is_reachable() {
    let (mut testbed, internet) = with_founder(&[CLOUD, Site::public()]).await;
    let (private, public) = (testbed.hosts[0].address(), internet.public_address(0));
    let file = invite(&testbed, "one", &[]);
    let join = |host: &Host| host.weft(&["join", "--token-file", &file, &public.to_string()]);
    let unreachable = format!("advertised address `{private}:{GOSSIP_PORT}`");
    join(&testbed.hosts[1]).refuses(&[&unreachable, "`h1`", "`local_address`", "unencrypted"]);
    assert_no_trace(&testbed, 1, 1).await;

    // The refused host can use the same invitation again.
    advertise(&mut testbed, 0, public).await;
    join(&testbed.hosts[1]).done();
    Pair::attach(&testbed).await;
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn an_issuer_with_a_private_address_is_explained() {
        let (testbed, internet) = with_founder(&[CLOUD, CLOUD.lan(2), CLOUD]).await;
        let (file, private) = (invite(&testbed, "one", &[]), testbed.hosts[0].address());
        let command = "`weft join --mesh PUBLIC_ADDRESS`";
        let advice = ["is a private address", command, "`advertise`", "both hosts"];
        // The last host has the issuer's address itself.
        for host in &testbed.hosts[1..] {
            accept(host, &file).refuses(&[&advice[..], &[&private.to_string()]].concat());
        }
        let (token, public) = (token_file(&testbed, "token"), internet.public_address(0));
        let joined = testbed.hosts[2].weft(&["join", "--token-file", &token, &public.to_string()]);
        joined.refuses(&[&format!("advertised address `{private}:{GOSSIP_PORT}`")]);
        assert_no_trace(&testbed, 2, 1).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_join_is_refused_if_a_private_member_behind_the_seed_is_unreachable() {
        let sites = [CLOUD.hosts(2).hairpinning(), Site::public()];
        let (mut testbed, internet) = with_founder(&sites).await;
        advertise(&mut testbed, 0, internet.public_address(0)).await;
        testbed.invite_and_join(0, 1, &[]).done();
        let address = format!("`{}:{GOSSIP_PORT}`", testbed.hosts[1].address());
        testbed.invite_and_join(0, 2, &[]).refuses(&["`h2`", &address, "weft join --mesh"]);
        assert_no_trace(&testbed, 2, 2).await;

        testbed.hosts[1].kill();
        testbed.invite_and_join(0, 2, &[]).done();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_host_that_only_connects_outwards_is_refused_and_the_seed_records_it() {
        let (testbed, _internet) =
            with_founder(&[Site::public(), Site::behind(Nat::Symmetric)]).await;
        let address = format!("{}:{GOSSIP_PORT}", testbed.hosts[1].address());
        testbed.invite_and_join(0, 1, &[]).refuses(&[&address, "docs/guides/vpn.md"]);
        assert_no_trace(&testbed, 1, 1).await;
        let is_refusal =
            |line: &str| ["h2", "refused", &address].iter().all(|it| line.contains(it));
        eventually("the refusal is an event", async || {
            testbed.hosts[0].weft(&["events"]).stdout.lines().any(is_refusal).then_some(())
        })
        .await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn doctor_reports_a_changed_public_address_on_both_sides() {
        let (mut testbed, mut internet) =
            with_founder(&[Site::public(), Site::behind(Nat::PortPreserving)]).await;
        for port in [GOSSIP_PORT, 4789] {
            internet.forward_port(1, port, port);
        }
        let old = internet.public_address(1);
        advertise(&mut testbed, 1, old).await;
        testbed.invite_and_join(0, 1, &[]).done();
        let pair = Pair::attach(&testbed).await;

        let new = internet.renumber(1);
        let names_both = |finding: &Finding| {
            [old, new].iter().all(|address| finding.detail.contains(&address.to_string()))
                && finding.hint.as_ref().is_some_and(|hint| hint.contains("`advertise`"))
        };
        let [peer, home] = &testbed.hosts[..] else { panic!("two hosts") };
        let assert_reported = |host: &Host, code: Code| {
            let found = failures(host);
            assert!(
                found.iter().any(|it| it.is_any(&[code]) && names_both(it)),
                "{code:?}: {found:#?}"
            );
            let text = host.weft(&["doctor"]).stdout;
            let mut hints = text.lines().filter(|line| line.contains("hint:"));
            assert!(!hints.any(|it| it.contains("NEW_ADDRESS") || it.contains("4789")), "{text}");
        };
        assert_reported(home, Code::AddressOutdated);
        eventually_within(PATIENCE * 3, "the peer sees the host alternate", async || {
            failures(peer).into_iter().find(|it| it.is_any(&[Code::PeerFlapping]))
        })
        .await;
        // The peers' states keep changing, and the reports must not.
        for _ in 0..3 {
            assert_reported(peer, Code::PeerFlapping);
            assert_reported(home, Code::AddressOutdated);
        }

        advertise(&mut testbed, 1, new).await;
        pair.connects().await;
        for host in &testbed.hosts {
            eventually("doctor passes", async || failures(host).is_empty().then_some(())).await;
        }
    }
}
