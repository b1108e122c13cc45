//! Two hosts with one container each and a published port, beside an outside machine. A site is
//! built with Weft, or by hand.

use std::net::IpAddr;

use weft_api::control::NetworkCreate;
use weft_datapath::kernel::sysctl;
use weft_tests::testbed::{Host, Sandbox, Testbed, addresses, knows};

use super::contenders;
use super::courses::NamespacePair;

/// The ports that clients use at the first and at the second host.
const PORTS: [u16; 2] = [8001, 8002];
/// The index of the outside machine among the hosts.
const OUTSIDE: usize = 2;

pub(super) struct Site {
    /// A container on the first host.
    client: Sandbox,
    /// The backend of the published ports, on the second host, and its address.
    backend: (Sandbox, IpAddr),
    testbed: Testbed,
}

fn weft(host: &Host, line: &str) {
    host.weft(&line.split(' ').collect::<Vec<_>>()).done();
}

impl Site {
    /// Builds a site that publishes at least two TCP `ports`, and whose first host has at least two
    /// `networks`. The measured ports and networks come last, which is the worst case for a list.
    pub(super) async fn weft(ports: u16, networks: usize) -> anyhow::Result<Self> {
        let mut testbed = Testbed::cluster(2).await;
        testbed.add_host().await;
        let first = &testbed.hosts[0];
        for name in (2..networks).map(|number| format!("n{number}")).chain(["open".to_owned()]) {
            first.client.create_network(&NetworkCreate::named(&name)).await?;
            testbed.attach(0, &name, "idle").await;
        }
        first.client.create_network(&NetworkCreate::named("plain")).await?;
        let (client, _) = testbed.attach(0, "plain", "client").await;
        knows(&testbed.hosts[1].client, "open").await;
        let (backend, endpoint) = testbed.attach(1, "open", "web").await;
        let unused: Vec<_> = (2..ports).map(|port| format!("-p {}:80", 2000 + port)).collect();
        for (number, flags) in unused.chunks(weft_api::access::PORTS_MAX).enumerate() {
            testbed.attach(1, "open", &format!("s{number}")).await;
            weft(first, &format!("service create s{number} --network open {}", flags.join(" ")));
        }
        let flags = PORTS.map(|port| format!("-p {port}:{port} -p {port}:{port}/udp")).join(" ");
        weft(first, &format!("service create web --network open {flags}"));
        weft(first, "expose open");
        Ok(Self { client, backend: (backend, addresses(&endpoint)[0]), testbed })
    }

    /// Builds a site with a bridge on each host and routes between them, without a packet filter.
    pub(super) async fn routed() -> anyhow::Result<Self> {
        let mut testbed = contenders::hosts().await;
        testbed.add_host().await;
        let sandboxes = ["client", "backend"].map(|name| testbed.sandbox(name));
        for (own, sandbox) in sandboxes.iter().enumerate() {
            let (host, other, netns) = (&testbed.hosts[own], 1 - own, sandbox.text());
            let peer = testbed.hosts[other].address();
            let script = format!(
                "ip link add br0 up type bridge
                ip address add 10.63.{own}.1/24 dev br0
                ip route add 10.63.{other}.0/24 via {peer}
                ip link add c0 up master br0 type veth peer name eth0 netns {netns}
                nsenter --net={netns} ip address add 10.63.{own}.2/24 dev eth0
                nsenter --net={netns} ip link set eth0 up
                nsenter --net={netns} ip route add default via 10.63.{own}.1"
            );
            host.run("sh", &["-ec", &script]);
            let settings = [("bridge/bridge-nf-call-iptables", "0"), ("ipv4/ip_forward", "1")];
            sysctl::write_all(&host.namespace, &settings.map(|(key, to)| (key.to_owned(), to)))?;
        }
        let [client, backend] = sandboxes;
        Ok(Self { client, backend: (backend, [10, 63, 1, 2].into()), testbed })
    }

    /// Like [`Self::routed`], with masquerading and published ports.
    pub(super) async fn nat() -> anyhow::Result<Self> {
        let site = Self::routed().await?;
        let ([low, high], backend) = (PORTS, site.backend.1);
        let rules = format!(
            "table ip nat {{
                chain inbound {{
                    type nat hook prerouting priority -100
                    fib daddr type local meta l4proto {{ tcp, udp }} th dport {low}-{high} \
                        dnat to {backend}
                }}
                chain outbound {{
                    type nat hook postrouting priority 100
                    oif eth0 ip saddr 10.63.0.0/16 masquerade
                    oif eth0 ct status dnat masquerade
                }}
            }}\n"
        );
        for host in &site.testbed.hosts[..OUTSIDE] {
            host.nft(&rules).done();
        }
        Ok(site)
    }

    pub(super) fn path(&self, path: Path) -> anyhow::Result<NamespacePair> {
        let hosts = &self.testbed.hosts;
        let (outside, backend) = (&hosts[OUTSIDE], self.backend.0.namespace());
        let published = |host: usize| {
            let pair = NamespacePair::new(&outside.namespace, backend, hosts[host].address());
            pair.map(|pair| pair.with_port(PORTS[host]))
        };
        match path {
            Path::HostToHost => {
                NamespacePair::new(&hosts[1].namespace, &hosts[0].namespace, hosts[0].address())
            }
            Path::HostToContainer => {
                NamespacePair::new(&hosts[0].namespace, backend, self.backend.1)
            }
            Path::PublishedLocal => published(1),
            Path::PublishedRemote => published(0),
            Path::Egress => {
                NamespacePair::new(self.client.namespace(), &outside.namespace, outside.address())
            }
        }
    }
}

/// A path that passes a host's routing and firewall.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Path {
    HostToHost,
    HostToContainer,
    PublishedLocal,
    PublishedRemote,
    Egress,
}
