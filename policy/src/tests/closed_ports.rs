//! Published ports that a policy closes.

use super::*;

const ANY: (Publisher, Option<&str>) = (Publisher::Weft, None);

/// Describes the closed ports, if 8080 and 8081 lead to ports 80 and 81 of the projects' `web`.
fn closed(
    mut fields: serde_json::Value,
    (publisher, address): (Publisher, Option<&str>),
    projects: [&str; 2],
) -> Vec<String> {
    fields["isolate"] = json!({"ingress": ["all"]});
    let members = (2..).zip(projects).map(|(number, project)| {
        let labels =
            [("com.docker.compose.project", project), ("com.docker.compose.service", "web")];
        member(number, &[&format!("web-{number}"), "web", &format!("{project}_web")], &labels)
    });
    let mut site = Site::from(Topology { members: members.collect(), ..topology() });
    let bindings = [80, 81].map(|target| {
        let port = Port { protocol: Protocol::TCP, number: 8000 + target };
        Binding::new(publisher, address.map(|it| it.parse().unwrap()), port, target).unwrap()
    });
    let backends = Vec::from_iter(site.topology.members.iter().map(|it| it.endpoint));
    let binding = Binding::merged(bindings)[0];
    site.perimeter.ports.push(PublishedPort { node: None, binding, backends });
    let all = closed_ports(&PolicySet::from_iter([&policy(fields)]), &site).into_iter();
    all.map(|ClosedPort { ports, clients, backends, .. }| {
        let backends = backends.map_or("?".to_owned(), |it| it.to_string());
        format!("{}-{}: {clients} to {backends}", ports.first, ports.last)
    })
    .collect()
}

fn allowing(from: &str, to: &str, ports: &str) -> serde_json::Value {
    json!({"allow": [{"from": [from], "to": [to], "ports": [ports]}]})
}

#[test]
fn a_port_is_closed_only_if_no_client_reaches_any_backend() {
    let closed = |from, to, ports| closed(allowing(from, to, ports), ANY, ["shop"; 2]);
    for from in ["all", "outside", "host", "203.0.113.0/24", "192.0.2.1"] {
        assert_eq!(closed(from, "name:web-3", "tcp"), [""; 0], "{from}");
    }
    for (from, ports) in [("containers", "tcp"), ("10.1.0.4/31", "tcp"), ("all", "8080-8081")] {
        assert_eq!(closed(from, "all", ports), ["8080-8081: outside to service:shop_web"]);
    }
    assert_eq!(closed("outside", "all", "80"), ["8081-8081: outside to service:shop_web"]);
}

#[test]
fn the_suggested_rule_admits_no_more_than_the_port_needs() {
    let loopback = (Publisher::Weft, Some("127.0.0.1"));
    let found = closed(allowing("outside", "all", "tcp"), loopback, ["shop"; 2]);
    assert_eq!(found, ["8080-8081: host to service:shop_web"]);
    assert_eq!(closed(json!({}), ANY, ["shop", "blog"]), ["8080-8081: outside to ?"]);
}

#[test]
fn a_deny_rule_an_audit_and_dockers_ports_are_not_reported() {
    let deny = json!([{"from": ["outside"], "to": ["all"]}]);
    assert_eq!(closed(json!({"deny": deny}), ANY, ["shop"; 2]), [""; 0]);
    assert_eq!(closed(json!({"mode": "audit"}), ANY, ["shop"; 2]), [""; 0]);
    assert_eq!(closed(json!({}), (Publisher::Engine, None), ["shop"; 2]), [""; 0]);
}
