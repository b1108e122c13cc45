//! Fault injection for the underlay and for disks.

use std::fs::File;
use std::io::Write;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use ipnetwork::IpNetwork;
use nix::mount::{MsFlags, mount};
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::namespace::{Namespace, run_in};
use weft_datapath::kernel::route::{self, Entry, MAIN, Onlink};
use weft_datapath::kernel::{address, link, sysctl};
use weft_planner::op::Route;

use super::ground::{BRIDGE, GOSSIP_PORT, UPLINK, port};
use super::{Host, Testbed};

/// An underlay fault. Hosts are identified by their index in [`Testbed::hosts`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cut {
    /// Drops all packets from and to a host.
    Both(usize),
    /// Drops all packets between these hosts and the others.
    Group(&'static [usize]),
    /// Drops all packets from a host. Packets to it still pass.
    From(usize),
    /// Drops the packets that a host's agent sends on the gossip port. All other packets pass,
    /// including those to the agent.
    Mute(usize),
    /// Drops this percentage of all packets at random.
    Loss(u32),
    /// Drops packets from and to a host whose IP length exceeds this many bytes.
    Longer(usize, u32),
    /// Drops all packets to this UDP port of any host.
    Port(u16),
    /// Drops the VXLAN and WireGuard packets to a host. Gossip still passes.
    Tunnel(usize),
    /// Drops all packets between two hosts. Each still reaches all others.
    Between(usize, usize),
    /// Drops the VXLAN packets from a quarter of the source ports, like a dead ECMP path.
    QuarterOfFlows(u8),
    /// Drops a host's packets to the control port of the Swarm's managers.
    SwarmControl(usize),
}

impl Cut {
    /// The nftables rules that cause the fault on the underlay's bridge.
    fn rules(self) -> String {
        match self {
            Self::Both(host) => {
                let port = port(host + 1);
                format!("iifname \"{port}\" drop; oifname \"{port}\" drop;")
            }
            Self::Group(hosts) => {
                let ports = hosts.iter().map(|host| format!("\"{}\"", port(host + 1)));
                let set = format!("{{ {} }}", ports.collect::<Vec<_>>().join(", "));
                format!("iifname {set} oifname != {set} drop; oifname {set} iifname != {set} drop;")
            }
            Self::From(host) => format!("iifname \"{}\" drop;", port(host + 1)),
            Self::Mute(host) => {
                let port = port(host + 1);
                let of_agents = |protocol: &str, end: &str| {
                    format!("iifname \"{port}\" {protocol} {end} {GOSSIP_PORT} drop;")
                };
                let both = ["udp", "tcp"].map(|protocol| {
                    [of_agents(protocol, "sport"), of_agents(protocol, "dport")].concat()
                });
                both.concat()
            }
            Self::Longer(host, bytes) => {
                let port = port(host + 1);
                ["iifname", "oifname"]
                    .map(|way| format!("{way} \"{port}\" meta length > {bytes} drop;"))
                    .concat()
            }
            Self::Port(port) => format!("udp dport {port} drop;"),
            Self::Tunnel(host) => {
                format!("oifname \"{}\" udp dport {{ 4789, 7951, 51820 }} drop;", port(host + 1))
            }
            Self::Between(one, other) => {
                let set = format!("{{ \"{}\", \"{}\" }}", port(one + 1), port(other + 1));
                format!("iifname {set} oifname {set} drop;")
            }
            Self::QuarterOfFlows(rest) => format!("udp dport 4789 udp sport & 3 == {rest} drop;"),
            Self::SwarmControl(host) => {
                format!("iifname \"{}\" tcp dport 2377 drop;", port(host + 1))
            }
            Self::Loss(percent) => format!("numgen random mod 100 < {percent} drop;"),
        }
    }
}

impl Testbed {
    /// Replaces the underlay's faults with `cuts`. An empty list heals the underlay.
    ///
    /// # Panics
    /// `nft` fails.
    pub fn cut(&self, cuts: &[Cut]) {
        let rules: String = cuts.iter().map(|cut| cut.rules()).collect();
        // Declare the table first, so that deleting it cannot fail.
        let text = format!(
            "table bridge faults {{}}\ndelete table bridge faults\ntable bridge faults {{ chain \
             forward {{ type filter hook forward priority 0; {rules}\n}}\n}}\n"
        );
        load(self.ground.namespace(), &text);
    }
}

impl Host {
    /// Gives the host's VXLAN packets and outgoing gossip connections other source addresses, which
    /// end in these octets. Its gossip datagrams keep the advertised address, as replies do behind
    /// NAT. Returns the source of the VXLAN packets.
    ///
    /// # Panics
    /// The underlay uses IPv6, or `ip` or `nft` fails.
    pub fn translate_sources(&self, vxlan: u8, gossip: u8) -> Ipv4Addr {
        let IpAddr::V4(own) = self.address() else { panic!("an IPv4 underlay") };
        let [vxlan, gossip] = [vxlan, gossip]
            .map(|last| Ipv4Addr::from_bits(own.to_bits() & !0xff | u32::from(last)));
        self.run("ip", &["address", "replace", &format!("{gossip}/32"), "dev", "lo"]);
        let table = format!(
            "table ip translated; flush table ip translated; table ip translated {{
               chain a {{ type filter hook postrouting priority 0;
                 udp dport 4789 ip saddr set {vxlan}; }}
               chain b {{ type nat hook postrouting priority 100;
                 tcp dport {GOSSIP_PORT} snat to {gossip}; }}
             }}\n"
        );
        load(&self.namespace, &table);
        vxlan
    }
}

