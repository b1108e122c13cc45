//! Names the policy rule that denied a traced connection or ping.

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use weft_agent_client::views::{self, Trace, TraceStatus};
use weft_agent_diagnostics::peer_messages::SurveyDepth;
use weft_agent_diagnostics::trace::Hops;
use weft_agent_diagnostics::trace::locate::BY_PING;
use weft_agent_diagnostics::trace::report::verdict;
use weft_api::NetworkId;
use weft_api::control::{HopState, TraceHop};
use weft_collections::{SortedMap, SortedSet};
use weft_datapath::executor::FlowRecord;
use weft_policy::{Decision, Port, Predictor, Protocol, Selector, Site, Topology, Verdict, Zone};

use super::Tracer;
use crate::control::Answer;
use crate::policies::enforcer::{Enforced, selector_at};

/// How long a prediction waits for the nodes to report their containers.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(4);

/// A connection, with the verdict that a filter has recorded for it, if any.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Flow {
    from: IpAddr,
    to: IpAddr,
    port: Port,
    recorded: Option<Verdict>,
}

impl Flow {
    fn of(record: &FlowRecord, topology: &Topology) -> Self {
        let FlowRecord { from, to, port, verdict, .. } = *record;
        // The filter identifies a container by its interface, whichever address the packet has.
        let member = topology.members.iter().find(|one| Some(one.mac) == from.owner);
        let other = member.filter(|one| !one.addresses.contains(&from.address));
        let from = other.and_then(|one| one.addresses.first().copied()).unwrap_or(from.address);
        Self { from, to: to.address, port, recorded: Some(verdict) }
    }
}

/// Converts a trace's port. A trace without a port sends pings.
pub(super) fn port_of(port: Option<views::Port>) -> Port {
    let (protocol, number) = match port {
        Some(views::Port { number, protocol: views::Protocol::Tcp }) => (Protocol::TCP, number),
        Some(views::Port { number, protocol: views::Protocol::Udp }) => (Protocol::UDP, number),
        None => (Protocol::ICMP, 0),
    };
    Port { protocol, number }
}

/// Returns a hop on `host` for each flow that is denied or would be denied.
async fn explain(
    network: Arc<Enforced>,
    site: Site,
    host: String,
    flows: SortedSet<Flow>,
) -> SortedMap<Flow, TraceHop> {
    let explained = tokio::task::spawn_blocking(move || {
        let ends = |flow: &Flow| [flow.from, flow.to].map(|ip| Selector::Cidr(ip.into()));
        let selectors: Vec<_> = flows.iter().flat_map(ends).collect();
        let predictor = Predictor::new(
            network.scoped().collect(),
            Cow::Borrowed(&site),
            selectors.iter().collect(),
        );
        let hops = flows.into_iter().filter_map(|flow| {
            let ([from, to], mut all) = (ends(&flow), Vec::new());
            for verdict in [Verdict::Allowed, Verdict::WouldDeny, Verdict::Denied] {
                let rows = predictor
                    .iter()
                    .flat_map(|it| it.with_verdict((&from, &to), flow.port, verdict));
                all.extend(rows.map(|row| row.direct().clone()));
            }
            let decision = match flow.recorded {
                None => all.into_iter().min_by_key(|one| one.verdict)?,
                Some(verdict) => {
                    let reason = "the policy filter reports this verdict".to_owned();
                    let same = all.into_iter().find(|one| one.verdict == verdict);
                    same.unwrap_or(Decision { verdict, reason })
                }
            };
            Some((flow, hop((&network, &site.topology), (&host, flow.from), flow.port, decision)?))
        });
        hops.collect()
    });
    explained.await.unwrap_or_default()
}

fn hop(
    (network, topology): (&Enforced, &Topology),
    (host, from): (&str, IpAddr),
    port: Port,
    Decision { verdict, mut reason }: Decision,
) -> Option<TraceHop> {
    let (state, verb) = match verdict {
        Verdict::Allowed => return None,
        Verdict::WouldDeny => (HopState::Ok, "would be"),
        Verdict::Denied => (HopState::Fault, "is"),
    };
    if !reason.contains("policy `") {
        let names = network.scoped().map(|one| format!("policy `{}`", one.name));
        reason += &format!(" (`{}` has {})", network.name, Vec::from_iter(names).join(", "));
    }
    let client = match topology.zone_of(from.into()) {
        Zone::Outside => Selector::Outside,
        Zone::Host | Zone::Container => selector_at(topology, from),
    };
    // The reason has a note if the client matches something else than its address suggests.
    if !reason.contains("client matches `") && !reason.contains("proxy match `") {
        reason += &format!("; the client {from} matches `{client}`");
    }
    let hint = if port.protocol == Protocol::ICMP {
        "to test an allowed port instead of pings, add `:PORT` to the destination".to_owned()
    } else if client == Selector::Host {
        "allow `host`, or give an outside client's address as the trace's source".to_owned()
    } else {
        format!("`weft flows --denied --network {}` lists the denied real traffic", network.name)
    };
    let detail = format!("{port} {verb} denied: {reason}");
    Some(Hops { host }.make("policy", state, detail, (state == HopState::Fault).then_some(hint)))
}

