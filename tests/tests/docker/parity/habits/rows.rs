//! The behaviours in which Weft's gateway modes can differ from a bridge.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use weft_datapath::kernel::namespace::{Namespace, run_in};
use weft_tests::testbed::{Container, Host, IMAGE};

use super::lab::{Lab, Mode, Program, is_served, source_seen, words};

const GROUPS: &str = "239.1.2.3 224.0.0.1 255.255.255.255";

/// One row of the comparison.
pub(super) struct Row {
    pub(super) behaviour: &'static str,
    /// The oldest tested engine whose bridges have the behaviour.
    pub(super) engine: u32,
    pub(super) holds: fn(&Site<'_>) -> bool,
}

/// The networks and containers of one mode.
pub(super) struct Site<'a> {
    lab: &'a Lab,
    pub(super) mode: Mode,
    /// Makes the mode's subnets and host ports unique.
    number: u16,
    /// Publishes port 80 at [`Self::port`] and port 82 at any port, and exposes port 81.
    server: Container,
    /// Is in a dual-stack network, and publishes port 80 at [`Self::port`] plus 1.
    dual: Container,
    /// Listens at its host name on port 3000, which it publishes at [`Self::port`] plus 2.
    named: Program<'a>,
    finders: [Program<'a>; 2],
}

impl<'a> Site<'a> {
    pub(super) fn new(lab: &'a Lab, mode: Mode) -> Self {
        let (name, number) = (mode.name(), 100 + 10 * mode as u16);
        let port = 8000 + number;
        let subnet = format!("--subnet 10.{number}.0.0/24 --gateway 10.{number}.0.1");
        lab.try_network(mode, name, &subnet).done();
        let dual = format!("--ipv6 --subnet 10.{number}.1.0/24 --subnet fd97:{number}::/64");
        lab.try_network(mode, &format!("{name}-dual"), &dual).done();
        let start = |options: &str, arguments: &str| lab.start((0, &[name]), options, arguments);
        Self {
            lab,
            mode,
            number,
            server: lab.run(&format!("--network {name} -p {port}:80 --expose 81 -p 82")),
            dual: lab.run(&format!("--network {name}-dual -p {}:80", port + 1)),
            named: start(&format!("-p {}:3000", port + 2), "serve 3000"),
            finders: ["one", "two"].map(|it| start("", &format!("discover {it} {GROUPS}"))),
        }
    }

    const fn port(&self) -> u16 {
        8000 + self.number
    }

    fn gateway(&self) -> IpAddr {
        format!("10.{}.0.1", self.number).parse().expect("an address")
    }

    fn address(&self) -> IpAddr {
        self.server.addresses(self.mode.name())[0]
    }

    /// Runs `observe` while the network `extra` exists. In `options`, `NET` stands for the first
    /// three bytes of a free subnet. Returns false if the network is refused.
    fn with_network(&self, options: &str, observe: &dyn Fn(&str) -> bool) -> bool {
        let (name, prefix) =
            (format!("{}-extra", self.mode.name()), format!("10.{}.2", self.number));
        if self.lab.try_network(self.mode, &name, &options.replace("NET", &prefix)).code != 0 {
            return false;
        }
        let observed = observe(&name);
        self.lab.engine().remove_network(&name);
        observed
    }

    /// Returns the output of a command in a new container.
    fn output(&self, options: &str, command: &str) -> String {
        let ran = self.lab.docker(&format!("run --rm {options} {IMAGE} {command}"));
        ran.done();
        ran.stdout
    }

