//! The verdicts of network policies for the DNS queries that the host forwards. Such queries do
//! not pass the container's interface, so the resolver enforces the verdicts.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};
use weft_api::{Mac, NetworkId};
use weft_collections::SortedMap;
use weft_policy::Verdict;

/// The name servers that some containers of one network may query.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EgressFilter {
    /// The network whose policies apply.
    pub network: NetworkId,
    /// The containers' addresses, by sandbox path.
    pub clients: SortedMap<String, (IpAddr, Mac)>,
    /// The host's address, which stands for servers on its loopback interface.
    pub host: IpAddr,
    /// The verdicts for UDP and for TCP. The longest prefix applies.
    pub servers: Vec<(IpNetwork, [Verdict; 2])>,
}

/// The queries from one container to one name server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct QueryFlow {
    /// The network whose policies gave the verdict.
    pub network: NetworkId,
    /// The container's addresses.
    pub client: (IpAddr, Mac),
    /// The server's address, or the host's for a loopback server.
    pub server: IpAddr,
    /// False for UDP.
    pub is_tcp: bool,
    /// The verdict.
    pub verdict: Verdict,
    /// The query's id, if the query looks like a probe of `weft trace`. Any container can imitate
    /// that, so only the agent decides which ids are its probes.
    pub probe: Option<u16>,
}

impl QueryFlow {
    /// The unusual EDNS payload size that marks the queries of `weft trace`.
    pub const PROBE_PAYLOAD_BYTES: u16 = 4093;

    /// Returns the id of a query that ends with an empty OPT record of that size.
    pub fn probe_id(query: &[u8]) -> Option<u16> {
        let [high, low] = Self::PROBE_PAYLOAD_BYTES.to_be_bytes();
        let is_probe = query.ends_with(&[0, 0, 41, high, low, 0, 0, 0, 0, 0, 0]);
        query.first_chunk().copied().filter(|_| is_probe).map(u16::from_be_bytes)
    }
}

impl EgressFilter {
    /// Evaluates a query. Returns `None` if the filter does not apply to the sandbox.
    pub fn evaluate(&self, sandbox: &str, server: IpAddr, is_tcp: bool) -> Option<QueryFlow> {
        let (client, server) = (*self.clients.get(sandbox)?, server.to_canonical());
        let server =
            if server.is_loopback() || server.is_unspecified() { self.host } else { server };
        let matching = self.servers.iter().filter(|(range, _)| range.contains(server));
        let longest = matching.max_by_key(|(range, _)| range.prefix());
        let verdict = longest.map_or(Verdict::Denied, |(_, both)| both[usize::from(is_tcp)]);
        Some(QueryFlow { network: self.network, client, server, is_tcp, verdict, probe: None })
    }
}
