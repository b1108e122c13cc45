//! The condition `same`, and selectors with a name prefix.

use super::*;

fn same_env() -> Policy {
    let allow = json!([{"from": ["all"], "to": ["all"], "same": "label:env"}]);
    policy(json!({"isolate": {"ingress": ["all"]}, "allow": allow}))
}

fn selects(selector: &str, names: &[&str]) -> bool {
    let topology = Topology { members: vec![member(2, names, &[])], ..topology() };
    unmatched([&selector.parse().unwrap()], &topology).is_empty()
}

#[test]
fn same_needs_an_equal_trusted_label_at_both_ends() {
    let mut topology = topology();
    topology.members.extend([member(8, &["other"], &[]), member(9, &["x"], &[("env", "prod")])]);
    let table = compile(&[&same_env()], &topology).unwrap();
    let pairs = (1..10).flat_map(|from| (2..10).map(move |to| (from, to)));
    let allowed = pairs.filter(|&(from, to)| {
        let verdict = table.verdict([10, 1, 0, from].into(), [10, 1, 0, to].into(), tcp(80));
        from != to && verdict == Verdict::Allowed
    });
    assert_eq!(Vec::from_iter(allowed), [(2, 9), (3, 7), (7, 3), (9, 2)]);
}

fn tcp(number: u16) -> Port {
    Port { protocol: Protocol::TCP, number }
}

#[test]
fn each_project_costs_one_table_entry() {
    let project = |number: u32| member(2, &["web"], &[("env", &number.to_string())]);
    let topology = Topology { members: (0..5000).map(project).collect(), ..topology() };
    assert_eq!(compile(&[&same_env()], &topology).unwrap().pairs().len(), 5000);
}

#[test]
fn a_prefix_ignores_the_names_that_docker_generates() {
    let names = ["shop_web.1.x", "db0123456789", "tasks.shop_web", "shop_web", "web", ".blue"];
    for selector in ["name:shop_*", "service:shop_*", "service:web*", "service:tasks.shop*"] {
        assert!(selects(selector, &names), "{selector}");
    }
    for selector in ["name:web*", "service:shop-*", "service:db*", "service:task*", "service:.*"] {
        assert!(!selects(selector, &names), "{selector}");
    }
}

#[test]
fn an_alias_with_a_star_is_not_learned_as_a_prefix() {
    let selector = topology().selector_of(&member(9, &["api", "api.*"], &[]));
    assert_eq!(selector, Some(Selector::Name("api".to_owned())));
}

#[test]
fn a_malformed_condition_is_refused() {
    let read = |kind: &str, same| {
        let rule = json!({"from": ["all"], "to": ["all"], "same": same});
        serde_json::from_value::<Policy>(json!({"name": "p", "network": "n", kind: [rule]}))
    };
    assert!(read("allow", json!("label:env")).is_ok());
    assert!(read("deny", json!("label:env")).is_err());
    for same in [json!(null), json!("label:env=a"), json!("all"), json!(["label:env"])] {
        assert!(read("allow", same).is_err());
    }
}

#[test]
fn learning_does_not_connect_equal_services_of_different_projects() {
    let services = [("web", "a"), ("db", "a"), ("web", "b"), ("db", "b"), ("backup", "c")];
    let members = (2..).zip(services).map(|(at, (it, env))| member(at, &[it], &[("env", env)]));
    let topology = Topology { members: members.collect(), ..topology() };
    let flows = ["service:web", "service:backup", "service:migrate"]
        .map(|from| (from.parse().unwrap(), "service:db".parse().unwrap(), tcp(5432)));
    let mut learned = learn(same_env().isolate, &topology, flows);
    let stopped = omit_project_flows(&[&same_env()], &mut learned, &topology);
    assert_eq!(
        Vec::from_iter(stopped.iter().map(|it| it.from[0].to_string())),
        ["service:migrate"]
    );
    assert!(keep_general_rules(&same_env(), &mut learned));
    let expected = [
        "{from: all, to: all, same: label:env}",
        "{from: service:backup, to: service:db, ports: 5432/tcp}",
    ];
    assert_eq!(Vec::from_iter(learned.allow.iter().map(ToString::to_string)), expected);
}

#[test]
fn same_separates_values_whose_digests_collide() {
    let mut seen = std::collections::BTreeMap::new();
    let (one, other) = (0..u32::MAX)
        .map(|number| number.to_string())
        .find_map(|it| Some((seen.insert(crate::labels::digest("env", &it), it.clone())?, it)))
        .unwrap();
    let mut members = Vec::from_iter(
        (2..).zip([&one, &one, &other]).map(|(at, it)| member(at, &["x"], &[("env", it.as_str())])),
    );
    // This container's label was stored without its extension and its hash.
    members.push(member(5, &["old"], &[]));
    let text = format!("{:016x}", crate::labels::digest("env", &one));
    members[3].identity.as_mut().unwrap().labels = text.parse().unwrap();
    let (topology, policy) = (Topology { members, ..topology() }, same_env());
    let table = compile(&[&policy], &topology).unwrap();
    for (a, b, is_allowed) in [(0, 1, true), (0, 2, false), (0, 3, true)] {
        for ends in [[a, b], [b, a]] {
            let [from, to] = ends.map(|at: usize| &topology.members[at]);
            let verdict = table.verdict(from.addresses[0], to.addresses[0], tcp(80));
            assert_eq!(verdict == Verdict::Allowed, is_allowed, "{ends:?}");
            let found =
                crate::decide::matches(&policy.allow[0], (&from.party(), &to.party()), tcp(80));
            assert_eq!(found == crate::topology::Match::Yes, is_allowed, "{ends:?}");
        }
    }
}

