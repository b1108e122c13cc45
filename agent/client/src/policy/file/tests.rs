use super::parse;
use crate::text::decode;

const FILE: &str = r#"network: blue
isolate: {ingress: all, egress: [name:db]}
allow:
  - {from: service:web, to: name:db, ports: [5432]}
  - from: "label:role in (metrics,backup)"
    to: all
    ports: [9100-9110, udp/8125, ping]
  - {from: 192.0.2.0/24, except_from: [192.0.2.7], to: service:web, ports: 80}
deny: [{from: label:env=test, to: [label:env=prod, "fd00::/8", "::1"]}]
tests: [{from: service:web, to: name:db, port: 22, is: denied}]
"#;

#[test]
fn files_work_as_people_save_them() {
    let policy = parse(FILE, Some("shop")).unwrap();
    assert_eq!((policy.allow.len(), policy.allow[1].ports.len(), policy.tests.len()), (3, 3, 1));
    let json = serde_json::to_string_pretty(&policy).unwrap();
    let utf16 = FILE.encode_utf16().flat_map(u16::to_le_bytes);
    for saved in [
        format!("\u{feff}{}", FILE.replace('\n', "\r\n")).into_bytes(),
        [0xff, 0xfe].into_iter().chain(utf16).collect(),
        format!("# shop\n---\n{FILE}---\n").into_bytes(),
        FILE.replace("[5432]", "['5432/TCP']").replace("port: 22", "port: \"22\"").into_bytes(),
        FILE.replace("to: name:db, ports", "to: {name: db}, ports").into_bytes(),
        FILE.replace("[name:db]", "&db [name:db]").replace("name:db, ports", "*db, ports").into(),
        json.replace("  ", "\t").into_bytes(),
        policy.to_json(),
        policy.to_string().into_bytes(),
    ] {
        let text = decode(&saved).unwrap().text;
        assert_eq!(parse(&text, Some("shop")).as_ref(), Ok(&policy), "{text}");
    }
}

#[test]
fn ports_with_commas_need_no_brackets() {
    let with = |ports: &str| parse(&FILE.replace("[9100-9110, udp/8125, ping]", ports), Some("a"));
    for ports in ["80, 443", "80,443/tcp", "80, 9100-9110", "53/udp, 53/tcp"] {
        assert_eq!(with(ports).unwrap(), with(&format!("[{ports}]")).unwrap(), "{ports}");
    }
}

#[test]
fn ports_in_a_one_line_rule_need_no_brackets() {
    for rule in ["{from: all, to: all, ports: PORTS}", "{ports: PORTS, from: all, to: all}"] {
        let file = format!("network: blue\ndeny:\n  - {rule}");
        let with = |ports: &str| parse(&file.replace("PORTS", ports), Some("a")).unwrap();
        for ports in ["80, 443", "80,443,9100-9110", "53/udp, 53/tcp"] {
            assert_eq!(with(ports), with(&format!("[{ports}]")), "{ports} in {rule}");
        }
    }
}

#[test]
fn rules_that_share_an_anchor_keep_their_own_ports() {
    let file = |first: &str, second: &str| {
        let rules = [first, second].map(|ports| format!("{{from: all, to: all, ports: {ports}}}"));
        parse(&format!("network: blue\ndeny: [{}]", rules.join(", ")), Some("a")).unwrap()
    };
    assert_eq!(file("&web 80, 443", "*web"), file("[80, 443]", "80"));
}

