//! Hints that open Weft's ports to the cluster's members, and to no other host.

const ADDRESSES: &str = "weft members --addresses";
const NEW_HOST: &str = "before a new host joins, allow its address on every member";

/// Returns the hint to open `ports`, such as "UDP port 4789".
pub fn allow(ports: &str) -> String {
    format!("allow {ports} only between the members' addresses (`{ADDRESSES}`); {NEW_HOST}")
}

/// Returns the commands that accept the members' packets to a UDP port.
pub fn allow_incoming(port: u16) -> String {
    format!(
        "on both hosts and in the cloud's security groups, allow the port only from the members: \
         `for ip in $({ADDRESSES}); do ufw allow from $ip to any port {port} proto udp; done`; \
         without ufw, use `firewall-cmd --add-rich-rule \"rule family=ipv4 source address=$ip port \
         port={port} protocol=udp accept\"` or `iptables -I INPUT -s $ip -p udp --dport {port} -j \
         ACCEPT` in that loop (for IPv6, `family=ipv6` or `ip6tables`); {NEW_HOST}"
    )
}

/// Returns the command that accepts this host's packets to the members' UDP port.
pub fn allow_outgoing(port: u16) -> String {
    format!(
        "allow them to the members, for example with `for ip in $({ADDRESSES}); do iptables -I \
         OUTPUT -d $ip -p udp --dport {port} -j ACCEPT; done`; {NEW_HOST}"
    )
}
