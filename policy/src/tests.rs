//! The compiled tables against rule-by-rule evaluation, and examples of the rules' meaning.

mod closed_ports;
mod projects;
mod reasons;
mod updates;

use std::net::IpAddr;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use serde_json::json;
use weft_api::{EndpointId, Mac, NodeId};

use super::*;
use crate::policy_set::Scope;

const SELECTORS: [&str; 20] = [
    "all",
    "containers",
    "host",
    "outside",
    "name:web-1",
    "name:db",
    "service:web",
    "service:none",
    "name:web-*",
    "service:we*",
    "service:d*",
    "label:env",
    "label:env=prod",
    "label:env in (test,stage)",
    "10.1.0.0/24",
    "10.1.0.4/31",
    "0.0.0.0/0",
    "192.0.2.0/24",
    "192.0.2.7",
    "fd00::/8",
];
const PORTS: [&str; 7] = ["80", "1-1023", "79-81", "5432", "53/udp", "udp", "icmp"];
const ADDRESSES: [&str; 14] = [
    "10.1.0.2",
    "10.1.0.3",
    "10.1.0.4",
    "fd01::4",
    "10.1.0.5",
    "10.1.0.6",
    "10.1.0.7",
    "10.1.0.99",
    "10.1.0.1",
    "192.0.2.1",
    "192.0.2.7",
    "192.0.2.8",
    "203.0.113.1",
    "2001:db8::1",
];

fn member(number: u8, names: &[&str], labels: &[(&str, &str)]) -> Member {
    let labels = Labels::of(labels.iter().copied()).unwrap();
    let identity = Identity { names: names.iter().map(ToString::to_string).collect(), labels };
    Member {
        endpoint: EndpointId::from_bytes([number; 16]),
        node: NodeId::default(),
        name: names.first().unwrap_or(&"new").to_string(),
        mac: Mac::from_bytes([2, 0, 0, 0, 0, number]),
        addresses: vec![[10, 1, 0, number].into(), format!("fd01::{number}").parse().unwrap()],
        identity: (!names.is_empty()).then_some(identity),
    }
}

fn with_labels(mut member: Member, labels: Labels) -> Member {
    let identity = member.identity.as_mut().unwrap();
    identity.labels = labels.with(&identity.labels).unwrap();
    member
}

fn topology() -> Topology {
    let pulled = Labels::untrusted([("env", "prod")], Some("web"));
    Topology {
        pools: vec!["10.1.0.0/24".parse().unwrap(), "fd01::/64".parse().unwrap()],
        hosts: [[10, 1, 0, 1].into(), [192, 0, 2, 1].into()].into(),
        members: vec![
            member(2, &["web-1", "web"], &[("env", "prod"), ("com.docker.compose.service", "web")]),
            member(3, &["web-2", "web"], &[("env", "test")]),
            member(4, &["db"], &[]),
            member(5, &[], &[]),
            with_labels(member(6, &["pulled", "web"], &[]), pulled),
            with_labels(member(7, &["task"], &[("env", "test")]), Labels::incomplete()),
        ],
        ..Topology::default()
    }
}

fn policy(mut fields: serde_json::Value) -> Policy {
    (fields["name"], fields["network"]) = (json!("p"), json!("blue"));
    serde_json::from_value(fields).unwrap()
}

fn compile(policies: &[&Policy], topology: &Topology) -> Result<Table, Exceeded> {
    Table::build(&policies.iter().copied().collect(), topology, &Perimeter::default())
}

fn decide(policies: &[&Policy], ends: (&Party, &Party), port: Port) -> Judgement {
    let policies = policies.iter().copied().collect();
    crate::decide::decide((&policies, Scope::Network), &Perimeter::default(), ends, port)
}

fn verdict(policies: &[&Policy], from: &str, to: &str, port: &str) -> Verdict {
    let table = compile(policies, &topology()).unwrap();
    table.verdict(from.parse().unwrap(), to.parse().unwrap(), port.parse().unwrap())
}

