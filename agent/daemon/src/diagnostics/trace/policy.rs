//! Names the policy rule that denied a traced connection or ping.

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use weft_agent_client::views::{self, Trace, TraceFinding, TraceStatus};
use weft_agent_diagnostics::peer_messages::SurveyDepth;
use weft_agent_diagnostics::trace::denial::Denial;
use weft_agent_diagnostics::trace::report::verdict;
use weft_api::NetworkId;
use weft_api::control::HopState;
use weft_collections::{SortedMap, SortedSet};
use weft_datapath::executor::FlowRecord;
use weft_policy::{Port, Predictor, Protocol, Selector, Site, Topology, Verdict, Zone};

use super::Tracer;
use crate::control::Answer;
use crate::policies::enforcer::{Enforced, selector_at};
use crate::runtime::type_erasure::join_all;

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
) -> SortedMap<Flow, TraceFinding> {
    let explained = tokio::task::spawn_blocking(move || {
        let ends = |flow: &Flow| [flow.from, flow.to].map(|ip| Selector::Cidr(ip.into()));
        let selectors: Vec<_> = flows.iter().flat_map(ends).collect();
        let predictor = Predictor::new(
            network.policies().collect(),
            Cow::Borrowed(&site),
            selectors.iter().collect(),
        );
        let hops = flows.into_iter().filter_map(|flow| {
            let ([from, to], mut all) = (ends(&flow), Vec::new());
            for verdict in [Verdict::Allowed, Verdict::WouldDeny, Verdict::Denied] {
                let rows = predictor
                    .iter()
                    .flat_map(|it| it.with_verdict((&from, &to), flow.port, verdict));
                all.extend(rows.filter_map(|row| row.direct().cloned()));
            }
            let (verdict, judgement) = match flow.recorded {
                None => {
                    let weakest = all.iter().min_by_key(|one| one.verdict)?;
                    (weakest.verdict, Some(weakest))
                }
                Some(verdict) => (verdict, all.iter().find(|one| one.verdict == verdict)),
            };
            let denial = Denial {
                network: &network.name,
                policies: network.policies().map(|one| &*one.name).collect(),
                from: flow.from,
                client: match site.topology.zone_of(flow.from.into()) {
                    Zone::Outside => Selector::Outside,
                    Zone::Host | Zone::Container => selector_at(&site.topology, flow.from),
                },
                port: flow.port,
                verdict,
                reason: judgement.map(|one| &one.reason),
            };
            Some((flow, denial.judge(&host)?))
        });
        hops.collect()
    });
    explained.await.unwrap_or_default()
}

impl Tracer {
    /// Returns a hop for each record whose verdict is not "allowed".
    pub(super) async fn explain_records(
        &self,
        records: Vec<(u16, FlowRecord)>,
    ) -> Answer<Vec<(u16, TraceFinding)>> {
        let host = self.core.read(|state| state.member_name(state.id())).await?;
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
    ) -> Option<SortedMap<IpAddr, TraceFinding>> {
        let network = self.enforcer.networks().remove(&id)?;
        let definition = self.core.read(move |state| state.definition(id).cloned());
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
    ) -> Option<TraceFinding> {
        let to = (&[address][..], port_of(Some(port)));
        let each =
            self.enforcer.networks().into_keys().map(|id| self.predict_denials(id, client, to));
        let mut hops = join_all(each).await.into_iter().flatten().flat_map(SortedMap::into_values);
        hops.find(|hop| hop.state == HopState::Fault)
    }

    /// Replaces the guessed cause of lost pings with the policy that denies them.
    pub(super) async fn explain_lost_pings(&self, mut trace: Trace) -> Trace {
        let is_guess = |hop: &TraceFinding| hop.state != HopState::Ok && hop.hop.relies_on_pings();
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

    async fn ping_denial(&self, trace: &Trace) -> Option<TraceFinding> {
        let (from, to) = (&trace.report.from, &trace.report.to);
        let networks = self.enforcer.networks();
        let (id, _) = networks.iter().find(|(_, it)| from.network.as_ref() == Some(&it.name))?;
        let client = (from.host.as_deref()?, &*from.addresses);
        let hops = self.predict_denials(*id, client, (&to.addresses, port_of(None))).await?;
        hops.into_values().find(|hop| hop.state == HopState::Fault)
    }
}
