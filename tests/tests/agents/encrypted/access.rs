//! Access to an encrypted network from a host that ran `weft expose`, and through a published port.

use std::net::SocketAddr;

use weft_tests::encrypted::wire::Capture;
use weft_tests::encrypted::{SECRET, encrypted};
use weft_tests::testbed::reporter::{self, ATTEMPT, Reporter};
use weft_tests::testbed::{Host, Testbed, addresses, eventually};

const PORT: u16 = 80;
const PUBLISHED: u16 = 8080;
const FRAGMENTED_BYTES: usize = 5000;

/// Checks TCP and fragmented UDP, and that the server sees the client's address.
async fn assert_reaches(client: &Host, to: SocketAddr) {
    let own = client.addresses()[usize::from(to.is_ipv6())];
    assert_eq!(reporter::reaches(&client.namespace, to).await.client, own, "TCP to {to}");
    let socket = reporter::udp_socket(&client.namespace, to);
    // Retry, because the first large IPv6 datagram may be lost to path MTU discovery.
    let reply = async || reporter::udp(&socket, FRAGMENTED_BYTES, ATTEMPT).ok();
    let report = eventually(&format!("{to} returns a fragmented datagram"), reply).await;
    assert_eq!(report.client, own, "UDP to {to}");
}

/// Checks that a host without containers and a client outside the cluster both reach a container on
/// an encrypted network, and that another container reaches it through its service.
#[tokio::test(flavor = "multi_thread")]
async fn hosts_and_outside_clients_reach_a_container() {
    let mut testbed = Testbed::cluster(2).await;
    testbed.add_host().await;
    let [first, second, outside] = &testbed.hosts[..] else { panic!("three hosts") };
    let network = encrypted(SECRET, &["10.61.0.0/24", "fd61::/64"]);
    first.client.create_network(&network).await.expect("an encrypted network");
    let (web, endpoint) = testbed.attach(1, SECRET, "web").await;
    let _server = Reporter::start(web.namespace(), "web", PORT);
    let capture = Capture::on(first);
    first.weft(&["expose", SECRET]).done();
    for address in addresses(&endpoint) {
        assert_reaches(first, (address, PORT).into()).await;
    }
    let ports = ["--publish=8080:80", "--publish=8080:80/udp"];
    first.weft(&[&["service", "create", "web", "--network", SECRET][..], &ports].concat()).done();
    for address in [first, second].into_iter().flat_map(Host::addresses) {
        assert_reaches(outside, (address, PUBLISHED).into()).await;
    }
    let (client, _) = testbed.attach(0, SECRET, "client").await;
    for address in
        &first.client.services(&Default::default()).await.expect("services").items[0].addresses
    {
        reporter::reaches(client.namespace(), (*address, PORT).into()).await;
    }
    let seen = capture.end();
    assert_eq!(seen.plain + seen.probes, 0, "cleartext packets of an encrypted network");
    assert!(seen.encrypted > 0);
}
