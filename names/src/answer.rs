//! Builds DNS responses. Queries for names without a record are left for the caller to forward.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use simple_dns::rdata::{A, AAAA, OPT, PTR, RData, SOA};
use simple_dns::{
    CLASS, Name, OPCODE, Packet, PacketFlag, QCLASS, QTYPE, Question, RCODE, ResourceRecord, TYPE,
};

use crate::zone::{InNetwork, Zone};

/// The TTL of responses, in seconds. It is short because a container can exit at any time.
const TTL_S: u32 = 1;
/// The UDP response size that every client accepts (RFC 1035).
const UDP_BYTES: u16 = 512;
/// The largest UDP response that avoids fragmentation on any network (DNS flag day 2020).
const UDP_BYTES_MAX: u16 = 1232;

/// The transport of a query and its response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    /// Long responses are truncated, and the client retries over TCP.
    Udp,
    /// Responses can have any length.
    Tcp,
}

/// The source of a query, with the networks that it can reach.
#[derive(Debug, Clone, Copy)]
pub enum Querier<'n> {
    /// A container. Its connections to virtual IPs are load-balanced, so a service's name resolves
    /// to the service's virtual IPs.
    Container(&'n [InNetwork]),
    /// A program on the host. For this querier, a service's name resolves to the addresses of the
    /// service's containers instead of a virtual IP.
    Host(&'n [InNetwork]),
}

/// Answers a DNS query from the container records of the querier's networks.
///
/// Returns `None` if the query matches no container in these networks, or if `is_other` reports
/// that the name belongs to another network. `seed` determines the order of multiple addresses.
pub fn answer(
    query: &[u8],
    zone: &Zone,
    asker: Querier<'_>,
    is_other: impl Fn(&str) -> bool,
    transport: Transport,
    seed: u64,
) -> Option<Vec<u8>> {
    let addresses = |name: &str| match asker {
        _ if is_other(name) => None,
        Querier::Container(of) => zone.resolve(of, name),
        Querier::Host(of) => zone.addresses(of, name),
    };
    respond(query, addresses, |address| zone.name(asker.networks(), address), transport, seed)
}

/// Builds the response to `query`, using `addresses_of` for a forward lookup and `name_of` for a
/// reverse lookup. `None` if the lookup finds nothing.
pub(crate) fn respond(
    query: &[u8],
    addresses_of: impl FnOnce(&str) -> Option<BTreeSet<IpAddr>>,
    name_of: impl FnOnce(IpAddr) -> Option<String>,
    transport: Transport,
    seed: u64,
) -> Option<Vec<u8>> {
    let packet = question_in(query)?;
    let [question] = &packet.questions[..] else { return None };
    let is_question =
        packet.opcode() == OPCODE::StandardQuery && question.qclass == QCLASS::CLASS(CLASS::IN);
    let name = text(&question.qname).filter(|_| is_question)?;
    let data = match address(&name) {
        Some(address) => pointer(question, &name_of(address)?)?,
        None => {
            let mut found: Vec<IpAddr> = addresses_of(&name)?.into_iter().collect();
            shuffle(&mut found, seed);
            found.into_iter().filter_map(|address| record(question.qtype, address)).collect()
        }
    };
    if data.is_empty() || has_unknown_edns(&packet) {
        // Return an empty answer (NODATA). NXDOMAIN would make clients discard the name's other
        // record types too.
        return refuse(query, |_| RCODE::NoError);
    }
    let mut reply = reply_to(&packet);
    let records = data.into_iter();
    reply.answers = records
        .map(|data| ResourceRecord::new(question.qname.clone(), CLASS::IN, TTL_S, data))
        .collect();
    reply.questions.push(question.clone());
    let asked = packet.opt().map_or(UDP_BYTES, |opt| opt.udp_packet_size);
    let room = match transport {
        Transport::Udp => asked.clamp(UDP_BYTES, UDP_BYTES_MAX),
        Transport::Tcp => u16::MAX,
    };
    fit(reply, usize::from(room))
}

/// Truncates a response to the records that fit in `room` bytes. A truncated response still
/// contains those records instead of being empty, because busybox and older musl never retry over
/// TCP.
fn fit(mut reply: Packet<'_>, room: usize) -> Option<Vec<u8>> {
    loop {
        let bytes = reply.build_bytes_vec_compressed().ok()?;
        if bytes.len() <= room || reply.answers.is_empty() {
            return Some(bytes);
        }
        reply.set_flags(PacketFlag::TRUNCATION);
        reply.answers.truncate(reply.answers.len() * room / bytes.len());
    }
}

/// Whether the query's EDNS version is above 0.
fn has_unknown_edns(packet: &Packet<'_>) -> bool {
    packet.opt().is_some_and(|opt| opt.version > 0)
}

/// The SOA record that limits how long a negative answer is cached (RFC 2308, section 3).
fn authority(name: &str) -> ResourceRecord<'_> {
    let zone = name.split_once('.').map_or("", |(_, parent)| parent);
    let soa = SOA {
        mname: Name::new_unchecked("weft"),
        rname: Name::new_unchecked("nobody.invalid"),
        serial: 1,
        refresh: 3600,
        retry: 600,
        expire: 86400,
        minimum: TTL_S,
    };
    ResourceRecord::new(Name::new_unchecked(zone), CLASS::IN, TTL_S, RData::SOA(soa))
}

