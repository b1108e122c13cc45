//! Forwards DNS queries to the host's name servers, for containers that do not have Docker's
//! embedded DNS server.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::select_all;
use socket2::{Domain, Type};
use tokio::net::TcpSocket;
use tokio::time::timeout;
use weft_names::Transport;

use super::socket_pool::{Route, SocketPool};
use super::sockets;

/// How long each upstream DNS server may take to respond. Docker uses the same timeout.
const SERVER_TIMEOUT: Duration = Duration::from_secs(4);
/// How long to wait for a response before also querying the next server. This lets three servers be
/// tried within a client's 5 s timeout.
const NEXT_SERVER_AFTER: Duration = Duration::from_millis(1500);
/// The DNS response codes SERVFAIL and REFUSED, after which the next server is queried.
const RETRIED_CODES: [u8; 2] = [2, 5];

/// Queries the servers in order, and skips those without a `route`. Returns SERVFAIL if none
/// responds, NXDOMAIN if there is none to query, and `None` for a malformed query.
pub(super) async fn forward(
    pool: &SocketPool,
    servers: &[SocketAddr],
    route: impl Fn(IpAddr) -> Option<Route>,
    query: &[u8],
    transport: Transport,
) -> Option<Vec<u8>> {
    let mut servers = servers.iter();
    // `FuturesUnordered` would yield after each poll, which wakes another worker thread.
    let mut running = Vec::new();
    let mut failure = None;
    loop {
        if let Some((server, from)) = servers.find_map(|one| Some((*one, route(one.ip())?))) {
            running.push(Box::pin(async move {
                let exchange = exchange(pool, server, from, query, transport);
                (timeout(SERVER_TIMEOUT, exchange).await, from)
            }));
        }
        if running.is_empty() {
            return failure.or_else(|| weft_names::deny(query));
        }
        let Ok((finished, index, _)) = timeout(NEXT_SERVER_AFTER, select_all(&mut running)).await
        else {
            continue;
        };
        drop(running.remove(index));
        match finished {
            (Ok(Ok(answer)), _) => {
                if answer.get(3).is_some_and(|code| !RETRIED_CODES.contains(&(code & 15))) {
                    return Some(answer);
                }
                failure = Some(answer);
            }
            // Treat a server without a route as absent, and do not return SERVFAIL. After SERVFAIL
            // for a search domain, musl gives up without trying the plain container name.
            (Ok(Err(error)), Route::Container) if is_unroutable(&error) => {}
            _ => failure = failure.or_else(|| weft_names::fail(query)),
        }
    }
}

fn is_unroutable(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NetworkUnreachable | io::ErrorKind::AddrNotAvailable)
}

pub(super) async fn exchange(
    pool: &SocketPool,
    server: SocketAddr,
    from: Route,
    query: &[u8],
    transport: Transport,
) -> io::Result<Vec<u8>> {
    if transport == Transport::Udp {
        let socket = pool.connect(from, server)?;
        return sockets::exchange_udp(&socket, query).await;
    }
    let socket = pool.open((from, Domain::for_address(server)), Type::STREAM)?;
    let stream = TcpSocket::from_std_stream(socket.into()).connect(server).await?;
    sockets::exchange_tcp(stream, query).await
}
