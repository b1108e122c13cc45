//! Builds outgoing DNS queries and parses their responses.

use std::net::{IpAddr, Ipv4Addr};

use simple_dns::rdata::{OPT, RData};
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE};

/// Builds an A query. `None` if the name is invalid. The query accepts a UDP response of any
/// length, which could fragment on a network, so send it only to a server on the same host.
pub fn ask(id: u16, name: &str) -> Option<Vec<u8>> {
    let mut query = Packet::new_query(id);
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    *query.opt_mut() =
        Some(OPT { opt_codes: Vec::new(), udp_packet_size: u16::MAX, version: 0, flags: 0 });
    let name = Name::new(name).ok()?;
    query.questions.push(Question::new(name, TYPE::A.into(), CLASS::IN.into(), false));
    query.build_bytes_vec().ok()
}

/// Returns the IPv4 addresses in a response, or an empty list for NXDOMAIN. `None` if the response
/// is truncated or reports another error.
pub fn addresses(answer: &[u8]) -> Option<Vec<IpAddr>> {
    let packet = Packet::parse(answer).ok()?;
    let is_definitive = matches!(packet.rcode(), RCODE::NoError | RCODE::NameError);
    if !is_definitive || packet.has_flags(PacketFlag::TRUNCATION) {
        return None;
    }
    let addresses = packet.answers.iter().filter_map(|record| {
        let RData::A(a) = &record.rdata else { return None };
        Some(Ipv4Addr::from(a.address).into())
    });
    Some(addresses.collect())
}

/// Converts the response to a `NAME.NETWORK` query, built by
/// [`qualify`](crate::Directory::qualify), into a response to the client's original `query` for
/// `NAME`. `None` if the response reports an error.
pub fn unqualify(response: &[u8], query: &[u8]) -> Option<Vec<u8>> {
    renamed(response, &crate::answer::asked_name(query)?)
}

/// Returns a copy of a DNS message in which the question and all answer records have the name
/// `name`. `None` if the message is invalid or reports an error.
pub(crate) fn renamed(message: &[u8], name: &str) -> Option<Vec<u8>> {
    let mut packet = Packet::parse(message).ok().filter(|one| one.rcode() == RCODE::NoError)?;
    let name = Name::new(name).ok()?;
    packet.answers.iter_mut().for_each(|record| record.name = name.clone());
    packet.questions.first_mut()?.qname = name;
    packet.build_bytes_vec_compressed().ok()
}

#[cfg(test)]
mod tests {
    use weft_api::{EndpointId, NetworkId};

    use super::*;
    use crate::{ContainerRecord, InNetwork, Querier, Transport, Zone, answer, fail};

    #[test]
    fn query_and_response_round_trip() {
        let blue = NetworkId::from_bytes([1; 16]);
        let mut zone = Zone::default();
        for number in 0..200 {
            let (names, addresses) = (vec!["web".to_owned()], vec![[10, 1, 0, number].into()]);
            let called = ContainerRecord { names, addresses, ..ContainerRecord::default() };
            zone.put(blue, EndpointId::from_bytes([number; 16]), called);
        }
        let of = [InNetwork { network: blue, name: "blue".to_owned() }];
        let query = ask(7, "web.blue").unwrap();
        let answered = |transport| {
            answer(&query, &zone, Querier::Container(&of), |_| false, transport, 0).unwrap()
        };
        assert_eq!(addresses(&answered(Transport::Tcp)).unwrap().len(), 200);
        assert_eq!(addresses(&answered(Transport::Udp)), None, "the response is truncated");
        assert_eq!(addresses(&crate::deny(&query).unwrap()), Some(Vec::new()));
        assert_eq!(addresses(&fail(&query).unwrap()), None);
        assert_eq!(ask(7, &"a".repeat(64)), None);
    }
}
