//! `weft traffic`: each host counts the bytes that it receives from each peer, and one agent
//! gathers the counts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::time::{Instant, sleep};
use weft_agent_diagnostics::peer_messages::{PeerMessage, Received, chunks};
use weft_api::NodeId;
use weft_api::control::{TrafficFlow, TrafficReport};
use weft_networkdb::MemberState;
use weft_node::Node;
use weft_overlay::netlink::traffic::Traffic;

use crate::control::Answer;
use crate::diagnostics::Diagnostics;

/// How long is counted.
const SPAN: Duration = Duration::from_secs(1);
/// How long a member may take to tell. One of an earlier release never does.
const TOLD_MAX: Duration = Duration::from_millis(2500);
/// Members that are asked: in a larger cluster the others count as untold.
const ASKED_MAX: usize = 128;
/// Hosts that a member tells of, the busiest.
const TOLD_OF_MAX: usize = 16;

/// By what bytes come, each of which is counted by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Way {
    Plain,
    Encrypted,
}

/// The other members at each address that are there or may be back.
fn by_address(node: &Node) -> BTreeMap<IpAddr, NodeId> {
    let members = node.db().members().filter(|one| !one.state.is_gone() && one.id != node.id());
    let mut members: Vec<_> = members.collect();
    // Of two, the one that answers.
    members.sort_by_key(|member| member.state == MemberState::Alive);
    let at = |ip: IpAddr| ip.to_canonical();
    members.into_iter().map(|member| (at(member.addr.ip()), member.id)).collect()
}

impl Diagnostics {
    /// Reads what came from each member and went there, in plain networks; nothing where the agent
    /// is stopping.
    pub(super) async fn traffic_by_member(&self) -> Option<BTreeMap<NodeId, Traffic>> {
        let mut members = self.controller.node(|node, _| by_address(node)).await.ok()?;
        members
            .retain(|host, _| host.is_ipv4() == self.controller.settings().local_address.is_ipv4());
        let counted =
            self.controller.overlay().traffic_by_host(members.keys().copied().collect()).await;
        let named = |(host, traffic)| Some((*members.get(&host)?, traffic));
        Some(counted.ok()?.into_iter().filter_map(named).collect())
    }

    /// Reads the bytes that came, with those of encrypted tunnels.
    async fn bytes_received(&self) -> Option<BTreeMap<(NodeId, Way), u64>> {
        let (plain, encrypted) =
            tokio::join!(self.traffic_by_member(), self.controller.encrypted_tunnels());
        let plain = plain?.into_iter().map(|(from, all)| ((from, Way::Plain), all.received.bytes));
        let encrypted = encrypted.into_iter();
        let encrypted = encrypted.map(|(from, peer)| ((from, Way::Encrypted), peer.received_bytes));
        Some(plain.chain(encrypted).collect())
    }

    /// Counts for a while what this host receives; nothing where it cannot.
    async fn measure_received(&self) -> Option<Vec<Received>> {
        let before = self.bytes_received().await?;
        let since = Instant::now();
        sleep(SPAN).await;
        let after = self.bytes_received().await?;
        let passed_ms = u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX).max(1);
        let mut rates: BTreeMap<NodeId, u64> = BTreeMap::new();
        for ((from, way), bytes) in after {
            // Of what was not counted before, nobody knows how much came just now.
            let Some(before) = before.get(&(from, way)) else { continue };
            let more = bytes.saturating_sub(*before).saturating_mul(1000) / passed_ms;
            *rates.entry(from).or_default() += more;
        }
        rates.retain(|_, rate| *rate > 0);
        let received =
            rates.into_iter().map(|(from, rate)| Received { from, bytes_per_second: rate });
        let mut received: Vec<Received> = received.collect();
        received.sort_by_key(|one| std::cmp::Reverse(one.bytes_per_second));
        received.truncate(TOLD_OF_MAX);
        Some(received)
    }

    /// Tells other members what this host receives: all who ask meanwhile get the same.
    pub(super) async fn answer_traffic(self: Arc<Self>) {
        let received = self.measure_received().await;
        for (from, request_id) in self.questions.take_counted_for() {
            self.tell_twice(from, &chunks(request_id, &received)).await;
        }
    }

    /// Learns what another host receives.
    async fn ask_traffic(&self, host: NodeId) -> (NodeId, Option<Vec<Received>>) {
        let question = |request_id| PeerMessage::TrafficRequest { request_id };
        let told: Option<Option<Vec<Received>>> = self.ask_agent(host, TOLD_MAX, question).await;
        (host, told.flatten())
    }

    /// Learns from all hosts what they receive.
    pub(crate) async fn read_traffic(&self) -> Answer<TrafficReport> {
        let own = self.controller.node(|node, _| node.id()).await?;
        let others = self.others().await;
        let mut asked = others;
        let unasked = asked.split_off(asked.len().min(ASKED_MAX));
        let asked = stream::iter(asked).map(|host| self.ask_traffic(host));
        let asked = asked.buffer_unordered(ASKED_MAX).collect::<Vec<_>>();
        let (here, mut told) = tokio::join!(self.measure_received(), asked);
        told.push((own, here));
        told.extend(unasked.into_iter().map(|host| (host, None)));
        self.controller.node(move |node, _| report(node, told)).await
    }
}

fn report(node: &Node, told: Vec<(NodeId, Option<Vec<Received>>)>) -> TrafficReport {
    let mut report = TrafficReport::default();
    let silent = |state| matches!(state, MemberState::Suspect | MemberState::Failed);
    let silent = node.db().members().filter(|member| silent(member.state));
    let asked: BTreeSet<NodeId> = told.iter().map(|(host, _)| *host).collect();
    let silent = silent.map(|member| member.id).filter(|host| !asked.contains(host));
    report.untold.extend(silent.map(|host| node.member_name(host)));
    for (host, received) in told {
        let to = node.member_name(host);
        let Some(received) = received else {
            report.untold.push(to);
            continue;
        };
        report.flows.extend(received.into_iter().map(|one| TrafficFlow {
            from: node.member_name(one.from),
            to: to.clone(),
            bytes_per_second: one.bytes_per_second,
        }));
    }
    report.flows.sort_by(|one, other| {
        let names = |flow: &TrafficFlow| (flow.from.clone(), flow.to.clone());
        let busier = other.bytes_per_second.cmp(&one.bytes_per_second);
        busier.then_with(|| names(one).cmp(&names(other)))
    });
    report.untold.sort();
    report
}
