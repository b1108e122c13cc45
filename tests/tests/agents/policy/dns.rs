//! Policies for the DNS queries that the host forwards, and selectors with DNS names.

use std::net::{IpAddr, Ipv4Addr};

use serde_json::json;
use weft_tests::testbed::lookup::{name_server, resolve};
use weft_tests::testbed::{Runtime, Testbed, eventually, pod};

use super::fixture::{Fixture, sh, weft};

const STUB: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const OUTSIDE: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 51, 100, 53));
const NAME: &str = "example.test";

#[tokio::test(flavor = "multi_thread")]
async fn forwarded_queries_are_learned_and_filtered_also_without_the_agent() {
    let mut testbed = Testbed::configured(1, &format!("name_servers = \"{STUB},{OUTSIDE}\"")).await;
    testbed.add_host().await;
    let (host, lan) = (&testbed.hosts[0], &testbed.hosts[1]);
    sh(&lan.namespace, &format!("ip address add {OUTSIDE} dev eth0"));
    sh(&host.namespace, &format!("ip route add {OUTSIDE} via {}", lan.address()));
    let _servers = [name_server(&host.namespace, STUB), name_server(&lan.namespace, OUTSIDE)];
    weft(host, "network create blue").done();
    host.enforce("network: blue\nisolate: {egress: all}");
    let [web, db] = ["web", "db"].map(|name| testbed.container(0, name, "blue"));
    let (job, runtime) = (testbed.sandbox("job"), Runtime::on(&testbed, 0));
    runtime.added(&runtime.list("blue", "1.0.0", json!({}), &[]), &pod("job", &job));
    let servers = || [web.namespace(), db.namespace(), job.namespace()].map(|it| resolve(it, NAME));
    assert_eq!(servers(), [None; 3]);
    assert_eq!(resolve(web.namespace(), "db"), Some(db.addresses[0]));
    eventually("the denied queries are listed", async || {
        weft(host, "flows --denied").stdout.contains(&OUTSIDE.to_string()).then_some(())
    })
    .await;

    host.enforce(
        "network: blue\ndeny:\n- {from: name:web, to: host, ports: 53}\n\
         - {from: all, except_from: name:web, to: host}\n\
         - {from: name:db, to: 198.51.100.0/24, ports: 53/udp}",
    );
    let expected = [Some(STUB), None, Some(OUTSIDE)];
    assert_eq!(servers(), expected);
    testbed.hosts[0].kill();
    assert_eq!(servers(), expected);
    let config = testbed.config();
    testbed.hosts[0].start(&["--config", &config]);
    testbed.hosts[0].answers().await;
    assert_eq!(servers(), expected);

    let host = &testbed.hosts[0];
    host.enforce("network: blue\nmode: audit\nisolate: {egress: all}");
    let api = testbed.container(0, "api", "blue");
    assert_eq!(resolve(api.namespace(), NAME), Some(STUB));
    let learned = eventually("the query is learned", async || {
        let learned = weft(host, "policy learn blue --egress").stdout;
        learned.contains("{from: name:api, to: host, ports: 53/udp}").then_some(learned)
    });
    host.enforce(&learned.await);
    assert_eq!(resolve(api.namespace(), NAME), Some(STUB));
    assert_eq!(resolve(testbed.container(0, "new", "blue").namespace(), NAME), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_network_that_takes_over_the_default_route_filters_forwarded_queries() {
    let testbed = Testbed::configured(1, &format!("name_servers = \"{STUB}\"")).await;
    let (host, app) = (&testbed.hosts[0], testbed.sandbox("app"));
    let _server = name_server(&host.namespace, STUB);
    for name in ["open-1", "closed-1", "open-2", "closed-2"] {
        weft(host, &format!("network create {name}")).done();
        if name.starts_with("closed") {
            host.enforce(&format!("network: {name}\nisolate: {{egress: all}}"));
        }
        host.attach(name, name, &app).await;
    }
    assert_eq!(resolve(app.namespace(), NAME), Some(STUB));
    for (detached, expected) in [("open-1", None), ("closed-1", Some(STUB)), ("open-2", None)] {
        host.detach(detached).await;
        let agrees = async || (resolve(app.namespace(), NAME) == expected).then_some(());
        eventually(&format!("the verdict changes without `{detached}`"), agrees).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_selector_matches_a_name_with_its_network() {
    let fixture = Fixture::new().await;
    fixture.host().enforce(
        "network: blue\nisolate: {ingress: service:db.blue}\n\
         allow: [{from: [service:web.blue, service:intruder.red], to: service:db}]",
    );
    fixture.web.sandbox.reaches(&fixture.db.addresses).await;
    fixture.intruder.sandbox.reaches_none_of(&fixture.db.addresses).await;
}
