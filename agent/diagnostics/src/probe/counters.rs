//! Reads a namespace's counters of discarded packets, under the names that `nstat` prints.

use std::collections::BTreeMap;

use weft_agent_client::views::Protocol;
use weft_datapath::kernel::namespace::Namespace;

use super::sockets::read;

/// The cause that the checksum counters stand for.
pub const BAD_CHECKSUM: &str = "bad checksums";
/// Counts the packets that were dropped because an accept queue was full.
pub(crate) const LISTEN_OVERFLOWS: &str = "TcpExtListenOverflows";
const TCP: Option<Protocol> = Some(Protocol::Tcp);
const UDP: Option<Protocol> = Some(Protocol::Udp);
/// Each counter with its protocol and its cause. Specific counters precede those that include them.
const COUNTERS: [(&str, Option<Protocol>, &str); 15] = [
    ("TcpInCsumErrors", TCP, BAD_CHECKSUM),
    ("UdpInCsumErrors", UDP, BAD_CHECKSUM),
    ("Udp6InCsumErrors", UDP, BAD_CHECKSUM),
    ("IpExtInCsumErrors", None, BAD_CHECKSUM),
    ("TcpExtIPReversePathFilter", None, "the reverse path filter"),
    (LISTEN_OVERFLOWS, TCP, "a full accept queue"),
    ("TcpExtTCPReqQFullDrop", TCP, "a full SYN queue"),
    ("TcpExtTCPMinTTLDrop", TCP, "the socket's minimum TTL"),
    ("TcpExtTCPMD5NotFound", TCP, "a missing TCP MD5 signature"),
    ("UdpRcvbufErrors", UDP, "a full receive buffer"),
    ("Udp6RcvbufErrors", UDP, "a full receive buffer"),
    ("IpInHdrErrors", None, "invalid IP headers"),
    ("Ip6InHdrErrors", None, "invalid IP headers"),
    ("IpExtInTruncatedPkts", None, "truncation"),
    ("Ip6InTruncatedPkts", None, "truncation"),
];

/// Values by counter name.
pub type Counters = BTreeMap<String, u64>;

/// Returns the name, the value and the cause of the most specific counter.
pub fn explain(counters: &Counters) -> Option<(&'static str, u64, &'static str)> {
    COUNTERS.iter().find_map(|(name, _, cause)| Some((*name, *counters.get(*name)?, *cause)))
}

/// Returns the increase of each counter that has risen since `before`.
pub(super) fn since(namespace: &Namespace, protocol: Protocol, before: &Counters) -> Counters {
    let (tables, [pairs]) = (read(namespace, ["snmp", "netstat"]), read(namespace, ["snmp6"]));
    let all = parse(&tables.concat(), &pairs);
    let relevant = COUNTERS.iter().filter(|(_, of, _)| of.is_none_or(|of| of == protocol));
    let risen = relevant.filter_map(|&(name, ..)| {
        let increase = all.get(name)?.saturating_sub(before.get(name).copied().unwrap_or(0));
        (increase > 0).then(|| (name.to_owned(), increase))
    });
    risen.collect()
}

/// Counts the datagrams that processes in the namespace have read.
pub(super) fn datagrams_read(namespace: &Namespace) -> u64 {
    let [tables, pairs] = read(namespace, ["snmp", "snmp6"]);
    let all = parse(&tables, &pairs);
    ["UdpInDatagrams", "Udp6InDatagrams"].into_iter().filter_map(|name| all.get(name)).sum()
}

/// `tables` has alternating rows of names and values. `pairs` has one name and value per row.
fn parse(tables: &str, pairs: &str) -> Counters {
    let (mut all, mut rows) =
        (Counters::new(), tables.lines().filter_map(|row| row.split_once(':')));
    while let Some(((group, names), (_, values))) = rows.next().zip(rows.next()) {
        for (name, value) in names.split_whitespace().zip(values.split_whitespace()) {
            all.insert(format!("{group}{name}"), value.parse().unwrap_or(0));
        }
    }
    for (name, value) in pairs.lines().filter_map(|row| row.split_once(char::is_whitespace)) {
        all.insert(name.to_owned(), value.trim().parse().unwrap_or(0));
    }
    all
}
