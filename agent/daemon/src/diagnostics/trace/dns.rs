//! Resolves a name from inside a container.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, TYPE};
use tokio::net::UdpSocket;
use tokio::time::timeout;
use weft_overlay::netlink::Namespace;
use weft_overlay::netlink::namespace::run_in;

/// The DNS server that containers query.
const SERVER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 11)), 53);
/// Number of attempts, and the timeout of each. A new record may still be propagating.
const TRIES: u16 = 3;
const QUERY_TIMEOUT: Duration = Duration::from_millis(200);

/// Checks that a name resolves to one of the `wanted` addresses in a container.
///
/// # Errors
/// A description of the actual response, for the user.
pub(super) async fn look_up(
    namespace: &Namespace,
    name: &str,
    wanted: &[IpAddr],
) -> Result<(), String> {
    let socket = open(namespace)?;
    let kind = if wanted.iter().any(IpAddr::is_ipv4) { TYPE::A } else { TYPE::AAAA };
    let mut why = "nobody answers".to_owned();
    for number in 1..=TRIES {
        match timeout(QUERY_TIMEOUT, ask(&socket, name, kind, number)).await {
            Ok(Ok(found)) if found.iter().any(|ip| wanted.contains(ip)) => return Ok(()),
            Ok(Ok(found)) => {
                why = match found.first() {
                    Some(other) => format!("it is said to be {other}"),
                    None => "it is said to be unknown".to_owned(),
                };
                tokio::time::sleep(QUERY_TIMEOUT).await;
            }
            Ok(Err(error)) => why = error.to_string(),
            Err(_) => {}
        }
    }
    Err(why)
}

/// Resolves a name in a container. Returns no addresses if the server does not respond.
pub(super) async fn addresses(namespace: &Namespace, name: &str) -> Vec<IpAddr> {
    let of = async |kind| {
        timeout(QUERY_TIMEOUT * TRIES.into(), ask(&open(namespace).ok()?, name, kind, 1))
            .await
            .ok()?
            .ok()
    };
    let (v4, v6) = tokio::join!(of(TYPE::A), of(TYPE::AAAA));
    v4.into_iter().chain(v6).flatten().collect()
}

fn open(namespace: &Namespace) -> Result<UdpSocket, String> {
    let opened = run_in(namespace, || {
        let socket = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
        socket.set_nonblocking(true)?;
        socket.connect(SERVER)?;
        Ok::<_, io::Error>(socket)
    });
    let opened = opened.map_err(|error| error.to_string())?;
    opened.and_then(UdpSocket::from_std).map_err(|error| error.to_string())
}

async fn ask(socket: &UdpSocket, name: &str, kind: TYPE, number: u16) -> io::Result<Vec<IpAddr>> {
    let mut query = Packet::new_query(number);
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    let name = Name::new(name).map_err(io::Error::other)?;
    query.questions.push(Question::new(name, kind.into(), CLASS::IN.into(), false));
    socket.send(&query.build_bytes_vec().map_err(io::Error::other)?).await?;
    let mut answer = [0; 4096];
    loop {
        let length = socket.recv(&mut answer).await?;
        // A response to an earlier attempt is accepted too.
        if !(1..=number).contains(&u16::from_be_bytes([answer[0], answer[1]])) {
            continue;
        }
        let packet = Packet::parse(&answer[..length]).map_err(io::Error::other)?;
        let address = |data: &RData<'_>| {
            if let RData::A(a) = data {
                return Some(IpAddr::from(Ipv4Addr::from(a.address)));
            }
            let RData::AAAA(a) = data else { return None };
            Some(IpAddr::from(Ipv6Addr::from(a.address)))
        };
        return Ok(packet.answers.iter().filter_map(|record| address(&record.rdata)).collect());
    }
}
