//! Real DNS queries and connections. Connections use the calling thread's network namespace.

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::{Duration, SystemTime};

use socket2::{Domain, Socket, Type};
use weft_datapath::kernel::namespace::Namespace;
use weft_datapath::programs::outcomes::PROBE_USER_TIMEOUT;
use weft_tests::testbed::lookup::{Client, SERVER};

use super::cluster::{Outcome, ensure};

pub(super) const TIMEOUT: Duration = Duration::from_secs(2);
/// The kernel completes a handshake without scheduling a process, so load does not delay it.
const DENIAL_TIMEOUT: Duration = Duration::from_millis(250);
/// Enough for a wrong backend to be selected in most checks.
const REQUESTS_MIN: usize = 8;
const REQUESTS_MAX: usize = 80;

pub(super) struct Response {
    pub(super) id: String,
    /// When the container last connected to the other service's admin port.
    pub(super) admin_reached: SystemTime,
}

pub(super) fn request(to: SocketAddr, timeout: Duration) -> Outcome<Response> {
    let exchange = || {
        let mut stream = TcpStream::connect_timeout(&to, timeout)?;
        stream.set_read_timeout(Some(timeout))?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        let (id, time) = response.split_once(' ').ok_or(io::ErrorKind::UnexpectedEof)?;
        let time = Duration::from_millis(time.parse().map_err(io::Error::other)?);
        io::Result::Ok(Response { id: id.to_owned(), admin_reached: SystemTime::UNIX_EPOCH + time })
    };
    exchange().map_err(|error| format!("{to}: {error}"))
}

pub(super) fn resolve(namespace: &Namespace, name: &str) -> Outcome<BTreeSet<IpAddr>> {
    let answer = Client::inside(namespace, SERVER, None).and_then(|dns| dns.ask(name, TIMEOUT));
    let answer = answer.map_err(|error| format!("query for `{name}`: {error}"))?;
    Ok(answer.ok_or(format!("no answer for `{name}`"))?.addresses.into_iter().collect())
}

/// Probes a port that must be closed. Doctor would rightly warn about repeated attempts after a
/// policy has closed the port, so the agent must not count them.
fn is_open(to: SocketAddr) -> bool {
    let socket = Socket::new(Domain::for_address(to), Type::STREAM, None).expect("a socket");
    socket.set_tcp_user_timeout(Some(PROBE_USER_TIMEOUT)).expect("a socket option");
    socket.connect_timeout(&to.into(), DENIAL_TIMEOUT).is_ok()
}

/// Checks that exactly `count` containers respond at the addresses, all of them among `allowed`.
pub(super) fn reaches(to: &[SocketAddr], allowed: &BTreeSet<String>, count: usize) -> Outcome {
    if count == 0 {
        let open = to.iter().find(|to| is_open(**to));
        return open.map_or(Ok(()), |to| Err(format!("{to} accepts connections, but must not")));
    }
    let mut seen = BTreeSet::new();
    for (to, sent) in to.iter().cycle().zip(1..=REQUESTS_MAX) {
        seen.insert(request(*to, TIMEOUT)?.id);
        if sent >= REQUESTS_MIN && seen.len() >= count {
            break;
        }
    }
    ensure(seen.len() == count && seen.is_subset(allowed), || {
        format!("{seen:?} respond at {to:?}, instead of {count} of {allowed:?}")
    })
}
