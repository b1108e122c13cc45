//! The paths to hosts behind NAT.

mod tier_long {
    use weft_tests::testbed::{Browser, Fault, Internet, Nat, Page, Site};

    use super::super::visit;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_hosts_view_of_a_mesh_node_shows_each_path() {
        let home = Site::behind(Nat::Symmetric);
        let (mut testbed, internet) = Internet::build(&[Site::public(), home, home]).await;
        testbed.start_agents(&[]).await;
        testbed.hosts[0].weft(&["init"]).done();
        for host in [1, 2] {
            testbed.invite_and_join(0, host, &[]).done();
        }
        testbed.settled().await;

        let page = Page::of(&testbed.hosts[1]);
        let mut browser = Browser::start();
        browser.open(&page.address());
        browser.shows("3 hosts");
        visit(&mut browser, "hosts");
        browser.shows(&format!("direct {}:7951", internet.public_address(0)));
        browser.shows("relay h1");

        internet.set_faults(&[Fault::Down(0)]);
        browser.shows(&format!("no reply from {}:7951", internet.public_address(0)));
    }
}