impl<'n> Querier<'n> {
    const fn networks(self) -> &'n [InNetwork] {
        match self {
            Self::Container(of) | Self::Host(of) => of,
        }
    }
}

/// Parses a query that has one question and at most two additional records, and rejects all other
/// messages. A crafted message could otherwise waste CPU time with thousands of names, each with a
/// long chain of compression pointers.
fn question_in(message: &[u8]) -> Option<Packet<'_>> {
    const RESPONSE: u8 = 0x80;
    let [_, _, flags, _, 0, 1, 0, 0, 0, 0, 0, 0..=2, ..] = message else { return None };
    if flags & RESPONSE != 0 {
        return None;
    }
    Packet::parse(message).ok()
}

/// The name in a query's question.
pub(crate) fn asked_name(query: &[u8]) -> Option<String> {
    text(&question_in(query)?.questions.first()?.qname)
}

/// Builds an NXDOMAIN response, for when no upstream server is left to ask. `None` for an invalid
/// query.
pub fn deny(query: &[u8]) -> Option<Vec<u8>> {
    refuse(query, |_| RCODE::NameError)
}

/// Builds a SERVFAIL response, for when no upstream server answered. `None` for an invalid query.
pub fn fail(query: &[u8]) -> Option<Vec<u8>> {
    refuse(query, |_| RCODE::ServerFailure)
}

/// Builds the negative response to a query from a program on the host. Each network's name is
/// treated as a DNS zone: a name inside a zone gets NXDOMAIN, the name of a zone or of one of its
/// parents gets an empty answer, and any other name gets REFUSED.
pub(crate) fn deny_below(query: &[u8], networks: &[InNetwork]) -> Option<Vec<u8>> {
    refuse(query, |name| {
        let name = name.to_ascii_lowercase();
        let is_below = |network: &InNetwork| network.candidates(&name).count() > 1;
        // For a network zone `blue.weft`, the names `blue.weft` and `weft` must not get NXDOMAIN,
        // because there are names below them.
        let suffix = format!(".{name}");
        let is_zone = |network: &InNetwork| {
            format!(".{}", network.name.to_ascii_lowercase()).ends_with(&suffix)
        };
        if networks.iter().any(is_zone) {
            RCODE::NoError
        } else if networks.iter().any(is_below) {
            RCODE::NameError
        } else {
            RCODE::Refused
        }
    })
}

fn refuse(query: &[u8], code: impl Fn(&str) -> RCODE) -> Option<Vec<u8>> {
    let packet = question_in(query)?;
    let name = text(&packet.questions[0].qname).unwrap_or_default();
    let mut reply = reply_to(&packet);
    reply.questions.clone_from(&packet.questions);
    // RFC 6891, section 6.1.3.
    *reply.rcode_mut() = if has_unknown_edns(&packet) { RCODE::BADVERS } else { code(&name) };
    if matches!(reply.rcode(), RCODE::NoError | RCODE::NameError) {
        reply.name_servers.push(authority(&name));
    }
    reply.build_bytes_vec_compressed().ok()
}

fn reply_to<'r>(packet: &Packet<'_>) -> Packet<'r> {
    let mut reply = Packet::new_reply(packet.id());
    reply.set_flags(PacketFlag::RECURSION_AVAILABLE);
    if packet.has_flags(PacketFlag::RECURSION_DESIRED) {
        reply.set_flags(PacketFlag::RECURSION_DESIRED);
    }
    *reply.opt_mut() = packet.opt().map(|_| OPT {
        opt_codes: Vec::new(),
        udp_packet_size: UDP_BYTES_MAX,
        version: 0,
        flags: 0,
    });
    reply
}

/// The name as text. `None` if a label is not UTF-8 or contains a dot.
fn text(name: &Name<'_>) -> Option<String> {
    let labels: Option<Vec<&str>> = name
        .as_bytes()
        .map(|label| std::str::from_utf8(label).ok().filter(|label| !label.contains('.')))
        .collect();
    labels.map(|labels| labels.join("."))
}