fn any_policy() -> impl Strategy<Value = Policy> {
    let selectors = |count| vec(select(&SELECTORS[..]).prop_map(|it| it.parse().unwrap()), count);
    let ports = vec(select(&PORTS[..]).prop_map(|text| text.parse().unwrap()), 0..3);
    let rule = (selectors(1..3), selectors(0..2), selectors(1..3), selectors(0..2), ports)
        .prop_map(|(from, except_from, to, except_to, ports)| Rule {
            from,
            except_from,
            to,
            except_to,
            ports,
            same: None,
        });
    let same =
        select(vec![None, None, Some("label:env"), Some("label:com.docker.compose.service")]);
    let allow = (rule.clone(), same).prop_map(|(rule, same)| Rule {
        same: same.map(|label| label.parse::<Selector>().unwrap().try_into().unwrap()),
        ..rule
    });
    let mode = select(vec![Mode::Enforce, Mode::Audit]);
    (mode, selectors(0..3), selectors(0..2), vec(allow, 0..8), vec(rule, 0..3)).prop_map(
        |(mode, ingress, egress, allow, deny)| Policy {
            mode,
            isolate: Isolation { ingress, egress },
            allow,
            deny,
            ..Policy::default()
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn tables_agree_with_the_rules(policies in vec(any_policy(), 1..4)) {
        let (policies, topology): (Vec<_>, _) = (policies.iter().collect(), topology());
        let table = compile(&policies, &topology).unwrap();
        let addresses = ADDRESSES.map(|text| text.parse::<IpAddr>().unwrap());
        for (from, to) in addresses.iter().flat_map(|from| addresses.map(|to| (*from, to))) {
            for port in ["78", "80", "81", "1023", "1024", "5432", "53/udp", "54/udp", "icmp"] {
                let ends = (&topology.party_at(from), &topology.party_at(to));
                let decision = decide(&policies, ends, port.parse().unwrap());
                let compiled = table.verdict(from, to, port.parse().unwrap());
                prop_assert_eq!(compiled, decision.verdict, "{} {} {}", from, to, port);
            }
        }
    }

    /// The data path updates a version's entries in place, one at a time.
    #[test]
    fn a_new_container_changes_no_existing_pair(policy in any_policy()) {
        let mut fewer = topology();
        fewer.members.remove(0);
        let [before, after] =
            [fewer, topology()].map(|it| compile(&[&policy], &it).unwrap());
        prop_assert_eq!(before.version, after.version);
        for (ends, pair) in before.pairs() {
            prop_assert_eq!(after.pairs().get(ends), Some(pair));
        }
    }
}

#[test]
fn a_wide_deny_rule_beats_a_narrow_allow_rule() {
    let policy = policy(json!({
        "allow": [{"from": ["name:web-1"], "to": ["name:db"], "ports": ["80", "5432"]}],
        "deny": [{"from": ["all"], "to": ["containers"], "ports": ["1-1023"]}],
    }));
    assert_eq!(verdict(&[&policy], "10.1.0.2", "10.1.0.4", "80"), Verdict::Denied);
    assert_eq!(verdict(&[&policy], "10.1.0.2", "10.1.0.4", "5432"), Verdict::Allowed);
}

#[test]
fn an_unidentified_container_matches_deny_rules_and_no_allow_rule() {
    let deny = policy(json!({"deny": [{"from": ["label:env=test"], "to": ["name:db"]}]}));
    let allow = policy(json!({
        "isolate": {"ingress": ["name:db"]},
        "allow": [{"from": ["all"], "except_from": ["label:env=test"], "to": ["name:db"]}],
    }));
    for policy in [&deny, &allow] {
        let clients = ["10.1.0.2", "10.1.0.3", "10.1.0.5", "10.1.0.99"];
        let passes = clients.map(|it| verdict(&[policy], it, "10.1.0.4", "80") == Verdict::Allowed);
        assert_eq!(passes, [true, false, false, false]);
    }
}

#[test]
fn image_labels_host_names_and_unknown_labels_restrict_but_never_allow() {
    let cases =
        [("label:env=prod", 6), ("label:env", 6), ("service:web", 6), ("label:env=prod", 7)];
    for (selector, number) in cases.into_iter().chain([("service:we*", 6), ("service:we*", 7)]) {
        let rule = json!({"from": [selector], "to": ["all"]});
        let except = json!({"from": ["all"], "except_from": [selector], "to": ["all"]});
        for fields in [
            json!({"isolate": {"ingress": ["all"]}, "allow": [rule]}),
            json!({"isolate": {"ingress": ["all"]}, "allow": [except]}),
            json!({"isolate": {"egress": [selector]}}),
            json!({"deny": [rule]}),
            json!({"deny": [except]}),
        ] {
            let found =
                verdict(&[&policy(fields.clone())], &format!("10.1.0.{number}"), "10.1.0.4", "80");
            assert_eq!(found, Verdict::Denied, "{fields}");
        }
    }
    let unrelated = policy(json!({"deny": [{"from": ["label:env=test"], "to": ["all"]}]}));
    assert_eq!(verdict(&[&unrelated], "10.1.0.6", "10.1.0.4", "80"), Verdict::Allowed);
}

#[test]
fn a_learned_selector_is_never_a_host_name_or_an_images_label() {
    let topology = Topology { services: ["web".to_owned()].into(), ..topology() };
    for name in ["web", "tasks.web", "pulled.web"] {
        let labels = Labels::untrusted([("com.docker.compose.service", name)], Some(name));
        let member = with_labels(member(9, &["pulled", name], &[]), labels);
        assert_eq!(topology.selector_of(&member).unwrap().to_string(), "name:pulled");
    }
    let job = [("com.docker.compose.service", "web"), ("com.docker.compose.oneoff", "True")];
    let job = with_labels(member(9, &["shop-web-run-1"], &[]), Labels::untrusted(job, None));
    assert_eq!(topology.selector_of(&job).unwrap().to_string(), "name:shop-web-run-1");
}

#[test]
fn an_audited_allow_rule_does_not_open_an_enforced_isolation() {
    let enforced = policy(json!({"isolate": {"ingress": ["name:db"]}}));
    let audited = policy(json!({
        "mode": "audit",
        "isolate": {"ingress": ["all"]},
        "allow": [{"from": ["all"], "to": ["name:db"]}],
    }));
    assert_eq!(verdict(&[&enforced, &audited], "10.1.0.2", "10.1.0.4", "80"), Verdict::Denied);
    assert_eq!(verdict(&[&enforced, &audited], "10.1.0.2", "10.1.0.3", "80"), Verdict::WouldDeny);
}

#[test]
fn containers_that_share_an_address_gain_nothing_from_each_other() {
    let policy = policy(json!({
        "isolate": {"ingress": ["all"]}, "allow": [{"from": ["service:web"], "to": ["all"]}],
    }));
    let mut topology = topology();
    topology.members.push(member(2, &["intruder"], &[]));
    let table = compile(&[&policy], &topology).unwrap();
    assert_eq!(table.macs[&topology.members[0].mac], table.unknown);
    let port = "80".parse().unwrap();
    assert_eq!(table.verdict([10, 1, 0, 2].into(), [10, 1, 0, 4].into(), port), Verdict::Denied);
}

#[test]
fn a_review_reports_failing_tests_and_unused_selectors() {
    let policy = policy(json!({
        "mode": "audit",
        "isolate": {"ingress": ["all"]},
        "allow": [{"from": ["name:web", "label:env=prod", "service:new"], "to": ["name:db"]}],
        "tests": [
            {"from": "service:new", "to": "name:db", "port": "1", "is": "allowed"},
            {"from": "service:web", "to": "name:db", "port": "1", "is": "allowed"},
            {"from": "outside", "to": "containers", "port": "1", "is": "denied"},
        ],
    }));
    let Review { failures, warnings } =
        run_tests(&policy, &PolicySet::default(), &topology().into()).unwrap();
    assert!(matches!(&failures[..], [one] if one.contains("test 2") && one.contains("`web-2`")));
    assert_eq!(warnings, [""; 0]);
    let unused = unmatched(policy.all_selectors(), &topology()).into_iter();
    assert_eq!(Vec::from_iter(unused.map(ToString::to_string)), ["name:web", "service:new"]);
}

#[test]
fn oversized_tables_are_refused() {
    let ranges = (0..2000_u32).map(|n| Selector::Cidr(IpAddr::from((n << 8).to_be_bytes()).into()));
    let rule = Rule { from: ranges.clone().collect(), to: ranges.collect(), ..Rule::default() };
    let policy = Policy { deny: vec![rule], ..Policy::default() };
    assert!(compile(&[&policy], &topology()).is_err());
}

#[test]
fn a_learned_policy_generalises_only_outside_clients() {
    let topology = topology();
    let web = topology.selector_of(&topology.members[0]).unwrap().to_string();
    let flows = [
        (web.as_str(), "name:db", "5432"),
        (&web, "name:db", "icmp"),
        ("203.0.113.1", &web, "80"),
        ("203.0.113.2", &web, "80"),
        (&web, "203.0.113.9", "443"),
    ];
    let flows =
        flows.map(|(a, b, port)| (a.parse().unwrap(), b.parse().unwrap(), port.parse().unwrap()));
    let learned = |egress| {
        let isolate = Isolation { ingress: vec![Selector::All], egress };
        let rules = learn(isolate, &topology, flows.clone()).allow;
        rules.iter().map(ToString::to_string).collect::<Vec<_>>()
    };
    let inbound = [
        "{from: outside, to: service:web, ports: 80/tcp}",
        "{from: service:web, to: name:db, ports: [icmp, 5432/tcp]}",
    ];
    assert_eq!(learned(Vec::new()), inbound);
    assert_eq!(
        learned(vec![Selector::All])[2],
        "{from: service:web, to: 203.0.113.9, ports: 443/tcp}"
    );
}

#[test]
fn an_outdated_table_gives_a_departed_containers_address_no_rights() {
    let allow =
        serde_json::json!([{"from": ["containers"], "to": ["all"], "except_from": ["name:x"]}]);
    let policy = policy(serde_json::json!({"isolate": {"ingress": ["all"]}, "allow": allow}));
    let topology = topology();
    let (client, server) = (&topology.members[0], &topology.members[1]);
    let (from, to, port) = (client.addresses[0], server.addresses[0], "80".parse().unwrap());
    let table = compile(&[&policy], &topology).unwrap();
    assert_eq!(table.verdict(from, to, port), Verdict::Allowed);
    let table = table.without([client]);
    assert_eq!(table.verdict(from, to, port), Verdict::Denied);
    assert!(!table.macs.contains_key(&client.mac));
}

#[test]
fn a_job_is_selected_by_its_compose_service() {
    let labels = [("com.docker.compose.service", "my-app"), ("com.docker.compose.oneoff", "True")];
    let selector = |name| topology().selector_of(&member(9, &[name], &labels)).unwrap().to_string();
    for name in ["my-shop-my-app-run-95335d403f9e", "shop_my-app_run_95335d403f9e"] {
        assert_eq!(selector(name), "label:com.docker.compose.service=my-app");
    }
    assert_eq!(selector("nightly-backup"), "name:nightly-backup");
}

#[test]
fn a_pod_is_selected_together_with_its_namespace() {
    let selector = topology().selector_of(&member(9, &["api", "api.shop"], &[]));
    assert_eq!(selector, Some(Selector::Service("api.shop".to_owned())));
}

#[test]
fn a_test_warns_if_an_outside_address_or_the_clients_own_backend_passes() {
    let mut topology = topology();
    topology.services.insert("web".to_owned());
    let warnings = |from: &str, to: &str| {
        let policy = policy(json!({
            "isolate": {"ingress": ["all"]},
            "allow": [{"from": ["203.0.113.0/24"], "to": ["name:db"]}],
            "tests": [{"from": from, "to": to, "port": "80", "is": "denied"}],
        }));
        let found = run_tests(&policy, &PolicySet::default(), &topology.clone().into()).unwrap();
        assert!(found.failures.is_empty(), "{found:?}");
        found.warnings.concat()
    };
    assert!(warnings("outside", "name:db").contains("depend on the outside address"));
    assert!(warnings("name:web-1", "service:web").contains("can still reach itself"));
    assert_eq!(warnings("outside", "service:web") + &warnings("name:db", "service:web"), "");
}
