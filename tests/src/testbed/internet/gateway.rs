//! The NAT routers between a site's LAN and the backbone.

use std::net::{Ipv4Addr, Ipv6Addr};

use weft_datapath::kernel::namespace::Namespace;

use super::super::fault::load;
use super::super::ground::UPLINK;
use super::{Nat, Site, connect, host_commands, ip, replace_address, router, run, uplink_of};

const LAN: &str = "lan";
/// The carrier's and the home router's addresses in a double NAT.
const CARRIER_LINK: [Ipv4Addr; 2] = [Ipv4Addr::new(100, 64, 0, 1), Ipv4Addr::new(100, 64, 0, 2)];
/// The link-local addresses of the upper and the lower end of a link between routers.
const UPPER_END: &str = "fe80::1";
const LOWER_END: &str = "fe80::2";

/// One site's routers.
#[derive(Debug)]
pub(super) struct Gateway {
    nat: Nat,
    site: Site,
    /// The router with the LAN.
    home: Namespace,
    /// The outer router of a double NAT.
    carrier: Option<Namespace>,
    /// The outermost router's address on its link to the backbone.
    transit: Ipv4Addr,
    /// One address, or one for each host behind 1:1 NAT.
    public: Vec<Ipv4Addr>,
    forwards: Vec<Forward>,
}

#[derive(Debug, Clone, Copy)]
struct Forward {
    outer: u16,
    to: Ipv4Addr,
    inner: u16,
}

impl Gateway {
    pub(super) async fn build(backbone: &Namespace, index: usize, nat: Nat, site: Site) -> Self {
        let third = u8::try_from(index).expect("few sites");
        let transit = [1, 2].map(|last| Ipv4Addr::new(198, 18, third, last));
        let (home, carrier) = (router(), (nat == Nat::Double).then(router));
        let outermost = carrier.as_ref().unwrap_or(&home);
        connect_routers((backbone, &uplink_of(index)), outermost, transit).await;
        if let Some(carrier) = &carrier {
            connect_routers((carrier, LAN), &home, CARRIER_LINK).await;
        }
        let own = site.lan_address(1);
        // Without a fixed MAC address, a bridge takes another one when a port is added.
        let bridge = format!("link add name {LAN} address 02:00:00:00:00:01 up type bridge");
        ip(&home, "-4", &format!("{bridge}\naddress add {own}/24 dev {LAN}"));
        let (public, forwards) = (Vec::new(), Vec::new());
        let gateway = Self { nat, site, home, carrier, transit: transit[1], public, forwards };
        gateway.routers().for_each(|router| load(router, &firewall(nat)));
        gateway
    }

    pub(super) fn nat(&self) -> Nat {
        self.nat
    }

    pub(super) fn transit(&self) -> Ipv4Addr {
        self.transit
    }

    /// Connects a host to the LAN.
    pub(super) async fn connect(&self, host: &Namespace, suffix: u8) {
        let port = format!("port{suffix}");
        connect((&self.home, &port), host).await;
        ip(&self.home, "-4", &format!("link set dev {port} master {LAN}"));
        if self.site.stack.has_ipv4() {
            let [own, router] = [suffix, 1].map(|last| self.site.lan_address(last));
            ip(host, "-4", &host_commands(&format!("{own}/24"), router.into()));
        }
    }

    /// Drops all frames of exactly these hosts.
    pub(super) fn disconnect(&self, suffixes: &[u8]) {
        let rules = |way: &str| {
            String::from_iter(suffixes.iter().map(|suffix| format!("{way} port{suffix} drop; ")))
        };
        let table = format!(
            "table bridge down {{}}
             delete table bridge down
             table bridge down {{
               chain incoming {{ type filter hook prerouting priority 0; {} }}
               chain outgoing {{ type filter hook postrouting priority 0; {} }}
             }}\n",
            rules("iifname"),
            rules("oifname")
        );
        load(&self.home, &table);
    }

    /// Routes a /64 to the LAN in place of the previous one.
    pub(super) fn route_ipv6(
        &self,
        backbone: &Namespace,
        link: &str,
        net: Ipv6Addr,
        own: Ipv6Addr,
    ) {
        let carrier = self.carrier.as_ref().map(|carrier| (carrier, LAN));
        for (router, link) in [(backbone, link)].into_iter().chain(carrier) {
            let route = format!("route add {net}/64 via {LOWER_END} dev {link} proto static");
            ip(router, "-6", &format!("route flush dev {link} proto static\n{route}"));
        }
        ip(&self.home, "-6", &replace_address(LAN, &format!("{own}/64")));
    }

    pub(super) fn set_public_addresses(&mut self, addresses: Vec<Ipv4Addr>) {
        self.public = addresses;
        self.load_translation();
    }

    pub(super) fn forward_port(&mut self, suffix: u8, outer: u16, inner: u16) {
        self.forwards.push(Forward { outer, to: self.site.lan_address(suffix), inner });
        self.load_translation();
    }

