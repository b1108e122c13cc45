//! Policies also revoke the TCP connections that outlive a published port.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};

use weft_datapath::kernel::namespace::Namespace;
use weft_tests::testbed::reporter::{self, Reporter, assert_echoes};
use weft_tests::testbed::{PATIENCE, Testbed, eventually, weft_binary};

use super::fixture::{Fixture, PORT, sh, weft};
use crate::conntrack_fault::ConntrackFault;

async fn connect(from: &Namespace, to: SocketAddr) -> TcpStream {
    reporter::reaches(from, to).await;
    let stream = reporter::open(from, 0, to, PATIENCE).expect("a connection");
    reporter::report_of(&stream).expect("a report");
    stream
}

/// Connects a client to a port on both nodes.
async fn connect_to_nodes(fixture: &Fixture, from: &Namespace, port: u16) -> [TcpStream; 2] {
    let at = |host: usize| (fixture.testbed.hosts[host].address(), port).into();
    [connect(from, at(0)).await, connect(from, at(1)).await]
}

async fn assert_reset(streams: [TcpStream; 2]) {
    for mut stream in streams {
        let mut echo = || stream.write_all(&[7]).and_then(|()| stream.read_exact(&mut [0]));
        let error = eventually("the connection fails", async || echo().err()).await;
        assert_eq!(error.kind(), ErrorKind::ConnectionReset);
    }
}

fn publish(fixture: &Fixture, ports: &str) {
    weft(fixture.host(), &format!("service create db --network blue {ports}")).done();
}

fn deny_intruder(fixture: &Fixture, port: u16) {
    let rule = format!("{{from: name:intruder, to: containers, ports: {port}}}");
    fixture.host().enforce(&format!("network: blue\ndeny: [{rule}]"));
}

/// Forwards port 9000 of the second host to `db`, as another program would.
fn forward_with_foreign_rule(fixture: &Fixture) {
    let hosts = &fixture.testbed.hosts;
    let rule = format!("tcp dport 9000 dnat to {}", fixture.db.at(PORT));
    let chain = format!("chain ports {{ type nat hook prerouting priority -90; {rule}; }}");
    sh(&hosts[1].namespace, &format!("nft 'table ip other {{ {chain}; }}'"));
    for host in &hosts[..2] {
        // Otherwise a connection could survive the deletion of its conntrack entry.
        sh(&host.namespace, "sysctl -qw net.netfilter.nf_conntrack_tcp_loose=0");
    }
}

mod tier_long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_first_policy_resets_only_the_connections_that_it_cannot_check() {
        let mut fixture = Fixture::new().await;
        fixture.testbed.add_host().await;
        let _server = Reporter::start(fixture.db.namespace(), "db", PORT);
        publish(&fixture, "-p 8080:5432 -p 8081:5432");
        let (hosts, web) = (&fixture.testbed.hosts, fixture.web.namespace());
        forward_with_foreign_rule(&fixture);

        let denied = connect_to_nodes(&fixture, fixture.intruder.namespace(), 8080).await;
        let mut unaffected = Vec::from(connect_to_nodes(&fixture, web, 8081).await);
        unaffected.extend(connect_to_nodes(&fixture, &hosts[2].namespace, 8080).await);
        unaffected.push(connect(&hosts[0].namespace, ([127, 0, 0, 1], 8080).into()).await);
        unaffected.push(connect(web, (hosts[1].address(), 9000).into()).await);

        publish(&fixture, "-p 8081:5432");
        for host in &mut fixture.testbed.hosts[..2] {
            host.stop();
            host.start(&[]);
        }
        fixture.testbed.settled().await;
        denied.iter().chain(&unaffected).for_each(|stream| assert_echoes(stream, 1));
        deny_intruder(&fixture, PORT);
        assert_reset(denied).await;
        unaffected.iter().for_each(|stream| assert_echoes(stream, 1));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_connection_to_an_earlier_target_lasts_until_a_rule_denies_that_target() {
        let fixture = Fixture::new().await;
        let _servers = [PORT, 81, 82].map(|it| Reporter::start(fixture.db.namespace(), "db", it));
        let intruder = fixture.intruder.namespace();
        publish(&fixture, "-p 8080:5432 -p 8081:81");
        let first = connect_to_nodes(&fixture, intruder, 8080).await;
        let second = connect_to_nodes(&fixture, intruder, 8081).await;

        // The revoked connections must not resume when their port gets an allowed target.
        deny_intruder(&fixture, PORT);
        publish(&fixture, "-p 8080:82 -p 8081:82");
        assert_reset(first).await;
        second.iter().for_each(|stream| assert_echoes(stream, 1));

        deny_intruder(&fixture, 81);
        assert_reset(second).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_policy_resets_the_connections_that_began_before_an_upgrade() {
        let testbed = Testbed::cluster_of_last_release(2).await;
        let mut fixture = Fixture::on(testbed, 1).await;
        let _servers = [PORT, 81].map(|it| Reporter::start(fixture.db.namespace(), "db", it));
        publish(&fixture, "-p 8080:5432 -p 8081:5432 -p 8082:81");
        let (host, web) = (&fixture.testbed.hosts[1], fixture.web.namespace());
        forward_with_foreign_rule(&fixture);
        let denied = connect_to_nodes(&fixture, fixture.intruder.namespace(), 8080).await;
        let mut unaffected = Vec::from(connect_to_nodes(&fixture, web, 8081).await);
        unaffected.extend(connect_to_nodes(&fixture, web, 8082).await);
        unaffected.push(connect(web, (host.address(), 9000).into()).await);

        fixture.testbed.upgrade_to(&weft_binary()).await;
        // The other program's connection stays its own when a service takes the port.
        publish(&fixture, "-p 8081:5432 -p 9000:81");
        denied.iter().chain(&unaffected).for_each(|stream| assert_echoes(stream, 1));
        deny_intruder(&fixture, PORT);
        assert_reset(denied).await;
        unaffected.iter().for_each(|stream| assert_echoes(stream, 1));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_revocation_survives_a_refused_conntrack_request() {
        let mut fixture = Fixture::new().await;
        let fault = ConntrackFault::install(&mut fixture.testbed).await;
        let _servers = [PORT, 81].map(|it| Reporter::start(fixture.db.namespace(), "db", it));
        publish(&fixture, "-p 8080:5432");
        let streams = connect_to_nodes(&fixture, fixture.intruder.namespace(), 8080).await;
        publish(&fixture, "-p 8080:81");
        fault.refuse_one_deletion(async || deny_intruder(&fixture, PORT)).await;
        assert_reset(streams).await;
    }
}
