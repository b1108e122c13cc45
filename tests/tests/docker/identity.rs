//! Policies for containers whose names are not known yet.

use std::net::IpAddr;

use weft_tests::testbed::caller::{Caller, SERVER};
use weft_tests::testbed::policy::Sink;
use weft_tests::testbed::reporter::{self, ATTEMPT};
use weft_tests::testbed::{
    Container, Docker, Engine, IMAGE, PATIENCE, Role, eventually, eventually_within,
};

const POLICY: &str = "\
network: blue
isolate: {ingress: all}
allow: [{from: service:www, to: service:db, ports: 80}]
";

/// A script that connects at once, and then prints the container's TCP counters.
fn connect(to: IpAddr) -> String {
    format!("nc -w 5 {to} 80 -e true && grep Tcp: /proc/net/snmp")
}

/// Starts containers until three in a row connect without a retransmission. On a busy machine,
/// the engine can take more than a second to report a container.
async fn connects_at_once(mut start: impl AsyncFnMut() -> String) {
    let mut counts = Vec::new();
    while !counts.ends_with(&[0; 3]) {
        assert!(counts.len() < 15, "retransmissions: {counts:?}");
        let output = start().await;
        let (names, values) = output.split_once('\n').expect("a connection");
        let mut counters = names.split(' ').zip(values.split(' '));
        let (_, count) = counters.find(|(name, _)| *name == "RetransSegs").expect("the counter");
        counts.push(count.parse::<u32>().expect("a number"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_containers_first_connection_needs_no_retransmission() {
    let docker = Docker::cluster(2).await;
    for engine in &docker.engines {
        engine.create_network("blue", &["--ipv6", "--subnet=10.94.0.0/24", "--subnet=fd94::/64"]);
    }
    docker.testbed.hosts[0].enforce(POLICY);
    let db = docker.engines[0].run_program(&["--network=blue", "--name=db"], &["httpd", "-f"]);
    let run = |alias: &str, to| {
        let flags = ["run", "--rm", "--network=blue", "--network-alias", alias];
        docker.engines[1].docker(&[&flags[..], &[IMAGE, "sh", "-c", &connect(to)]].concat()).stdout
    };
    for to in db.addresses("blue") {
        connects_at_once(async || run("www", to)).await;
    }
    assert_eq!(run("other", db.addresses("blue")[0]), "");
}

/// Starts a manager and a worker, and the service `db`. Returns the address of its task.
pub(super) async fn swarm() -> (Docker, IpAddr) {
    let mut docker = Docker::without_weft(2).await;
    docker.start_packaged_agent(0).await;
    docker.weft_swarm(0, &["setup", "--init"]).done();
    let token = docker.testbed.path("token").display().to_string();
    docker.testbed.hosts[0].weft(&["token", "-o", &token]).done();
    docker.join_swarm(1, Role::Worker);
    docker.start_packaged_agent(1).await;
    docker.weft_swarm(1, &["setup", "--token-file", &token]).done();
    docker.agents_know(2).await;
    docker.engines[0].docker(&["network", "create", "--driver=weft:latest", "blue"]).done();
    let db = start_task(&docker.engines, "db", "database", SERVER).await.addresses("blue")[0];
    docker.testbed.hosts[0].enforce(POLICY);
    (docker, db)
}

/// Creates a service with one task on the worker.
async fn start_task(engines: &[Engine], name: &str, alias: &str, script: &str) -> Container {
    start_labelled_task(engines, (name, alias), "tier=none", script).await
}

/// Like [`start_task`], with an entry in `deploy.labels`.
async fn start_labelled_task(
    engines: &[Engine],
    (name, alias): (&str, &str),
    label: &str,
    script: &str,
) -> Container {
    let command = format!(
        "service create --detach --no-resolve-image --constraint=node.role==worker --label={label} \
         --endpoint-mode=dnsrr --name={name} --network=name=blue,alias={alias} {IMAGE} sh -c"
    );
    engines[0].docker(&command.split(' ').chain([script]).collect::<Vec<_>>()).done();
    eventually_within(PATIENCE * 2, "the task runs", async || engines[1].tasks(name).pop()).await
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_tasks_first_connection_needs_no_retransmission() {
        let (docker, db) = swarm().await;
        let (script, mut number) = (format!("{}; sleep inf", connect(db)), 0);
        connects_at_once(async || {
            number += 1;
            let task = start_task(&docker.engines, &format!("web{number}"), "www", &script).await;
            let logs = || docker.engines[1].docker(&["logs", &task.id]).stdout;
            eventually("it connects", async || Some(logs()).filter(|it| it.lines().count() == 2))
                .await
        })
        .await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn deploy_labels_match_from_a_tasks_first_packet_on_a_worker() {
        let (mut docker, db) = swarm().await;
        let mut sink = Sink::on(docker.engines[1].tasks("db")[0].sandbox().namespace(), 53);
        docker.testbed.hosts[0].enforce(
            "network: blue\nisolate: {ingress: label:tier=data, egress: label:tier=data}\n\
             allow: [{from: label:tier=front, to: label:tier=data}]",
        );
        let send = format!("while true; do timeout 1 nslookup name {db}; done");
        let data = start_labelled_task(&docker.engines, ("data", "a"), "tier=data", &send).await;
        let front = start_labelled_task(&docker.engines, ("front", "b"), "tier=front", "sleep inf");
        let (front, address) = (front.await.sandbox(), data.addresses("blue"));
        front.reaches(&address).await;
        assert_eq!(sink.count(""), 0, "an isolated task has sent a datagram");
        let other = docker.engines[1].tasks("db")[0].sandbox();
        other.reaches_none_of(&address).await;

        let update = ["service", "update", "--detach", "--label-add=tier=none", "data"];
        docker.engines[0].docker(&update).done();
        sink.receives("", 1).await;
        other.reaches(&address).await;
        assert!(!format!("{:?}", docker.testbed.hosts[1].doctor()).contains("deploy.labels"));

        // Without a manager's agent, a new service may have any label.
        docker.testbed.hosts[0].stop();
        let late = start_task(&docker.engines, "late", "c", "sleep inf").await.addresses("blue");
        docker.testbed.hosts[1].finds("policy", "the `deploy.labels` of these tasks").await;
        other.reaches_none_of(&late).await;
        docker.start_packaged_agent(0).await;
        other.reaches(&late).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_alias_matches_while_no_manager_publishes_it() {
        let (mut docker, db) = swarm().await;
        docker.testbed.hosts[0].stop();
        let other = start_task(&docker.engines, "other", "else", "sleep inf").await.sandbox();
        let web = start_task(&docker.engines, "web", "www", "sleep inf").await.sandbox();
        eventually("the alias matches", async || Caller::inside(web.namespace()).call(db).ok())
            .await;
        assert!(reporter::open(other.namespace(), 0, (db, 80).into(), ATTEMPT).is_err());
    }
}
