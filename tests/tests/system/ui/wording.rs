//! The outages and problems do not depend on the wording of the agent's messages.

use serde_json::json;
use weft_tests::testbed::{Browser, Page, Testbed};

use super::{click, lists, visit};

#[tokio::test(flavor = "multi_thread")]
async fn reworded_findings_give_the_same_outages_problems_and_tunnels() {
    let mut testbed = Testbed::cluster(3).await;
    for network in ["blue", "red"] {
        testbed.hosts[0].weft(&["network", "create", network]).line();
    }
    let [app, db, cache] = ["app", "db", "cache"].map(|name| testbed.container(0, name, "blue"));
    let _job = testbed.container(2, "job", "red");
    testbed.hosts[0].weft(&["service", "create", "db", "--network=blue"]).line();
    testbed.hosts[0].weft(&["policy", "audit", "blue"]).done();
    app.sandbox.reaches(&db.addresses).await;
    app.sandbox.reaches(&cache.addresses).await;
    let (page, browser) = (Page::of(&testbed.hosts[0]), &mut Browser::start());
    browser.open(&page.address());
    lists(browser, ".edge", &["app → db icmp (allowed)", "app → cache icmp (allowed)"]);

    for name in ["db", "cache"] {
        testbed.hosts[0].detach(name).await;
    }
    testbed.hosts[2].kill();
    let wall = "table ip wall { chain out { type filter hook output priority 0; \
                udp dport 4789 drop; }; }";
    testbed.hosts[0].run("nft", &[wall]);
    let source = include_str!("wording.js");
    browser.call("Page.enable", json!({}));
    browser.call("Page.addScriptToEvaluateOnNewDocument", json!({ "source": source }));

    for (wording, proof) in
        [("original", "is unreachable at"), ("appended", "today"), ("replaced", "reworded")]
    {
        browser.open(&page.address().replacen('#', &format!("?wording={wording}#"), 1));
        lists(browser, "#outages strong", &["db is down"]);
        browser.shows("db is down: it has no backend");
        click(browser, "#problems summary");
        browser.shows(proof);
        lists(browser, "#problem-list strong", &["peer h3", "tunnel h2"]);
        visit(browser, "hosts");
        browser.shows("Failing tunnels: h1 – h2");
    }
}
