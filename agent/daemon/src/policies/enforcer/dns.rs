//! Derives the verdicts for the DNS queries that the host forwards, and receives their flows.

use std::cell::LazyCell;
use std::net::IpAddr;
use std::sync::Mutex;
use std::time::Duration;

use ipnetwork::IpNetwork;
use tokio::sync::watch;
use tokio::time::timeout;
use weft_api::control::Answer;
use weft_api::{Mac, NetworkId};
use weft_collections::SortedMap;
use weft_datapath::executor::FlowRecord;
use weft_names::{EgressFilter, QueryFlow};
use weft_node::State;
use weft_node::endpoints::{EgressProvider, Endpoint, Sandbox};
use weft_policy::{Class, Port, Protocol, Table, Verdict};

use super::Enforcer;
use crate::runtime::locks::locked;

const PORTS: [Port; 2] =
    [Port { protocol: Protocol::UDP, number: 53 }, Port { protocol: Protocol::TCP, number: 53 }];
/// How long a request waits until the resolver has been sent the current verdicts.
const SEND_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of flows that can wait for the next collection.
const FLOWS_MAX: usize = 10_000;
/// The number of flows that one trace's queries can cause.
const PROBES_MAX: usize = 128;

type Servers = Vec<(IpNetwork, [Verdict; 2])>;
/// The verdicts for each class of local containers, and for whether its egress uses the bridge.
pub(super) type ServerCache = SortedMap<(Class, bool), Servers>;

/// The state that the enforcer shares with the task that updates the resolver.
#[derive(Debug, Default)]
pub(crate) struct ResolverLink {
    /// Counts the changes of the tables. It has a receiver while a resolver runs.
    revision: watch::Sender<u64>,
    sent: watch::Sender<u64>,
    flows: Mutex<SortedMap<QueryFlow, u64>>,
    /// The flows of the running traces' queries, by query id.
    probes: Mutex<SortedMap<u16, Vec<FlowRecord>>>,
}

/// Keeps the flows of a trace's queries out of the flow log, until it is dropped.
pub(crate) struct ProbeQueries<'a>(&'a ResolverLink, u16);

impl ProbeQueries<'_> {
    pub(crate) fn take(&self) -> Vec<FlowRecord> {
        let mut probes = locked(&self.0.probes);
        probes.remove(&self.1).unwrap_or_default()
    }
}

impl Drop for ProbeQueries<'_> {
    fn drop(&mut self) {
        self.take();
    }
}

fn record((flow, count): (QueryFlow, u64)) -> FlowRecord {
    let server = (flow.server, PORTS[usize::from(flow.is_tcp)]);
    FlowRecord::forwarded(flow.network, flow.client, server, flow.verdict, count)
}

impl ResolverLink {
    pub(crate) fn subscribe(&self) -> watch::Receiver<u64> {
        self.revision.subscribe()
    }

    pub(crate) fn note_change(&self) {
        self.revision.send_modify(|revision| *revision += 1);
    }

    pub(crate) fn note_sent(&self, revision: u64) {
        self.sent.send_replace(revision);
    }

    /// Waits until a running resolver has been sent the verdicts of the current tables.
    pub(super) async fn flush(&self) {
        let (wanted, mut sent) = (*self.revision.borrow(), self.sent.subscribe());
        if !self.revision.is_closed() {
            drop(timeout(SEND_TIMEOUT, sent.wait_for(|sent| *sent >= wanted)).await);
        }
    }

    pub(crate) fn expect_probes(&self, id: u16) -> ProbeQueries<'_> {
        locked(&self.probes).insert(id, Vec::new());
        ProbeQueries(self, id)
    }

    pub(crate) fn count(&self, mut flow: QueryFlow, count: u64) {
        let mut probes = locked(&self.probes);
        let expected = flow.probe.take().and_then(|id| probes.get_mut(&id));
        if let Some(records) = expected.filter(|all| all.len() < PROBES_MAX) {
            return records.push(record((flow, count)));
        }
        let mut flows = locked(&self.flows);
        if flows.len() < FLOWS_MAX {
            *flows.entry(flow).or_default() += count;
        }
    }

    pub(super) fn take_records(&self) -> Vec<FlowRecord> {
        let flows = std::mem::take(&mut *locked(&self.flows));
        flows.into_iter().map(record).collect()
    }
}

