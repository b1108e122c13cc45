//! Observes a trace's connections in one namespace: their packets, and the server's sockets.

use std::io;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use weft_agent_client::views::{Port, Protocol};
use weft_collections::{SharedSort, SortedMap};
use weft_datapath::firewall::drop_rules::DroppingChain;
use weft_datapath::kernel::namespace::Namespace;

use super::capture::{Capture, Flows, Sighting};
use super::connection::DATAGRAMS;
use super::counters::{self, Counters};
use super::processes;
use super::resolver::WEFT_SERVER;
use super::sockets::{self, CLOSE_WAIT, ESTABLISHED, Entry, SYN_RECEIVED};

/// The maximum number of listeners that are reported. Those on the traced port come first.
const LISTENERS_MAX: usize = 8;

/// A listening socket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listener {
    /// The address that the socket is bound to.
    pub address: SocketAddr,
    /// The name of the process that has the socket open, if the agent can see that process.
    pub process: Option<String>,
    /// For TCP, the number of connections waiting to be accepted. For UDP, the number of bytes
    /// waiting to be read.
    pub queued: u64,
}

impl Listener {
    /// Returns whether the socket receives traffic for this address. A socket on `[::]` is assumed
    /// to receive IPv4 too, because `/proc` does not show whether the server set `IPV6_V6ONLY`.
    pub fn covers(&self, address: SocketAddr) -> bool {
        let own = self.address.ip();
        let is_wildcard = own.is_unspecified() && (own.is_ipv6() || address.is_ipv4());
        self.address.port() == address.port() && (is_wildcard || own == address.ip())
    }
}

/// How far the server got with a connection or a datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Progress {
    /// The server's socket missed some of the client's traffic: TCP packets after the SYN, or
    /// possibly some UDP datagrams.
    Incomplete,
    /// The kernel has queued the connection or the datagram for the process.
    Queued,
    /// The process has accepted the connection, or has read a datagram.
    Taken,
    /// The process has closed the connection.
    Closed,
}

/// The observations in one namespace.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Observation {
    /// The packets that were seen, by source port.
    pub sightings: SortedMap<u16, Sighting>,
    /// How far the server got with each connection, by source port. A connection without a socket
    /// on the server has no entry.
    pub progress: SortedMap<u16, Progress>,
    /// The namespace's listening sockets for the traced protocol, TCP or UDP.
    pub listeners: Vec<Listener>,
    /// Why the namespace may have dropped packets.
    pub drops: Drops,
}

/// The evidence for the cause of a drop inside a namespace.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Drops {
    /// The increase of the kernel's error counters during the trace.
    pub counters: Counters,
    /// The base chains that can drop packets. `None` if the namespace was not observed.
    pub chains: Option<Vec<Chain>>,
}

/// A [`DroppingChain`] in a peer's response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Chain {
    name: String,
    is_ipv4: Option<bool>,
    is_incoming: Option<bool>,
}

impl Drops {
    /// Removes the chains that cannot see packets of the IP version of `address`.
    pub fn keep_family_of(&mut self, address: IpAddr) {
        if let Some(chains) = &mut self.chains {
            chains.retain(|chain| chain.is_ipv4 != Some(!address.is_ipv4()));
        }
    }

    /// Names the chains that see packets in this direction, or else those that see their replies.
    pub fn suspects(&self, is_incoming: bool) -> Vec<&str> {
        let Some(chains) = &self.chains else { return Vec::new() };
        let sees = |chain: &Chain| chain.is_incoming != Some(!is_incoming);
        let has_any = chains.iter().any(sees);
        chains.iter().filter(|chain| !has_any || sees(chain)).map(|it| it.name.as_str()).collect()
    }
}

/// Whether a namespace only carries a traced connection's packets, or contains the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// Only the packets in the namespace are observed.
    Transit,
    /// The packets are observed, and the namespace's sockets are inspected too.
    Server,
}

/// Observes a trace's packets and sockets in one network namespace. The methods block the calling
/// thread.
#[derive(Debug)]
pub struct Observer {
    namespace: Namespace,
    flows: Flows,
    role: Role,
    capture: Capture,
    datagrams_read: u64,
    errors: Counters,
}