    pub(super) fn flush_conntrack(&self) {
        self.routers().for_each(|router| run(router, "conntrack", &["--flush"]));
    }

    fn routers(&self) -> impl Iterator<Item = &Namespace> {
        self.carrier.iter().chain([&self.home])
    }

    fn load_translation(&self) {
        let hairpins = self.site.has_hairpinning;
        let rules = match (&self.carrier, self.nat) {
            (_, Nat::OneToOne) => self.one_to_one(),
            (None, nat) => masquerade(self.public[0], nat, &self.forwards, hairpins),
            (Some(carrier), nat) => {
                let to = CARRIER_LINK[1];
                let unchanged = |it: &Forward| Forward { to, inner: it.outer, ..*it };
                let forwards: Vec<Forward> = self.forwards.iter().map(unchanged).collect();
                load(carrier, &masquerade(self.public[0], nat, &forwards, hairpins));
                masquerade(to, nat, &self.forwards, false)
            }
        };
        load(&self.home, &rules);
    }

    fn one_to_one(&self) -> String {
        let from = if self.site.has_hairpinning { String::new() } else { format!("iif {UPLINK}") };
        let (mut incoming, mut outgoing) = (String::new(), String::new());
        for (public, suffix) in self.public.iter().zip(2..) {
            let private = self.site.lan_address(suffix);
            incoming += &format!("{from} ip daddr {public} dnat to {private}\n");
            outgoing += &format!("ip saddr {private} snat to {public}\n");
        }
        translation(&self.public, &incoming, &outgoing)
    }
}

async fn connect_routers(upper: (&Namespace, &str), lower: &Namespace, ends: [Ipv4Addr; 2]) {
    connect(upper, lower).await;
    let ((upper, link), [near, far]) = (upper, ends);
    ip(upper, "-4", &format!("address add {near}/30 dev {link}"));
    ip(upper, "-6", &format!("address add {UPPER_END}/64 dev {link}"));
    ip(lower, "-4", &host_commands(&format!("{far}/30"), near.into()));
    let route = format!("route add default via {UPPER_END} dev {UPLINK}");
    ip(lower, "-6", &format!("address add {LOWER_END}/64 dev {UPLINK}\n{route}"));
}

/// A dropped packet leaves no conntrack entry, which would occupy a port that a host wants to keep.
fn firewall(nat: Nat) -> String {
    let open = if nat == Nat::OneToOne { "meta nfproto ipv6 accept" } else { "" };
    format!(
        "table inet firewall {{
           chain input {{ type filter hook input priority 0; meta l4proto {{ tcp, udp }} drop; }}
           chain output {{ type filter hook output priority 0
             icmp type destination-unreachable drop; icmpv6 type destination-unreachable drop; }}
           chain forward {{ type filter hook forward priority 0; policy drop
             ct state established,related accept; ct state invalid drop; ct status dnat accept
             iifname {LAN} accept
             {open}
           }}
         }}\n"
    )
}

fn masquerade(public: Ipv4Addr, nat: Nat, forwards: &[Forward], has_hairpinning: bool) -> String {
    let from = if has_hairpinning { String::new() } else { format!("iif {UPLINK}") };
    let mut incoming = String::new();
    for Forward { outer, to, inner } in forwards {
        for protocol in ["tcp", "udp"] {
            incoming += &format!(
                "{from} ip daddr {public} {protocol} dport {outer} dnat to {to}:{inner}\n"
            );
        }
    }
    if has_hairpinning {
        // Conntrack translates only a mapping's own flow, so a map remembers the ports' owners.
        incoming += &format!(
            "iifname {LAN} ip daddr {public} meta l4proto udp \
             dnat to udp dport map @owners : udp dport map @ports\n"
        );
    }
    let random = if nat == Nat::Symmetric { "fully-random" } else { "" };
    translation(&[public], &incoming, &format!("iifname {LAN} snat to {public} {random}\n"))
}

/// Replaces a router's NAT rules.
fn translation(public: &[Ipv4Addr], incoming: &str, outgoing: &str) -> String {
    let public = public.iter().map(Ipv4Addr::to_string).collect::<Vec<_>>().join(", ");
    format!(
        "table ip nat {{}}
         delete table ip nat
         table ip nat {{
           map owners {{ type inet_service : ipv4_addr; flags dynamic; }}
           map ports {{ type inet_service : inet_service; flags dynamic; }}
           chain incoming {{ type nat hook prerouting priority -100
             {incoming}
           }}
           chain untranslated {{ type filter hook forward priority -10
             ip daddr {{ {public} }} drop
           }}
           chain outgoing {{ type nat hook postrouting priority 100
             {outgoing}
           }}
           chain mappings {{ type filter hook postrouting priority 110
             oif {UPLINK} meta l4proto udp ct direction original ct status snat jump remember
           }}
           chain remember {{
             update @owners {{ udp sport : ct original ip saddr }}
             meta l4proto udp update @ports {{ udp sport : ct original proto-src }}
           }}
         }}\n"
    )
}
