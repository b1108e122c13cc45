//! The JSON output of real agents still has each field that release 0.6.0 printed, with its type.
//! `tests/recorded/README.md` describes the recorded lists.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde_json::Value;
use weft_tests::testbed::reporter::{self, Reporter};
use weft_tests::testbed::{
    Host, Internet, Nat, PATIENCE, Site, Testbed, addresses, eventually, knows,
};

/// Fields whose contents are data or internal, and so no part of the format.
const OPAQUE: [&str; 3] = ["arguments", "counters", "options"];
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const PROJECT: &str = "-o weft.label.com.docker.compose.project=shop";
const POLICY: &str = "name: guard\nnetwork: blue\nisolate: {ingress: name:db}\n\
                      allow: [{from: name:web, to: name:db, ports: 80}]";

/// Collects a line `PATH TYPE` for each value, or only `PATH` for `null`.
fn flatten(value: &Value, path: &str, found: &mut BTreeSet<String>) {
    let kind = match value {
        Value::Null => "",
        Value::Bool(_) => " boolean",
        Value::Number(_) => " number",
        Value::String(_) => " string",
        Value::Array(items) => {
            items.iter().for_each(|item| flatten(item, &format!("{path}[]"), found));
            " array"
        }
        Value::Object(fields) => {
            if !OPAQUE.iter().any(|name| path.ends_with(&format!(".{name}"))) {
                fields.iter().for_each(|(key, it)| flatten(it, &format!("{path}.{key}"), found));
            }
            " object"
        }
    };
    found.insert(format!("{path}{kind}"));
}

/// Compares the output of commands with one recorded list.
struct Fields {
    file: String,
    /// The recorded lines that no output has had yet.
    missing: BTreeSet<String>,
    found: BTreeSet<String>,
}

impl Fields {
    fn of(scenario: &str) -> Self {
        let file = format!("json-{scenario}.txt");
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("recorded/2b9e6488");
        let recorded = std::fs::read_to_string(directory.join(&file)).expect("the recorded list");
        Self { file, missing: recorded.lines().map(String::from).collect(), found: BTreeSet::new() }
    }

    /// Adds an output, which may have several JSON values.
    fn add(&mut self, command: &str, output: &str) {
        for value in serde_json::Deserializer::from_str(output).into_iter() {
            let value = value.unwrap_or_else(|error| panic!("`{command}`: {error}: {output}"));
            flatten(&value, &format!("{command}: $"), &mut self.found);
        }
        // A field that was `null` in the recording can have any type.
        for line in &self.found {
            self.missing.remove(line);
            self.missing.remove(line.rsplit_once(' ').map_or("", |(path, _)| path));
        }
    }

    /// Runs a command once. The list names it without `more`, which can differ between runs.
    fn run(&mut self, host: &Host, command: &str, more: &[&str]) {
        let words = Vec::from_iter(command.split(' ').chain(more.iter().copied()));
        let ran = host.weft(&[&words[..], &["--json"]].concat());
        assert!(!ran.stdout.is_empty(), "`{command}`: {ran:?}");
        self.add(command, &ran.stdout);
    }

    /// Repeats a command until it has printed all its fields, since some appear with a delay.
    async fn read(&mut self, host: &Host, command: &str) {
        let (start, prefix) = (Instant::now(), format!("{command}: "));
        self.run(host, command, &[]);
        while self.missing.iter().any(|it| it.starts_with(&prefix)) && start.elapsed() < PATIENCE {
            tokio::time::sleep(RETRY_INTERVAL).await;
            self.run(host, command, &[]);
        }
    }

    fn assert_complete(self) {
        if let Some(directory) = std::env::var_os("WEFT_RECORD").map(PathBuf::from) {
            let lines = String::from_iter(self.found.iter().map(|line| format!("{line}\n")));
            std::fs::write(directory.join(self.file), lines).expect("a file");
        }
        assert!(self.missing.is_empty(), "JSON fields that no longer exist: {:#?}", self.missing);
    }
}