impl Observer {
    /// Starts observing.
    ///
    /// # Errors
    /// The agent lacks `CAP_NET_RAW`, or the namespace is gone.
    pub fn start(
        namespace: Namespace,
        flows: Flows,
        role: Role,
        vxlan_port: u16,
    ) -> io::Result<Self> {
        let capture = Capture::start(&namespace, &flows, vxlan_port)?;
        let datagrams_read = counters::datagrams_read(&namespace);
        let errors = counters::since(&namespace, flows.port.protocol, &Counters::new());
        Ok(Self { namespace, flows, role, capture, datagrams_read, errors })
    }

    /// The observed namespace.
    pub const fn namespace(&self) -> &Namespace {
        &self.namespace
    }

    /// Returns the observations. `chains` are the namespace's chains that can drop packets.
    pub fn finish(self, chains: Vec<DroppingChain>) -> Observation {
        let Self { namespace, flows, role, capture, datagrams_read, errors } = self;
        let counters = counters::since(&namespace, flows.port.protocol, &errors);
        let convert =
            |DroppingChain { name, is_ipv4, is_incoming }| Chain { name, is_ipv4, is_incoming };
        let drops = Drops { counters, chains: Some(chains.into_iter().map(convert).collect()) };
        let sightings = capture.finish(&flows);
        if role == Role::Transit {
            return Observation { sightings, drops, ..Observation::default() };
        }
        let all = sockets::list(&namespace, flows.port.protocol);
        let progress = match flows.port.protocol {
            Protocol::Tcp => all.iter().filter_map(|entry| connection(entry, &flows)).collect(),
            Protocol::Udp => {
                // The kernel counts the datagrams that were read per namespace, not per socket.
                // Unrelated UDP traffic can therefore make a dropped probe look as if it had been
                // read.
                let read = counters::datagrams_read(&namespace).saturating_sub(datagrams_read);
                let is_unanswered =
                    |one: &&Sighting| one.request_in && !one.reply_out && !one.rejection_out;
                let sent =
                    sightings.values().filter(is_unanswered).count() as u64 * u64::from(DATAGRAMS);
                let is_queued = |of: &Entry| of.local.port() == flows.port.number && of.queued > 0;
                let progress = match read {
                    0 => all.iter().any(is_queued).then_some(Progress::Queued),
                    _ if read < sent || all.iter().any(is_queued) => Some(Progress::Incomplete),
                    _ => Some(Progress::Taken),
                };
                flows.source_ports.iter().filter_map(|port| Some((*port, progress?))).collect()
            }
        };
        Observation {
            sightings,
            progress,
            listeners: listeners(&namespace, all, flows.port),
            drops,
        }
    }
}

fn connection(entry: &Entry, flows: &Flows) -> Option<(u16, Progress)> {
    let progress = match (entry.state, entry.inode) {
        // The client has already sent its FIN. A server socket in one of these states has not
        // received that FIN, so a packet was lost.
        (SYN_RECEIVED | ESTABLISHED, _) => Progress::Incomplete,
        (CLOSE_WAIT, 0) => Progress::Queued,
        (CLOSE_WAIT, _) => Progress::Taken,
        _ => Progress::Closed,
    };
    let port = entry.remote.port();
    (entry.local.port() == flows.port.number && flows.source_ports.contains(&port))
        .then_some((port, progress))
}

/// Lists a namespace's listeners for the protocol of `port`. This function blocks.
pub fn listeners_in(namespace: &Namespace, port: Port) -> Vec<Listener> {
    listeners(namespace, sockets::list(namespace, port.protocol), port)
}

fn listeners(namespace: &Namespace, mut all: Vec<Entry>, port: Port) -> Vec<Listener> {
    all.retain(|entry| entry.is_listener() && entry.local.ip() != IpAddr::from(WEFT_SERVER));
    all.shared_sort_by_key(|entry| (entry.local.port() != port.number, entry.local));
    all.dedup_by_key(|entry| entry.local);
    all.truncate(LISTENERS_MAX);
    let inodes: Vec<u64> = all.iter().map(|entry| entry.inode).collect();
    let mut owners = processes::owners(namespace, &inodes);
    let listener = |Entry { local, queued, inode, .. }| Listener {
        address: local,
        process: owners.remove(&inode),
        queued,
    };
    all.into_iter().map(listener).collect()
}
