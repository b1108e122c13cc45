//! The service map, and the details and flows that it leads to.

use serde_json::json;
use weft_tests::testbed::{Browser, Page, Testbed};

use super::{click, lists, named_pod, tab_to, visit};

fn press(browser: &mut Browser, key: &str) {
    browser.call("Input.dispatchKeyEvent", json!({ "type": "keyDown", "key": key }));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_denied_flow_leads_to_its_rule_and_its_trace() {
    let testbed = Testbed::cluster(2).await;
    testbed.hosts[0].weft(&["network", "create", "blue"]).line();
    let [proxy, web] =
        [(0, "proxy"), (1, "web")].map(|(host, name)| testbed.container(host, name, "blue"));
    let db = testbed.container(0, "db", "blue --opt weft.label.tier=data");
    testbed.hosts[0].enforce("network: blue\ndeny: [{from: name:proxy, to: label:tier=data}]");
    proxy.sandbox.reaches(&web.addresses).await;
    web.sandbox.reaches(&db.addresses).await;
    proxy.sandbox.reaches_none_of(&db.addresses).await;
    let (page, browser) = (Page::of(&testbed.hosts[1]), &mut Browser::start());
    browser.open(&page.address());
    let edges =
        ["proxy → web icmp (allowed)", "web → db icmp (allowed)", "proxy → db icmp (denied)"];
    lists(browser, ".edge", &edges);

    tab_to(browser, ".card[data-key^=proxy]");
    // The keyboard focus must survive a redraw.
    let _job = testbed.attach(1, "blue", "job").await;
    browser.shows("4 containers");
    testbed.hosts[1].detach("job").await;
    browser.shows("3 containers");
    for (name, rule) in [("web", "No rule selects"), ("db", "name:proxy\tlabel:tier=data")] {
        press(browser, "ArrowRight");
        browser.types("\r");
        browser.shows(rule);
        press(browser, "Escape");
        browser.until(&format!("document.activeElement.dataset.key == '{name}@blue'"));
    }

    let servers = "#flows td:nth-child(3)";
    visit(browser, "flows?of=web@blue&within=3600");
    lists(browser, servers, &["web", "db"]);
    visit(browser, "flows?verdict=denied");
    lists(browser, servers, &["db"]);
    click(browser, "#flows .flow");
    browser.shows("deny rule 1 of policy test matches");
    browser.shows("To allow this connection, change the deny rule.");
    click(browser, "#details a[href*=trace]");
    browser.until("/^failed.*deny rule 1/.test(result.innerText)");
    browser.until(r"/^fault\t/m.test(result.innerText) && !/^ok\t/m.test(result.innerText)");
    click(browser, "#result summary");
    browser.until(r"/^ok\t/m.test(result.innerText)");

    browser.value("const later = Date.now() + 7200e3; Date.now = () => later");
    visit(browser, "flows?within=3600");
    browser.shows("No flow matches");
    visit(browser, "map");
    lists(browser, ".edge", &edges[..2]);
    visit(browser, "policies");
    browser.shows("deny 1\tname:proxy");

    let allow = "[{from: all, to: all, same: label:tier}, {from: name:pro*, to: service:we*}]";
    testbed.hosts[0].enforce(&format!("network: blue\nisolate: {{ingress: all}}\nallow: {allow}"));
    let rules = ["allow 1\tall\tall with the same label:tier", "allow 2\tname:pro*\tservice:we*"];
    browser.shows(rules[0]);
    browser.shows("Network blue, on all hosts. Isolates the ingress of all. Last changed from h1.");
    visit(browser, "map");
    for (name, own, other) in [("db", rules[0], "allow 2"), ("web", rules[1], "allow 1")] {
        click(browser, &format!(".card[data-key='{name}@blue']"));
        browser.shows(own);
        browser.until(&format!("!details.innerText.includes('{other}')"));
    }

    visit(browser, "flows?verdict=denied");
    click(browser, "#flows .flow");
    let rule = "- {from: name:proxy, to: name:db, ports: [icmp]}";
    browser.shows(rule);
    testbed.hosts[0].enforce(&format!("network: blue\nisolate: {{ingress: all}}\nallow:\n{rule}"));
    proxy.sandbox.reaches(&db.addresses).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn names_give_the_groups_and_generated_graphs_are_laid_out_without_overlap() {
    let testbed = Testbed::cluster(1).await;
    testbed.hosts[0].weft(&["network", "create", "blue"]).line();
    let mut pods = Vec::new();
    for names in [
        "my_shop_web.2.0asz6cvf6wxgzxy2ris5pm4kq tasks.my_shop_web my_shop_web tasks.web web",
        "log.9bsz6cvf6wxgzxy2ris5pm4kq.1csz6cvf6wxgzxy2ris5pm4kq tasks.log log",
        "my-blog-read-db-3 read-db",
        "wiki_app_1 app",
        "night-job-7",
    ] {
        pods.push(named_pod(&testbed, 0, &Vec::from_iter(names.split(' '))).await);
    }
    let (page, browser) = (Page::of(&testbed.hosts[0]), &mut Browser::start());
    browser.open(&page.address());
    lists(browser, ".group", &["my_shop stack", "my-blog project", "wiki project", "blue network"]);
    visit(browser, "containers");
    let short = ["web.2", "log.h1", "read-db.3", "app.1", "night-job-7"];
    lists(browser, "#containers td:first-child", &short);

    browser.value(include_str!("layout.js"));
    assert_eq!(browser.value("import('/layout.js').then(layoutFaults).catch(String)"), json!([]));
}
