//! What a query is answered. One that is about nobody in the book is left to others.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use simple_dns::rdata::{A, AAAA, OPT, PTR, RData, SOA};
use simple_dns::{
    CLASS, Name, OPCODE, Packet, PacketFlag, QCLASS, QTYPE, Question, RCODE, ResourceRecord, TYPE,
};

use crate::zone::{Book, InNetwork};

/// How long an answer may be kept, in seconds: a container may be gone the next moment.
const TTL_S: u32 = 1;
/// Bytes of an answer that every client takes by UDP (RFC 1035).
const UDP_BYTES: u16 = 512;
/// Bytes that cross any network in one piece (DNS flag day 2020).
const UDP_BYTES_MAX: u16 = 1232;
/// The length of an OPT record without options.
const OPT_BYTES: usize = 11;

/// How a query came, and its answer goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    /// Long answers are cut short, and asked for again by TCP.
    Udp,
    /// Any length.
    Tcp,
}

/// Who asks, by the networks that he reaches.
#[derive(Debug, Clone, Copy)]
pub enum Asker<'n> {
    /// A container, whose connections to virtual addresses are led.
    Container(&'n [InNetwork]),
    /// A program of the host.
    Host(&'n [InNetwork]),
}

/// Answers a query of somebody in these networks. None where it is not about one of their
/// containers, or is about another one by that name. Several addresses come in an order that
/// `chance` decides.
pub fn answer(
    query: &[u8],
    book: &Book,
    asker: Asker<'_>,
    is_other: impl Fn(&str) -> bool,
    transport: Transport,
    chance: u64,
) -> Option<Vec<u8>> {
    let addresses = |name: &str| match asker {
        _ if is_other(name) => None,
        Asker::Container(of) => book.reached(of, name),
        Asker::Host(of) => book.addresses(of, name),
    };
    respond(query, addresses, |address| book.name(asker.networks(), address), transport, chance)
}

/// Builds the response from a forward or reverse lookup. `None` if that finds nothing.
pub(crate) fn respond(
    query: &[u8],
    addresses_of: impl FnOnce(&str) -> Option<BTreeSet<IpAddr>>,
    name_of: impl FnOnce(IpAddr) -> Option<String>,
    transport: Transport,
    chance: u64,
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
            shuffle(&mut found, chance);
            found.into_iter().filter_map(|address| record(question.qtype, address)).collect()
        }
    };
    if data.is_empty() || has_unknown_edns(query, &packet) {
        // NODATA: after NXDOMAIN, clients would discard the name's other record types too.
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

/// Truncates a response to the records that fit. busybox and older musl never retry over TCP.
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

/// Whether the EDNS version is above 0. `simple-dns` reads the version from the wrong byte.
fn has_unknown_edns(query: &[u8], packet: &Packet<'_>) -> bool {
    // The header, the root label, and the question's type and class.
    const FIXED_BYTES: usize = 12 + 1 + 4;
    let name: usize = packet.questions[0].qname.as_bytes().map(|label| label.len() + 1).sum();
    let opt = query.get(FIXED_BYTES + name..);
    packet.opt().is_some() && matches!(opt, Some([0, 0, 41, _, _, _, 1..=255, ..]))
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

impl<'n> Asker<'n> {
    const fn networks(self) -> &'n [InNetwork] {
        match self {
            Self::Container(of) | Self::Host(of) => of,
        }
    }
}

/// Reads a message that is one question and no more than the two records that go with one. Others
/// could have thousands of names in few bytes, each by a long way of pointers.
fn question_in(message: &[u8]) -> Option<Packet<'_>> {
    const RESPONSE: u8 = 0x80;
    let [_, _, flags, _, 0, 1, 0, 0, 0, 0, 0, 0..=2, ..] = message else { return None };
    if flags & RESPONSE != 0 {
        return None;
    }
    Packet::parse(message).ok()
}

/// The name that a query asks for.
pub(crate) fn asked_name(query: &[u8]) -> Option<String> {
    text(&question_in(query)?.questions.first()?.qname)
}

/// Says that there is no such name: nobody is left who could know it. None to what is no question.
pub fn deny(query: &[u8]) -> Option<Vec<u8>> {
    refuse(query, |_| RCODE::NameError)
}

