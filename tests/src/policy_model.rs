//! Compares random policies in three ways: a plain model that shares no code with the agent,
//! `weft policy check`, and real datagrams at their receivers.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::ops::Range;

use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use weft_agent_client::policy::{CheckRequest, Policies};
use weft_overlay::netlink::Namespace;
use weft_policy::Verdict;

use crate::testbed::policy::{Labelled, Sink, send};
use crate::testbed::{Testbed, eventually, knows};

/// Each container's host and label. Container N is named `cN`.
const CONTAINERS: [(usize, &str); 4] = [(0, "prod"), (0, "test"), (1, "prod"), (1, "test")];
/// The index of the first host among the parties, which follow the containers.
const HOST: usize = CONTAINERS.len();
/// Each selector, with the parties that it matches.
const SELECTORS: [(&str, &[usize]); 10] = [
    ("name:c0", &[0]),
    ("name:c1", &[1]),
    ("service:c3", &[3]),
    ("label:env=prod", &[0, 2]),
    ("'label:env in (test,x)'", &[1, 3]),
    ("10.97.0.12/31", &[2, 3]),
    ("name:nobody", &[]),
    ("containers", &[0, 1, 2, 3]),
    ("all", &[0, 1, 2, 3, HOST]),
    ("host", &[HOST]),
];
const PORTS: [u16; 3] = [53, 80, 81];
/// Each port range, with the tested UDP ports that it contains.
const RANGES: [(&str, &[u16]); 5] = [
    ("53/udp", &[53]),
    ("1-80/udp", &[53, 80]),
    ("udp/80-81", &[80, 81]),
    ("udp", &PORTS),
    ("80/tcp", &[]),
];

/// A client, a server and a port.
type Flow = (usize, usize, u16);

fn flows() -> impl Iterator<Item = Flow> {
    let pairs = (0..=HOST).flat_map(|from| (0..=HOST).map(move |to| (from, to)));
    pairs.filter(|(from, to)| from != to).flat_map(|(from, to)| PORTS.map(|port| (from, to, port)))
}

/// Returns a random rule, and the flows that it matches.
fn rule(rng: &mut ChaCha8Rng) -> (String, BTreeSet<Flow>) {
    let [from, to, except] = [(); 3].map(|()| *SELECTORS.choose(rng).expect("not empty"));
    let except = if rng.random_bool(0.3) { except } else { ("name:nobody", &[][..]) };
    let range = rng.random_bool(0.7).then(|| *RANGES.choose(rng).expect("not empty"));
    let ports = range.map(|range| format!(", ports: {}", range.0)).unwrap_or_default();
    let matches = |(client, server, port): &Flow| {
        from.1.contains(client)
            && !except.1.contains(client)
            && to.1.contains(server)
            && range.is_none_or(|range| range.1.contains(port))
    };
    let except =
        if except.1.is_empty() { String::new() } else { format!(", except_from: {}", except.0) };
    (
        format!("{{from: {}, to: {}{except}{ports}}}", from.0, to.0),
        flows().filter(matches).collect(),
    )
}

/// Returns a random policy, and the flows that it allows.
fn policy(network: &str, seed: u64) -> (String, BTreeSet<Flow>) {
    let rng = &mut ChaCha8Rng::seed_from_u64(seed);
    let [ingress, egress] = [(); 2].map(|()| *SELECTORS[..9].choose(rng).expect("not empty"));
    let mut text =
        format!("network: {network}\nisolate: {{ingress: {}, egress: {}}}\n", ingress.0, egress.0);
    let [allow, deny] = [("allow", 6), ("deny", 2)].map(|(key, count)| {
        let (rules, matched): (Vec<_>, Vec<_>) = (0..count).map(|_| rule(rng)).unzip();
        let _ = writeln!(text, "{key}: [{}]", rules.join(", "));
        matched.into_iter().flatten().collect::<BTreeSet<_>>()
    });
    let is_allowed = |flow @ &(from, to, _): &Flow| {
        let is_isolated =
            (from != HOST && egress.1.contains(&from)) || (to != HOST && ingress.1.contains(&to));
        !deny.contains(flow) && (!is_isolated || allow.contains(flow))
    };
    (text, flows().filter(is_allowed).collect())
}

/// Creates a network on the first two hosts with these options, and tests one policy per seed.
///
/// # Panics
/// The model, the command and the datagrams disagree.
pub async fn agrees(testbed: &Testbed, options: &[&str], seeds: Range<u64>) {
    let (host, network) = (&testbed.hosts[0], "modelled");
    let create = ["network", "create", network, "--subnet=10.97.0.0/24", "--subnet=fd97::/64"];
    host.weft(&[&create, options].concat()).done();
    knows(&testbed.hosts[1].client, network).await;
    host.weft(&["expose", network]).done();
    let containers: Vec<Labelled> = (0..HOST)
        .map(|n| {
            let options =
                format!("{network} --ip 10.97.0.1{n} -o weft.label.env={}", CONTAINERS[n].1);
            testbed.container(CONTAINERS[n].0, &format!("c{n}"), &options)
        })
        .collect();
    let mut parties: Vec<(&Namespace, Vec<_>)> =
        containers.iter().map(|one| (one.namespace(), one.addresses.clone())).collect();
    for container in &containers {
        container
            .sandbox
            .reaches(&parties.iter().flat_map(|party| party.1.clone()).collect::<Vec<_>>())
            .await;
    }
    // Only the address that a node advertises counts as `host`.
    parties.push((&host.namespace, vec![host.address()]));
    let ports = |(namespace, _): &(&Namespace, _)| PORTS.map(|port| Sink::on(namespace, port));
    let mut sinks: Vec<Sink> = parties.iter().flat_map(ports).collect();
    let mut expected = BTreeSet::new();
    let mut received =
        || sinks.iter_mut().flat_map(|sink| sink.received().clone()).collect::<BTreeSet<_>>();
    // Under emulation, the eBPF verifier can take longer than a request's timeout.
    let is_loaded = |_| host.apply_policy(&policy(network, 0).0, &["--dry-run"]).code == 0;
    assert!((0..4).any(is_loaded), "the policy filter cannot be loaded");
    for seed in seeds {
        let (text, allowed) = policy(network, seed);
        testbed.hosts[usize::from(seed % 2 == 1)].enforce(&text);
        for flow @ (from, to, port) in flows() {
            let families = parties[from].1.len();
            for address in parties[to].1.iter().take(families) {
                let sent = format!("seed {seed}: {from} to {address} port {port}");
                send(parties[from].0, (*address, port).into(), &sent);
                expected.extend(allowed.contains(&flow).then_some(sent));
            }
            let [from, to] =
                [from, to].map(|n| parties[n].1[0].to_string().parse().expect("an address"));
            let request =
                CheckRequest { from, to, port: format!("{port}/udp").parse().expect("a port") };
            let checked = Policies(&host.client).check(network, &request).await.expect("a check");
            let passes = checked[0].checked.decision.verdict == Verdict::Allowed;
            assert_eq!(passes, allowed.contains(&flow), "{text}{request:?}: {checked:?}");
        }
        let what = format!("all allowed datagrams arrive under {text}");
        let all =
            eventually(&what, async || Some(received()).filter(|all| all.is_superset(&expected)))
                .await;
        assert_eq!(all.difference(&expected).collect::<Vec<_>>(), [""; 0], "leaks under {text}");
    }
}