/// The two values have the same digest for the key `project`.
const COLLIDING: [&str; 2] = ["shop82560", "shop95892"];

/// Lists the connections between members that pass, by the last byte of their addresses. Checks
/// that the table and the rule-by-rule evaluation agree.
fn passing(policy: &Policy, members: Vec<Member>) -> Vec<(u8, u8)> {
    let topology = Topology { members, ..topology() };
    let (table, mut passing) = (compile(&[policy], &topology).unwrap(), Vec::new());
    for from in &topology.members {
        for to in topology.members.iter().filter(|to| to.endpoint != from.endpoint) {
            let verdict = table.verdict(from.addresses[0], to.addresses[0], tcp(80));
            assert_eq!(verdict, decide(&[policy], (&from.party(), &to.party()), tcp(80)).verdict);
            if verdict == Verdict::Allowed {
                passing.push((from.endpoint.as_bytes()[0], to.endpoint.as_bytes()[0]));
            }
        }
    }
    passing
}

#[test]
fn a_selector_separates_values_whose_digests_collide() {
    let [own, other] = COLLIDING.map(|value| crate::labels::digest("project", value));
    assert_eq!(own, other);
    let of = |at, value| member(at, &["x"], &[("project", value)]);
    let mut members = vec![member(2, &["db"], &[]), of(3, COLLIDING[0]), of(4, COLLIDING[1])];
    // This container's label was stored without its hash.
    members.push(of(5, COLLIDING[0]));
    let labels = &mut members[3].identity.as_mut().unwrap().labels;
    *labels = labels.clone().without_hashes().0;
    let allow = json!([{"from": [format!("label:project={}", COLLIDING[0])], "to": ["name:db"]}]);
    let policy = policy(json!({"isolate": {"ingress": ["all"]}, "allow": allow}));
    assert_eq!(passing(&policy, members), [(3, 2), (5, 2)]);
}

#[test]
fn same_separates_values_whose_digests_and_extensions_collide() {
    let mut members = Vec::from_iter((2..5).map(|at| member(at, &["x"], &[("env", "prod")])));
    let (_, chosen) = Labels::of([("env", "chosen")]).unwrap().without_hashes();
    let labels = &mut members[2].identity.as_mut().unwrap().labels;
    *labels = labels.clone().with_hashes(chosen);
    assert_eq!(passing(&same_env(), members), [(2, 3), (3, 2)]);
}

#[test]
fn an_empty_value_matches_no_other() {
    let mut members = Vec::from_iter((2..5).map(|at| member(at, &["x"], &[("env", "")])));
    let labels = &mut members[2].identity.as_mut().unwrap().labels;
    *labels = labels.clone().without_hashes().0;
    assert_eq!(passing(&same_env(), members), []);
}

#[test]
fn a_container_with_too_many_names_matches_every_service_that_restricts() {
    let members = || {
        let mut members = vec![member(2, &["web"], &[]), member(3, &["many", "known"], &[])];
        members[1].identity.as_mut().unwrap().labels.mark_too_many_names();
        members
    };
    let to = |selector: &str| json!([{"from": ["name:web"], "to": [selector]}]);
    let isolated = json!({"ingress": ["all"]});
    for (fields, expected) in [
        (json!({"deny": to("service:admin")}), &[(3, 2)][..]),
        (json!({"deny": to("name:admin")}), &[(2, 3), (3, 2)]),
        (json!({"isolate": {"ingress": ["service:adm*"]}}), &[(3, 2)]),
        (json!({"isolate": isolated, "allow": to("service:admin")}), &[]),
        (json!({"isolate": isolated, "allow": to("service:known")}), &[(2, 3)]),
    ] {
        assert_eq!(passing(&policy(fields.clone()), members()), expected, "{fields}");
    }
}

#[test]
fn an_exact_name_is_ambiguous_only_across_projects() {
    let allow = json!([{"from": ["name:proxy", "name:prox*", "service:proxy"], "to": ["all"]}]);
    let policy = policy(json!({"isolate": {"ingress": ["all"]}, "allow": allow}));
    let count = |both: [(&str, Option<&str>); 2]| {
        let members = (2..).zip(both).map(|(at, (name, project))| {
            let label = project.map(|it| ("com.docker.compose.project", it));
            Member { name: name.to_owned(), ..member(at, &["proxy"], label.as_slice()) }
        });
        ambiguous_names(&[&policy], &Topology { members: members.collect(), ..topology() }).len()
    };
    assert_eq!(count([("proxy", None); 2]), 0);
    assert_eq!(count([("proxy", Some("edge")); 2]), 0);
    assert_eq!(count([("proxy", None), ("Proxy", None)]), 1);
    assert_eq!(count([("proxy", None), ("proxy", Some("shop"))]), 1);
    assert_eq!(count([("proxy", Some("edge")), ("proxy", Some("shop"))]), 1);
}