/// Says that nobody who was asked could tell. None to what is no question.
pub fn fail(query: &[u8]) -> Option<Vec<u8>> {
    refuse(query, |_| RCODE::ServerFailure)
}

/// Denies names below a network's; any other is not this server's to know.
pub(crate) fn deny_below(query: &[u8], networks: &[InNetwork]) -> Option<Vec<u8>> {
    refuse(query, |name| {
        let name = name.to_ascii_lowercase();
        let is_below = |network: &InNetwork| network.meant(&name).count() > 1;
        // `blue.weft` and `weft` exist, because there are names below them.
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
    if has_unknown_edns(query, &packet) {
        // BADVERS (RFC 6891, section 6.1.3) is an extended code, in byte 5 of the OPT record.
        let mut bytes = reply.build_bytes_vec_compressed().ok()?;
        bytes.last_chunk_mut::<OPT_BYTES>()?[5] = 1;
        return Some(bytes);
    }
    *reply.rcode_mut() = code(&name);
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
    });
    reply
}

/// The name as text; none where a part of it is not.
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

/// The address that a name of a reverse lookup has (RFC 1035, section 3.5; RFC 3596, section 2.5).
fn address(name: &str) -> Option<IpAddr> {
    let name = name.to_ascii_lowercase();
    if let Some(octets) = name.strip_suffix(".in-addr.arpa") {
        let octets = octets.rsplit('.').map(str::parse).collect::<Result<Vec<u8>, _>>().ok()?;
        return <[u8; 4]>::try_from(octets).ok().map(|octets| Ipv4Addr::from(octets).into());
    }
    let digits: Vec<&str> = name.strip_suffix(".ip6.arpa")?.rsplit('.').collect();
    let is_whole = digits.len() == 32 && digits.iter().all(|digit| digit.len() == 1);
    let number = u128::from_str_radix(&digits.concat(), 16).ok().filter(|_| is_whole)?;
    Some(Ipv6Addr::from(number).into())
}

/// Puts addresses into an order that follows from a number (Fisher and Yates).
fn shuffle(addresses: &mut [IpAddr], mut chance: u64) {
    for last in (1..addresses.len()).rev() {
        // Each step needs a number of its own (Knuth's multiplier).
        chance = chance.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let other = usize::try_from(chance >> 33).unwrap_or_default() % (last + 1);
        addresses.swap(last, other);
    }
}

#[cfg(test)]
mod tests {
    use weft_api::{EndpointId, NetworkId};

    use super::*;
    use crate::zone::Called;

    const BLUE: NetworkId = NetworkId::from_bytes([1; 16]);

    fn book(containers: u8) -> (Book, Vec<InNetwork>) {
        let mut book = Book::default();
        for number in 1..=containers {
            let names = vec![format!("web-{number}"), "web".to_owned()];
            let v6: IpAddr = format!("fd00::{number:x}").parse().unwrap();
            let mut addresses = vec![IpAddr::from([10, 1, 0, number])];
            addresses.extend((number == 1).then_some(v6));
            let called = Called { names, addresses, ..Called::default() };
            book.put(BLUE, EndpointId::from_bytes([number; 16]), called);
        }
        (book, vec![InNetwork { network: BLUE, name: "blue".to_owned() }])
    }

