//! Draws policies and samples of paths.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use ipnetwork::IpNetwork;
use rand::RngExt;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;

use super::model::{Isolation, Mode, Policy, Rule};
use super::scene::{Party, Path, Scene};

/// The selectors that can match several containers.
pub(super) const GROUPS: [&str; 13] = [
    "all",
    "containers",
    "service:web",
    "service:db",
    "service:api",
    "service:a*",
    "service:d*",
    "name:c*",
    "label:com.docker.compose.project=blog",
    "label:com.docker.swarm.service.name=api",
    "label:env",
    "label:env=prod",
    "label:env in (test,dev)",
];
const RANGES: [&str; 10] = [
    "80",
    "81/tcp",
    "80/udp",
    "81/udp",
    "1-80/udp",
    "80-81/tcp",
    "81-9000/udp",
    "8000-9999/tcp",
    "tcp",
    "udp",
];

pub(super) fn pick<T: Clone>(rng: &mut ChaCha8Rng, items: &[T]) -> T {
    items.choose(rng).expect("not empty").clone()
}

/// Draws paths, so that each way to address a server is equally likely.
pub(super) fn sample<'a>(
    rng: &mut ChaCha8Rng,
    paths: impl IntoIterator<Item = &'a Path>,
    count: usize,
) -> Vec<&'a Path> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for path in paths {
        groups.entry(path.via).or_default().push(path);
    }
    let groups: Vec<_> = groups.values().collect();
    let draw = |_| {
        let group = pick(rng, &groups);
        pick(rng, group)
    };
    let mut drawn: Vec<&Path> = (0..count).map(draw).collect();
    drawn.sort_by_key(|path| path.client);
    drawn
}

fn list<T>(
    rng: &mut ChaCha8Rng,
    length: RangeInclusive<u32>,
    item: impl Fn(&mut ChaCha8Rng) -> T,
) -> Vec<T> {
    (0..rng.random_range(length)).map(|_| item(rng)).collect()
}

/// Draws one of a party's addresses, or its subnet.
fn range(rng: &mut ChaCha8Rng, party: &Party) -> String {
    let address = pick(rng, &Vec::from_iter(party.global_addresses()));
    let prefix = if address.is_ipv4() { 24 } else { 64 };
    let subnet = IpNetwork::new(address, prefix).expect("a prefix").network();
    if rng.random_bool(0.3) { format!("{subnet}/{prefix}") } else { address.to_string() }
}

fn containers(rng: &mut ChaCha8Rng, scene: &Scene) -> String {
    let party = &scene.parties[pick(rng, &scene.select(Party::is_container))];
    match rng.random_range(0..10) {
        0 => format!("name:{}", party.name),
        1 => format!("service:{}", party.name),
        2 => range(rng, party),
        3 => pick(rng, &["all", "containers", "name:nobody"]).to_owned(),
        _ => pick(rng, &GROUPS).to_owned(),
    }
}

fn selector(rng: &mut ChaCha8Rng, scene: &Scene) -> String {
    let machines = scene.select(|it| !it.is_container() && it.global_addresses().count() > 0);
    let machine = &scene.parties[pick(rng, &machines)];
    match rng.random_range(0..20) {
        0..4 => "host".to_owned(),
        4..7 => "outside".to_owned(),
        7 => range(rng, machine),
        _ => containers(rng, scene),
    }
}

fn rule(rng: &mut ChaCha8Rng, scene: &Scene) -> Rule {
    let [from, to] = [(); 2].map(|()| list(rng, 1..=2, |rng| selector(rng, scene)));
    let [except_from, except_to] =
        [(); 2].map(|()| Vec::from_iter(rng.random_bool(0.2).then(|| selector(rng, scene))));
    let ports = list(rng, 0..=2, |rng| pick(rng, &RANGES).to_owned());
    Rule { from, except_from, to, except_to, ports, same: None }
}

/// Few random selectors match two containers of a project, so half of the rules with `same` select
/// all containers.
fn allow_rule(rng: &mut ChaCha8Rng, scene: &Scene) -> Rule {
    let mut rule = rule(rng, scene);
    if rng.random_bool(0.3) {
        rule.same = Some(pick(rng, &["label:env", "label:com.docker.compose.project"]).to_owned());
        if rng.random_bool(0.5) {
            (rule.from, rule.to) = (vec!["containers".to_owned()], vec!["all".to_owned()]);
        }
    }
    rule
}

/// Draws one to three policies. The first has the network's name, as an audit does.
pub(super) fn policies(rng: &mut ChaCha8Rng, scene: &Scene) -> Vec<Policy> {
    let count = pick(rng, &[1, 1, 2, 3]);
    let policy = |name: &str| Policy {
        name: name.to_owned(),
        network: scene.network.clone(),
        mode: if rng.random_bool(0.2) { Mode::Audit } else { Mode::Enforce },
        interfaces: rng.random_bool(0.6).then(|| "all".to_owned()),
        isolate: Isolation {
            ingress: list(rng, 0..=2, |rng| containers(rng, scene)),
            egress: list(rng, 0..=1, |rng| containers(rng, scene)),
        },
        allow: list(rng, 1..=6, |rng| allow_rule(rng, scene)),
        deny: list(rng, 0..=2, |rng| rule(rng, scene)),
    };
    [scene.network.as_str(), "second", "third"].into_iter().take(count).map(policy).collect()
}