#[test]
fn a_mistake_is_reported_with_its_line_and_a_correction() {
    for (right, wrong, line, words) in [
        ("allow:", "alow:", 3, "did you mean `allow`?"),
        ("ports: [5432]", "port: [5432]", 4, "did you mean `ports`?"),
        ("ports: [5432]", "ports: []", 4, "`ports` is empty"),
        ("ports: [5432]", "ports: [54320000]", 4, "is not a port"),
        ("ports: [5432]", "ports: [80], 443", 4, "`ports: [80, 443]`"),
        ("to: name:db, ports: [5432]", "ports: 80, to: name:db, 443", 4, "`ports: [80, 443]`"),
        ("ports: [5432]", "ports: 80, 443: tcp", 4, "unknown key `443`"),
        ("ports: [5432]", "ports: 53, udp", 4, "is unclear"),
        ("to: name:db, ports", "to: name:db, name:cache, ports", 4, "in brackets"),
        ("    to: all", "    to: name:db, name:cache", 6, "in brackets"),
        ("[9100-9110, udp/8125, ping]", "53,123/udp", 7, "is unclear"),
        ("[9100-9110, udp/8125, ping]", "53, udp", 7, "is unclear"),
        ("[9100-9110, udp/8125, ping]", "80, http", 7, "is not a port"),
        ("    to: all", "    to: all\n    to: host", 7, "appears twice"),
        ("    to: all", "    to: service: web", 6, "without a space"),
        ("    to: all", "\tto: all", 6, "spaces, not tabs"),
        ("    to: all", "    to: !name:db", 6, "except_to"),
        ("network: blue", "network:\u{a0}blue # pasted", 1, "no-break space"),
        ("    to: all", "    to: all # \u{1b}[0m", 6, "U+001B"),
        ("    to: all\n", "", 5, "`to` is missing"),
        ("to: all", "to: redis", 6, "`service:redis`"),
        ("to: all", "to: servce:web", 6, "did you mean `service`?"),
        ("192.0.2.0/24", "192.0.2.1/24", 8, "write `192.0.2.0/24`"),
        ("label:env=test", "label:env in (a,b)", 9, "b)"),
        ("ingress: all", "in: all", 2, "did you mean `ingress`?"),
        ("ingress: all", "ingress: ", 2, "`ingress` has no value"),
        (" {ingress: all, egress: [name:db]}", "\n  egress:", 3, "`egress: []` for none"),
        ("ingress: all", "ingress: outside", 2, "only containers"),
        ("isolate: {ingress: all, egress: [name:db]}\n", "", 3, "no effect without `isolate`"),
        ("network: blue", "network: blue\nmode: audti", 2, "did you mean `audit`?"),
        ("network: blue", "name: a/b\nnetwork: blue", 1, "not a policy name"),
        ("tests:", "---\ntests:", 11, "second document"),
        (FILE, "# nothing", 1, "empty"),
    ] {
        let error = parse(&FILE.replace(right, wrong), Some("shop")).unwrap_err();
        let report = format!("{error} {:?}", error.hint);
        assert!(error.line == line && report.contains(words), "{wrong}: {report}");
    }
}

#[test]
fn project_rules_are_read_back_and_their_mistakes_are_explained() {
    let rule = "{from: service:Shop-*, except_from: name:x, to: all, same: label:team}";
    let file = format!("network: blue\nisolate: {{ingress: all}}\nallow:\n  - {rule}\n");
    let policy = parse(&file, Some("shop")).unwrap();
    assert_eq!(policy.allow[0].to_string(), rule.to_lowercase());
    let json = String::from_utf8(policy.to_json()).unwrap();
    for text in [json, policy.to_string(), file.replace("label:team", "{label: team}")] {
        assert_eq!(parse(&text, Some("shop")).as_ref(), Ok(&policy), "{text}");
    }
    for (right, wrong, words) in [
        ("label:team", "label:team=a", "without a value"),
        ("label:team", "team", "same: label:"),
        ("label:team", "[label:a, label:b]", "one label"),
        ("label:team", "", "a value is missing"),
        ("allow", "deny", "only allow rules"),
        ("Shop-*", "*-db", "a prefix ends with `*`"),
    ] {
        let error = parse(&file.replace(right, wrong), Some("shop")).unwrap_err();
        let report = format!("{error} {:?}", error.hint);
        assert!(error.line == 4 && report.contains(words), "{wrong}: {report}");
    }
}

#[test]
fn files_past_a_limit_are_refused() {
    let levels = (1..30).map(|n| format!("a{n}: &a{n} [*a{0}, *a{0}, *a{0}]\n", n - 1));
    let rules = "  - {from: all, to: all}\n".repeat(10_001);
    let ports = format!("{{from: all, to: all, ports: '{}'}}", ["80"; 1000].join(","));
    let padded = format!("{:>3000}", 80);
    for (text, words) in [
        (format!("deny: [&a {ports}{}]", ", *a".repeat(1000)), "more than 500000 values"),
        (format!("deny: {{ports: &a '{padded}'{}}}", ", *a ".repeat(1000)), "500000 values"),
        (format!("a0: &a0 x\n{}", levels.collect::<String>()), "more than 500000 values"),
        (format!("allow: {}", "- ".repeat(100_000)).replace(": ", ":\n"), "levels of nesting"),
        ("allow: &a [*a]".to_owned(), "inside its anchor"),
        (format!("network: blue\ndeny:\n{rules}"), "10001 rules"),
    ] {
        let error = parse(&text, Some("shop")).unwrap_err();
        assert!(error.cause.contains(words), "{error}");
    }
    assert!(parse(&"[".repeat(100_000), None).is_err());
}