    fn reaches(&self, client: &Container, to: IpAddr, server: &Host) -> bool {
        source_seen(client.sandbox().namespace(), (to, 7000), (&server.namespace, 7000)).is_some()
    }
}

fn seen_by(server: &Container, client: &Namespace, to: (IpAddr, u16)) -> Option<IpAddr> {
    source_seen(client, to, (server.sandbox().namespace(), 80))
}

fn ipv6(host: &Host) -> IpAddr {
    host.addresses().into_iter().find(IpAddr::is_ipv6).expect("an IPv6 address")
}

fn default_gateway(routes: &str) -> Option<IpAddr> {
    routes.lines().find_map(|line| words(line.strip_prefix("default via")?)[0].parse().ok())
}

fn advertises_a_reachable_address(site: &Site<'_>) -> bool {
    let detect = || {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        socket.connect((site.lab.lan().address(), 53))?;
        socket.local_addr()
    };
    let own = run_in(site.server.sandbox().namespace(), detect).expect("the namespace");
    let peer = site.named.container.sandbox();
    seen_by(&site.server, peer.namespace(), (own.expect("a route").ip(), 80)).is_some()
}

fn second_interface_is_eth1(site: &Site<'_>) -> bool {
    site.with_network("--subnet NET.0/24", &|extra| {
        let container = site.lab.run(&format!("--network {}", site.mode.name()));
        site.lab.docker(&format!("network connect {extra} {}", container.id)).done();
        let address = format!("{}/", container.addresses(extra)[0]);
        let is_eth1 = container.exec(&words("ip -o address show dev eth1")).contains(&address);
        container.remove();
        is_eth1
    })
}

fn priority_selects_the_gateway(site: &Site<'_>) -> bool {
    site.lab.try_network(Mode::Bridge, "another", "").done();
    let networks = format!("--network another --network name={},gw-priority=10", site.mode.name());
    let routes = site.output(&networks, "ip route");
    site.lab.engine().remove_network("another");
    default_gateway(&routes) == Some(site.gateway())
}

fn allocated_port_is_shown(site: &Site<'_>) -> bool {
    let listed = site.lab.docker(&format!("ps --filter id={}", site.server.id)).stdout;
    let listed = if listed.contains("->") {
        listed
    } else {
        let address = site.address().to_string();
        let all = site.lab.host().weft(&["ps"]).stdout;
        all.lines().filter(|line| words(line).contains(&address.as_str())).collect()
    };
    let port = listed.split_once("->82/tcp").and_then(|it| it.0.rsplit(':').next()?.parse().ok());
    port.is_some_and(|port: u16| {
        let to = (site.lab.host().address(), port);
        source_seen(&site.lab.lan().namespace, to, (site.server.sandbox().namespace(), 82))
            .is_some()
    })
}

fn internal_network_reaches_the_host(site: &Site<'_>) -> bool {
    site.with_network("--internal --subnet NET.0/24 --gateway NET.1", &|extra| {
        let container = site.lab.run(&format!("--network {extra}"));
        let gateway = format!("10.{}.2.1", site.number).parse().expect("an address");
        let reaches = site.reaches(&container, gateway, site.lab.host());
        container.remove();
        reaches
    })
}

fn link_local_address_works(site: &Site<'_>) -> bool {
    let [server, client] = [1, 2].map(|last| {
        site.lab.run(&format!("--network {} --link-local-ip 169.254.97.{last}", site.mode.name()))
    });
    let seen = seen_by(&server, client.sandbox().namespace(), ([169, 254, 97, 1].into(), 80));
    server.remove();
    client.remove();
    seen.is_some()
}

fn egress_survives_a_flush(site: &Site<'_>) -> bool {
    let lan = site.lab.lan();
    // Only the first attempt flushes the rules. The other modes have lost their egress by then.
    if site.mode == Mode::Bridge {
        assert!(site.reaches(&site.server, lan.address(), lan));
        site.lab.host().nft("flush ruleset").done();
    }
    site.reaches(&site.server, lan.address(), lan)
}

const fn row(behaviour: &'static str, engine: u32, holds: fn(&Site<'_>) -> bool) -> Row {
    Row { behaviour, engine, holds }
}