impl Tracer {
    /// Returns a hop for each record whose verdict is not "allowed".
    pub(super) async fn explain_records(
        &self,
        records: Vec<(u16, FlowRecord)>,
    ) -> Answer<Vec<(u16, TraceHop)>> {
        let host = self.core.with_node(|node, _| node.member_name(node.id())).await?;
        let mut all = Vec::new();
        for (id, network) in self.enforcer.networks() {
            let denied =
                records.iter().filter(|(_, it)| it.network == id && it.verdict != Verdict::Allowed);
            let flows: Vec<_> =
                denied.map(|(port, it)| (*port, Flow::of(it, &network.topology))).collect();
            if flows.is_empty() {
                continue;
            }
            let survey = self.surveys.survey(id, SurveyDepth::Members).await?;
            let site = self.surveys.assemble(id, vec![(host.clone(), survey)]).await?.site;
            let distinct = flows.iter().map(|(_, flow)| *flow).collect();
            let hops = explain(network, site, host.clone(), distinct).await;
            all.extend(
                flows.iter().filter_map(|(port, flow)| Some((*port, hops.get(flow)?.clone()))),
            );
        }
        Ok(all)
    }

    /// Predicts the denials that no filter can report, by destination. Of the addresses `from`, the
    /// client is the one of a container in the network, or else the last one.
    pub(super) async fn predict_denials(
        &self,
        id: NetworkId,
        (host, from): (&str, &[IpAddr]),
        (to, port): (&[IpAddr], Port),
    ) -> Option<SortedMap<IpAddr, TraceHop>> {
        let network = self.enforcer.networks().remove(&id)?;
        let definition = self.core.with_node(move |node, _| node.db().definition(id).cloned());
        let definition = definition.await.ok()??;
        let survey = self.surveys.survey_cluster(&definition, SurveyDepth::Members);
        let site = tokio::time::timeout(SURVEY_TIMEOUT, survey).await.ok()?.ok()?.site;
        let from =
            *from.iter().find(|ip| site.topology.member_at(**ip).is_some()).or(from.last())?;
        let flows = to.iter().map(|&to| Flow { from, to, port, recorded: None }).collect();
        let hops = explain(network, site, host.to_owned(), flows).await;
        Some(hops.into_iter().map(|(flow, hop)| (flow.to, hop)).collect())
    }

    /// Predicts whether the policies of any network deny a connection to a host's port.
    pub(super) async fn predict_at_port(
        &self,
        client: (&str, &[IpAddr]),
        address: IpAddr,
        port: views::Port,
    ) -> Option<TraceHop> {
        let to = (&[address][..], port_of(Some(port)));
        let each =
            self.enforcer.networks().into_keys().map(|id| self.predict_denials(id, client, to));
        let mut hops = join_all(each).await.into_iter().flatten().flat_map(SortedMap::into_values);
        hops.find(|hop| hop.state == HopState::Fault)
    }

    /// Replaces the guessed cause of lost pings with the policy that denies them.
    pub(super) async fn explain_lost_pings(&self, mut trace: Trace) -> Trace {
        let is_guess = |hop: &TraceHop| hop.state != HopState::Ok && BY_PING.contains(&&*hop.hop);
        let has_other_cause = trace.report.fault.as_ref().is_some_and(|hop| !is_guess(hop));
        if trace.report.passes == Some(true) || has_other_cause {
            return trace;
        }
        let Some(hop) = self.ping_denial(&trace).await else { return trace };
        let report = &mut trace.report;
        report.hops.retain(|hop| !is_guess(hop));
        report.hops.push(hop.clone());
        report.verdict = verdict(&report.from, &report.to, Some(&hop), Some(false));
        (report.fault, report.passes, trace.status) = (Some(hop), Some(false), TraceStatus::Failed);
        trace
    }

    async fn ping_denial(&self, trace: &Trace) -> Option<TraceHop> {
        let (from, to) = (&trace.report.from, &trace.report.to);
        let networks = self.enforcer.networks();
        let (id, _) = networks.iter().find(|(_, it)| from.network.as_ref() == Some(&it.name))?;
        let client = (from.host.as_deref()?, &*from.addresses);
        let hops = self.predict_denials(*id, client, (&to.addresses, port_of(None))).await?;
        hops.into_values().find(|hop| hop.state == HopState::Fault)
    }
}
