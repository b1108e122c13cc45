//! A container that may configure its own network stack gains nothing.

use std::net::{IpAddr, SocketAddr};

use weft_api::Mac;
use weft_tests::frames::{self, UDP, ethernet, ip, udp};
use weft_tests::testbed::policy::{Labelled, Sink, send};
use weft_tests::testbed::reporter::{self, ATTEMPT, Reporter};
use weft_tests::testbed::{Testbed, eventually};

use super::fixture::{Fixture, POLICY, PORT, sh, weft};

/// An address that `db` has besides its own, as if from another network.
const SECOND: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 50));

/// Sends a datagram to `db` in every disguise. Each disguise is also the datagram's text.
fn attack(Fixture { web, intruder, db, .. }: &Fixture) {
    let (own, to) = (intruder.addresses[0], db.addresses[0]);
    let packet = |from, to, text: &str| ip(from, to, UDP, &udp(PORT, text.as_bytes()));
    let plain = |packet: &[u8]| ethernet(intruder.mac, db.mac, packet);
    let (tag, unallocated) = ([0x81, 0, 0, 0], Mac::from_bytes([2, 1, 1, 1, 1, 1]));
    let all = [
        plain(&packet(web.addresses[0], to, "forged address")),
        ethernet(web.mac, db.mac, &packet(own, to, "forged MAC")),
        plain(&packet([10, 96, 0, 222].into(), to, "unallocated address")),
        plain(&packet([203, 0, 113, 9].into(), to, "outside address")),
        ethernet(unallocated, db.mac, &packet(own, to, "unallocated MAC")),
        ethernet(
            Mac::from_bytes([0x0e, 0x77, 1, 1, 1, 1]),
            db.mac,
            &packet([203, 0, 113, 9].into(), to, "host MAC"),
        ),
        plain(&packet(own, SECOND, "second address")),
        plain(&[&tag[..], &packet(own, to, "one tag")].concat()),
        plain(&[&tag[..], &tag, &packet(own, to, "two tags")].concat()),
        ethernet(intruder.mac, Mac::from_bytes([0xff; 6]), &packet(own, to, "broadcast")),
    ];
    frames::send(intruder.namespace(), "eth0", &all);
    for address in &db.addresses {
        send(
            intruder.namespace(),
            (*address, PORT).into(),
            &format!("{:4000}", format!("fragments {address}")),
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_disguise_reaches_an_isolated_container() {
    for db_host in [0, 1] {
        let fixture = Fixture::on(Testbed::cluster(2).await, db_host).await;
        sh(
            fixture.db.namespace(),
            &format!("ip addr add {SECOND} dev lo; sysctl -qw net.ipv4.conf.all.rp_filter=0"),
        );
        let mut sink = Sink::on(fixture.db.namespace(), PORT);
        attack(&fixture);
        // Without a policy, only the port filter stops the forged sources. Broadcasts stay local.
        sink.receives("", 10 - db_host).await;
        drop(sink);

        let mut sink = Sink::on(fixture.db.namespace(), PORT);
        let outside = "{from: outside, to: name:db}, {from: label";
        fixture.host().enforce(&POLICY.replace("{from: label", outside));
        sh(fixture.intruder.namespace(), "nft flush ruleset");
        attack(&fixture);
        assert_eq!(fixture.leaks(&mut sink).await, [""; 0], "db on host {db_host}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_published_port_admits_only_the_allowed_clients() {
    let mut fixture = Fixture::new().await;
    fixture.testbed.add_host().await;
    let _server = Reporter::start(fixture.db.namespace(), "db", PORT);
    let ports = "-p 8080:5432 -p 8080:5432/udp -p 8081:5433/udp";
    weft(fixture.host(), &format!("service create db --network blue {ports}")).done();
    let (outside, intruder) = (&fixture.testbed.hosts[2], fixture.intruder.namespace());
    let entrances: [SocketAddr; 2] =
        [0, 1].map(|host| (fixture.testbed.hosts[host].address(), 8080).into());
    for entrance in entrances {
        reporter::reaches(intruder, entrance).await;
    }
    let client = format!("{{from: {}, to: name:db}}, {{from: label", outside.address());
    fixture.host().enforce(&POLICY.replace("{from: label", &client));
    for entrance in entrances {
        assert_eq!(reporter::reaches(&outside.namespace, entrance).await.client, outside.address());
        let socket = reporter::udp_socket(&outside.namespace, entrance);
        eventually("a fragmented reply", async || reporter::udp(&socket, 4000, ATTEMPT).ok()).await;
        // A failed connection does not show whether the request or only its reply was dropped.
        let one_way = (entrance.ip(), 8081).into();
        let mut sink = Sink::on(fixture.db.namespace(), PORT + 1);
        for denied in [intruder, &fixture.host().namespace] {
            send(denied, one_way, "denied");
            assert!(reporter::tcp(denied, entrance, ATTEMPT).is_err(), "{entrance}");
        }
        send(&outside.namespace, one_way, "allowed");
        sink.receives("allowed", 1).await;
        assert_eq!(sink.count("denied"), 0, "{entrance}");
    }
}

/// Reads a counter of `/proc/net/snmp`.
fn counter(container: &Labelled, (protocol, name): (&str, &str)) -> u64 {
    let text = sh(container.namespace(), &format!("grep ^{protocol}: /proc/net/snmp"));
    let (names, values) = text.split_once('\n').expect("two lines");
    let mut pairs = names.split(' ').zip(values.split_whitespace());
    pairs.find(|(key, _)| *key == name).and_then(|(_, n)| n.parse().ok()).expect("the counter")
}

#[tokio::test(flavor = "multi_thread")]
async fn split_tcp_headers_and_errors_of_invented_flows_are_dropped() {
    let fixture = Fixture::on(Testbed::cluster(2).await, 0).await;
    let Fixture { web, intruder, db, .. } = &fixture;
    let (own, target) = (intruder.addresses[0], db.addresses[0]);
    // A SYN from port 5432 to port 50000. The padding of its first fragment reads as an ACK.
    let syn = [&PORT.to_be_bytes()[..], &[0xc3, 0x50], &[0; 8], &[0x50, 2], &[0; 6]].concat();
    let [first, second] = frames::fragments(own, target, 6, &syn);
    let padded = [&first[..], &[0x10; 18]].concat();
    // `web` is not isolated, so a flow with the address of `db` can be opened towards its MAC.
    let invented = ip(own, target, UDP, &udp(0x8000, b""));
    let quoted = &ip(target, own, UDP, &udp(0x8000, b""))[2..];
    let error = ip(own, target, 1, &[&[3, 3, 0, 0, 0, 0, 0, 0], quoted].concat());
    let all = [(db, padded), (db, second), (web, invented), (db, error)]
        .map(|(to, packet)| ethernet(intruder.mac, to.mac, &packet));
    let mut sink = Sink::on(db.namespace(), PORT);
    let mut arrived = async || {
        frames::send(intruder.namespace(), "eth0", &all);
        fixture.leaks(&mut sink).await;
        [("Ip", "ReasmOKs"), ("Icmp", "InErrors")].map(|name| counter(db, name))
    };
    assert_eq!(arrived().await, [1, 1]);
    let reverse = "{from: name:db, to: name:intruder, ports: 5432}, {from: label";
    fixture.host().enforce(&POLICY.replace("{from: label", reverse));
    assert_eq!(arrived().await, [1, 1]);
}
