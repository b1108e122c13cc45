//! `weft invite`.

use std::io::Write;
use std::process::Stdio;

use weft_agent_client::invitations::{InvitationResource, InvitationState, InviteRequest};
use weft_tests::testbed::{Clock, Host, Ran, Release, Testbed, Underlay, eventually, weft_binary};

use super::fixture::{Pair, accept, invite, ip, node_id, sees_failed, start, token_file};

/// Adds hosts whose agents are in no cluster.
async fn with_newcomers(mut testbed: Testbed, count: usize) -> Testbed {
    for _ in 0..count {
        let host = testbed.add_host().await;
        start(&mut testbed.hosts[host], &[]).await;
    }
    testbed
}

fn listed(host: &Host) -> Vec<InvitationResource> {
    host.weft(&["invite", "ls", "--all", "--json"]).json()
}

fn active(host: &Host) -> Vec<InvitationResource> {
    host.weft(&["invite", "ls", "--json"]).json()
}

async fn restart(host: &mut Host) {
    host.kill();
    start(host, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_piped_invitation_is_all_that_a_host_needs() {
    for (underlay, command) in [(Underlay::V4, "invite"), (Underlay::V6, "invite --json")] {
        let testbed = with_newcomers(Testbed::cluster_on(underlay, 1).await, 1).await;
        let [issuer, host] = &testbed.hosts[..] else { panic!("two hosts") };
        let text = issuer.weft(&command.split(' ').collect::<Vec<_>>()).stdout;
        let [created] = &active(issuer)[..] else { panic!("not one invitation") };
        assert!(created.uses == 1 && (1800..=3600).contains(&created.expires_in_seconds));

        let mut join = host.command(&["join"]).stdin(Stdio::piped()).spawn().unwrap();
        join.stdin.take().unwrap().write_all(format!("# for h2\n{text}").as_bytes()).unwrap();
        assert!(join.wait().unwrap().success());
        Pair::attach(&testbed).await;

        let event = format!("was used by {}", host.address());
        let events = eventually("the use is an event", async || {
            Some(issuer.weft(&["events"]).stdout).filter(|events| events.contains(&event))
        })
        .await;
        let table = issuer.weft(&["invite", "ls", "--all"]).stdout;
        assert!(table.contains("1 of 1") && active(issuer).is_empty(), "{table}");
        assert!(![events, table, issuer.log(), host.log()].concat().contains("weft2-"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invitation_ages_while_its_issuer_is_down_and_is_never_revived() {
    let mut testbed = with_newcomers(Testbed::cluster(1).await, 1).await;
    let clock = Clock::make(&testbed.path("clock"));
    testbed.hosts[0].set_clock(&clock);
    let first = invite(&testbed, "first", &[]);
    // The second step sets the clock back to the first invitation's lifetime.
    for offset_s in [7200, 0] {
        let latest = invite(&testbed, "latest", &[]);
        clock.set(offset_s);
        restart(&mut testbed.hosts[0]).await;
        for file in [&first, &latest] {
            accept(&testbed.hosts[1], file).fails(1, "has expired");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_disk_does_not_revive_a_used_invitation() {
    let mut testbed = with_newcomers(Testbed::cluster(2).await, 2).await;
    let file = invite(&testbed, "one", &[]);
    testbed.hosts[0].stop();
    let state = testbed.hosts[0].data_dir().join("weft.redb");
    let backup = std::fs::read(&state).unwrap();
    start(&mut testbed.hosts[0], &[]).await;
    accept(&testbed.hosts[2], &file).done();
    testbed.hosts[0].stop();
    std::fs::write(&state, backup).unwrap();
    start(&mut testbed.hosts[0], &[]).await;
    accept(&testbed.hosts[3], &file).fails(1, "does not know invitation");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_joins_with_only_an_invitation_in_its_token_file() {
    let mut testbed = Testbed::cluster(1).await;
    testbed.add_host().await;
    let file = invite(&testbed, "one", &[]);
    let host = &mut testbed.hosts[1];
    host.run_agent(&mut host.agent_command(&["--check", "--token-file", &file])).done();
    // The second start does not need the used invitation.
    for _ in 0..2 {
        start(host, &["--token-file", &file]).await;
        host.is_one_of(2).await;
        host.stop();
    }
    assert!(!host.log().contains("start-up action failed"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_address_finds_an_issuer_that_has_moved() {
    let mut testbed = with_newcomers(Testbed::cluster(1).await, 1).await;
    let file = invite(&testbed, "one", &[]);
    testbed.hosts[0].stop();
    ip(&testbed.hosts[0], "-4 address flush dev eth0");
    ip(&testbed.hosts[0], "address add 198.18.7.101/24 dev eth0");
    start(&mut testbed.hosts[0], &["--advertise", "198.18.7.101"]).await;
    testbed.hosts[1].weft(&["join", "--token-file", &file, "198.18.7.101"]).done();
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn racing_hosts_and_restarts_do_not_exceed_an_invitations_uses() {
        let mut testbed = with_newcomers(Testbed::cluster(1).await, 3).await;
        let file = invite(&testbed, "two", &["--uses", "2"]);
        testbed.hosts[0].kill();
        accept(&testbed.hosts[1], &file).fails(1, "the issuer of invitation");
        start(&mut testbed.hosts[0], &[]).await;
        // A member's join succeeds, and spends no use.
        accept(&testbed.hosts[0], &file).done();

        let join = |host: &Host| host.command(&["join", "--token-file", &file]).spawn().unwrap();
        let joins: Vec<_> = testbed.hosts[1..].iter().map(join).collect();
        let won: Vec<bool> =
            joins.into_iter().map(|mut join| join.wait().unwrap().success()).collect();
        assert_eq!(won.iter().filter(|won| **won).count(), 2);

        restart(&mut testbed.hosts[0]).await;
        testbed.hosts[0].is_one_of(3).await;
        let host = |result| &testbed.hosts[1 + won.iter().position(|won| *won == result).unwrap()];
        accept(host(false), &file).fails(1, "already used");
        accept(host(true), &file).done();
        host(true).weft(&["leave"]).done();
        accept(host(true), &file).fails(1, "already used");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_member_repeats_its_join_while_a_peer_is_down() {
        let mut testbed = with_newcomers(Testbed::cluster(2).await, 1).await;
        let (file, absent) = (invite(&testbed, "one", &[]), node_id(&testbed.hosts[1]).await);
        accept(&testbed.hosts[2], &file).done();
        testbed.hosts[1].kill();
        sees_failed(&testbed.hosts[2], absent).await;
        accept(&testbed.hosts[2], &file).done();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_ended_invitation_is_refused_with_the_reason() {
        let mut testbed = with_newcomers(Testbed::cluster(2).await, 1).await;
        let revoked = invite(&testbed, "revoked", &[]);
        let id = active(&testbed.hosts[0]).remove(0).id;
        testbed.hosts[1].weft(&["invite", "rm", &id]).fails(1, "has no invitation");
        testbed.hosts[0].weft(&["invite", "rm", &id[..6]]).done();
        let expired = invite(&testbed, "expired", &["--ttl", "1s"]);
        eventually("it expires", async || active(&testbed.hosts[0]).is_empty().then_some(())).await;

        // The issuer misses the rotation, and its old key is still accepted.
        let (rotated, issuer) =
            (invite(&testbed, "rotated", &[]), node_id(&testbed.hosts[0]).await);
        testbed.hosts[0].kill();
        sees_failed(&testbed.hosts[1], issuer).await;
        testbed.hosts[1].weft(&["key", "rotate", "--force"]).done();
        start(&mut testbed.hosts[0], &[]).await;
        let host = &testbed.hosts[2];
        accept(host, &rotated).fails(1, "the cluster key was rotated");
        accept(host, &revoked).fails(1, "was revoked");
        accept(host, &expired).fails(1, "has expired");

        let orphaned = invite(&testbed, "orphaned", &[]);
        testbed.hosts[0].weft(&["leave"]).done();
        accept(host, &orphaned).fails(1, "does not know invitation");
        testbed.hosts[0].weft(&["init"]).done();
        restart(&mut testbed.hosts[0]).await;
        accept(&testbed.hosts[2], &orphaned).fails(1, "does not know invitation");
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn invitations_work_during_an_upgrade_and_survive_a_rollback() {
        let (old, new) = (Release::Last.binary(), weft_binary());
        let testbed = Testbed::cluster_of_last_release(2).await;
        let mut testbed = with_newcomers(testbed, 2).await;
        testbed.hosts[0].install(&new);
        restart(&mut testbed.hosts[0]).await;
        let [used, unused] = ["used", "unused"].map(|name| invite(&testbed, name, &[]));
        accept(&testbed.hosts[2], &used).done();
        testbed.hosts[1].is_one_of(3).await;

        for host in [0, 2] {
            testbed.hosts[host].install(&old);
            restart(&mut testbed.hosts[host]).await;
            testbed.hosts[host].is_one_of(3).await;
        }
        accept(&testbed.hosts[3], &used).fails(1, "already used");

        testbed.hosts[0].install(&new);
        restart(&mut testbed.hosts[0]).await;
        accept(&testbed.hosts[3], &used).fails(1, "already used");
        accept(&testbed.hosts[3], &unused).done();
        testbed.hosts[1].is_one_of(4).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn only_the_same_host_can_repeat_an_interrupted_join() {
        let mut testbed = with_newcomers(Testbed::cluster(1).await, 2).await;
        let file = invite(&testbed, "one", &[]);
        // The host gets the key, but the issuer cannot connect back to admit the host.
        let filter = |host: &Host, verdict: &str| {
            let chain = format!("type filter hook input priority 0; tcp dport 7950 {verdict};");
            let reset = "table inet test {}\ndelete table inet test";
            host.nft(&format!("{reset}\ntable inet test {{ chain input {{ {chain} }}; }}")).done();
        };
        filter(&testbed.hosts[1], "drop");
        let mut join = testbed.hosts[1].command(&["join", "--token-file", &file]).spawn().unwrap();
        eventually("the use counts", async || active(&testbed.hosts[0]).is_empty().then_some(()))
            .await;
        restart(&mut testbed.hosts[1]).await;
        restart(&mut testbed.hosts[0]).await;
        assert!(!join.wait().unwrap().success());

        accept(&testbed.hosts[2], &file).fails(1, "already used");
        accept(&testbed.hosts[1], &file).fails(1, "cannot connect to this node");
        filter(&testbed.hosts[1], "accept");
        accept(&testbed.hosts[1], &file).done();
        assert_eq!(listed(&testbed.hosts[0])[0].used, 1);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn invalid_and_excess_invitations_are_refused() {
        let testbed = with_newcomers(Testbed::cluster(1).await, 1).await;
        let [issuer, host] = &testbed.hosts[..] else { panic!("two hosts") };
        host.weft(&["invite"]).fails(1, "not in a cluster");
        for flag in ["--ttl=0s", "--ttl=-1h", "--ttl=91d", "--ttl=60", "--uses=0", "--uses=4097"] {
            assert_eq!(issuer.weft(&["invite", flag]).code, 2, "{flag}");
        }
        issuer.weft(&["invite", "-o", "/nonexistent/invitation"]).fails(1, "cannot write");
        assert_eq!(listed(issuer)[0].state, InvitationState::Revoked);
        accept(host, &token_file(&testbed, "token")).fails(2, "ADDR");

        let file = invite(&testbed, "one", &["--ttl", "90d"]);
        let text = std::fs::read_to_string(&file).unwrap();
        let refused = |ran: Ran, words: &str| {
            ran.refuses(&[words]);
            assert!(!ran.stderr.contains(&text[50..70]), "{ran:?}");
        };
        refused(host.weft(&["join", text.trim()]), "is a secret");
        refused(issuer.weft(&["invite", "rm", text.trim()]), "is a secret");
        std::fs::write(&file, &text[..100]).unwrap();
        refused(accept(host, &file), "incomplete or damaged");

        let create = |ttl_seconds| issuer.client.invite(InviteRequest { ttl_seconds, uses: 1 });
        create(u64::MAX).await.unwrap_err();
        for _ in 1..256 {
            create(3600).await.unwrap();
        }
        issuer.weft(&["invite"]).fails(1, "256 active invitations");
        assert_eq!(listed(issuer).len(), 256);
    }
}