/// The first three octets of the private /24 subnet of hosts behind NAT.
const INSIDE: [u8; 3] = [192, 168, 77];
/// The last octet of the NAT router's address in the private subnet.
const ROUTER: u8 = 254;

impl Testbed {
    /// Puts a host behind one-to-one IPv4 NAT, as clouds do. Returns its new private address.
    ///
    /// # Panics
    /// A netlink request or `nft` fails.
    pub async fn translate(&self, host: usize) -> IpAddr {
        let outer = self.hosts[host].addresses().into_iter().find(IpAddr::is_ipv4);
        let outer = outer.expect("an IPv4 address");
        let [a, b, c] = INSIDE;
        let of = |last: u8| IpAddr::from([a, b, c, last]);
        let (own, router) = (of(u8::try_from(host + 1).expect("few hosts")), of(ROUTER));
        let net = |ip: IpAddr| IpNetwork::new(ip, 24).expect("a prefix of IPv4");
        let mut inside = Connection::open(&self.hosts[host].namespace).await.expect("netlink");
        let uplink = link::get(&mut inside, UPLINK).await.expect("an uplink").index;
        address::remove(&mut inside, uplink, net(outer)).await.expect("an address");
        address::add(&mut inside, uplink, net(own)).await.expect("an address");
        let to = IpNetwork::new(IpAddr::from([0; 4]), 0).expect("everything");
        let way = Route { to, via: Some(router) };
        let way = Entry { route: way, link: uplink, table: MAIN, onlink: Onlink::No };
        route::replace(&mut inside, &way).await.expect("a default route");
        let ground = self.ground.namespace();
        let mut connection = Connection::open(ground).await.expect("netlink");
        let bridge = link::get(&mut connection, BRIDGE).await.expect("the underlay").index;
        for address in [router, outer] {
            address::add(&mut connection, bridge, net(address)).await.expect("an address");
        }
        let settings = [("ipv4/ip_forward", "1"), ("ipv4/conf/all/send_redirects", "0")];
        let settings = settings.map(|(key, value)| (key.to_owned(), value));
        sysctl::write_all(ground, &settings).expect("settings");
        let text = format!(
            "table ip translated {{ chain in {{ type nat hook prerouting priority -100; ip daddr \
             {outer} dnat to {own}\n}}\nchain out {{ type nat hook postrouting priority 100; ip \
             saddr {own} snat to {outer}\n}}\n}}\n"
        );
        load(ground, &text);
        own
    }
}

pub(super) fn load(namespace: &Namespace, rules: &str) {
    let mut nft = Command::new("nft");
    nft.args(["-f", "-"]).stdin(Stdio::piped()).stderr(Stdio::piped());
    let mut nft = run_in(namespace, || nft.spawn()).expect("the namespace").expect("nft starts");
    nft.stdin.take().expect("a pipe").write_all(rules.as_bytes()).expect("the rules are taken");
    let done = nft.wait_with_output().expect("our own child");
    assert!(done.status.success(), "{rules}: {}", String::from_utf8_lossy(&done.stderr));
}

/// A small tmpfs that a test can fill. The testbed unmounts it when dropped.
#[derive(Debug)]
pub struct SmallDisk {
    directory: PathBuf,
}

impl SmallDisk {
    /// Mounts a tmpfs of the given size.
    ///
    /// # Panics
    /// Without root.
    pub fn mount(directory: &Path, mebibytes: u32) -> Self {
        std::fs::create_dir_all(directory).expect("a directory");
        let size = format!("size={mebibytes}m");
        let (kind, flags) = (Some("tmpfs"), MsFlags::empty());
        mount(kind, directory, kind, flags, Some(size.as_str())).expect("a file system");
        Self { directory: directory.to_owned() }
    }

    /// Fills all free space.
    ///
    /// # Panics
    /// Writing fails for a reason other than a full disk.
    pub fn fill(&self) {
        let mut file = File::create(self.filler()).expect("a file");
        // Write large blocks first, then fill the remainder.
        for block in [1 << 20, 4096, 1] {
            while file.write_all(&vec![0; block]).is_ok() {}
        }
        let more = file.write(&[0]).expect_err("the disk is full");
        assert_eq!(more.kind(), std::io::ErrorKind::StorageFull);
    }

    /// Frees the space again.
    ///
    /// # Panics
    /// The disk was not filled.
    pub fn empty(&self) {
        std::fs::remove_file(self.filler()).expect("what filled the disk");
    }

    fn filler(&self) -> PathBuf {
        self.directory.join("filler")
    }
}