/// An endpoint whose network's policies may apply to its container's egress.
struct Client {
    network: NetworkId,
    sandbox: String,
    address: IpAddr,
    mac: Mac,
    /// Egress uses `docker_gwbridge`, where only policies with `interfaces: all` apply.
    uses_bridge: bool,
}

impl Client {
    fn of(state: &State, endpoint: &Endpoint) -> Option<Self> {
        let (network, sandbox) = (endpoint.network, endpoint.sandbox.as_ref()?);
        let is_external =
            |one: &Endpoint| state.definition(one.network).is_none_or(|it| !it.internal);
        let is_gateway = |one: &Endpoint| match &one.engine {
            Some(engine) => {
                let hold = state.endpoints().hold(&engine.engine_network);
                is_external(one) && hold.is_none_or(|hold| hold.way_out == EgressProvider::Weft)
            }
            None => is_external(one) && one.sandbox.as_ref().is_some_and(Sandbox::is_primary),
        };
        let uses_bridge = endpoint.engine.is_some() && !is_gateway(endpoint);
        let has_gateway =
            || state.endpoints().in_sandbox(&sandbox.key).any(|(one, _)| is_gateway(one));
        let applies =
            is_gateway(endpoint) || (uses_bridge || is_external(endpoint)) && !has_gateway();
        let (address, mac) = (endpoint.addresses().next()?.ip(), endpoint.mac?);
        applies.then(|| Self { network, sandbox: sandbox.key.clone(), address, mac, uses_bridge })
    }
}

impl Enforcer {
    /// Groups the local containers by their verdicts. `host` is this node's address.
    pub(crate) async fn egress_filters(&self, host: IpAddr) -> Answer<Vec<EgressFilter>> {
        // Before the first update, an empty list would remove the filters of the previous agent.
        drop(self.applied.subscribe().wait_for(Option::is_some).await);
        let networks = self.networks();
        if networks.is_empty() {
            return Ok(Vec::new());
        }
        let ids: Vec<NetworkId> = networks.keys().copied().collect();
        let clients = self.core.read_snapshot(move |snapshot| {
            let Some(state) = snapshot.state() else { return Vec::new() };
            let endpoints = ids.iter().flat_map(|id| state.endpoints().of(*id));
            endpoints.filter_map(|endpoint| Client::of(state, endpoint)).collect()
        });
        let (mut filters, clients) = (Vec::<EgressFilter>::new(), clients.await?);
        let mut clients = clients.into_iter().peekable();
        for (&network, enforced) in &networks {
            let (table, mut cache) = (&enforced.table, locked(&enforced.compilation.servers));
            let (mut earlier, first) = (std::mem::take(&mut *cache), filters.len());
            let ranges = LazyCell::new(|| {
                let ranges = table.addresses.iter().filter(|(_, end)| end.owner.is_none());
                Vec::from_iter(ranges.map(|(range, end)| (*range, end.class)))
            });
            while let Some(client) = clients.next_if(|it| it.network == network) {
                let Client { sandbox, address, mac, uses_bridge, .. } = client;
                if uses_bridge && !table.covers_all() {
                    continue;
                }
                let key = (*table.macs.get(&mac).unwrap_or(&table.unknown), uses_bridge);
                let servers = cache.entry(key).or_insert_with(|| {
                    earlier.remove(&key).unwrap_or_else(|| servers(table, &ranges, key))
                });
                let client = [(sandbox, (address, mac))];
                match filters[first..].iter_mut().find(|it| it.servers == *servers) {
                    Some(filter) => filter.clients.extend(client),
                    None => {
                        let (clients, servers) = (client.into(), servers.clone());
                        filters.push(EgressFilter { network, clients, host, servers });
                    }
                }
            }
        }
        Ok(filters)
    }
}

/// Lists the verdicts by range, without the ranges that have those of the enclosing range.
fn servers(
    table: &Table,
    ranges: &[(IpNetwork, Class)],
    (class, uses_bridge): (Class, bool),
) -> Servers {
    let (mut kept, mut enclosing) = (Vec::new(), Servers::new());
    // In the table's order, a range directly precedes the ranges that it contains.
    for &(range, server) in ranges {
        let [udp, tcp] =
            PORTS.map(|port| table.verdict_between((class, server), port, uses_bridge));
        enclosing.retain(|(outer, _)| outer.contains(range.ip()));
        if enclosing.last().is_none_or(|(_, verdicts)| *verdicts != [udp, tcp]) {
            enclosing.push((range, [udp, tcp]));
            kept.push((range, [udp, tcp]));
        }
    }
    kept
}
