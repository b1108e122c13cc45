//! Resolves a name as the C library does: from a hosts file, then with the servers and the search
//! domains of a `resolv.conf`.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use resolv_conf::{Config, ScopedIp};
use serde::{Deserialize, Serialize};
use simple_dns::rdata::{OPT, RData};
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE};
use tokio::net::UdpSocket;
use tokio::time::timeout;
use weft_agent_client::views::TraceFinding;
use weft_api::cidr::unspecified;
use weft_datapath::kernel::namespace::{Namespace, visit};

/// The address of Weft's and Docker's DNS server in each container.
pub const WEFT_SERVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
/// Maximum number of name servers that are used, as in glibc (resolv.conf(5)).
const SERVERS_MAX: usize = 3;
/// Maximum number of search domains that are used: glibc's traditional limit (resolv.conf(5)).
const DOMAINS_MAX: usize = 6;
/// How many times a query is sent to a server that does not respond: glibc's default.
const ATTEMPTS: u32 = 2;
/// The timeout of each DNS query attempt for a name in the cluster.
pub const LOCAL_TIMEOUT: Duration = Duration::from_millis(350);
/// The timeout of each DNS query attempt for a name outside the cluster.
pub const OUTSIDE_TIMEOUT: Duration = Duration::from_millis(1500);
const RESPONSE_BYTES_MAX: u16 = weft_names::QueryFlow::PROBE_PAYLOAD_BYTES;
/// The maximum number of addresses that are returned.
const ADDRESSES_MAX: usize = 256;

/// Where the resolver's configuration came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FilesOrigin {
    /// The files that the container's programs read.
    Container,
    /// No process runs in the namespace, so there is no `resolv.conf` to read. Weft's DNS server
    /// was queried instead.
    NoProcess,
    /// The agent cannot see the container's files, so Weft's DNS server was queried.
    Hidden,
}

/// The contents of `/etc/hosts` and `/etc/resolv.conf`.
#[derive(Debug, Clone)]
pub struct Files {
    /// Whether these are the container's real files, or assumed defaults.
    pub origin: FilesOrigin,
    /// The hosts file.
    pub hosts: String,
    /// The resolver's configuration.
    pub resolv_conf: String,
    /// `/etc/nsswitch.conf`, which may turn DNS off.
    pub nsswitch_conf: String,
}

impl Files {
    /// Returns default resolver files that send every query to Weft's DNS server, for use when the
    /// container's own files cannot be read.
    pub fn assumed(origin: FilesOrigin) -> Self {
        let (hosts, nsswitch_conf) = Default::default();
        Self { origin, hosts, resolv_conf: format!("nameserver {WEFT_SERVER}"), nsswitch_conf }
    }

    fn uses_dns(&self) -> bool {
        let mut lines = self.nsswitch_conf.lines().filter_map(|line| line.split('#').next());
        let sources = lines.find_map(|line| line.trim_start().strip_prefix("hosts:"));
        sources.is_none_or(|all| all.split_whitespace().any(|one| matches!(one, "dns" | "resolve")))
    }
}

/// The result of resolving a name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resolution {
    /// Whether the container's real resolver files were used, or assumed defaults.
    pub origin: FilesOrigin,
    /// The name's addresses, IPv4 first.
    pub addresses: Vec<IpAddr>,
    /// The DNS server that gave the final answer. `None` if the answer came from the hosts file, or
    /// if no server answered.
    pub server: Option<IpAddr>,
    /// The servers that were queried first, and timed out or failed.
    pub failed_servers: Vec<IpAddr>,
    /// The policy that denied a query, if there is one.
    pub denial: Option<TraceFinding>,
}

/// Identifies the queries for one name, so that they do not count as the container's traffic.
#[derive(Debug, Clone, Copy)]
pub struct QueryIds {
    /// The DNS message id.
    pub id: u16,
    /// The source ports for A and AAAA queries. The kernel chooses another port if one is in use.
    pub ports: [u16; 2],
}

impl QueryIds {
    /// Chooses an id, and ports in Linux's default ephemeral range.
    pub fn random() -> Self {
        let bits = getrandom::u32().unwrap_or_default();
        let port = 0x8000 + (bits >> 18) as u16;
        Self { id: bits as u16, ports: [port, port + 1] }
    }
}

