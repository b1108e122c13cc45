//! Reads the records of Docker's embedded DNS server, without reaching its upstream servers.
//!
//! The engine forwards every query that it cannot answer, even without the RD flag. However, it
//! cannot forward a query with a TSIG record (RFC 8945), because it has no key to sign the query.
//! Recent engines then return SERVFAIL, and older ones do not respond. Recent engines remove the
//! TSIG record before they try a second server, so the query also has a record that they can decode
//! but not encode.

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
/// An SVCB record (RFC 9460) with an empty ALPN id.
const UNENCODABLE: &[u8] = b"\0\0\x40\0\x01\0\0\0\0\0\x08\0\x01\0\0\x01\0\x01\0";
/// The offset of the low byte of the header's count of authority records.
const AUTHORITY_COUNT: usize = 9;
/// The length of the OPT record that ends a query of [`weft_names::ask`].
const OPT_BYTES: usize = 11;
const FORMERR: u8 = 1;
const SERVFAIL: u8 = 2;
/// A header without a question, to which a running server responds with FORMERR.
const PING: [u8; 12] = [0xff, 0xff, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
/// A name is unknown if the engine ignores this many queries for it while it responds to pings.
const ATTEMPTS: usize = 3;
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(200);

/// Sends an A query on a socket that is connected to the engine. An unknown name gives an empty
/// list. The caller must set a timeout, for an engine that does not respond at all.
pub(super) async fn lookup(socket: &UdpSocket, query: &[u8]) -> io::Result<Vec<IpAddr>> {
    let (question, opt) = query.split_at(query.len() - OPT_BYTES);
    let mut guarded = [question, UNENCODABLE, opt].concat();
    guarded[AUTHORITY_COUNT] += 1;
    match exchange(socket, &guarded).await {
        // A later engine may reject the record, and its tasks must still become ready.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => exchange(socket, query).await,
        outcome => outcome,
    }
}

async fn exchange(socket: &UdpSocket, query: &[u8]) -> io::Result<Vec<IpAddr>> {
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
    match response.get(3).map(|flags| flags & 15) {
        Some(SERVFAIL) => return Ok(Vec::new()),
        Some(FORMERR) => return Err(io::ErrorKind::InvalidInput.into()),
        _ => {}
    }
    let addresses = weft_names::addresses(response);
    addresses.ok_or_else(|| io::Error::other("invalid response from the engine's DNS server"))
}
