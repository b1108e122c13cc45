//! The servers of the cases. Each runs on a thread until it is dropped.

use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use nix::sched::{CloneFlags, setns};
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Packet, PacketFlag, RCODE, ResourceRecord, TYPE};
use socket2::SockRef;
use weft_datapath::kernel::namespace::Namespace;
use weft_tests::testbed::bind_in;

pub(super) const PORT: u16 = 80;
/// The request for a response of `BULK_BYTES`, which needs full-size packets.
pub(super) const BULK: u8 = b'B';
pub(super) const BULK_BYTES: usize = 16 << 10;
/// Every byte of a correct response.
pub(super) const CORRECT: u8 = b'+';
const POLL: Duration = Duration::from_millis(250);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Answer,
    Closed,
    /// Listens only on this address.
    Bound(Ipv4Addr),
    /// Listens with this backlog, and accepts nothing.
    Paused(i32),
    /// Responds with an application's error, as a proxy without its upstream does.
    Error,
    /// Reads, and never responds.
    Sink,
    /// Sends a banner, and resets the connection.
    Banner,
    /// Responds on every fourth connection.
    LongPoll,
    /// Responds after three seconds.
    Slow,
}

/// A server's current setting.
pub(super) struct Running<T>(Arc<Mutex<T>>);

impl<T: Copy + Send + 'static> Running<T> {
    /// Repeats `turn` in a namespace. It must return within `POLL`.
    fn start(namespace: &Namespace, first: T, mut turn: impl FnMut(T) + Send + 'static) -> Self {
        let (setting, namespace) = (Arc::new(Mutex::new(first)), namespace.try_clone());
        let weak = Arc::downgrade(&setting);
        thread::spawn(move || {
            setns(namespace.expect("a descriptor"), CloneFlags::CLONE_NEWNET).expect("setns");
            while let Some(setting) = weak.upgrade().map(|it| *it.lock().expect("a lock")) {
                turn(setting);
            }
        });
        Self(setting)
    }

    pub(super) fn set(&self, setting: T) {
        *self.0.lock().expect("a lock") = setting;
        thread::sleep(POLL * 2);
    }
}

pub(super) fn tcp(namespace: &Namespace, address: IpAddr) -> Running<Mode> {
    let (mut open, mut count) = (None::<(IpAddr, TcpListener)>, 0);
    Running::start(namespace, Mode::Answer, move |mode| {
        let address = if let Mode::Bound(only) = mode { only.into() } else { address };
        if let Some((_, old)) = open.take_if(|it| mode == Mode::Closed || it.0 != address) {
            // This also stops the copies that child processes have until they call `exec`.
            drop(SockRef::from(&old).shutdown(Shutdown::Both));
        }
        if open.is_none() && mode != Mode::Closed {
            open = TcpListener::bind((address, PORT)).ok().map(|listener| (address, listener));
        }
        let Some((_, listener)) = &open else { return thread::sleep(POLL) };
        let socket = SockRef::from(listener);
        if let Mode::Paused(backlog) = mode {
            socket.listen(backlog).expect("a backlog");
            return thread::sleep(POLL);
        }
        socket.listen(512).and(socket.set_read_timeout(Some(POLL))).expect("socket options");
        if let Ok((stream, _)) = listener.accept() {
            count += 1;
            thread::spawn(move || respond(stream, mode, count));
        }
    })
}

fn respond(mut stream: TcpStream, mode: Mode, number: usize) -> io::Result<()> {
    stream.set_read_timeout(Some(Duration::from_secs(300)))?;
    if mode == Mode::Banner {
        stream.write_all(&[CORRECT])?;
        thread::sleep(Duration::from_millis(50));
        return SockRef::from(&stream).set_linger(Some(Duration::ZERO));
    }
    loop {
        let mut request = [0];
        stream.read_exact(&mut request)?;
        if mode == Mode::Slow {
            thread::sleep(Duration::from_secs(3));
        } else if mode == Mode::Sink || (mode == Mode::LongPoll && !number.is_multiple_of(4)) {
            continue;
        }
        let byte = if mode == Mode::Error { b'-' } else { CORRECT };
        stream.write_all(&vec![byte; if request == [BULK] { BULK_BYTES } else { 1 }])?;
    }
}

fn udp<T: Copy + Send + 'static>(
    (namespace, address): (&Namespace, SocketAddr),
    first: T,
    respond: impl Fn(&[u8], T) -> Option<Vec<u8>> + Send + 'static,
) -> Running<T> {
    let socket = bind_in(namespace, || UdpSocket::bind(address));
    socket.set_read_timeout(Some(POLL)).expect("a socket option");
    Running::start(namespace, first, move |setting| {
        let mut request = [0; 512];
        if let Ok((length, client)) = socket.recv_from(&mut request)
            && let Some(response) = respond(&request[..length], setting)
        {
            drop(socket.send_to(&response, client));
        }
    })
}

pub(super) fn echo(namespace: &Namespace) -> Running<()> {
    udp((namespace, (Ipv4Addr::UNSPECIFIED, PORT).into()), (), |request, ()| Some(request.to_vec()))
}

/// Resolves the names `A.B.C.D.test` to their address, and no others.
pub(super) fn name_server(namespace: &Namespace, address: IpAddr) -> Running<RCODE> {
    udp((namespace, (address, 53).into()), RCODE::NoError, |query, code| {
        let query = Packet::parse(query).ok()?;
        let question = query.questions.first()?.clone();
        let name = question.qname.to_string();
        let address = name.strip_suffix(".test").and_then(|it| it.parse::<Ipv4Addr>().ok());
        let mut response = Packet::new_reply(query.id());
        response.set_flags(PacketFlag::RECURSION_AVAILABLE);
        *response.rcode_mut() = if address.is_some() { code } else { RCODE::NameError };
        let has_answer = code == RCODE::NoError && question.qtype == TYPE::A.into();
        response.answers.extend(address.filter(|_| has_answer).map(|address| {
            ResourceRecord::new(question.qname.clone(), CLASS::IN, 0, RData::A(address.into()))
        }));
        response.questions.push(question);
        response.build_bytes_vec().ok()
    })
}