fn record(asked: QTYPE, address: IpAddr) -> Option<RData<'static>> {
    let (kind, data) = match address {
        IpAddr::V4(address) => (TYPE::A, RData::A(A { address: address.into() })),
        IpAddr::V6(address) => (TYPE::AAAA, RData::AAAA(AAAA { address: address.into() })),
    };
    (asked == QTYPE::TYPE(kind) || asked == QTYPE::ANY).then_some(data)
}

fn pointer<'n>(question: &Question<'_>, name: &str) -> Option<Vec<RData<'n>>> {
    let name = Name::new(name).ok()?.into_owned();
    let is_asked = question.qtype == QTYPE::TYPE(TYPE::PTR);
    Some(is_asked.then_some(RData::PTR(PTR(name))).into_iter().collect())
}

/// The address in a reverse lookup's name (RFC 1035, section 3.5; RFC 3596, section 2.5).
fn address(name: &str) -> Option<IpAddr> {
    let name = name.to_ascii_lowercase();
    if let Some(octets) = name.strip_suffix(".in-addr.arpa") {
        let octets = octets.rsplit('.').map(str::parse).collect::<Result<Vec<u8>, _>>().ok()?;
        return <[u8; 4]>::try_from(octets).ok().map(|octets| Ipv4Addr::from(octets).into());
    }
    let digits: Vec<&str> = name.strip_suffix(".ip6.arpa")?.rsplit('.').collect();
    let is_complete = digits.len() == 32 && digits.iter().all(|digit| digit.len() == 1);
    let number = u128::from_str_radix(&digits.concat(), 16).ok().filter(|_| is_complete)?;
    Some(Ipv6Addr::from(number).into())
}

/// Shuffles addresses deterministically from a seed (Fisher-Yates).
fn shuffle(addresses: &mut [IpAddr], mut seed: u64) {
    for last in (1..addresses.len()).rev() {
        // Advance a linear congruential generator (with Knuth's multiplier) for each step.
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let other = usize::try_from(seed >> 33).unwrap_or_default() % (last + 1);
        addresses.swap(last, other);
    }
}

#[cfg(test)]
mod tests {
    use weft_api::{EndpointId, NetworkId};
    use weft_collections::SortedSet;

    use super::*;
    use crate::zone::ContainerRecord;

    const BLUE: NetworkId = NetworkId::from_bytes([1; 16]);

    fn zone(containers: u8) -> (Zone, Vec<InNetwork>) {
        let mut zone = Zone::default();
        for number in 1..=containers {
            let names = vec![format!("web-{number}"), "web".to_owned()];
            let v6: IpAddr = format!("fd00::{number:x}").parse().unwrap();
            let mut addresses = vec![IpAddr::from([10, 1, 0, number])];
            addresses.extend((number == 1).then_some(v6));
            let called = ContainerRecord { names, addresses, ..ContainerRecord::default() };
            zone.put(BLUE, EndpointId::from_bytes([number; 16]), called);
        }
        (zone, vec![InNetwork { network: BLUE, name: "blue".to_owned() }])
    }