    fn query(name: &str, kind: TYPE) -> Packet<'_> {
        let mut packet = Packet::new_query(7);
        packet.set_flags(PacketFlag::RECURSION_DESIRED);
        let name = Name::new_unchecked(name);
        packet.questions.push(Question::new(name, kind.into(), CLASS::IN.into(), false));
        packet
    }

    fn ask(containers: u8, packet: &Packet<'_>, transport: Transport) -> Option<Vec<u8>> {
        let (book, blue) = book(containers);
        let is_other = |name: &str| name == "web-9";
        answer(
            &packet.build_bytes_vec().unwrap(),
            &book,
            Asker::Container(&blue),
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
    fn known_names_are_answered_whatever_is_asked_and_others_are_not() {
        let texts = |texts: &[&str]| Some(texts.iter().map(ToString::to_string).collect());
        assert_eq!(answers("web", TYPE::A), texts(&["10.1.0.1", "10.1.0.2"]));
        assert_eq!(answers("Web-2.blue", TYPE::A), texts(&["10.1.0.2"]));
        assert_eq!(answers("web", TYPE::AAAA), texts(&["fd00::1"]));
        assert_eq!(
            answers("web-2", TYPE::AAAA),
            texts(&[]),
            "there is none, and nobody else is asked"
        );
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
    fn a_name_of_another_network_of_the_container_is_left_to_its_engine() {
        let asked = |name| ask(9, &query(name, TYPE::A), Transport::Udp);
        assert_eq!(asked("web-9"), None);
        assert!(asked("web-9.blue").is_some() && asked("web-8").is_some());
    }

    #[test]
    fn a_long_answer_is_cut_short_by_udp_and_whole_by_tcp() {
        let mut packet = query("web", TYPE::A);
        let truncated = ask(100, &packet, Transport::Udp).unwrap();
        let reply = Packet::parse(&truncated).unwrap();
        assert!(reply.has_flags(PacketFlag::TRUNCATION) && reply.answers.len() == 30);
        let whole = ask(100, &packet, Transport::Tcp).unwrap();
        assert_eq!(Packet::parse(&whole).unwrap().answers.len(), 100);
        let opt = |udp_packet_size| OPT { opt_codes: Vec::new(), udp_packet_size, version: 0 };
        *packet.opt_mut() = Some(opt(4096));
        let more = ask(70, &packet, Transport::Udp).unwrap();
        let reply = Packet::parse(&more).unwrap();
        assert_eq!((reply.answers.len(), reply.opt().is_some()), (70, true));
    }

    #[test]
    fn several_addresses_come_in_every_order() {
        let firsts: BTreeSet<IpAddr> = (0..200)
            .map(|chance: u64| {
                let mut addresses: Vec<IpAddr> = (1..=4).map(|n| [10, 0, 0, n].into()).collect();
                shuffle(&mut addresses, chance.wrapping_mul(0x9e37_79b9_7f4a_7c15));
                assert_eq!(addresses.iter().collect::<BTreeSet<_>>().len(), 4);
                addresses[0]
            })
            .collect();
        assert_eq!(firsts.len(), 4);
    }

    #[test]
    fn what_is_no_question_is_nobodys() {
        let (book, blue) = book(1);
        let of = |bytes: &[u8]| {
            answer(bytes, &book, Asker::Container(&blue), |_| false, Transport::Udp, 0)
        };
        let good = query("web", TYPE::A).build_bytes_vec().unwrap();
        assert!(of(&good).is_some());
        for end in 0..good.len() {
            assert_eq!(of(&good[..end]), None, "{end} bytes");
        }
        for (at, byte) in (0..good.len()).flat_map(|at| (0..=255).map(move |byte| (at, byte))) {
            let mut bytes = good.clone();
            bytes[at] = byte;
            // Whatever it is by then, it is read without harm.
            drop(of(&bytes));
        }
        // Records that no question has could send a reader round and round.
        for count in [7, 9, 11] {
            let mut bytes = good.clone();
            bytes[count] = 3;
            assert_eq!((of(&bytes), deny(&bytes)), (None, None), "byte {count}");
        }
        let reply = ask(1, &query("web", TYPE::A), Transport::Udp).unwrap();
        assert_eq!((of(&reply), deny(&reply)), (None, None), "an answer is not answered");
    }

    #[test]
    fn a_name_that_nobody_can_know_is_denied() {
        let denied = deny(&query("nobody", TYPE::AAAA).build_bytes_vec().unwrap()).unwrap();
        let reply = Packet::parse(&denied).unwrap();
        assert_eq!((reply.id(), reply.rcode(), reply.questions.len()), (7, RCODE::NameError, 1));
        assert!(reply.has_flags(PacketFlag::RESPONSE) && reply.answers.is_empty());
        assert_eq!(deny(&[]), None);
        let failed = fail(&query("nobody", TYPE::A).build_bytes_vec().unwrap()).unwrap();
        assert_eq!(Packet::parse(&failed).unwrap().rcode(), RCODE::ServerFailure);
    }
}