/// The settings in a `resolv.conf` that determine which names are queried, and at which servers.
#[derive(Debug, PartialEq, Eq)]
struct Settings {
    servers: Vec<IpAddr>,
    domains: Vec<String>,
    ndots: usize,
    /// `no-tld-query`: a name without a dot is queried only with the search domains.
    needs_domain: bool,
}

impl Settings {
    /// Like glibc, ignores the lines that it cannot parse.
    fn parse(text: &str) -> Self {
        let (config, _) = Config::parse_with_errors(text.as_bytes());
        // A probe cannot query a server in a zone, because it has only the server's address.
        let servers =
            config.nameservers.iter().filter(|it| !matches!(it, ScopedIp::V6(_, Some(_))));
        let mut servers = Vec::from_iter(servers.take(SERVERS_MAX).map(IpAddr::from));
        if servers.is_empty() {
            servers.push(Ipv4Addr::LOCALHOST.into());
        }
        Self {
            servers,
            domains: config.get_last_search_or_domain().take(DOMAINS_MAX).cloned().collect(),
            ndots: config.ndots as usize,
            needs_domain: config.no_tld_query,
        }
    }

    /// The names to query, in order.
    fn candidates(&self, name: &str) -> Vec<String> {
        if let Some(absolute) = name.strip_suffix('.') {
            return vec![absolute.to_owned()];
        }
        let domains = self.domains.iter().map(|domain| domain.trim_end_matches('.'));
        let domains = domains.filter(|domain| !domain.is_empty());
        let mut all: Vec<String> = domains.map(|domain| format!("{name}.{domain}")).collect();
        let is_first = name.matches('.').count() >= self.ndots;
        if self.needs_domain && !name.contains('.') && !is_first && !all.is_empty() {
            return all;
        }
        all.insert(if is_first { 0 } else { all.len() }, name.to_owned());
        all
    }
}

fn in_hosts_file(hosts: &str, name: &str) -> Vec<IpAddr> {
    let address = |line: &str| {
        let mut words = line.split('#').next()?.split_whitespace();
        let address = words.next()?.parse().ok()?;
        words.any(|word| word.eq_ignore_ascii_case(name)).then_some(address)
    };
    hosts.lines().filter_map(address).collect()
}

/// Resolves a name from inside a namespace.
pub async fn resolve(
    namespace: &Namespace,
    files: &Files,
    (name, ids): (&str, QueryIds),
    wait: Duration,
) -> Resolution {
    let mut addresses = in_hosts_file(&files.hosts, name);
    let (mut server, mut failed_servers, mut silent) = (None, Vec::new(), Vec::new());
    let settings = Settings::parse(&files.resolv_conf);
    for candidate in settings.candidates(name).into_iter().filter(|_| files.uses_dns()) {
        for &next in settings.servers.iter().take_while(|_| addresses.is_empty()) {
            if silent.contains(&next) {
                continue;
            }
            let ask = |kind, port| query((namespace, port), next, &candidate, (kind, ids.id), wait);
            match tokio::join!(ask(TYPE::A, ids.ports[0]), ask(TYPE::AAAA, ids.ports[1])) {
                (Err(error), Err(_)) => {
                    silent.extend((error.kind() == io::ErrorKind::TimedOut).then_some(next));
                    failed_servers.extend((!failed_servers.contains(&next)).then_some(next));
                }
                (v4, v6) => {
                    addresses = [v4, v6].into_iter().flatten().flatten().collect();
                    server = Some(next);
                    break;
                }
            }
        }
    }
    // Do not list the server that gave the final answer as failed, even if it failed for the name
    // with one of the search domains appended.
    failed_servers.retain(|failed| Some(*failed) != server);
    addresses.sort();
    addresses.dedup();
    addresses.truncate(ADDRESSES_MAX);
    Resolution { origin: files.origin, addresses, server, failed_servers, denial: None }
}

