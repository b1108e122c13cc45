//! `weft evict`.

use std::process::Stdio;

use weft_tests::testbed::{Host, Testbed, eventually, knows};

use super::fixture::{
    Pair, accept, invite, ip, join, node_id, sees_failed, start, succeeds, token_file, weft,
};

async fn keys(host: &Host) -> Vec<String> {
    host.client.keys().await.expect("keys").into_iter().map(|key| key.id).collect()
}

/// Kills the second host and evicts the third, which keeps running. Returns the old token.
async fn evict_while_one_is_down(testbed: &mut Testbed) -> String {
    let (absent, old_token) = (node_id(&testbed.hosts[1]).await, token_file(testbed, "old"));
    testbed.hosts[1].kill();
    sees_failed(&testbed.hosts[0], absent).await;
    testbed.hosts[0].weft(&["evict", "h3", "--force"]).done();
    old_token
}

#[tokio::test(flavor = "multi_thread")]
async fn a_join_with_the_old_token_does_not_send_the_new_key_to_the_evicted_host() {
    let mut testbed = Testbed::cluster(3).await;
    let old_token = evict_while_one_is_down(&mut testbed).await;
    let [member, _, evicted] = &testbed.hosts[..] else { panic!("three hosts") };
    for has_rotated in [false, true] {
        if has_rotated {
            evicted.is_one_of(1).await;
            let rotate = async || evicted.weft(&["key", "rotate", "--force"]).code == 0;
            eventually("the evicted host rotates", async || rotate().await.then_some(())).await;
        }
        let before = (keys(member).await, keys(evicted).await);
        // Join with the old token, as when a provisioning script repeats the host's original
        // `weft join` command.
        join(member, &old_token, evicted).refuses(&["does not accept this key"]);
        assert_eq!((keys(member).await, keys(evicted).await), before);
    }
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_readmitted_node_brings_nothing_from_the_evicted_host() {
        let mut testbed = Testbed::cluster(3).await;
        let (pair, absent) = (Pair::attach(&testbed).await, node_id(&testbed.hosts[1]).await);
        let db = testbed.container(0, "db", "blue");
        let intruder = testbed.container(1, "intruder", "blue");
        intruder.sandbox.reaches(&db.addresses).await;
        testbed.hosts[0].enforce("network: blue\nisolate: {ingress: name:db}\n");
        let old_token = evict_while_one_is_down(&mut testbed).await;

        succeeds(&testbed.hosts[2], "policy rm test").await;
        succeeds(&testbed.hosts[2], "network create green").await;
        start(&mut testbed.hosts[1], &[]).await;
        knows(&testbed.hosts[1].client, "green").await;
        testbed.hosts[1].finds("alarm", "this node missed an eviction").await;
        let _stray = testbed.container(1, "stray", "green");
        let newcomer = testbed.add_host().await;
        start(&mut testbed.hosts[newcomer], &[]).await;
        join(&testbed.hosts[newcomer], &old_token, &testbed.hosts[1]).line();

        accept(&testbed.hosts[1], &invite(&testbed, "new", &[])).done();
        assert_eq!(testbed.hosts[1].client.status().await.unwrap().node, Some(absent));
        // A node creates a network only after it has synchronised with its peers.
        succeeds(&testbed.hosts[1], "network create red").await;
        for host in &testbed.hosts[..2] {
            knows(&host.client, "red").await;
            assert!(!weft(host, "network ls").stdout.contains("green"));
            assert!(weft(host, "policy ls").stdout.contains("test"));
            let members = host.client.members().await.unwrap();
            assert_eq!(members.iter().filter(|one| !one.state.is_gone()).count(), 2);
        }
        testbed.hosts[1].finds("alarm", "`stray` was detached from network `green`").await;
        pair.connects().await;
        intruder.sandbox.reaches_none_of(&db.addresses).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_interrupted_eviction_resumes_and_the_host_never_gets_a_new_key() {
        let mut testbed = Testbed::cluster(3).await;
        testbed.has_voters(3).await;
        let pair = Pair::attach(&testbed).await;
        let (old_token, old_keys) = (token_file(&testbed, "old"), keys(&testbed.hosts[2]).await);
        let evicted = node_id(&testbed.hosts[2]).await;
        let newcomer = testbed.add_host().await;
        start(&mut testbed.hosts[newcomer], &[]).await;
        let invitation = invite(&testbed, "invitation", &[]);
        let pings = pair.client.stream_to(pair.server);

        let mut command = testbed.hosts[0].command(&["evict", "h3"]);
        let mut interrupted = command.stderr(Stdio::null()).spawn().unwrap();
        eventually("the second host drops messages of the evicted one", async || {
            let counters = testbed.hosts[1].client.status().await.ok()?.counters;
            counters.get("gossip_from_named").copied().filter(|count| *count > 0)
        })
        .await;
        testbed.hosts[..3].iter_mut().for_each(Host::kill);
        assert!(!interrupted.wait().unwrap().success());
        for host in &mut testbed.hosts[..3] {
            start(host, &[]).await;
        }
        for host in &testbed.hosts[..2] {
            host.is_one_of(2).await;
            sees_failed(host, evicted).await;
        }
        testbed.hosts[1].finds("cluster", "an eviction is not finished").await;
        accept(&testbed.hosts[newcomer], &invitation).fails(1, "an eviction is in progress");
        testbed.hosts[0].weft(&["invite"]).fails(1, "an eviction is in progress");

        // Run the remaining steps of `weft evict` one by one, so that the test can try to join
        // while both the old and the new cluster key are valid.
        testbed.hosts[0].weft(&["forget", "h3"]).done();
        testbed.hosts[0].weft(&["key", "rotate"]).done();
        for seed in &testbed.hosts[..2] {
            for host in &testbed.hosts[2..] {
                join(host, &old_token, seed).refuses(&["an eviction is in progress"]);
            }
        }

        testbed.hosts[1].weft(&["evict", "h3"]).done();
        for seed in &testbed.hosts[..2] {
            join(&testbed.hosts[2], &old_token, seed).refuses(&["does not accept this key"]);
        }
        accept(&testbed.hosts[2], &invitation).fails(1, "the cluster key was rotated");
        assert_eq!(keys(&testbed.hosts[2]).await, old_keys);
        join(&testbed.hosts[newcomer], &token_file(&testbed, "new"), &testbed.hosts[0]).line();
        pings.lost_nothing().await;
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn an_eviction_that_locks_out_an_absent_node_needs_force() {
        let mut testbed = Testbed::cluster(3).await;
        let pair = Pair::attach(&testbed).await;
        let (absent, old_keys) = (node_id(&testbed.hosts[1]).await, keys(&testbed.hosts[0]).await);
        testbed.hosts[0].weft(&["evict", "h2", "h3"]).refuses(&["2 of 3", "--force"]);
        testbed.hosts[1].kill();
        sees_failed(&testbed.hosts[0], absent).await;
        testbed.hosts[0].weft(&["evict", "h3"]).refuses(&["locked out: `h2`", "--force"]);
        assert_eq!(keys(&testbed.hosts[0]).await, old_keys);

        let forced = testbed.hosts[0].weft(&["evict", "h3", "--force"]);
        let locked_out = format!("h2 ({}) is locked out", absent.short());
        assert!(forced.code == 0 && forced.stderr.contains(&locked_out), "{forced:?}");

        // The second host was down during the key change, so it still has the old key and connects
        // to the evicted host. After it rejoins with the new key, it must not pass that key to the
        // evicted host.
        start(&mut testbed.hosts[1], &[]).await;
        testbed.hosts[1].is_one_of(2).await;
        accept(&testbed.hosts[1], &invite(&testbed, "new", &[])).done();
        testbed.hosts[0].is_one_of(2).await;
        sees_failed(&testbed.hosts[2], absent).await;
        assert_eq!(keys(&testbed.hosts[2]).await, old_keys);
        assert_eq!(node_id(&testbed.hosts[1]).await, absent);
        pair.connects().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_locked_out_node_rejoins_from_a_new_address() {
        let mut testbed = Testbed::cluster(3).await;
        let absent = node_id(&testbed.hosts[1]).await;
        evict_while_one_is_down(&mut testbed).await;
        ip(&testbed.hosts[1], "-4 address flush dev eth0");
        ip(&testbed.hosts[1], "address add 198.18.7.102/24 dev eth0");
        start(&mut testbed.hosts[1], &["--advertise", "198.18.7.102"]).await;
        join(&testbed.hosts[1], &token_file(&testbed, "new"), &testbed.hosts[0]).line();
        testbed.hosts[0].is_one_of(2).await;
        assert_eq!(node_id(&testbed.hosts[1]).await, absent);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_forced_eviction_names_a_node_that_remains_at_the_same_address() {
        let mut testbed = Testbed::cluster(2).await;
        let old = node_id(&testbed.hosts[1]).await.short();
        testbed.hosts[1].kill();
        std::fs::remove_dir_all(testbed.hosts[1].data_dir()).unwrap();
        start(&mut testbed.hosts[1], &[]).await;
        join(&testbed.hosts[1], &token_file(&testbed, "token"), &testbed.hosts[0]).done();
        testbed.hosts[0].weft(&["evict", &old]).refuses(&["has the same address as"]);
        let forced = testbed.hosts[0].weft(&["evict", &old, "--force"]);
        let remedy = format!("`weft evict {}`", node_id(&testbed.hosts[1]).await.short());
        assert!(forced.code == 0 && forced.stderr.contains(&remedy), "{forced:?}");
    }
}