pub(super) const ROWS: &[Row] = &[
    row(
        "Peers reach the address of the default route, which etcd advertises",
        20,
        advertises_a_reachable_address,
    ),
    row("Every listed address is in a network, so Java and Erlang pick a usable one", 20, |site| {
        site.server.exec(&words("ip -o -4 address show scope global")).lines().count() == 1
    }),
    row("The host name resolves to the container's plain address", 20, |site| {
        site.named.output().trim()
            == site.named.container.addresses(site.mode.name())[0].to_string()
    }),
    row("`-p` reaches a server that listens at its host name", 20, |site| {
        is_served(&site.lab.lan().namespace, (site.lab.host().address(), site.port() + 2).into())
    }),
    row("Multicast and broadcast reach the network's containers on the host", 20, |site| {
        site.finders[0].has_found("two", GROUPS) && site.finders[1].has_found("one", GROUPS)
    }),
    row("A second network's interface is `eth1`", 20, second_interface_is_eth1),
    row("`gw_priority` selects the default route", 28, priority_selects_the_gateway),
    row("A network with IPv6 has IPv6 egress", 28, |site| {
        site.reaches(&site.dual, ipv6(site.lab.lan()), site.lab.lan())
    }),
    row("A published port sees an IPv6 client's address", 28, |site| {
        let (lan, to) = (site.lab.lan(), (ipv6(site.lab.host()), site.port() + 1));
        seen_by(&site.dual, &lan.namespace, to) == Some(ipv6(lan))
    }),
    row("With `enable_ipv4: false`, the container has no IPv4", 28, |site| {
        site.with_network(
            &format!("--ipv4=false --ipv6 --subnet fd97:{}:1::/64", site.number),
            &|it| {
                site.output(&format!("--network {it}"), "ip -o -4 address show scope global")
                    .is_empty()
            },
        )
    }),
    row("`docker inspect` shows the container's `Gateway`", 20, |site| {
        site.server.inspect()["NetworkSettings"]["Networks"][site.mode.name()]["Gateway"] != ""
    }),
    row("`docker port`, `docker ps` and `docker compose port` show published ports", 20, |site| {
        site.lab.docker(&format!("port {}", site.server.id)).stdout.contains("80/tcp")
    }),
    row("A command shows the host port of `-p 80` and `-P`", 20, allocated_port_is_shown),
    row("`docker inspect` shows exposed ports, from which Traefik selects one", 20, |site| {
        site.server.inspect()["NetworkSettings"]["Ports"].get("81/tcp").is_some()
    }),
    row("An IPv4 container's port opens at the host's IPv6 addresses", 20, |site| {
        let to = (ipv6(site.lab.host()), site.port());
        seen_by(&site.server, &site.lab.lan().namespace, to).is_some()
    }),
    row("A published port opens at `::1`", 20, |site| {
        let to = (Ipv6Addr::LOCALHOST.into(), site.port() + 1);
        seen_by(&site.dual, &site.lab.host().namespace, to).is_some()
    }),
    row("The gateway of the default route is the host", 20, |site| {
        let gateway = default_gateway(&site.server.exec(&["ip", "route"])).expect("a gateway");
        site.reaches(&site.server, gateway, site.lab.host())
    }),
    row("The gateway in `docker network inspect` is the host", 20, |site| {
        site.reaches(&site.server, site.gateway(), site.lab.host())
    }),
    row("A client at the host's `localhost` has the gateway's address", 20, |site| {
        let to = (Ipv4Addr::LOCALHOST.into(), site.port());
        seen_by(&site.server, &site.lab.host().namespace, to) == Some(site.gateway())
    }),
    row(
        "A container in an `internal` network reaches the host",
        20,
        internal_network_reaches_the_host,
    ),
    row("`interface_name: lan0` names the interface", 28, |site| {
        let option = "driver-opt=com.docker.network.endpoint.ifname=lan0";
        site.output(&format!("--network name={},{option}", site.mode.name()), "ip link")
            .contains("lan0")
    }),
    row("`container_iface_prefix` names the interface", 20, |site| {
        site.with_network("-o com.docker.network.container_iface_prefix=net", &|it| {
            site.output(&format!("--network {it}"), "ip link").contains("net0")
        })
    }),
    row("A /31 subnet is accepted", 28, |site| site.with_network("--subnet NET.0/31", &|_| true)),
    row("A container gets the first address of `ip_range`", 28, |site| {
        site.with_network("--subnet NET.0/24 --ip-range NET.128/25 --gateway NET.1", &|it| {
            site.output(&format!("--network {it}"), "ip -4 address").contains(".2.128/")
        })
    }),
    row("`link_local_ips` work between containers on one host", 20, link_local_address_works),
    row("Egress works after `nft flush ruleset`", 20, egress_survives_a_flush),
];
