//! Every nftables table returns to its contents after every kind of damage.

use std::io::Write;
use std::process::{Child, Command, Stdio};

use serde_json::json;
use weft_datapath::kernel::namespace::{Namespace, run_in};
use weft_tests::callers::{plugins, start_again};
use weft_tests::testbed::policy::Labelled;
use weft_tests::testbed::reporter::{self, Reporter};
use weft_tests::testbed::{PATIENCE, Sandbox, Testbed, eventually, eventually_within, knows};

use super::fixture::sh;
use crate::docker_engine_calls::engine::{Engine, NetworkSpec, Version};
use crate::port_filter::launcher_without_bpf;

/// The indexes of [`Fixture::namespaces`].
const SANDBOX: usize = 0;
const NETWORK: usize = 1;
const HOST: usize = 2;

/// The other tables belong to a socket, so the kernel lets no other program change them.
const TABLES: [(usize, &str); 11] = [
    (SANDBOX, "ip weft-services"),
    (SANDBOX, "ip6 weft-services"),
    (NETWORK, "inet weft-guard"),
    (NETWORK, "bridge weft"),
    (HOST, "inet weft-peers"),
    (HOST, "inet weft-tunnels"),
    (HOST, "inet weft-guard"),
    (HOST, "netdev weft-access"),
    (HOST, "ip weft-access"),
    (HOST, "ip6 weft-access"),
    (HOST, "inet weft"),
];

/// Shell commands that print the `nft` commands that damage the table `$table`.
const DAMAGES: [&str; 6] = [
    "echo flush table $table",
    "echo delete table $table",
    "echo add table $table '{ flags dormant; }'",
    // Empties each set and map.
    r#"nft list table $table | sed -nE "s/^\t(set|map) ([^ ]+) \{/flush \1 $table \2/p""#,
    // Disables each rule, and keeps its place and its comment.
    r#"nft --handle list table $table | awk -v table="$table" '$1 == "chain" { chain = $2 }
        sub(/.* comment "/, "\"") && sub(/ # handle /, "\t") { split($0, rule, "\t")
          print "replace rule", table, chain, "handle", rule[2], "counter comment", rule[1] }'"#,
    // Adds a chain that each other chain calls first.
    r#"echo add chain $table other; nft list table $table |
        sed -nE "s/^\tchain ([^ ]+) \{/insert rule $table \1 jump other/p""#,
];

struct Fixture {
    namespaces: [Namespace; 3],
    web: Labelled,
    _others: [Labelled; 2],
    _sandbox: Sandbox,
    _server: Reporter,
    testbed: Testbed,
}

impl Fixture {
    /// The first host has published ports of both kinds. The second host has no eBPF.
    async fn new() -> Self {
        let (mut testbed, mut callers) = plugins(2, "local", "").await;
        let weft = |line: &str| testbed.hosts[0].weft(&Vec::from_iter(line.split(' '))).done();
        weft("network create blue --ipv6 --multicast");
        weft("network create solo --ipv6");
        let blue = knows(&testbed.hosts[1].client, "blue").await;
        weft("service create web --network blue -p 9090:80 -p 9090:80/udp");
        let launcher = launcher_without_bpf(&testbed);
        testbed.hosts[1].stop();
        testbed.hosts[1].install(&launcher);
        start_again(&mut testbed, 1, "local").await;
        let host = &testbed.hosts[0];
        let (web, client) =
            (testbed.container(0, "web", "blue"), testbed.container(1, "c", "solo"));
        let backend = testbed.container(1, "db", "solo");
        host.weft(&["service", "create", "db", "--network", "solo"]).done();
        let mut engine = Engine::start(Version::V28, callers.remove(0));
        let sandbox = testbed.sandbox("docker");
        engine.sandbox = Some(sandbox.text().to_owned());
        let spec = NetworkSpec { options: json!({"gateway": "weft"}), ..NetworkSpec::default() };
        let endpoint = engine.run(&engine.create("green", &spec), "", &json!({}));
        let link = endpoint.joined["InterfaceName"]["SrcName"].as_str().expect("a link");
        host.run("ip", &["link", "set", link, "up", "netns", sandbox.text()]);
        engine.program_external(&endpoint);
        let pin = host.run_dir().join("netns").join(weft_planner::names::namespace(blue.id));
        let namespaces =
            [client.namespace().try_clone(), Namespace::open(pin), host.namespace.try_clone()];
        let (namespaces, _server) = (
            namespaces.map(|it| it.expect("a namespace")),
            Reporter::start(web.namespace(), "web", 80),
        );
        Self { namespaces, web, _others: [client, backend], _sandbox: sandbox, _server, testbed }
    }

