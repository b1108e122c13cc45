//! `weft ps` with stopped containers.

use serde_json::{Value, json};
use weft_tests::testbed::{Docker, eventually};

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn all_adds_the_stopped_containers_of_other_hosts() {
        let docker = Docker::cluster(2).await;
        for network in ["blue", "red"] {
            docker.engines.iter().for_each(|engine| engine.create_network(network, &[]));
        }
        let (host, engine) = (&docker.testbed.hosts[0], &docker.engines[1]);
        engine.run(&["--name=web", "--network=blue"]);
        engine.run(&["--name=db", "--network=blue"]);
        engine.run(&["--name=mail", "--network=red"]);
        engine.docker(&["kill", "db", "mail"]).done();

        let list = |flags: &[&str]| host.weft(&[&["ps", "--json"], flags].concat()).json();
        let running: Vec<Value> = eventually("only `web` runs", async || {
            Some(list(&[])).filter(|all: &Vec<Value>| all.len() == 1 && all[0]["name"] == "web")
        })
        .await;
        let db = json!({"state": "stopped", "name": "db", "network": "blue", "host": "h2"});
        let expected = [running[0].clone(), db];
        let is_listed = async || (list(&["--all", "blue"]) == expected).then_some(());
        eventually("`db` is listed as stopped", is_listed).await;
        let table = host.weft(&["ps", "-a"]).stdout;
        assert!(table.contains("db (stopped)") && table.contains("mail (stopped)"), "{table}");
    }
}
