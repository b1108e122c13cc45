//! A simulated internet: sites with public hosts, or with hosts behind NAT routers.
//!
//! One namespace routes between the sites. It has no default route and sends no ICMP errors, so
//! packets to private addresses vanish. The public addresses come from two retired ranges, because
//! the agent does not regard the documentation ranges as public.

mod faults;
mod gateway;
mod site;

use std::collections::BTreeMap;
use std::fmt::Write;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::process::Command;

use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::namespace::{Namespace, make_anonymous, run_in};
use weft_datapath::kernel::{sysctl, veth};

pub use faults::Fault;
pub use site::{Nat, Site, Stack};

use super::capture::Capture;
use super::ground::UPLINK;
use super::{Host, Testbed};
use gateway::Gateway;

/// The first three octets of all public IPv4 addresses. Public hosts have /30 subnets in the lower
/// half, and NAT routers have single addresses in the upper half.
const PUBLIC: [u8; 3] = [192, 88, 99];
const FIRST_NAT_ADDRESS: u8 = 128;
const MTU: u32 = 1500;

/// The network between the hosts of a [`Testbed`]. Hosts are identified by their index there.
#[derive(Debug)]
pub struct Internet {
    backbone: Namespace,
    sites: Vec<Premises>,
    hosts: Vec<Attachment>,
    /// The numbers of /30 subnets, NAT addresses and IPv6 prefixes that have been assigned.
    assigned: (u8, u8, u16),
    names: BTreeMap<String, Vec<IpAddr>>,
    /// The file that every host has as `/etc/hosts`.
    hosts_file: PathBuf,
}

/// A site that has been built.
#[derive(Debug)]
struct Premises {
    site: Site,
    gateway: Option<Gateway>,
}

/// A host's place in the network.
#[derive(Debug)]
struct Attachment {
    site: usize,
    /// The last part of the host's addresses in its LAN.
    suffix: u8,
    namespace: Namespace,
    public_ipv4: Option<Ipv4Addr>,
    ipv6: Option<Ipv6Addr>,
}

impl Internet {
    /// Builds the sites, and returns their hosts in the same order. Each host has its own PID and
    /// mount namespaces. No agent runs yet, and agents detect their own addresses.
    ///
    /// # Panics
    /// Without root.
    pub async fn build(sites: &[Site]) -> (Testbed, Self) {
        let mut testbed = Testbed::for_isolated_hosts().await;
        let mut internet = Self {
            backbone: router(),
            sites: Vec::new(),
            hosts: Vec::new(),
            assigned: (0, 0, 0),
            names: BTreeMap::new(),
            hosts_file: testbed.path("names"),
        };
        internet.set_faults(&[]);
        internet.write_names();
        for site in sites {
            internet.add_site(*site).await;
        }
        for (index, attachment) in internet.hosts.iter().enumerate() {
            let namespace = attachment.namespace.try_clone().expect("a descriptor");
            let directory = testbed.path(&format!("h{}", index + 1));
            let mut host = Host::new(index, namespace, internet.own_addresses(index), directory);
            host.detect_address();
            let script = r#"mount --bind "$1" /etc/hosts"#;
            host.isolate().run_script(script, &[internet.hosts_file.as_os_str()]);
            testbed.hosts.push(host);
        }
        (testbed, internet)
    }

    /// The address from which other sites see a host: IPv4, unless the host has only IPv6.
    pub fn public_address(&self, host: usize) -> IpAddr {
        self.hosts[host].public_ipv4.map_or_else(|| self.public_ipv6(host), IpAddr::V4)
    }

    /// A host's IPv6 address.
    ///
    /// # Panics
    /// The host has only IPv4.
    pub fn public_ipv6(&self, host: usize) -> IpAddr {
        self.hosts[host].ipv6.expect("a host with IPv6").into()
    }

    /// Replaces [`Self::public_address`] for the host's whole site, and returns the host's new
    /// address. The site's routers lose their mappings.
    pub fn renumber(&mut self, host: usize) -> IpAddr {
        let site = self.hosts[host].site;
        if self.sites[site].site.stack.has_ipv4() {
            self.assign_ipv4(site);
        } else {
            self.assign_ipv6(site);
        }
        self.expire_mappings(host);
        self.public_address(host)
    }

