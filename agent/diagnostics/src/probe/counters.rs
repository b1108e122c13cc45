//! Reads a namespace's counters of discarded packets, under the names that `nstat` prints.

use std::collections::BTreeMap;
use std::fmt;

use weft_agent_client::views::Protocol;
use weft_datapath::kernel::namespace::Namespace;

use super::sockets::read;

/// Counts the packets that were dropped because an accept queue was full.
pub(crate) const LISTEN_OVERFLOWS: &str = "TcpExtListenOverflows";
const TCP: Option<Protocol> = Some(Protocol::Tcp);
const UDP: Option<Protocol> = Some(Protocol::Udp);
/// Each counter with its protocol and its cause. Specific counters precede those that include them.
const COUNTERS: [(&str, Option<Protocol>, DropCause); 15] = [
    ("TcpInCsumErrors", TCP, DropCause::BadChecksum),
    ("UdpInCsumErrors", UDP, DropCause::BadChecksum),
    ("Udp6InCsumErrors", UDP, DropCause::BadChecksum),
    ("IpExtInCsumErrors", None, DropCause::BadChecksum),
    ("TcpExtIPReversePathFilter", None, DropCause::ReversePathFilter),
    (LISTEN_OVERFLOWS, TCP, DropCause::FullAcceptQueue),
    ("TcpExtTCPReqQFullDrop", TCP, DropCause::FullSynQueue),
    ("TcpExtTCPMinTTLDrop", TCP, DropCause::MinimumTtl),
    ("TcpExtTCPMD5NotFound", TCP, DropCause::MissingSignature),
    ("UdpRcvbufErrors", UDP, DropCause::FullReceiveBuffer),
    ("Udp6RcvbufErrors", UDP, DropCause::FullReceiveBuffer),
    ("IpInHdrErrors", None, DropCause::InvalidHeader),
    ("Ip6InHdrErrors", None, DropCause::InvalidHeader),
    ("IpExtInTruncatedPkts", None, DropCause::Truncation),
    ("Ip6InTruncatedPkts", None, DropCause::Truncation),
];

/// Why the kernel discarded packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DropCause {
    BadChecksum,
    ReversePathFilter,
    FullAcceptQueue,
    FullSynQueue,
    MinimumTtl,
    MissingSignature,
    FullReceiveBuffer,
    InvalidHeader,
    Truncation,
}

impl fmt::Display for DropCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::BadChecksum => "bad checksums",
            Self::ReversePathFilter => "the reverse path filter",
            Self::FullAcceptQueue => "a full accept queue",
            Self::FullSynQueue => "a full SYN queue",
            Self::MinimumTtl => "the socket's minimum TTL",
            Self::MissingSignature => "a missing TCP MD5 signature",
            Self::FullReceiveBuffer => "a full receive buffer",
            Self::InvalidHeader => "invalid IP headers",
            Self::Truncation => "truncation",
        })
    }
}

/// Values by counter name.
pub type Counters = BTreeMap<String, u64>;

/// Returns the name, the value and the cause of the most specific counter.
pub(crate) fn explain(counters: &Counters) -> Option<(&'static str, u64, DropCause)> {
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
