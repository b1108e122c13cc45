//! Outages that affect only their own containers, and so share a cluster.

use std::net::Ipv4Addr;
use std::time::Duration;

use weft_agent_client::views::Code;

use super::case::Place::{Client, Host, Router, Server};
use super::case::{Action, Case, Expected, SECOND, Target, policy, sh};
use super::client::Behaviour;
use super::server::Mode;

const DROP: &str = "tcp dport 80 drop";

/// An outage that only the observation of connections can find.
fn outage(name: &'static str) -> Case {
    Case::outage(name).expect(Expected::Warning(Code::ConnectionsFailing))
}

fn dropped(name: &'static str) -> Case {
    outage(name).firewall(Server, "input", DROP)
}

pub(super) fn server_firewall() -> Case {
    dropped("server-firewall")
}

pub(super) fn cases() -> Vec<Case> {
    [clients(), firewalls(), links(), servers(), destinations(), policies()].concat()
}

/// One fault, with different clients.
fn clients() -> Vec<Case> {
    vec![
        server_firewall(),
        Case { client_options: None, ..dropped("cni-client") },
        dropped("ipv6-client").to(Target::ServerIpv6),
        dropped("virtual-ip").to(Target::VirtualIp),
        dropped("blocking-connect").client(Behaviour::Blocking),
        dropped("slow-poller").programs(&[(Behaviour::REQUEST, SECOND * 15)]),
        dropped("short-timeout").client(Behaviour::Request(SECOND / 4)),
        dropped("open-connections-stall").programs(&[(Behaviour::Session, SECOND); 4]),
        Case { client_options: Some("-o weft.label.weft.mute=*-db:80"), ..dropped("muted") },
        Case { client_options: Some("-o weft.label.weft.mute=*:443"), ..dropped("other-muted") },
        dropped("host-client")
            .path(Host(0), Target::Server)
            .setup(sh(Host(0), "weft expose $CASE")),
        outage("udp").client(Behaviour::Datagram).firewall(Server, "input", "udp dport 80 drop"),
    ]
}

fn firewalls() -> Vec<Case> {
    let nat = |hook: &str, rule: &str| {
        let chain = format!("chain c {{ type nat hook {hook} priority 0; tcp dport 80 {rule}; }}");
        format!("nft \"table ip wall {{ {chain}; }}\"")
    };
    let (undo, quarter) = ("nft delete table ip wall", "jhash tcp sport mod 4 seed 1 == 0");
    vec![
        outage("reset").firewall(Server, "input", "tcp dport 80 reject with tcp reset"),
        outage("ban").firewall(Server, "input", "ip saddr $PREFIX.0/24 reject"),
        outage("banned-outside-client").path(Router, Target::Published).firewall(
            Server,
            "input",
            "ip saddr $ROUTER reject",
        ),
        outage("only-syn-passes").firewall(Server, "input", "ct state established drop"),
        outage("stateful-firewall").firewall(
            Server,
            "input",
            "iif lo accept; ct state established accept; drop",
        ),
        outage("client-firewall").firewall(Client, "output", DROP),
        outage("virtual-ip-replies").to(Target::VirtualIp).firewall(
            Client,
            "input",
            "ip saddr $VIP drop",
        ),
        outage("quarter-of-ports")
            .programs(&[(Behaviour::REQUEST, Duration::from_millis(300))])
            .firewall(Server, "input", &format!("tcp dport 80 {quarter} drop")),
        outage("source-nat").script(Client, &nat("postrouting", "snat to $PREFIX.99"), undo),
        outage("redirect").script(Client, &nat("output", "dnat to $SERVER:9999"), undo),
        outage("checksum").setup(sh(Client, "ethtool -K eth0 tx off")).firewall(
            Client,
            "postrouting",
            "tcp dport 80 @th,128,16 set 1",
        ),
        outage("resolver-blocked").client(Behaviour::ByName).firewall(
            Client,
            "input",
            "iif lo drop",
        ),
    ]
}