    /// Deletes the NAT mappings and the firewall state of the routers in front of a host.
    pub fn expire_mappings(&self, host: usize) {
        if let Some(gateway) = &self.sites[self.hosts[host].site].gateway {
            gateway.flush_conntrack();
        }
    }

    /// Forwards a TCP and UDP port of the site's public IPv4 address to a port of a host.
    ///
    /// # Panics
    /// The host is not behind NAT.
    pub fn forward_port(&mut self, host: usize, outer: u16, inner: u16) {
        let Attachment { site, suffix, .. } = self.hosts[host];
        let gateway = self.sites[site].gateway.as_mut().expect("a host behind NAT");
        gateway.forward_port(suffix, outer, inner);
    }

    /// Sets the addresses to which all hosts resolve a name. An empty list removes the name.
    pub fn set_name(&mut self, name: &str, addresses: &[IpAddr]) {
        self.names.insert(name.to_owned(), addresses.to_vec());
        self.write_names();
    }

    /// Starts capturing the packets between the sites.
    pub fn capture(&self) -> Capture {
        Capture::on(&self.backbone)
    }

    fn write_names(&self) {
        let mut text = "127.0.0.1 localhost\n".to_owned();
        for (name, addresses) in &self.names {
            addresses.iter().for_each(|ip| writeln!(text, "{ip} {name}").expect("memory"));
        }
        // A bind mount follows the inode, so the file cannot be replaced by a rename.
        std::fs::write(&self.hosts_file, text).expect("a file");
    }

    /// The addresses on a host's interface, IPv4 first. A single address appears twice.
    fn own_addresses(&self, host: usize) -> [IpAddr; 2] {
        let attachment = &self.hosts[host];
        let Premises { site, gateway } = &self.sites[attachment.site];
        let private = gateway.as_ref().map(|_| site.lan_address(attachment.suffix));
        let ipv4 = attachment.public_ipv4.map(|public| IpAddr::V4(private.unwrap_or(public)));
        let ipv6 = attachment.ipv6.map(IpAddr::V6);
        [ipv4.or(ipv6), ipv6.or(ipv4)].map(|address| address.expect("an address"))
    }

    async fn add_site(&mut self, site: Site) {
        let (index, link) = (self.sites.len(), uplink_of(self.sites.len()));
        let gateway = match site.nat {
            Some(nat) => Some(Gateway::build(&self.backbone, index, nat, site).await),
            None => None,
        };
        for suffix in (2..).take(site.hosts) {
            let namespace = namespace();
            match &gateway {
                Some(gateway) => gateway.connect(&namespace, suffix).await,
                None => connect((&self.backbone, &link), &namespace).await,
            }
            let (public_ipv4, ipv6) = (None, None);
            self.hosts.push(Attachment { site: index, suffix, namespace, public_ipv4, ipv6 });
        }
        self.sites.push(Premises { site, gateway });
        if site.stack.has_ipv4() {
            self.assign_ipv4(index);
        }
        if site.stack.has_ipv6() {
            self.assign_ipv6(index);
        }
    }

    fn assign_ipv4(&mut self, site: usize) {
        let link = uplink_of(site);
        let public = |last: u8| Ipv4Addr::new(PUBLIC[0], PUBLIC[1], PUBLIC[2], last);
        let mut hosts = self.hosts.iter_mut().filter(|host| host.site == site);
        let Some(gateway) = &mut self.sites[site].gateway else {
            let base = self.assigned.0 * 4;
            assert!(base < FIRST_NAT_ADDRESS, "no public subnet is left");
            self.assigned.0 += 1;
            let (router, own) = (public(base + 1), public(base + 2));
            let host = hosts.next().expect("a host");
            host.public_ipv4 = Some(own);
            let commands = format!("address flush dev {link}\naddress add {router}/30 dev {link}");
            ip(&self.backbone, "-4", &commands);
            return ip(&host.namespace, "-4", &host_commands(&format!("{own}/30"), router.into()));
        };
        let mut commands = format!("route flush dev {link} proto static\n");
        let mut addresses = Vec::new();
        for host in hosts {
            if addresses.is_empty() || gateway.nat() == Nat::OneToOne {
                let own = FIRST_NAT_ADDRESS.checked_add(self.assigned.1).map(public);
                let own = own.expect("a free public address");
                self.assigned.1 += 1;
                addresses.push(own);
                commands += &format!("route add {own} via {} proto static\n", gateway.transit());
            }
            host.public_ipv4 = addresses.last().copied();
        }
        ip(&self.backbone, "-4", &commands);
        gateway.set_public_addresses(addresses);
    }