    fn query(name: &str, kind: TYPE) -> Packet<'_> {
        let mut packet = Packet::new_query(7);
        packet.set_flags(PacketFlag::RECURSION_DESIRED);
        let name = Name::new_unchecked(name);
        packet.questions.push(Question::new(name, kind.into(), CLASS::IN.into(), false));
        packet
    }

    fn ask(containers: u8, packet: &Packet<'_>, transport: Transport) -> Option<Vec<u8>> {
        let (zone, blue) = zone(containers);
        let is_other = |name: &str| name == "web-9";
        answer(
            &packet.build_bytes_vec().unwrap(),
            &zone,
            Querier::Container(&blue),
            is_other,
            transport,
            1,
        )
    }

    fn answers(name: &str, kind: TYPE) -> Option<Vec<String>> {
        let bytes = ask(2, &query(name, kind), Transport::Udp)?;
        let reply = Packet::parse(&bytes).unwrap();
        assert_eq!((reply.id(), reply.rcode()), (7, RCODE::NoError));
        assert_eq!(reply.questions.len(), 1);
        let mut texts: Vec<String> = reply
            .answers
            .iter()
            .map(|record| {
                if let RData::A(a) = &record.rdata {
                    Ipv4Addr::from(a.address).to_string()
                } else if let RData::AAAA(a) = &record.rdata {
                    Ipv6Addr::from(a.address).to_string()
                } else if let RData::PTR(name) = &record.rdata {
                    name.0.to_string()
                } else {
                    panic!("{record:?}")
                }
            })
            .collect();
        texts.sort();
        Some(texts)
    }

    #[test]
    fn only_known_names_are_answered_for_any_record_type() {
        let texts = |texts: &[&str]| Some(texts.iter().map(ToString::to_string).collect());
        assert_eq!(answers("web", TYPE::A), texts(&["10.1.0.1", "10.1.0.2"]));
        assert_eq!(answers("Web-2.blue", TYPE::A), texts(&["10.1.0.2"]));
        assert_eq!(answers("web", TYPE::AAAA), texts(&["fd00::1"]));
        assert_eq!(answers("web-2", TYPE::AAAA), texts(&[]), "NODATA, without forwarding");
        assert_eq!(answers("web", TYPE::MX), texts(&[]));
        assert_eq!(answers("2.0.1.10.in-addr.arpa", TYPE::PTR), texts(&["web-2.blue"]));
        let v6 = format!("1.{}0.0.d.f.ip6.arpa", "0.".repeat(27));
        assert_eq!(answers(&v6, TYPE::PTR), texts(&["web-1.blue"]));
        for name in ["example.com", "web.red", "9.0.1.10.in-addr.arpa", "in-addr.arpa", "blue", ""]
        {
            assert_eq!(answers(name, TYPE::A), None, "{name}");
        }
    }

    #[test]
    fn name_in_another_drivers_network_is_left_to_the_engine() {
        let asked = |name| ask(9, &query(name, TYPE::A), Transport::Udp);
        assert_eq!(asked("web-9"), None);
        assert!(asked("web-9.blue").is_some() && asked("web-8").is_some());
    }

    #[test]
    fn long_response_is_truncated_over_udp_but_not_tcp() {
        let mut packet = query("web", TYPE::A);
        let truncated = ask(100, &packet, Transport::Udp).unwrap();
        let reply = Packet::parse(&truncated).unwrap();
        assert!(reply.has_flags(PacketFlag::TRUNCATION) && reply.answers.len() == 30);
        let whole = ask(100, &packet, Transport::Tcp).unwrap();
        assert_eq!(Packet::parse(&whole).unwrap().answers.len(), 100);
        let opt =
            |udp_packet_size| OPT { opt_codes: Vec::new(), udp_packet_size, version: 0, flags: 0 };
        *packet.opt_mut() = Some(opt(4096));
        let more = ask(70, &packet, Transport::Udp).unwrap();
        let reply = Packet::parse(&more).unwrap();
        assert_eq!((reply.answers.len(), reply.opt().is_some()), (70, true));
    }

    #[test]
    fn several_addresses_come_in_every_order() {
        let firsts: BTreeSet<IpAddr> = (0..200)
            .map(|seed: u64| {
                let mut addresses: Vec<IpAddr> = (1..=4).map(|n| [10, 0, 0, n].into()).collect();
                shuffle(&mut addresses, seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
                assert_eq!(addresses.iter().collect::<SortedSet<_>>().len(), 4);
                addresses[0]
            })
            .collect();
        assert_eq!(firsts.len(), 4);
    }

    #[test]
    fn malformed_queries_get_no_response() {
        let (zone, blue) = zone(1);
        let of = |bytes: &[u8]| {
            answer(bytes, &zone, Querier::Container(&blue), |_| false, Transport::Udp, 0)
        };
        let good = query("web", TYPE::A).build_bytes_vec().unwrap();
        assert!(of(&good).is_some());
        for end in 0..good.len() {
            assert_eq!(of(&good[..end]), None, "{end} bytes");
        }
        for (at, byte) in (0..good.len()).flat_map(|at| (0..=255).map(move |byte| (at, byte))) {
            let mut bytes = good.clone();
            bytes[at] = byte;
            // Parsing a corrupted query must not panic.
            drop(of(&bytes));
        }
        // Messages with unexpected record counts are rejected, because their records could make the
        // parser follow too many compression pointers.
        for count in [7, 9, 11] {
            let mut bytes = good.clone();
            bytes[count] = 3;
            assert_eq!((of(&bytes), deny(&bytes)), (None, None), "byte {count}");
        }
        let reply = ask(1, &query("web", TYPE::A), Transport::Udp).unwrap();
        assert_eq!((of(&reply), deny(&reply)), (None, None), "responses are ignored");
    }

    #[test]
    fn deny_returns_nxdomain_and_fail_returns_servfail() {
        let denied = deny(&query("nobody", TYPE::AAAA).build_bytes_vec().unwrap()).unwrap();
        let reply = Packet::parse(&denied).unwrap();
        assert_eq!((reply.id(), reply.rcode(), reply.questions.len()), (7, RCODE::NameError, 1));
        assert!(reply.has_flags(PacketFlag::RESPONSE) && reply.answers.is_empty());
        assert_eq!(deny(&[]), None);
        let failed = fail(&query("nobody", TYPE::A).build_bytes_vec().unwrap()).unwrap();
        assert_eq!(Packet::parse(&failed).unwrap().rcode(), RCODE::ServerFailure);
    }
}
