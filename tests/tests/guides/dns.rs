//! The DNS guide's commands for systemd-resolved, on each Debian release.

use std::net::{Ipv4Addr, UdpSocket};
use std::path::Path;

use simple_dns::rdata::RData;
use simple_dns::{CLASS, Packet, RCODE, ResourceRecord, TYPE};
use weft_datapath::kernel::namespace::run_in;
use weft_tests::testbed::{Host, Machines, Systemd, Testbed, Underlay, eventually};

use crate::page::{blocks, install_command};

/// The root file systems that `scripts/guides` creates: Debian testing, 13 and 12.
const RELEASES: [&str; 3] = ["engines/28", "engines/26", "bookworm"];
/// The address of `outside.example.com`.
const OUTSIDE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 7);

/// Where the host's own DNS server is configured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Servers {
    Global,
    Fallback,
    PerLink,
}

#[tokio::test(flavor = "multi_thread")]
async fn the_host_resolves_containers_beside_a_global_server() {
    follow_the_guide(Servers::Global).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_host_resolves_containers_beside_a_fallback_server() {
    follow_the_guide(Servers::Fallback).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_host_resolves_containers_beside_a_per_link_server() {
    follow_the_guide(Servers::PerLink).await;
}

async fn follow_the_guide(servers: Servers) {
    let [recipe, fallback] = blocks("docs/guides/dns.md", "systemd-resolved", "sh");
    for release in RELEASES {
        let mut testbed = Testbed::new(Underlay::V4).await;
        let (host, router) = (testbed.add_host().await, testbed.add_host().await);
        let (host, router) = (&testbed.hosts[host], &testbed.hosts[router]);
        let upstream = router.address().to_string();
        host.run("ip", &["route", "add", "default", "via", &upstream]);
        serve_dns(router);

        let system = boot(host, release).await;
        system.sh(&configuration(servers, &upstream)).done();
        system.sh(&install_command()).done();
        system.sh("weft init; weft network create blue --subnet 10.9.0.0/24").done();
        system.sh("ip netns add web; weft attach blue --netns /run/netns/web --name web").done();
        system.sh(&recipe).done();
        if servers == Servers::Fallback {
            system.sh(&fallback).done();
        }
        resolves(&system, "web", &format!("{release}, after the setup")).await;
        for unit in ["weft", "systemd-resolved", "weft-dns"] {
            system.systemctl(&["restart", unit]).done();
            resolves(&system, "web", &format!("{release}, after restarting {unit}")).await;
        }

        drop(system);
        host.clear_network();
        let system = boot(host, release).await;
        system.sh("ip netns add db; weft attach blue --netns /run/netns/db --name db").done();
        resolves(&system, "db", &format!("{release}, after a reboot")).await;

        system.sh("systemctl disable --now weft-dns; ! ip link show dns-weft").done();
        system.sh("getent ahostsv4 outside.example.com").done();
    }
}

async fn boot(host: &Host, release: &str) -> Systemd {
    let root = Path::new("/var/cache/weft").join(release);
    let system = Systemd::boot_release(host, &root, &[Machines::packages()]);
    let is_up =
        async || (system.sh("systemctl is-active multi-user.target").code == 0).then_some(());
    eventually(&format!("{release} boots"), is_up).await;
    system
}

/// Returns a script that enables systemd-resolved with `upstream` as its only server. The cache is
/// off, so that each lookup selects a server.
fn configuration(servers: Servers, upstream: &str) -> String {
    let (global, fallback, per_link) = match servers {
        Servers::Global => (upstream, "", ""),
        Servers::Fallback => ("", upstream, ""),
        Servers::PerLink => ("", "", upstream),
    };
    format!(
        "cd /etc/systemd
        printf '%s\\n' [Resolve] DNS={global} FallbackDNS={fallback} Cache=no >resolved.conf
        printf '%s\\n' [Unit] 'After=dbus.service systemd-resolved.service' [Service] Type=oneshot \
            'ExecStart=resolvectl dns eth0 \"{per_link}\"' >system/uplink-dns.service
        ln -sf /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf
        rm system/multi-user.target.wants/docker.service
        systemctl add-wants multi-user.target dbus systemd-resolved uplink-dns
        systemctl restart dbus systemd-resolved uplink-dns
        getent ahostsv4 outside.example.com"
    )
}

/// Alternates between a container's name and an outside name, because a failed query makes
/// systemd-resolved switch servers.
async fn resolves(system: &Systemd, container: &str, when: &str) {
    let name = format!("{container}.blue.weft");
    let lookup = |name: &str| system.sh(&format!("getent ahostsv4 {name}")).stdout;
    let is_known = async || (!lookup(&name).is_empty()).then_some(());
    eventually(&format!("{when}: `{name}` resolves"), is_known).await;
    for _ in 0..3 {
        assert!(lookup("outside.example.com").starts_with(&OUTSIDE.to_string()), "{when}: outside");
        assert_eq!(lookup("missing.blue.weft"), "", "{when}");
        assert!(lookup(&name).starts_with("10.9.0."), "{when}: {name}");
    }
}

/// Runs a DNS server that knows only `outside.example.com`, until the test ends.
fn serve_dns(host: &Host) {
    let socket = run_in(&host.namespace, || UdpSocket::bind("0.0.0.0:53"));
    let socket = socket.expect("the namespace").expect("port 53");
    socket.set_nonblocking(true).expect("a socket option");
    let socket = tokio::net::UdpSocket::from_std(socket).expect("a runtime");
    tokio::spawn(async move {
        let mut buffer = [0; 512];
        while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
            let mut reply = Packet::parse(&buffer[..length]).expect("a query").into_reply();
            let question = reply.questions[0].clone();
            if question.qname.to_string() != "outside.example.com" {
                *reply.rcode_mut() = RCODE::NameError;
            } else if question.qtype == TYPE::A.into() {
                let data = RData::A(OUTSIDE.into());
                reply.answers.push(ResourceRecord::new(question.qname, CLASS::IN, 1, data));
            }
            socket.send_to(&reply.build_bytes_vec().expect("a reply"), from).await.expect("a send");
        }
    });
}
