//! The web UI (`weft ui`) in a real browser.

mod compose;
mod connections;
mod map;
mod paths;
mod swarm;
mod wording;

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::json;
use weft_api::control::{
    AttachmentAdd, AttachmentKey, NamedAttachmentAdd, NetworkCreate, TrafficReport,
};
use weft_tests::testbed::{Browser, Page, Sandbox, Server, Testbed, addresses};

/// Attaches a container to `blue` under a name that other containers may share.
async fn pod(testbed: &Testbed, host: usize, name: &str) -> Sandbox {
    named_pod(testbed, host, &[name]).await
}

async fn named_pod(testbed: &Testbed, host: usize, names: &[&str]) -> Sandbox {
    let container_id = format!("{}-{host}", names[0]);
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
    let names = names.iter().map(ToString::to_string).collect();
    let request = NamedAttachmentAdd { attachment, names };
    testbed.hosts[host].client.add_named_attachment(&request).await.expect("a pod");
    sandbox
}

/// Opens a view, such as `flows?verdict=denied`, without reloading the page.
fn visit(browser: &mut Browser, view: &str) {
    let fragment = json!(format!("/{view}"));
    browser.value(&format!(
        "new Promise((done) => {{ onhashchange = () => done(); location.hash = {fragment} }})"
    ));
}

fn click(browser: &mut Browser, selector: &str) {
    browser.until(&format!("document.querySelector({}).click(), true", json!(selector)));
}

fn tab_to(browser: &mut Browser, selector: &str) {
    let selector = json!(selector);
    browser.until(&format!("document.querySelector({selector}).checkVisibility()"));
    let is_reached = (0..60).any(|_| {
        browser.types("\t");
        browser.value(&format!("document.activeElement.matches({selector})")) == true
    });
    assert!(is_reached, "the Tab key does not reach {selector}");
}

/// Waits until the matching elements have exactly these texts, in any order and with any spacing.
fn lists(browser: &mut Browser, selector: &str, texts: &[&str]) {
    let all = format!("[...document.querySelectorAll({})]", json!(selector));
    let text = r"(one.innerText ?? one.textContent).replace(/\s+/g, ' ').trim()";
    browser.until(&format!("{all}.map((one) => {text}).sort().join() == {}.sort()", json!(texts)));
}

/// Saves the page at the size of a laptop's screen, if `WEFT_SCREENSHOTS` names a directory.
fn save(browser: &mut Browser, name: &str) {
    let Some(directory) = std::env::var_os("WEFT_SCREENSHOTS") else { return };
    let screen = json!({ "width": 1366, "height": 700, "deviceScaleFactor": 1, "mobile": false });
    browser.call("Emulation.setDeviceMetricsOverride", screen);
    browser.value("new Promise((done) => setTimeout(done, 500))");
    browser.screenshot(&Path::new(&directory).join(name).with_extension("png"));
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
    browser.shows("2 hosts, 1 network, 2 containers");
    browser.shows("no container named <u>db was found on any host");
    for (view, words) in [
        ("hosts", "h1 → h2"),
        ("events", "db joined at 10."),
        ("events?q=job", "<u>job</u> left"),
        ("networks", "2 on 2 hosts"),
        ("flows", "weft policy audit blue"),
        ("no-such-view", "1/1"),
        ("flows?of=<u>a&service=<u>b", "does not report <u>b"),
    ] {
        visit(&mut browser, view);
        browser.shows(words);
    }
    drop(talk);
    assert_eq!(browser.value("document.querySelectorAll('u').length"), 0);
}

mod tier_long {
    use super::*;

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
        for (row, end) in [("first", "from"), ("last", "to")] {
            tab_to(&mut browser, "nav a[href$=containers]");
            browser.types("\r");
            browser.until("document.activeElement.id == 'containers-view'");
            tab_to(&mut browser, "#containers-view input");
            browser.types("web");
            tab_to(&mut browser, &format!("#containers tr:{row}-child a"));
            browser.types("\r");
            tab_to(&mut browser, &format!("#details a[href*='{end}=']"));
            browser.types("\r");
            browser.until("trace.checkVisibility()");
        }
        browser.shows("packets pass from web to web and back");
        assert_eq!(browser.value("document.documentElement.scrollWidth"), 360);
        assert_eq!(
            browser.value("getComputedStyle(document.body).backgroundColor"),
            "rgb(15, 19, 24)"
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn web_ui_shows_events_and_failures_including_its_own_agents() {
        let mut testbed = Testbed::cluster(2).await;
        testbed.hosts[0].weft(&["network", "create", "blue"]).line();
        let page = Page::of(&testbed.hosts[0]);
        let mut browser = Browser::start();
        browser.open(&page.address());
        browser.shows("2 hosts");
        visit(&mut browser, "events");
        browser.shows("h2 is reachable");
        let _db = testbed.attach(1, "blue", "db").await;
        browser.shows("db joined at 10.");
        testbed.hosts[1].kill();
        browser.shows("h2 is unreachable");
        click(&mut browser, "#problems summary");
        browser.shows("peer h2: h2 is unreachable at");
        browser.until("!/(agent|capacity|probes) on|no data from/.test(problems.innerText)");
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
        let mut servers =
            Vec::from(pods.each_ref().map(|one| Server::tcp(one.namespace(), "0.0.0.0:80")));
        testbed.hosts[1].weft(&["service", "create", "web", "--network=blue", "--port=80"]).line();
        let page = Page::of(&testbed.hosts[0]);
        let mut browser = Browser::start();
        browser.open(&page.address());
        click(&mut browser, ".card");
        browser.shows("3/3 healthy");
        browser.until("!/Checking|service/.test(problems.innerText)");

        servers.truncate(1);
        browser.shows("1/3 healthy");
        browser.shows("web\th3\tunhealthy");
        // From now on, the states depend on which node lists the backends for `h1`.
        let rule = format!("ip daddr {} udp dport 4789 drop", testbed.hosts[2].address());
        let wall = format!(
            "table ip wall {{ chain out {{ type filter hook output priority 0; {rule}; }}; }}"
        );
        testbed.hosts[1].run("nft", &[&wall]);
        visit(&mut browser, "hosts");
        browser.shows("Failing tunnels: h2 – h3");
        assert_eq!(browser.value("document.querySelectorAll('svg line.bad').length"), 1);
        assert_eq!(browser.value("problems.offsetHeight < 40"), true, "problems take one line");
        click(&mut browser, "#problems summary");
        let list = "document.getElementById('problem-list').innerText";
        browser.until(&format!("{list}.match(/h[23], the path is blocked/g)?.length == 1"));
        visit(&mut browser, "events?severity=error");
        browser.until("/is down/.test(events.innerText) && !/joined/.test(events.innerText)");
    }
}
