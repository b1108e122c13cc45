//! `weft events`.

use std::time::Duration;

use weft_agent_client::views::{Event, Severity, Topic};
use weft_api::control::EventQuery;
use weft_tests::testbed::{Testbed, eventually};

#[tokio::test(flavor = "multi_thread")]
async fn events_record_detaches_and_failures_and_survive_a_restart() {
    let mut testbed = Testbed::cluster(2).await;
    testbed.hosts[0].weft(&["network", "create", "blue"]).line();
    let (_db, _) = testbed.attach(1, "blue", "db").await;
    let mut following =
        testbed.hosts[1].client.follow_events(&EventQuery::default()).await.expect("events");
    testbed.hosts[1].detach("db").await;
    let left = async {
        while let Some(event) = following.next().await.expect("an event") {
            if event.subject == "db" && event.text == "left" {
                return event.network;
            }
        }
        None
    };
    let left = tokio::time::timeout(Duration::from_secs(10), left).await.expect("event in time");
    assert_eq!(left.as_deref(), Some("blue"));

    testbed.hosts[1].kill();
    eventually("the node's failure is recorded", async || {
        let events = testbed.hosts[0].client.events(&EventQuery::default()).await.ok()?;
        let is_end = |event: &&Event| event.kind == Topic::Member && event.text == "is unreachable";
        events.iter().find(is_end).map(|event| event.subject.clone())
    })
    .await;
    let output = testbed.hosts[0].weft(&["events"]).stdout;
    assert!(output.contains("h2 sent no events"), "{output}");
    testbed.hosts[1].start(&[]);
    testbed.hosts[1].answers().await;
    let output = testbed.hosts[1].weft(&["events", "--network", "blue"]).stdout;
    assert!(output.contains("db joined at 10.") && output.contains("db left"), "{output}");
    assert!(!output.contains("the agent"), "{output}");
    let mistyped = testbed.hosts[1].weft(&["events", "--network", "bleu"]);
    assert!(mistyped.stderr.contains("no network is named `bleu`"), "{mistyped:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn remote_repairs_and_lost_containers_are_listed_under_their_network() {
    let testbed = Testbed::cluster(2).await;
    testbed.hosts[0].weft(&["network", "create", "blue"]).line();
    let (db, _) = testbed.attach(1, "blue", "db").await;
    let wait_for_event = async |words: &str| {
        let output = || testbed.hosts[0].weft(&["events", "--network", "blue"]).stdout;
        eventually(words, async || output().contains(words).then_some(())).await;
    };
    let inside = format!("--net={}", db.text());
    testbed.hosts[1].run("nsenter", &[&inside, "ip", "link", "set", "eth0", "down"]);
    wait_for_event("were repaired").await;
    db.vanish();
    wait_for_event("db lost its container").await;
}

mod tier_long {
    use super::*;

    #[tokio::test]
    async fn following_events_fails_if_the_agent_never_responds() {
        let directory = tempfile::tempdir().expect("a directory");
        let socket = directory.path().join("weft.sock");
        let _stalled = std::os::unix::net::UnixListener::bind(&socket).expect("a socket");
        let (client, query) =
            (weft_agent_client::client::Client::new(socket), EventQuery::default());
        let result = tokio::time::timeout(Duration::from_secs(200), client.follow_events(&query));
        let error = result.await.expect("the client's own timeout").expect_err("no response");
        assert!(error.to_string().contains("timed out after"), "{error}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_long_journal_of_another_host_is_returned_completely() {
        let testbed = Testbed::cluster(2).await;
        let event = |number: u64| Event {
            at_ms: 1_000 + number / 7,
            host: "h2".to_owned(),
            kind: Topic::Endpoint,
            network: Some("blue".to_owned()),
            subject: format!("job-{number:04}"),
            text: "left".to_owned(),
            severity: Severity::Info,
        };
        let night: Vec<_> = (0..1_000).map(event).collect();
        let lines = night.iter().map(|event| serde_json::to_string(event).expect("JSON") + "\n");
        let file = testbed.hosts[1].data_dir().join("events.older.jsonl");
        std::fs::write(file, lines.collect::<String>()).expect("a file");
        let client = &testbed.hosts[0].client;
        let query = EventQuery { network: Some("blue".to_owned()), ..EventQuery::default() };
        let is_whole = async || (client.events(&query).await.ok()? == night).then_some(());
        eventually("all events are returned", is_whole).await;
        let early = EventQuery { until_ms: Some(1_001), ..query.clone() };
        assert_eq!(client.events(&early).await.expect("events"), night[..14]);
        // A client that follows the events receives the newest ones, and a gap marker for older
        // ones.
        let mut following = client.follow_events(&query).await.expect("events");
        let mut kinds = Vec::new();
        for _ in 0..8 {
            kinds.extend(following.next().await.expect("an event").map(|event| event.kind));
        }
        assert!(kinds.contains(&Topic::Gap), "{kinds:?}");
        testbed.hosts[0].weft(&["events", "--until", "2h"]).fails(2, "before `--since`");
    }
}