fn weft(host: &Host, command: &str) {
    host.weft(&Vec::from_iter(command.split(' '))).done();
}

#[tokio::test(flavor = "multi_thread")]
async fn networks_services_and_policies_keep_their_json_fields() {
    let (testbed, mut fields) = (Testbed::cluster(2).await, Fields::of("cluster"));
    let host = &testbed.hosts[0];
    fields.run(host, "network create blue --ipv6", &[]);
    knows(&testbed.hosts[1].client, "blue").await;
    let web = testbed.container(0, "web", &format!("blue {PROJECT}"));
    let db = testbed.container(1, "db", &format!("blue {PROJECT}"));
    let _other = testbed.container(0, "other", "blue");
    let _server = Reporter::start(db.namespace(), "db", 80);
    web.sandbox.reaches(&db.addresses).await;
    fields.run(host, "service create db --network blue --port 80 --single -p 8080:80", &[]);
    fields.run(host, "service create many --network blue -p 9000-9099:9000-9099", &[]);
    fields.run(host, "expose blue", &[]);
    fields.run(host, "endpoint create blue", &[]);
    weft(host, "table create blue notes key value");
    host.weft(&["invite", "-o", &testbed.path("invitation").display().to_string()]).done();
    host.enforce(POLICY);
    host.apply_policy("network: later\nisolate: {ingress: all}", &["--before-network"]).done();
    reporter::reaches(web.namespace(), db.at(80)).await;

    let stricter = testbed.path("stricter.yml");
    std::fs::write(&stricter, POLICY.replace("80", "81")).expect("a file");
    let is_recorded = async || host.weft(&["flows"]).stdout.find("80");
    eventually("the connection is recorded", is_recorded).await;
    fields.run(host, "policy apply --dry-run", &[&stricter.display().to_string()]);
    for command in [
        "status",
        "members",
        "quorum status",
        "key ls",
        "invite ls",
        "version",
        "network ls",
        "network inspect blue",
        "network names blue",
        "ipam ls",
        "ps",
        "endpoint ls",
        "endpoint inspect web",
        "resolve db --project shop",
        "service ls",
        "service inspect db",
        "expose",
        "table ls blue",
        "table ls blue notes",
        "policy ls",
        "policy inspect guard",
        "policy check web db 80",
        "policy check other db 80",
        "policy rm --dry-run guard",
        "flows",
        "ping h2",
        "trace web db:80",
        "trace other db:80",
        "traffic",
        "doctor",
        "doctor --cluster",
        "events",
    ] {
        fields.read(host, command).await;
    }
    fields.run(host, "network create shop --docker", &[]);
    fields.assert_complete();
}

#[tokio::test(flavor = "multi_thread")]
async fn encryption_and_mesh_paths_keep_their_json_fields() {
    let sites = [Site::public(), Site::behind(Nat::Symmetric)];
    let ((mut testbed, _internet), mut fields) =
        (Internet::build(&sites).await, Fields::of("mesh"));
    testbed.start_agents(&[]).await;
    let host = &testbed.hosts[0];
    weft(host, "init --encrypted=false");
    weft(host, "network create blue");
    fields.run(host, "network encrypt blue", &[]);
    testbed.invite_and_join(0, 1, &["--mesh"]).done();
    knows(&testbed.hosts[1].client, "blue").await;
    let (web, _) = testbed.attach(0, "blue", "web").await;
    let (_db, db) = testbed.attach(1, "blue", "db").await;
    web.reaches(&addresses(&db)).await;

    let is_direct = async || host.weft(&["members"]).stdout.find("direct");
    eventually("the path is direct", is_direct).await;
    for command in ["status", "members"] {
        fields.read(host, command).await;
    }
    let mut socket = UnixStream::connect(host.client.socket()).expect("the control socket");
    socket.write_all(b"GET /paths HTTP/1.0\r\n\r\n").expect("a request");
    let mut response = String::new();
    socket.read_to_string(&mut response).expect("a response");
    fields.add("GET /paths", response.split_once("\r\n\r\n").expect("a body").1);
    fields.assert_complete();
}