fn links() -> Vec<Case> {
    let neighbour = "ip neigh replace $SERVER lladdr 02:00:00:00:00:99 nud permanent dev eth0";
    let tunnel = "ip link add tun up arp off type veth peer name end; ip link set end up";
    let vpn =
        format!("{tunnel}; ip route add default dev tun table 9; ip rule add to $SERVER table 9");
    let reverse_path = format!(
        "{tunnel}; ip route add $PREFIX.0/25 dev tun; ip route add $PREFIX.128/25 dev tun
         sysctl -qw net.ipv4.conf.eth0.rp_filter=1"
    );
    let filter = "tc qdisc add dev eth0 clsact
        tc filter add dev eth0 ingress protocol ip bpf da bytecode '1,6 0 0 2'";
    let ports = "sysctl -qw net.ipv4.ip_local_port_range='20000 20001' \
        net.ipv4.ip_local_reserved_ports=20000-20001";
    vec![
        outage("wrong-neighbour").script(Client, neighbour, "ip neigh del $SERVER dev eth0"),
        outage("no-route").script(
            Client,
            "ip -4 route flush dev eth0",
            "ip route add $PREFIX.0/24 dev eth0",
        ),
        outage("blackhole-route").script(
            Client,
            "ip route add blackhole $SERVER",
            "ip route del blackhole $SERVER",
        ),
        outage("vpn-rule").script(Client, &vpn, "ip link del tun"),
        outage("ports-exhausted").script(
            Client,
            ports,
            "sysctl -qw net.ipv4.ip_local_port_range='30000 60000'",
        ),
        outage("address-removed").script(
            Server,
            "ip -4 addr flush dev eth0",
            "ip addr add $SERVER/24 dev eth0",
        ),
        outage("mac-changed").script(
            Server,
            "ip link set eth0 address 02:00:00:00:00:99",
            "ip link set eth0 address $SERVER_MAC",
        ),
        outage("reverse-path").script(Server, &reverse_path, "ip link del tun"),
        outage("tc-filter").script(Server, filter, "tc qdisc del dev eth0 clsact"),
        outage("qdisc").client(Behaviour::Bulk).script(
            Server,
            "tc qdisc replace dev eth0 root tbf rate 1gbit burst 1000 limit 99999",
            "tc qdisc del dev eth0 root",
        ),
    ]
}

fn servers() -> Vec<Case> {
    vec![
        outage("no-listener").server(Mode::Closed),
        outage("loopback-listener").server(Mode::Bound(Ipv4Addr::LOCALHOST)),
        outage("ipv4-listener").to(Target::ServerIpv6).server(Mode::Bound(Ipv4Addr::UNSPECIFIED)),
        outage("paused").server(Mode::Paused(512)),
        outage("accept-queue-full").server(Mode::Paused(2)),
        outage("never-listens").new_server().server(Mode::Closed),
        outage("application-error").server(Mode::Error),
        Case::outage("no-backend").to(Target::VirtualIp).server(Mode::Closed),
        Case::outage("no-published-backend").path(Router, Target::Published).server(Mode::Closed),
        outage("one-of-two-backends")
            .firewall(Server, "input", "ct state established drop")
            .to(Target::VirtualIp)
            .programs(&[(Behaviour::REQUEST, Duration::from_millis(300))])
            .setup(Action::Replica),
    ]
}

fn destinations() -> Vec<Case> {
    let attach = |options: &str| format!("weft attach $CASE --netns $SERVER_NETNS {options}");
    let moved =
        |to: &str| format!("weft detach $CASE-db; {}", attach(&format!("--name $CASE-db {to}")));
    let renamed = |old: &str, new: &str| {
        format!("weft detach $CASE-{old}; {}", attach(&format!("--name $CASE-{new}")))
    };
    let other = "other=10.91.${CASE#case}; weft network create other-$CASE --subnet $other.0/24
        weft attach other-$CASE --netns $SERVER_NETNS --name $CASE-other --ip $other.77";
    vec![
        outage("wrong-port").misdirected(Target::WrongPort),
        outage("subnet-hides-office").misdirected(Target::Unassigned),
        outage("separate-networks").setup(sh(Host(1), other)).misdirected(Target::OtherNetwork),
        outage("hosts-file").misdirected(Target::Loopback),
        Case { network_options: "--internal", ..outage("internal-network") }
            .misdirected(Target::Outside),
        outage("server-stopped").script(
            Host(1),
            "weft detach $CASE-db",
            &attach("--name $CASE-db --ip $SERVER"),
        ),
        outage("stale-upstream").script(Host(1), &moved("--ip $PREFIX.78"), &moved("--ip $SERVER")),
        Case::outage("container-renamed")
            .expect(Expected::Warning(Code::LookupsFailing))
            .client(Behaviour::ByName)
            .script(Host(1), &renamed("db", "new"), &renamed("new", "db")),
        Case::outage("name-in-another-network")
            .expect(Expected::Warning(Code::LookupsFailing))
            .client(Behaviour::ByName)
            .setup(sh(Host(0), "weft network create apart-$CASE"))
            .script(Host(1), "weft detach $CASE-db", "true")
            .script(
                Host(0),
                "weft attach apart-$CASE --netns $SERVER_NETNS --name $CASE-db",
                "weft detach $CASE-db",
            )
            .script(Host(1), "true", &attach("--name $CASE-db --ip $SERVER")),
        outage("not-exposed")
            .path(Host(0), Target::Server)
            .setup(sh(Host(0), "weft expose $CASE"))
            .script(Host(0), "weft unexpose $CASE", "weft expose $CASE"),
    ]
}

fn policies() -> Vec<Case> {
    let blocked =
        |name| outage(name).fault(policy("allow: []"), policy("allow: [{from: all, to: all}]"));
    vec![
        blocked("new-policy"),
        blocked("new-policy-virtual-ip").to(Target::VirtualIp),
        blocked("new-policy-outside-client")
            .path(Router, Target::Published)
            .expect(Expected::Warning(Code::PolicyClosesPort)),
    ]
}
