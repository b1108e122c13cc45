//! A TCP and UDP server that responds with its own name and the client's address, and functions
//! that query this server.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::thread;
use std::time::Duration;

use socket2::{Domain, Socket, Type};
use weft_datapath::kernel::namespace::{Namespace, run_in};

use super::server::{Server, bind_in};
use super::{PATIENCE, eventually};

/// The timeout of an attempt that is expected to fail, or that is repeated.
pub const ATTEMPT: Duration = Duration::from_millis(700);
const DATAGRAM_BYTES_MAX: usize = 65_536;

/// A server's name, and the client's address as that server sees it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Report {
    /// The server's name.
    pub server: String,
    /// The source address of the request.
    pub client: IpAddr,
}

impl Report {
    fn parse(line: &str) -> io::Result<Self> {
        let parsed = line.trim_end().split_once(' ').and_then(|(server, client)| {
            Some(Self { server: server.to_owned(), client: client.parse().ok()? })
        });
        parsed.ok_or_else(|| io::Error::other(format!("not a report: {line:?}")))
    }
}

/// The server. When it is dropped it stops listening, and open connections continue.
#[derive(Debug)]
pub struct Reporter {
    _sockets: [Server; 2],
}

impl Reporter {
    /// Listens on all addresses. After its report, a TCP connection echoes its input. A UDP reply
    /// is padded to the length of its request.
    ///
    /// # Panics
    /// The port is in use.
    pub fn start(namespace: &Namespace, name: &str, port: u16) -> Self {
        let any = (Ipv6Addr::UNSPECIFIED, port);
        let tcp = bind_in(namespace, || TcpListener::bind(any));
        let udp = bind_in(namespace, || UdpSocket::bind(any));
        tcp.set_nonblocking(true).and(udp.set_nonblocking(true)).expect("a socket option");
        let name = name.to_owned();
        let report = move |client: SocketAddr| format!("{name} {}", client.ip().to_canonical());
        let report_tcp = report.clone();
        let tcp = Server::poll(tcp, move |tcp| {
            let Ok((stream, client)) = tcp.accept() else { return false };
            let report = report_tcp(client);
            thread::spawn(move || {
                stream.set_read_timeout(Some(PATIENCE * 4))?;
                writeln!(&stream, "{report}")?;
                io::copy(&mut &stream, &mut &stream)
            });
            true
        });
        let udp = Server::poll(udp, move |udp| {
            let Ok((length, client)) = udp.recv_from(&mut vec![0; DATAGRAM_BYTES_MAX]) else {
                return false;
            };
            udp.send_to(format!("{:length$}", report(client)).as_bytes(), client).is_ok()
        });
        Self { _sockets: [tcp, udp] }
    }
}

fn any_address(to: SocketAddr, port: u16) -> SocketAddr {
    if to.is_ipv4() {
        (Ipv4Addr::UNSPECIFIED, port).into()
    } else {
        (Ipv6Addr::UNSPECIFIED, port).into()
    }
}

/// Opens a TCP connection from a source port, or from any with 0.
///
/// # Errors
/// The connection fails or times out.
///
/// # Panics
/// The namespace is gone.
pub fn open(
    from: &Namespace,
    port: u16,
    to: SocketAddr,
    timeout: Duration,
) -> io::Result<TcpStream> {
    let open = || Socket::new(Domain::for_address(to), Type::STREAM, None);
    let socket = run_in(from, open).expect("the namespace")?;
    socket.set_reuse_address(true)?;
    socket.bind(&any_address(to, port).into())?;
    socket.connect_timeout(&to.into(), timeout)?;
    socket.set_read_timeout(Some(PATIENCE))?;
    Ok(socket.into())
}

/// Reads the report of a new connection.
///
/// # Errors
/// The connection fails.
pub fn report_of(stream: &TcpStream) -> io::Result<Report> {
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line)?;
    Report::parse(&line)
}

/// Makes one TCP request.
///
/// # Errors
/// The connection fails or times out.
pub fn tcp(from: &Namespace, to: SocketAddr, timeout: Duration) -> io::Result<Report> {
    report_of(&open(from, 0, to, timeout)?)
}

/// Repeats a TCP request until it succeeds.
pub async fn reaches(from: &Namespace, to: SocketAddr) -> Report {
    eventually(&format!("{to} accepts"), async || tcp(from, to, ATTEMPT).ok()).await
}

/// Opens a connected UDP socket, which accepts replies only from `to`.
///
/// # Panics
/// There is no route.
pub fn udp_socket(from: &Namespace, to: SocketAddr) -> UdpSocket {
    let bind = || UdpSocket::bind(any_address(to, 0));
    let socket = run_in(from, bind).expect("the namespace").expect("a socket");
    socket.connect(to).expect("a route");
    socket
}

/// Makes one UDP request of this size, and waits for a reply of the same size.
///
/// # Errors
/// No complete reply arrives.
pub fn udp(socket: &UdpSocket, bytes: usize, timeout: Duration) -> io::Result<Report> {
    socket.set_read_timeout(Some(timeout))?;
    socket.send(&vec![0; bytes])?;
    let mut reply = vec![0; DATAGRAM_BYTES_MAX];
    let length = socket.recv(&mut reply)?;
    if length < bytes {
        return Err(io::Error::other(format!("only {length} of {bytes} bytes returned")));
    }
    Report::parse(&String::from_utf8_lossy(&reply[..length]))
}

/// Checks that a connection whose report has been read echoes this many bytes.
///
/// # Panics
/// The connection is broken.
#[track_caller]
pub fn assert_echoes(mut stream: &TcpStream, bytes: usize) {
    stream.write_all(&vec![7; bytes]).expect("the connection is open");
    stream.read_exact(&mut vec![0; bytes]).expect("the data returns");
}
