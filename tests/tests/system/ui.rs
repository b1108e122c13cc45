//! The web UI (`weft ui`) in a real browser.

use std::collections::BTreeSet;

use serde_json::json;
use weft_api::control::{
    AttachmentAdd, AttachmentKey, NamedAttachmentAdd, NetworkCreate, TrafficReport,
};
use weft_tests::testbed::{Browser, Page, Sandbox, Server, Testbed, addresses};

/// Attaches a container to `blue` under a name that other containers may share.
async fn pod(testbed: &Testbed, host: usize, name: &str) -> Sandbox {
    let container_id = format!("pod-{host}");
    let sandbox = testbed.sandbox(&container_id);
    let attachment = AttachmentAdd {
        network: NetworkCreate::named("blue"),
        key: AttachmentKey { container_id, ifname: "eth0".to_owned() },
        configuration: "test".to_owned(),
        netns: sandbox.text().to_owned(),
        addresses: Default::default(),
        mac: None,
        bandwidth: None,
    };
    let request = NamedAttachmentAdd { attachment, names: vec![name.to_owned()] };
    testbed.hosts[host].client.add_named_attachment(&request).await.expect("a pod");
    sandbox
}

#[tokio::test(flavor = "multi_thread")]
async fn web_ui_shows_the_cluster_and_escapes_names() {
    let testbed = Testbed::cluster(2).await;
    testbed.hosts[0].weft(&["network", "create", "blue"]).line();
    let (web, _) = testbed.attach(0, "blue", "web").await;
    let (_db, db) = testbed.attach(1, "blue", "db").await;
    web.reaches(&addresses(&db)).await;
    let talk = web.stream_to(addresses(&db)[0]);
    let report: TrafficReport = testbed.hosts[1].weft(&["traffic", "--json"]).json();
    let pairs = report.flows.iter().map(|flow| (flow.from.as_str(), flow.to.as_str()));
    assert_eq!(pairs.collect::<BTreeSet<_>>(), [("h1", "h2"), ("h2", "h1")].into());
    assert!(report.flows.iter().all(|flow| flow.bytes_per_second > 100), "{report:?}");
    assert!(report.untold.is_empty(), "{report:?}");
    let page = Page::of(&testbed.hosts[0]);

    let own = page.at.clone();
    assert!(page.asked("/api/status", &own, &page.token).starts_with("HTTP/1.1 200"));
    assert!(page.asked("/api/status", &own, "wrong").starts_with("HTTP/1.1 401"));
    assert!(page.asked("/", "weft.example", &page.token).starts_with("HTTP/1.1 403"));
    let policy = "content-security-policy: default-src 'none'";
    assert!(page.asked("/", &own, "").contains(policy));

    let marked = json!({
        "at_ms": u64::from(u32::MAX) * 1000, "host": "h2", "kind": "endpoint",
        "subject": "<u>job</u>", "text": "left",
    });
    let kept = testbed.hosts[1].data_dir().join("events.older.jsonl");
    std::fs::write(kept, marked.to_string()).expect("a file");
    let mut browser = Browser::start();
    browser.open(&format!("{}&from=web&to=%3Cu%3Edb", page.address()));
    for words in [
        "2 hosts, 1 network, 2 containers",
        "h1 → h2",
        "db joined at 10.",
        "no container named <u>db was found on any host",
        "<u>job</u> left",
    ] {
        browser.shows(words);
    }
    drop(talk);
    assert_eq!(browser.value("document.querySelectorAll('u').length"), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn trace_between_replicas_works_by_keyboard_on_a_small_dark_screen() {
    let testbed = Testbed::cluster(2).await;
    testbed.hosts[0].weft(&["network", "create", "blue"]).line();
    let _pods = [pod(&testbed, 0, "web").await, pod(&testbed, 1, "web").await];
    let page = Page::of(&testbed.hosts[0]);
    let mut browser = Browser::start();
    let phone = json!({ "width": 360, "height": 740, "deviceScaleFactor": 1, "mobile": true });
    browser.call("Emulation.setDeviceMetricsOverride", phone);
    let dark = json!({ "features": [{ "name": "prefers-color-scheme", "value": "dark" }] });
    browser.call("Emulation.setEmulatedMedia", dark);
    browser.open(&format!("http://{}/", page.at));
    browser.until("document.activeElement.id == 'token'");
    browser.types(&format!("{}\r", page.token));
    browser.shows("2 containers");
    let tab_to = |browser: &mut Browser, selector: &str| {
        let is_there = format!("document.activeElement.matches({})", json!(selector));
        let is_reached = (0..30).any(|_| {
            browser.types("\t");
            browser.value(&is_there) == true
        });
        assert!(is_reached, "the Tab key does not reach {selector}");
    };
    tab_to(&mut browser, "#filter");
    browser.types("web");
    tab_to(&mut browser, "#containers li:first-child button");
    // Keyboard focus must survive a redraw.
    let _third = testbed.attach(1, "blue", "third").await;
    browser.shows("3 containers");
    browser.types("\r");
    tab_to(&mut browser, "#detail button[data-key=from]");
    browser.types("\r");
    tab_to(&mut browser, "#containers li:last-child button");
    browser.types("\r");
    tab_to(&mut browser, "#detail button[data-key=to]");
    browser.types("\r\r");
    browser.shows("packets pass from web to web and back");
    assert_eq!(browser.value("document.documentElement.scrollWidth"), 360);
    assert_eq!(browser.value("getComputedStyle(document.body).backgroundColor"), "rgb(20, 24, 26)");
}

#[tokio::test(flavor = "multi_thread")]
async fn web_ui_shows_events_and_failures_including_its_own_agents() {
    let mut testbed = Testbed::cluster(2).await;
    testbed.hosts[0].weft(&["network", "create", "blue"]).line();
    let page = Page::of(&testbed.hosts[0]);
    let mut browser = Browser::start();
    browser.open(&page.address());
    browser.shows("h2 is reachable");
    let _db = testbed.attach(1, "blue", "db").await;
    browser.shows("db joined at 10.");
    testbed.hosts[1].kill();
    browser.shows("h2 is unreachable");
    browser.shows("peer h2");
    testbed.hosts[0].kill();
    browser.shows("agent: it is unreachable");
}

#[tokio::test(flavor = "multi_thread")]
async fn web_ui_shows_a_dead_tunnel_and_unhealthy_backends_of_other_nodes() {
    let testbed = Testbed::cluster(4).await;
    testbed.hosts[0].weft(&["network", "create", "blue"]).line();
    let pods = [
        pod(&testbed, 1, "web").await,
        pod(&testbed, 2, "web").await,
        pod(&testbed, 3, "web").await,
    ];
    let _app = testbed.attach(3, "blue", "app").await;
    let mut servers =
        Vec::from(pods.each_ref().map(|one| Server::tcp(one.namespace(), "0.0.0.0:80")));
    testbed.hosts[1].weft(&["service", "create", "web", "--network=blue", "--port=80"]).line();
    let page = Page::of(&testbed.hosts[0]);
    let mut browser = Browser::start();
    browser.open(&page.address());
    browser.shows("3/3 healthy");
    browser.until("!/Checking|service/.test(problems.innerText)");

    servers.truncate(1);
    let rule = format!("ip daddr {} udp dport 4789 drop", testbed.hosts[2].address());
    let wall =
        format!("table ip wall {{ chain out {{ type filter hook output priority 0; {rule}; }}; }}");
    testbed.hosts[1].run("nft", &[&wall]);
    for words in
        ["1/3 healthy", "web on h3 unhealthy", "tunnel h3 on h2", "Failing tunnels: h2 – h3"]
    {
        browser.shows(words);
    }
    assert_eq!(browser.value("document.querySelectorAll('svg line.bad').length"), 1);
    browser.value("document.querySelector('#services button').click()");
    browser.shows("web (unhealthy)");
    browser.value("severity.value = 'error'; severity.dispatchEvent(new Event('input'))");
    let events = browser.value("events.innerText").to_string();
    assert!(events.contains("is down") && !events.contains("joined"), "{events}");
    if let Some(path) = std::env::var_os("WEFT_SCREENSHOT") {
        browser.value("severity.value = 'info'; severity.dispatchEvent(new Event('input'))");
        browser.value("trace.from.value = 'app'; trace.to.value = 'web:80'; trace.requestSubmit()");
        browser.shows("1 of 3 backends respond");
        browser.screenshot(path.as_ref());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn web_ui_draws_flows_as_a_service_map() {
    let testbed = Testbed::cluster(2).await;
    testbed.hosts[0].weft(&["network", "create", "blue"]).line();
    let [proxy, web, db] = [(0, "proxy"), (1, "web"), (0, "db")]
        .map(|(host, name)| testbed.container(host, name, "blue"));
    testbed.hosts[0].enforce("network: blue\ndeny: [{from: name:proxy, to: name:db}]");
    proxy.sandbox.reaches(&web.addresses).await;
    web.sandbox.reaches(&db.addresses).await;
    proxy.sandbox.reaches_none_of(&db.addresses).await;
    let (page, mut browser) = (Page::of(&testbed.hosts[1]), Browser::start());
    browser.open(&page.address());
    browser.shows("denied name:proxy → name:db icmp");
    let count = |tone| format!("document.querySelectorAll('#service-map .flow.{tone}').length");
    assert_eq!([browser.value(&count("good")), browser.value(&count("bad"))], [2, 1]);
}
