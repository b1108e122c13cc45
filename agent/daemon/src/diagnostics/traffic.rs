//! `weft traffic`: each host counts the bytes that it receives from each peer, and one agent
//! gathers the counts.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::time::{Instant, sleep};
use weft_agent_diagnostics::peer_messages::{PeerMessage, Received, chunks};
use weft_api::NodeId;
use weft_api::control::{TrafficFlow, TrafficReport};
use weft_collections::{SharedSort, SortedMap};
use weft_datapath::kernel::traffic::Traffic;
use weft_networkdb::MemberState;
use weft_node::State;
use weft_node::peers::{Transport, Tunnel};

use crate::control::Answer;
use crate::core::CoreHandle;
use crate::drivers::overlay_driver::OverlayDriver;
use crate::host::WireGuard;
use crate::peer_calls::{PeerCalls, RequestKey, Timeouts};
use crate::runtime::locks::locked;
use crate::runtime::settings::Settings;
use crate::runtime::supervisor::RequestTasks;

/// The measurement interval.
const SPAN: Duration = Duration::from_secs(1);
const TIMEOUTS: Timeouts = Timeouts::from_millis(1500, 2500);
/// Maximum number of peers that are queried. The rest are listed as not reporting.
const PEERS_QUERIED_MAX: usize = 128;
/// A node reports only this many of its busiest peers.
const PEERS_REPORTED_MAX: usize = 16;

/// Maps underlay addresses to the peers that have not left.
fn by_address(state: &State) -> SortedMap<IpAddr, NodeId> {
    let members = state.members().filter(|one| !one.state.is_gone() && one.id != state.id());
    let mut members: Vec<_> = members.collect();
    // If two peers share an address, the live one wins.
    members.shared_sort_by_key(|member| member.state == MemberState::Alive);
    let at = |ip: IpAddr| ip.to_canonical();
    members.into_iter().map(|member| (at(member.addr.ip()), member.id)).collect()
}

/// Measures the traffic between hosts.
#[derive(Debug)]
pub(crate) struct TrafficMeter {
    pub(crate) core: CoreHandle,
    pub(crate) settings: Arc<Settings>,
    pub(crate) overlay: OverlayDriver,
    pub(crate) wireguard: Arc<WireGuard>,
    pub(crate) tasks: RequestTasks,
    pub(crate) peers: Arc<PeerCalls>,
    /// The requests that wait for the current measurement.
    pub(crate) waiters: Mutex<Vec<RequestKey>>,
}

impl TrafficMeter {
    /// Reads the traffic counters per peer for unencrypted networks. Returns `None` if the agent is
    /// stopping.
    pub(super) async fn traffic_by_member(&self) -> Option<SortedMap<NodeId, Traffic>> {
        let mut members = self.core.read(by_address).await.ok()?;
        members.retain(|host, _| host.is_ipv4() == self.settings.local_address.is_ipv4());
        let counted = self.overlay.traffic_by_host(members.keys().copied().collect()).await;
        let named = |(host, traffic)| Some((*members.get(&host)?, traffic));
        Some(counted.ok()?.into_iter().filter_map(named).collect())
    }

    /// Reads the received bytes per peer, for both tunnel types.
    async fn bytes_received(&self) -> Option<SortedMap<Tunnel, u64>> {
        let (plain, encrypted) = tokio::join!(self.traffic_by_member(), self.wireguard.tunnels());
        let tunnel = |node, transport| Tunnel { node, transport };
        let plain =
            plain?.into_iter().map(|(id, all)| (tunnel(id, Transport::Vxlan), all.received.bytes));
        let encrypted = encrypted
            .into_iter()
            .map(|(id, it)| (tunnel(id, Transport::WireGuard), it.received_bytes));
        Some(plain.chain(encrypted).collect())
    }

    /// Measures this host's receive rates. Returns `None` if the counters are unavailable.
    async fn measure_received(&self) -> Option<Vec<Received>> {
        let before = self.bytes_received().await?;
        let since = Instant::now();
        sleep(SPAN).await;
        let after = self.bytes_received().await?;
        let passed_ms = u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX).max(1);
        let mut rates: SortedMap<NodeId, u64> = SortedMap::new();
        for (tunnel, bytes) in after {
            // Skip a counter that appeared during the measurement, because it has no start value.
            let Some(before) = before.get(&tunnel) else { continue };
            let more = bytes.saturating_sub(*before).saturating_mul(1000) / passed_ms;
            *rates.entry(tunnel.node).or_default() += more;
        }
        rates.retain(|_, rate| *rate > 0);
        let received =
            rates.into_iter().map(|(from, rate)| Received { from, bytes_per_second: rate });
        let mut received: Vec<Received> = received.collect();
        received.shared_sort_by_key(|one| Reverse(one.bytes_per_second));
        received.truncate(PEERS_REPORTED_MAX);
        Some(received)
    }

    /// Measures this host's receive rates once, and sends the result to every peer whose request
    /// arrived before the measurement ended.
    pub(crate) fn answer(self: Arc<Self>, request: RequestKey) {
        let mut waiters = locked(&self.waiters);
        waiters.push(request);
        if waiters.len() > 1 {
            return;
        }
        let this = self.clone();
        self.tasks.spawn(async move {
            let received = this.measure_received().await;
            let waiters = std::mem::take(&mut *locked(&this.waiters));
            for key in waiters {
                this.peers.respond(key, chunks(key.1, &received)).await;
            }
        });
    }

    /// Requests a peer's receive rates.
    async fn query_traffic(&self, host: NodeId) -> (NodeId, Option<Vec<Received>>) {
        let request = |request_id| PeerMessage::TrafficRequest { request_id };
        (host, self.peers.request(host, TIMEOUTS, request).await.unwrap_or_default())
    }

    /// Collects the receive rates of all nodes.
    pub(crate) async fn read_traffic(&self) -> Answer<TrafficReport> {
        let own = self.core.state().await?.id();
        let mut asked = self.peers.others().await;
        let unasked = asked.split_off(asked.len().min(PEERS_QUERIED_MAX));
        let asked = stream::iter(asked).map(|host| self.query_traffic(host));
        let asked = asked.buffer_unordered(PEERS_QUERIED_MAX).collect::<Vec<_>>();
        let (here, mut responses) = tokio::join!(self.measure_received(), asked);
        responses.push((own, here));
        responses.extend(unasked.into_iter().map(|host| (host, None)));
        self.core.read(move |state| report(state, responses)).await
    }
}

fn report(cluster: &State, responses: Vec<(NodeId, Option<Vec<Received>>)>) -> TrafficReport {
    let mut report = TrafficReport::default();
    let silent = |state| matches!(state, MemberState::Suspect | MemberState::Failed);
    let silent = cluster.members().filter(|member| silent(member.state));
    let asked: BTreeSet<NodeId> = responses.iter().map(|(host, _)| *host).collect();
    let silent = silent.map(|member| member.id).filter(|host| !asked.contains(host));
    report.untold.extend(silent.map(|host| cluster.member_name(host)));
    for (host, received) in responses {
        let to = cluster.member_name(host);
        let Some(received) = received else {
            report.untold.push(to);
            continue;
        };
        report.flows.extend(received.into_iter().map(|one| TrafficFlow {
            from: cluster.member_name(one.from),
            to: to.clone(),
            bytes_per_second: one.bytes_per_second,
        }));
    }
    let order = |it: &TrafficFlow| (Reverse(it.bytes_per_second), it.from.clone(), it.to.clone());
    report.flows.shared_sort_by_key(order);
    report.untold.sort();
    report
}
