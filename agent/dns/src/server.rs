//! Answers queries that come to one pair of sockets, and hands on what is not for this resolver.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use weft_names::Transport;

use super::Known;
use super::queries::Queries;
use super::sockets::{receive, send};

/// Bytes of a query by UDP, at most.
const QUERY_BYTES_MAX: usize = 4096;
/// Queries of one sandbox that wait for who is behind, at most; those beyond it are dropped, as by
/// a network that is too busy.
const WAITING_MAX: usize = 512;
/// Connections of one sandbox, at most.
const CLIENTS_MAX: usize = 64;
/// How long who is behind may take. Clients ask again after five seconds.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a connection may be idle.
const IDLE: Duration = Duration::from_secs(10);
/// After which pause connections are accepted again, where there was no file descriptor left.
const ACCEPT_AGAIN: Duration = Duration::from_secs(1);

/// Whose queries a server answers.
pub(super) enum Clients {
    Sandbox(Queries),
    /// The host's programs. Their queries are never forwarded.
    Host(Arc<Known>),
}

/// A resolver at its sockets.
struct Server {
    clients: Clients,
    udp: UdpSocket,
}

/// Answers until the tasks are dropped.
pub(super) fn serve(clients: Clients, udp: UdpSocket, tcp: TcpListener) -> JoinSet<()> {
    let server = Arc::new(Server { clients, udp });
    let mut tasks = JoinSet::new();
    tasks.spawn(server.clone().take_datagrams());
    tasks.spawn(server.take_connections(tcp));
    tasks
}

impl Server {
    fn answer_now(&self, query: &[u8], transport: Transport) -> Option<Vec<u8>> {
        match &self.clients {
            Clients::Sandbox(queries) => queries.answer_now(query, transport),
            Clients::Host(known) => known.answer_host(query, transport),
        }
    }

    async fn resolve(&self, query: &[u8], transport: Transport) -> Option<Vec<u8>> {
        let Clients::Sandbox(queries) = &self.clients else {
            return self.answer_now(query, transport);
        };
        let resolved = timeout(ANSWER_TIMEOUT, queries.resolve(query, transport)).await;
        resolved.unwrap_or_else(|_| weft_names::fail(query))
    }

    async fn take_datagrams(self: Arc<Self>) {
        let mut buffer = vec![0; QUERY_BYTES_MAX];
        let mut waiting = JoinSet::new();
        loop {
            let received = tokio::select! {
                Some(_) = waiting.join_next() => continue,
                received = self.udp.recv_from(&mut buffer) => received,
            };
            // An error is that of a client who was gone before its answer.
            let Ok((length, from)) = received else { continue };
            match self.answer_now(&buffer[..length], Transport::Udp) {
                Some(answer) => drop(self.udp.send_to(&answer, from).await),
                None if waiting.len() < WAITING_MAX => {
                    let query = buffer[..length].to_vec();
                    waiting.spawn(self.clone().hand_on(query, from));
                }
                None => {}
            }
        }
    }

    /// Lets who is behind answer. Where nobody does, the client asks again.
    async fn hand_on(self: Arc<Self>, query: Vec<u8>, from: SocketAddr) {
        if let Some(answer) = self.resolve(&query, Transport::Udp).await {
            // A client that is gone needs no answer.
            let _ = self.udp.send_to(&answer, from).await;
        }
    }

    async fn take_connections(self: Arc<Self>, listener: TcpListener) {
        let mut clients = JoinSet::new();
        loop {
            tokio::select! {
                Some(_) = clients.join_next() => {}
                accepted = listener.accept(), if clients.len() < CLIENTS_MAX => {
                    let Ok((client, _)) = accepted else {
                        // Out of file descriptors, most likely.
                        sleep(ACCEPT_AGAIN).await;
                        continue;
                    };
                    let resolver = self.clone();
                    // Its end is the client's affair.
                    clients.spawn(async move { drop(resolver.converse(client).await) });
                }
            }
        }
    }

    /// Answers one query after the other, as they come.
    async fn converse(&self, mut client: TcpStream) -> io::Result<()> {
        loop {
            let query = timeout(IDLE, receive(&mut client)).await??;
            let answer = self.resolve(&query, Transport::Tcp).await;
            let Some(answer) = answer.or_else(|| weft_names::fail(&query)) else { return Ok(()) };
            send(&mut client, &answer).await?;
        }
    }
}
