//! Reads the records of Docker's embedded DNS server, without reaching its upstream servers.
//!
//! The engine forwards every query that it cannot answer, even without the RD flag. However, it
//! cannot forward a query with a TSIG record (RFC 8945), because it has no key to sign the query.
//! Recent engines then return SERVFAIL, and older ones do not respond.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::time::timeout;

/// A TSIG record for the key `weft`, with an empty signature.
const TSIG: &[u8] =
    b"\x04weft\0\0\xfa\0\xff\0\0\0\0\0\x1d\x0bhmac-sha256\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0";
/// The offset of the low byte of the header's count of additional records.
const ADDITIONAL_COUNT: usize = 11;
const SERVFAIL: u8 = 2;
/// A header without a question, to which a running server responds with FORMERR.
const PING: [u8; 12] = [0xff, 0xff, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
/// A name is unknown if the engine ignores this many queries for it while it responds to pings.
const ATTEMPTS: usize = 3;
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(200);

/// Sends an A query on a socket that is connected to the engine. An unknown name gives an empty
/// list. The caller must set a timeout, for an engine that does not respond at all.
pub(super) async fn lookup(socket: UdpSocket, query: &[u8]) -> io::Result<Vec<IpAddr>> {
    let mut query = [query, TSIG].concat();
    query[ADDITIONAL_COUNT] += 1;
    let mut buffer = vec![0; usize::from(u16::MAX)];
    for attempt in 0..ATTEMPTS {
        if attempt > 0 {
            socket.send(&PING).await?;
            let length = socket.recv(&mut buffer).await?;
            if !buffer.starts_with(&PING[..2]) {
                return addresses(&buffer[..length]);
            }
        }
        socket.send(&query).await?;
        if let Ok(length) = timeout(ATTEMPT_TIMEOUT, socket.recv(&mut buffer)).await {
            return addresses(&buffer[..length?]);
        }
    }
    Ok(Vec::new())
}

fn addresses(response: &[u8]) -> io::Result<Vec<IpAddr>> {
    if response.get(3).is_some_and(|flags| flags & 15 == SERVFAIL) {
        return Ok(Vec::new());
    }
    let addresses = weft_names::addresses(response);
    addresses.ok_or_else(|| io::Error::other("invalid response from the engine's DNS server"))
}
