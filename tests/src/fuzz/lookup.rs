//! Fuzzes DNS queries from containers.

use std::collections::BTreeSet;

use simple_dns::{Packet, PacketFlag};
use weft_api::{EndpointId, NetworkId};
use weft_names::{ContainerRecord, Directory, InNetwork, Sandbox, Transport, Update, Upstream};

/// The largest response that is not fragmented on any network.
const UDP_BYTES_MAX: usize = 1232;
const SANDBOX: &str = "/run/netns/app";

fn directory() -> Directory {
    let network = NetworkId::from_bytes([1; 16]);
    let mut directory = Directory::default();
    for number in 0..200u8 {
        let called = ContainerRecord {
            names: vec!["web".to_owned(), format!("web-{number}")],
            addresses: vec![
                [10, 0, 0, number].into(),
                [0xfd00, 0, 0, 0, 0, 0, 0, u16::from(number)].into(),
            ],
            ..ContainerRecord::default()
        };
        let endpoint = EndpointId::from_bytes([number; 16]);
        directory.apply(Update::Container {
            network,
            endpoint,
            record: called,
            is_unreachable: false,
        });
    }
    directory.apply(Update::EngineNames {
        set: "own".to_owned(),
        names: BTreeSet::from(["db".to_owned()]),
    });
    directory.apply(Update::Sandbox(Sandbox {
        path: SANDBOX.to_owned(),
        id: String::new(),
        engine_told: true,
        behind: Upstream::Engine,
        networks: vec![InNetwork { network, name: "blue".to_owned() }],
        others: vec!["own".to_owned()],
        netns: None,
    }));
    directory
}

/// A query either gets a well-formed response or is left for forwarding.
///
/// # Panics
/// The response is malformed or does not match the query.
pub fn lookup(query: &[u8]) {
    thread_local!(static DIRECTORY: Directory = directory());
    DIRECTORY.with(|directory| {
        let by = |transport| directory.answer(query, SANDBOX, transport, 7);
        let (short, whole) = (by(Transport::Udp), by(Transport::Tcp));
        assert_eq!(short.is_some(), whole.is_some());
        assert!(short.as_ref().is_none_or(|answer| answer.len() <= UDP_BYTES_MAX));
        let host = directory.answer_host(query, Transport::Udp, 7);
        let others = [host, weft_names::deny(query), weft_names::fail(query)];
        for answer in [short, whole].into_iter().chain(others).flatten() {
            let packet = Packet::parse(&answer).expect("an answer can be read");
            assert!(packet.has_flags(PacketFlag::RESPONSE) && query.starts_with(&answer[..2]));
            assert!(directory.answer(&answer, SANDBOX, Transport::Udp, 7).is_none());
        }
    });
}
