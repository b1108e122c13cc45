//! Compares `weft policy check` and a policy's `tests` with the verdicts of real paths.

use std::collections::BTreeSet;

use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use serde::Deserialize;
use serde_json::{Value, json};

use super::Round;
use super::generator::{GROUPS, pick, sample};
use super::model::{End, Model, Verdict};
use super::scene::{Kind, PORTS, Path, Role, Via};

/// Each of these checks becomes two tests, and an error lists at most 20 failed tests.
const TESTED_PER_NODE: usize = 10;

/// A check that covers a path.
struct Query<'a> {
    node: usize,
    body: Value,
    path: &'a Path,
    /// Whether `path` is what the reference calls the direct path.
    is_direct: bool,
    /// Whether the selectors match nothing but the ends of `path`.
    is_exact: bool,
    /// The covered paths that pass, each with its server.
    passing: Vec<(&'a Path, usize)>,
}

#[derive(Debug, Deserialize)]
struct Row {
    from: Vec<String>,
    to: Vec<String>,
    verdict: Verdict,
    bypass: Option<String>,
    uncertain: Option<String>,
}

impl<'a> Round<'a> {
    /// Draws a selector that matches an end, and possibly others.
    fn broad_selector(&self, rng: &mut ChaCha8Rng, end: End) -> String {
        let all = GROUPS.into_iter().chain(["host", "outside"]);
        pick(rng, &Vec::from_iter(all.filter(|it| self.scene.matches(it, end)))).to_owned()
    }

    /// Draws a selector that matches only this end.
    fn exact_selector(&self, rng: &mut ChaCha8Rng, end: End) -> String {
        match end {
            End::Host(address) | End::Outside(address) => address.to_string(),
            End::Container(party) => {
                let party = &self.scene.parties[party];
                let names = ["name", "service"].map(|kind| format!("{kind}:{}", party.name));
                let addresses = party.global_addresses().map(|address| address.to_string());
                pick(rng, &Vec::from_iter(addresses.chain(names)))
            }
        }
    }

