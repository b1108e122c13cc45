//! Distinguishes a host's server from an outgoing connection that happens to have the same port.

use std::io::ErrorKind;

use weft_api::access::PortMapping;

/// Returns whether a socket listens on the port. A table that cannot be read may have one.
pub(super) fn has_server(mapping: &PortMapping) -> bool {
    // The states `TCP_CLOSE`, which an unconnected UDP socket has, and `TCP_LISTEN`.
    let (protocol, state) = if mapping.is_udp { ("udp", "07") } else { ("tcp", "0A") };
    ["", "6"].into_iter().any(|version| {
        match std::fs::read_to_string(format!("/proc/net/{protocol}{version}")) {
            Ok(table) => lists(&table, mapping.port, state),
            Err(error) => error.kind() != ErrorKind::NotFound,
        }
    })
}

fn lists(table: &str, port: u16, state: &str) -> bool {
    let at_port = format!(":{port:04X}");
    table.lines().any(|line| {
        let mut fields = line.split_whitespace();
        fields.nth(1).is_some_and(|local| local.ends_with(&at_port)) && fields.nth(1) == Some(state)
    })
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn an_outgoing_connection_is_no_server() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(server.local_addr().unwrap()).unwrap();
        let found = [server.local_addr(), client.local_addr()].map(|local| {
            let port = local.unwrap().port();
            has_server(&format!("{port}:80").parse().unwrap())
        });
        assert_eq!(found, [true, false]);
    }
}