/// Sends one DNS query to `server`. Returns no addresses for an unknown name, and an error if the
/// server fails or does not respond.
async fn query(
    (namespace, port): (&Namespace, u16),
    server: IpAddr,
    name: &str,
    (kind, id): (TYPE, u16),
    wait: Duration,
) -> io::Result<Vec<IpAddr>> {
    let Ok(name) = Name::new(name) else { return Ok(Vec::new()) };
    let mut request = Packet::new_query(id);
    request.set_flags(PacketFlag::RECURSION_DESIRED);
    *request.opt_mut() = Some(OPT {
        opt_codes: Vec::new(),
        udp_packet_size: RESPONSE_BYTES_MAX,
        version: 0,
        flags: 0,
    });
    request.questions.push(Question::new(name.clone(), kind.into(), CLASS::IN.into(), false));
    let request = request.build_bytes_vec().map_err(io::Error::other)?;
    let local = [port, 0].map(|port| SocketAddr::new(unspecified(server), port));
    let socket = visit(namespace, || std::net::UdpSocket::bind(&local[..]));
    let socket = socket.map_err(io::Error::other)??;
    socket.set_nonblocking(true)?;
    socket.connect(SocketAddr::new(server, 53))?;
    let socket = UdpSocket::from_std(socket)?;
    let mut buffer = vec![0; RESPONSE_BYTES_MAX.into()];
    for _ in 0..ATTEMPTS {
        socket.send(&request).await?;
        let Ok(length) = timeout(wait, socket.recv(&mut buffer)).await else { continue };
        let response = Packet::parse(&buffer[..length?]).map_err(io::Error::other)?;
        let is_other =
            |asked: &Question<'_>| !asked.qname.to_string().eq_ignore_ascii_case(&name.to_string());
        if response.questions.first().is_some_and(is_other) {
            // A late response for the previous search domain.
            continue;
        }
        if response.id() != id || !matches!(response.rcode(), RCODE::NoError | RCODE::NameError) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        return Ok(response.answers.iter().filter_map(|record| address(&record.rdata)).collect());
    }
    Err(io::ErrorKind::TimedOut.into())
}

fn address(data: &RData<'_>) -> Option<IpAddr> {
    if let RData::A(record) = data {
        return Some(Ipv4Addr::from(record.address).into());
    }
    let RData::AAAA(record) = data else { return None };
    Some(Ipv6Addr::from(record.address).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_search_order_follows_ndots() {
        let pod =
            Settings::parse("nameserver 10.0.0.2 # x\nsearch a.example b.\noptions ndots:2\r\n");
        assert_eq!(pod.servers, [IpAddr::from([10, 0, 0, 2])]);
        assert_eq!(pod.candidates("db.x"), ["db.x.a.example", "db.x.b", "db.x"]);
        assert_eq!(pod.candidates("db.x.y")[0], "db.x.y");
        assert_eq!(pod.candidates("db."), ["db"]);
        assert_eq!(Settings::parse("search a\noptions no-tld-query").candidates("db"), ["db.a"]);
        let docker = Settings::parse("search .\noptions edns0 ndots:0");
        assert_eq!(docker.candidates("db"), ["db"]);
        assert_eq!(docker.servers, [IpAddr::from(Ipv4Addr::LOCALHOST)]);
    }

    #[test]
    fn invalid_lines_are_ignored() {
        let settings =
            Settings::parse("junk\nnameserver x\nnameserver 10.0.0.2\noptions new ndots:3");
        assert_eq!((settings.servers, settings.ndots), (vec![IpAddr::from([10, 0, 0, 2])], 3));
    }

    #[test]
    fn nsswitch_can_turn_dns_off() {
        for (text, uses_dns) in
            [("", true), ("hosts:\tfiles dns", true), ("#hosts: dns\nhosts: files # dns", false)]
        {
            let files =
                Files { nsswitch_conf: text.to_owned(), ..Files::assumed(FilesOrigin::Container) };
            assert_eq!(files.uses_dns(), uses_dns, "{text}");
        }
    }

    #[test]
    fn the_hosts_file_matches_whole_names_outside_comments() {
        let hosts = "10.0.0.1 db2 # db\n10.0.0.2\tx DB\n#10.0.0.3 db\nfd00::2 db\njunk db";
        let found: Vec<_> = in_hosts_file(hosts, "db").iter().map(IpAddr::to_string).collect();
        assert_eq!(found, ["10.0.0.2", "fd00::2"]);
    }
}