    /// Lists a table's chains and sets in alphabetical order.
    fn list(&self, (place, table): (usize, &str), flag: &str) -> Vec<String> {
        let list = || Command::new("nft").args(["--stateless", flag, "list table", table]).output();
        let listed = run_in(&self.namespaces[place], list)
            .expect("the namespace")
            .expect("nft starts")
            .stdout;
        let listed = String::from_utf8_lossy(&listed);
        let lines: Vec<_> = listed.lines().filter(|line| line.starts_with('\t')).collect();
        let mut objects: Vec<_> =
            lines.split_inclusive(|line| *line == "\t}").map(|it| it.join("\n")).collect();
        objects.sort();
        objects
    }

    fn list_all(&self, flag: &str) -> [Vec<String>; TABLES.len()] {
        // Only a query installs and repairs the per-peer counters.
        self.testbed.hosts[0].weft(&["traffic", "--json"]);
        TABLES.map(|table| self.list(table, flag))
    }

    async fn has_traffic(&self) {
        let [host, peer] = &self.testbed.hosts[..] else { panic!("two hosts") };
        self.web.sandbox.reaches(&peer.addresses()).await;
        for ip in host.addresses() {
            reporter::reaches(&peer.namespace, (ip, 9090).into()).await;
        }
    }

    async fn contents(&self) -> [Vec<String>; TABLES.len()] {
        self.has_traffic().await;
        let is_complete = |all: &[Vec<String>; TABLES.len()]| all.iter().all(|it| !it.is_empty());
        eventually("all tables exist", async || Some(self.list_all("-n")).filter(is_complete)).await
    }

    async fn returns_to(&self, contents: &[Vec<String>; TABLES.len()], after: &str) {
        eventually_within(PATIENCE * 2, &format!("the tables recover from {after}"), async || {
            let now = self.list_all("-n");
            let different = (0..TABLES.len()).find(|at| now[*at] != contents[*at]);
            different.inspect(|at| eprintln!("{:?} differs", TABLES[*at])).is_none().then_some(())
        })
        .await;
        self.has_traffic().await;
    }

    fn damage(&self, (place, table): (usize, &str), commands: &str) {
        let script =
            format!("table='{table}'; commands=$({commands}); echo \"$commands\" | nft -f -");
        sh(&self.namespaces[place], &script);
    }

    /// Makes every commit to a table fail until the returned process ends.
    async fn lock(&self, (place, table): (usize, &str)) -> Child {
        let mut nft = Command::new("nft");
        nft.env("HOME", self.testbed.path("")).arg("--interactive");
        nft.stdin(Stdio::piped()).stdout(Stdio::null());
        let owner = run_in(&self.namespaces[place], || nft.spawn())
            .expect("the namespace")
            .expect("nft starts");
        let lock = format!("delete table {table}; add table {table} {{ flags owner; }}");
        writeln!(owner.stdin.as_ref().expect("a pipe"), "{lock}").expect("nft reads commands");
        let is_locked = async || self.list((place, table), "-n").concat().find("flags owner");
        eventually("the table is locked", is_locked).await;
        owner
    }
}

mod tier_ci {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn every_table_recovers_from_damage_failed_commits_and_a_killed_agent() {
        let mut fixture = Fixture::new().await;
        let contents = fixture.contents().await;
        for damage in DAMAGES {
            // A repair of one table must not disturb the listing that damages the next.
            fixture.testbed.hosts[0].freeze();
            TABLES.into_iter().for_each(|table| fixture.damage(table, damage));
            fixture.testbed.hosts[0].thaw();
            fixture.returns_to(&contents, damage).await;
        }

        let mut owners = Vec::new();
        for table in TABLES {
            owners.push(fixture.lock(table).await);
        }
        for table in ["inet weft", "inet weft-guard", "bridge weft", "ip weft-access"] {
            let refusal = format!("set the rules of table `{table}`");
            let log = async || fixture.testbed.hosts[0].log().find(&refusal);
            eventually(&format!("the agent fails to {refusal}"), log).await;
        }
        owners.iter_mut().for_each(|owner| assert!(owner.wait().unwrap().success()));
        fixture.returns_to(&contents, "failed commits").await;

        // A restart replaces no chain or rule, except those of the per-peer counters.
        let handles = fixture.list_all("--handle");
        fixture.testbed.hosts[0].kill();
        start_again(&mut fixture.testbed, 0, "local").await;
        fixture.returns_to(&contents, "a restart").await;
        for (table, before) in TABLES.into_iter().zip(handles) {
            assert!(
                table.1.ends_with("peers") || fixture.list(table, "--handle") == before,
                "{table:?}"
            );
        }
        fixture.testbed.hosts[0].kill();
        TABLES.into_iter().for_each(|table| fixture.damage(table, DAMAGES[4]));
        start_again(&mut fixture.testbed, 0, "local").await;
        fixture.returns_to(&contents, "an edit while the agent was down").await;
    }
}
