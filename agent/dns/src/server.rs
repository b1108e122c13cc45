//! Serves DNS on one UDP and one TCP socket, and forwards queries for names that Weft does not
//! know.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use weft_names::Transport;

use super::Shared;
use super::queries::Queries;
use super::sockets::{receive, send};

/// Maximum size of a UDP query, in bytes.
const QUERY_BYTES_MAX: usize = 4096;
/// Maximum number of outstanding forwarded queries per sandbox. Further ones are dropped.
const WAITING_MAX: usize = 512;
/// Maximum number of TCP connections per sandbox.
const CLIENTS_MAX: usize = 64;
/// Timeout for the upstream server. Clients retry after five seconds.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a connection may be idle.
const IDLE: Duration = Duration::from_secs(10);
/// Delay before accepting again after running out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The source of a server's queries.
pub(super) enum Clients {
    Sandbox(Arc<Queries>),
    /// The host's programs. Their queries are never forwarded.
    Host(Arc<Shared>),
}

/// A DNS server with its UDP socket.
struct Server {
    clients: Clients,
    udp: UdpSocket,
}

/// Serves until the returned tasks are dropped.
pub(super) fn serve(clients: Clients, udp: UdpSocket, tcp: TcpListener) -> JoinSet<()> {
    let server = Arc::new(Server { clients, udp });
    let mut tasks = JoinSet::new();
    tasks.spawn(server.clone().serve_udp());
    tasks.spawn(server.serve_tcp(tcp));
    tasks
}

impl Server {
    fn answer_now(&self, query: &[u8], transport: Transport) -> Option<Vec<u8>> {
        match &self.clients {
            Clients::Sandbox(queries) => {
                let answer = queries.answer_now(query, transport)?;
                queries.count(query, Some(&answer), None);
                Some(answer)
            }
            Clients::Host(shared) => shared.answer_host(query, transport),
        }
    }

    async fn resolve(&self, query: &[u8], transport: Transport) -> Option<Vec<u8>> {
        let Clients::Sandbox(queries) = &self.clients else {
            return self.answer_now(query, transport);
        };
        let begun = Instant::now();
        let resolved = timeout(ANSWER_TIMEOUT, queries.resolve(query, transport)).await;
        let response = resolved.unwrap_or_else(|_| weft_names::fail(query));
        queries.count(query, response.as_deref(), Some(begun.elapsed()));
        response
    }

    async fn serve_udp(self: Arc<Self>) {
        let mut buffer = vec![0; QUERY_BYTES_MAX];
        let mut waiting = JoinSet::new();
        loop {
            let received = tokio::select! {
                Some(_) = waiting.join_next() => continue,
                received = self.udp.recv_from(&mut buffer) => received,
            };
            // An error here comes from a client that closed its socket before the response.
            let Ok((length, from)) = received else { continue };
            match self.answer_now(&buffer[..length], Transport::Udp) {
                Some(answer) => drop(self.udp.send_to(&answer, from).await),
                None if waiting.len() < WAITING_MAX => {
                    let query = buffer[..length].to_vec();
                    waiting.spawn(self.clone().forward(query, from));
                }
                None => {}
            }
        }
    }

    /// Forwards a query. If there is no response, the client retries.
    async fn forward(self: Arc<Self>, query: Vec<u8>, from: SocketAddr) {
        if let Some(answer) = self.resolve(&query, Transport::Udp).await {
            // A send error is ignored, because the client may have closed its socket.
            let _ = self.udp.send_to(&answer, from).await;
        }
    }

    async fn serve_tcp(self: Arc<Self>, listener: TcpListener) {
        let mut clients = JoinSet::new();
        loop {
            tokio::select! {
                Some(_) = clients.join_next() => {}
                accepted = listener.accept(), if clients.len() < CLIENTS_MAX => {
                    let Ok((client, _)) = accepted else {
                        // `accept` most likely failed because the process is out of file
                        // descriptors. Retry later.
                        sleep(ACCEPT_RETRY_DELAY).await;
                        continue;
                    };
                    let resolver = self.clone();
                    // A connection error affects only that client.
                    clients.spawn(async move { drop(resolver.serve_connection(client).await) });
                }
            }
        }
    }

    /// Answers a connection's queries in order.
    async fn serve_connection(&self, mut client: TcpStream) -> io::Result<()> {
        loop {
            let query = timeout(IDLE, receive(&mut client)).await??;
            let answer = self.resolve(&query, Transport::Tcp).await;
            let Some(answer) = answer.or_else(|| weft_names::fail(&query)) else { return Ok(()) };
            send(&mut client, &answer).await?;
        }
    }
}
