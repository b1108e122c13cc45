//! The DNS server of the LAN, to which engines forward other names.

use std::net::{Ipv4Addr, UdpSocket};

use simple_dns::rdata::RData;
use simple_dns::{CLASS, Packet, PacketFlag, RCODE, ResourceRecord, TYPE};
use weft_datapath::kernel::namespace::{Namespace, run_in};

/// The server's own name, and the only name that it resolves.
pub(super) const EXTERNAL_NAME: &str = "lan.example.test";

/// Serves until the test program exits.
pub(super) fn start(namespace: &Namespace, address: Ipv4Addr) {
    let socket = run_in(namespace, || UdpSocket::bind((address, 53)));
    let socket = socket.expect("the namespace").expect("a socket");
    std::thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((length, client)) = socket.recv_from(&mut query) {
            if let Some(response) = respond(&query[..length], address) {
                let _ = socket.send_to(&response, client);
            }
        }
    });
}

fn respond(query: &[u8], address: Ipv4Addr) -> Option<Vec<u8>> {
    let query = Packet::parse(query).ok()?;
    let question = query.questions.first()?;
    let mut response = Packet::new_reply(query.id());
    response.set_flags(PacketFlag::RECURSION_AVAILABLE | PacketFlag::AUTHORITATIVE_ANSWER);
    response.questions.push(question.clone());
    if question.qname.to_string() != EXTERNAL_NAME {
        *response.rcode_mut() = RCODE::NameError;
    } else if question.qtype == TYPE::A.into() {
        let data = RData::A(address.into());
        response.answers.push(ResourceRecord::new(question.qname.clone(), CLASS::IN, 0, data));
    }
    response.build_bytes_vec().ok()
}