    fn assign_ipv6(&mut self, site: usize) {
        self.assigned.2 += 1;
        let (link, prefix) = (uplink_of(site), self.assigned.2);
        let address = |suffix: u8| Ipv6Addr::new(0x2001, 0x10, prefix, 0, 0, 0, 0, suffix.into());
        match &self.sites[site].gateway {
            Some(gateway) => gateway.route_ipv6(&self.backbone, &link, address(0), address(1)),
            None => {
                ip(&self.backbone, "-6", &replace_address(&link, &format!("{}/64", address(1))))
            }
        }
        for host in self.hosts.iter_mut().filter(|host| host.site == site) {
            let own = *host.ipv6.insert(address(host.suffix));
            ip(&host.namespace, "-6", &host_commands(&format!("{own}/64"), address(1).into()));
        }
    }
}

/// The name of a site's link in the backbone.
fn uplink_of(site: usize) -> String {
    format!("site{site}")
}

fn replace_address(link: &str, address: &str) -> String {
    format!("address flush dev {link} scope global\naddress add {address} dev {link}\n")
}

/// The `ip` commands that give an uplink its only address of a family, and a default route.
fn host_commands(address: &str, router: IpAddr) -> String {
    replace_address(UPLINK, address) + &format!("route replace default via {router} dev {UPLINK}\n")
}

/// Creates a namespace whose IPv6 addresses are usable at once.
fn namespace() -> Namespace {
    let namespace = make_anonymous().expect("a namespace");
    let settings = [("ipv6/conf/default/accept_dad".to_owned(), "0")];
    sysctl::write_all(&namespace, &settings).expect("settings");
    ip(&namespace, "-4", "link set lo up");
    namespace
}

/// Creates a namespace that forwards both families, and whose bridges do not filter.
fn router() -> Namespace {
    let namespace = namespace();
    let settings = [
        ("ipv4/ip_forward", "1"),
        ("ipv6/conf/all/forwarding", "1"),
        ("ipv4/conf/all/send_redirects", "0"),
        ("ipv4/conf/default/send_redirects", "0"),
        ("bridge/bridge-nf-call-iptables", "0"),
        ("bridge/bridge-nf-call-ip6tables", "0"),
    ];
    let settings = settings.map(|(key, value)| (key.to_owned(), value));
    sysctl::write_all(&namespace, &settings).expect("settings");
    namespace
}

/// Connects the uplink of `lower` to a new link in `upper`. The links segment all packets, so that
/// filters and captures see the sizes that a real line carries.
async fn connect((upper, link): (&Namespace, &str), lower: &Namespace) {
    let mut connection = Connection::open(upper).await.expect("netlink");
    let ends = [link, UPLINK].map(veth::End::named);
    veth::create(&mut connection, &ends[0], &ends[1], lower, MTU).await.expect("a link");
    for (namespace, link) in [(upper, link), (lower, UPLINK)] {
        ip(namespace, "-4", &format!("link set dev {link} gso_max_segs 1 up"));
    }
}

/// Runs `ip` commands, one on each line, for an address family.
fn ip(namespace: &Namespace, family: &str, commands: &str) {
    run(
        namespace,
        "sh",
        &["-c", r#"printf '%s\n' "$2" | ip "$1" -batch -"#, "-", family, commands],
    );
}

fn run(namespace: &Namespace, program: &str, arguments: &[&str]) {
    let output = run_in(namespace, || Command::new(program).args(arguments).output());
    let output = output.expect("the namespace").expect("the program starts");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{program} {arguments:?}: {errors}");
}