    fn query(&self, rng: &mut ChaCha8Rng, model: &Model<'_>, path: &'a Path) -> Query<'a> {
        let scene = self.scene;
        let client = scene.end(path.client, path.judged_source());
        let server = scene.end(pick(rng, &path.servers), path.to.ip());
        let is_exact = rng.random_bool(0.6);
        let [is_broad_from, is_broad_to] = [(); 2].map(|()| !is_exact && rng.random_bool(0.5));
        let [from, selector] =
            [(client, is_broad_from), (server, is_broad_to)].map(|(end, broad)| {
                if broad { self.broad_selector(rng, end) } else { self.exact_selector(rng, end) }
            });
        let (to, port) = match (is_exact, &path.name) {
            (true, Some(name)) => (format!("service:{name}"), path.port),
            (true, None) => (path.to.ip().to_string(), path.to.port()),
            (false, _) => (selector.clone(), path.port),
        };
        let is_indirect = path.is_forwarded() || path.via == Via::Address(Role::Gwbridge);
        let is_covered = |other: &&Path| {
            (other.port, other.is_tcp) == (path.port, path.is_tcp)
                && (is_broad_from || other.client == path.client)
                && (!is_exact || !is_indirect || other.to == path.to)
                && scene.parties[other.client].kind != Kind::Bridge
                && scene.matches(&from, scene.end(other.client, other.judged_source()))
        };
        let covered = self.paths.iter().filter(is_covered);
        let pairs = covered.flat_map(|other| other.servers.iter().map(move |it| (other, *it)));
        let passing = pairs.filter(|&(other, server)| {
            let is_selected = server != other.client
                && scene.matches(&selector, scene.end(server, other.to.ip()));
            (is_selected || (is_exact && other.to == path.to)) && model.passes(other, server)
        });
        Query {
            node: scene.node_for(path, rng.random_range(0..self.hosts.len())),
            body: json!({"from": from, "to": to, "port": path.port_text(port)}),
            path,
            is_direct: is_exact || (!is_indirect && path.servers.len() == 1),
            is_exact,
            passing: passing.collect(),
        }
    }

    /// Whether a server has any other path than the direct one.
    fn can_be_bypassed(&self, path: &Path) -> bool {
        let parties = &self.scene.parties;
        path.servers.iter().map(|server| &parties[*server]).any(|server| {
            [server.kind, parties[path.client].kind].contains(&Kind::DockerGateway)
                || (path.port == PORTS[0] && server.mapped_port.is_some())
                || (path.port == PORTS[1] && server.service.is_some())
        })
    }

    fn compare_rows(&self, model: &Model<'_>, query: &Query<'_>, rows: &[Row], shown: &str) {
        let denials: Vec<_> = rows.iter().filter(|row| row.verdict == Verdict::Denied).collect();
        let is_denied = |&&(path, server): &&(&Path, usize)| {
            let [from, to] = [path.client, server].map(|party| &self.scene.parties[party].name);
            denials.len() == rows.len()
                || denials.iter().any(|row| row.from.contains(from) && row.to.contains(to))
        };
        if let Some((path, _)) = query.passing.iter().find(is_denied) {
            return self.disagree("`check` denies a connection that passes", path, shown);
        }
        let path = query.path;
        if query.is_exact
            && !self.can_be_bypassed(path)
            && rows.iter().any(|it| it.bypass.is_some())
        {
            self.disagree("`check` names a bypass that does not exist", path, shown);
        }
        // If the path itself avoids the network's interface, it can be the bypass.
        let is_bypass = self.scene.legs(path, path.servers[0]).iter().any(|it| it.is_on_gwbridge);
        let fits = |row: &Row, verdict: Verdict| match row.bypass {
            Some(_) => verdict == Verdict::Denied || is_bypass,
            None => verdict == row.verdict,
        };
        let real: BTreeSet<_> = path.servers.iter().map(|it| model.verdict(path, *it)).collect();
        // A container's direct connection to itself needs no row.
        let mut others =
            path.servers.iter().filter(|it| **it != path.client || path.is_forwarded());
        let is_complete =
            others.all(|it| rows.iter().any(|row| fits(row, model.verdict(path, *it))));
        // Containers on different hosts can have one address on `docker_gwbridge`.
        let server = &self.scene.parties[path.servers[0]];
        let is_shared = path.via == Via::Address(Role::Gwbridge) && server.is_container();
        let mut own = rows.iter().filter(|row| !is_shared || row.to.contains(&server.name));
        let is_sound = own.all(|row| real.iter().any(|it| fits(row, *it)));
        if (query.is_direct && !is_complete) || (query.is_exact && !is_sound) {
            self.disagree("`check` gives another verdict", path, &format!("{real:?}, but {shown}"));
        }
    }

    pub(super) async fn compare_checks(
        &self,
        rng: &mut ChaCha8Rng,
        model: &Model<'_>,
        count: usize,
    ) {
        let target = format!("POST /networks/{}/policy-check", self.scene.network);
        let mut tests = vec![Vec::new(); self.hosts.len()];
        for path in sample(rng, self.nameable_paths(), count) {
            self.compare_name(path);
            let query = self.query(rng, model, path);
            let asked = format!("{} on {}", query.body, self.hosts[query.node].name);
            let response = match self.call(query.node, &target, query.body.clone()).await {
                Ok(response) => response,
                Err(error) => {
                    self.disagree("`check` fails", path, &format!("{asked}: {error}"));
                    continue;
                }
            };
            let rows = Vec::<Row>::deserialize(&response).expect("rows");
            let is_certain = rows.iter().all(|row| row.uncertain.is_none());
            self.report.count(if is_certain { "certain checks" } else { "uncertain checks" }, 1);
            if is_certain {
                self.compare_rows(model, &query, &rows, &format!("{asked} returns {response}"));
                tests[query.node].extend(tests_of(model, &query, &rows));
            }
        }
        for (node, tests) in tests.iter().enumerate() {
            self.compare_tests(node, &tests[..tests.len().min(2 * TESTED_PER_NODE)]).await;
        }
    }

    /// Runs tests in a policy without rules, so that they see the policies that are in force.
    async fn compare_tests(&self, node: usize, tests: &[Test<'_>]) {
        let entries: Vec<_> = tests.iter().map(|test| &test.entry).collect();
        let policy = json!({"name": "tests", "network": self.scene.network, "tests": entries});
        let response =
            self.call(node, "POST /policies", json!({"policy": policy, "dry_run": true}));
        let error = response.await.err().unwrap_or_default();
        if !error.is_empty() && !error.contains(" fails: ") {
            return self.note("a request fails", "tests", &error);
        }
        self.report.count("tests", tests.len());
        for (number, Test { entry, holds, path }) in (1..).zip(tests) {
            let failure = error.split("\\n").find(|it| it.contains(&format!("test {number} ")));
            match (holds, failure) {
                (true, Some(failure)) => self.disagree("a true test fails", path, failure),
                (false, None) => self.disagree("a false test holds", path, &entry.to_string()),
                _ => {}
            }
        }
    }
}

#[derive(Clone)]
struct Test<'a> {
    entry: Value,
    holds: bool,
    path: &'a Path,
}

/// A test must fail if a real path contradicts it. Otherwise it must agree with the check.
fn tests_of<'a>(model: &Model<'_>, query: &Query<'a>, rows: &[Row]) -> [Test<'a>; 2] {
    let is_allowed = (!query.is_direct || model.always_passes(query.path))
        && rows.iter().all(|row| row.verdict != Verdict::Denied && row.bypass.is_none());
    let is_denied = query.passing.is_empty() && rows.iter().all(|it| it.verdict == Verdict::Denied);
    [("allowed", is_allowed), ("denied", is_denied)].map(|(is, holds)| {
        let mut entry = query.body.clone();
        entry["is"] = is.into();
        Test { entry, holds, path: query.path }
    })
}
