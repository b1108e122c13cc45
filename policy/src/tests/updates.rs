//! Updated tables against a full compilation.

use proptest::option;

use super::*;

/// Returns a container. Its kind selects its identity, and two numbers in 16 share an address.
fn container(number: u8, kind: usize) -> Member {
    let template = topology().members.swap_remove(kind);
    let addresses = member(2 + number % 15, &[], &[]).addresses;
    Member { addresses, identity: template.identity, ..member(2 + number, &[], &[]) }
}

/// Publishes port 8080 of the service `web` through Weft, and port 8081 through the mesh.
fn perimeter(topology: &Topology) -> Perimeter {
    let is_web = |it: &&Member| it.identity.iter().any(|it| it.names.contains(&"web".to_owned()));
    let backends = Vec::from_iter(topology.members.iter().filter(is_web).map(|it| it.endpoint));
    let ports = [(Publisher::Weft, "8080"), (Publisher::Mesh, "8081")].map(|(by, port)| {
        let binding = Binding::new(by, None, port.parse().unwrap(), 80).unwrap();
        PublishedPort { node: None, binding, backends: backends.clone() }
    });
    Perimeter {
        owners: [([192, 0, 2, 1].into(), [NodeId::default()].into())].into(),
        bridge_subnets: ["172.18.0.0/16".parse().unwrap()].into(),
        ports: ports.into(),
        ..Perimeter::default()
    }
}

/// Applies batches of changes, and returns how many of them needed no full compilation.
fn compare(policies: &[Policy], batches: Vec<Vec<(u8, Option<usize>)>>) -> usize {
    let policies = PolicySet::from_iter(policies);
    let (mut topology, mut updated) = (Topology { members: Vec::new(), ..topology() }, 0);
    let mut last = Compiler::new(&policies, &topology, &perimeter(&topology)).unwrap();
    for batch in batches {
        let changes = std::collections::BTreeMap::from_iter(batch)
            .into_iter()
            .map(|(at, kind)| (container(at, 0).endpoint, kind.map(|kind| container(at, kind))));
        let changes = Vec::from_iter(changes);
        topology.members.retain(|member| changes.iter().all(|(id, _)| *id != member.endpoint));
        topology.members.extend(changes.iter().filter_map(|(_, member)| member.clone()));
        let perimeter = perimeter(&topology);
        let full = Compiler::new(&policies, &topology, &perimeter).unwrap();
        let update = last.0.update(&last.1, &changes, (&policies, &topology, &perimeter));
        if let Some((_, table)) = &update {
            assert_eq!(*table, full.1, "after {changes:?}");
            let mut pairs = last.1.pairs().clone();
            let removed = last.1.difference(table);
            pairs.retain(|ends, _| !removed.pairs().contains_key(ends));
            pairs.extend(table.difference(&last.1).pairs());
            assert_eq!(pairs, *table.pairs());
            updated += 1;
        }
        last = update.unwrap_or(full);
    }
    updated
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn updates_give_the_table_of_a_full_compilation(
        policies in vec((any_policy(), select(vec![Interfaces::Network, Interfaces::All])), 1..3),
        batches in vec(vec((0..16_u8, option::of(0..6_usize)), 1..3), 12),
    ) {
        let scoped = |(policy, interfaces)| Policy { interfaces, ..policy };
        compare(&Vec::from_iter(policies.into_iter().map(scoped)), batches);
    }
}

#[test]
fn only_shared_addresses_and_new_kinds_of_backends_need_a_full_compilation() {
    let allow = json!([{"from": ["service:web"], "to": ["name:db"], "ports": ["5432"]}]);
    let policy = policy(json!({"isolate": {"ingress": ["all"]}, "allow": allow}));
    let (web, db) = (Some(0), Some(2));
    let changes = [(1, web), (2, db), (3, web), (1, None), (2, None)].map(|it| vec![it]);
    for (interfaces, updated) in [(Interfaces::Network, 5), (Interfaces::All, 4)] {
        let policies = [Policy { interfaces, ..policy.clone() }];
        assert_eq!(compare(&policies, changes.to_vec()), updated);
        assert_eq!(compare(&policies, vec![vec![(0, db)], vec![(15, db)], vec![(0, None)]]), 1);
    }
}

#[test]
fn a_new_value_of_a_compared_label_gets_its_rules_without_a_full_compilation() {
    let allow = json!([{"from": ["containers"], "to": ["containers"], "same": "label:env"}]);
    let policy = policy(json!({"isolate": {"ingress": ["all"]}, "allow": allow}));
    let (prod, test) = (Some(0), Some(1));
    let changes = [(1, prod), (2, test), (3, test), (1, None)].map(|it| vec![it]);
    assert_eq!(compare(&[policy], changes.to_vec()), 4);
}
