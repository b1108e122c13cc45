//! The service map in a network without a policy.

use std::net::{SocketAddr, TcpStream};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::time::Duration;

use weft_datapath::kernel::namespace::run_in;
use weft_tests::testbed::{Browser, Page, Sandbox, Server, Testbed, eventually_within};

use super::{click, lists, save, visit};

/// Connects to each server twice a second, until the result is dropped.
fn keep_connecting(client: Sandbox, servers: [SocketAddr; 2]) -> Sender<()> {
    let (running, stop) = mpsc::channel();
    let pause = Duration::from_millis(500);
    std::thread::spawn(move || {
        while stop.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
            for server in servers {
                drop(run_in(client.namespace(), || TcpStream::connect_timeout(&server, pause)));
            }
        }
    });
    running
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_map_shows_connections_and_failures_without_a_policy() {
        let mut testbed = Testbed::cluster(2).await;
        testbed.hosts[0].weft(&["network", "create", "blue"]).line();
        let [app, web, db] = [(0, "app"), (1, "web"), (1, "db")]
            .map(|(host, name)| testbed.container(host, name, "blue"));
        let _web = Server::tcp(web.sandbox.namespace(), "0.0.0.0:80");
        let database = Server::tcp(db.sandbox.namespace(), "0.0.0.0:5432");
        let create = ["service", "create", "web", "--network=blue", "--port=80"];
        let vip = testbed.hosts[0].weft(&create).line().parse().expect("an address");
        let servers = [SocketAddr::new(vip, 80), SocketAddr::new(db.addresses[0], 5432)];
        let _client = keep_connecting(app.sandbox, servers);
        let (page, browser) = (Page::of(&testbed.hosts[0]), &mut Browser::start());
        browser.open(&page.address());
        let works = "app → web 80/tcp (connected)";
        lists(browser, ".edge", &[works, "app → db 5432/tcp (connected)"]);
        lists(browser, "#map-notices .notice", &[]);

        drop(database);
        eventually_within(Duration::from_secs(120), "an edge fails", async || {
            (browser.value("Boolean(document.querySelector('.edge.failing'))") == true)
                .then_some(())
        })
        .await;
        lists(browser, ".edge", &[works, "app → db 5432/tcp (failing)"]);
        lists(browser, "#legend li", &["connected", "connections fail"]);
        click(browser, "#refusals a");
        browser.until("/Failures in the last minute[^]*refused/.test(details.innerText)");
        save(browser, "failing");
        click(browser, "#details a[href*=trace]");
        browser.until("/^failed.*5432/.test(result.innerText)");

        testbed.hosts[1].kill();
        visit(browser, "map?service=web@blue");
        browser.shows("web\th2\tunchecked");
        lists(browser, "#outages li", &[]);
    }
}
