//! Names the policy rule that denied a traced connection or ping.

use std::net::IpAddr;

use weft_agent_client::views::{self, Trace, TraceStatus};
use weft_agent_diagnostics::probe::expected::ExpectedProbes;
use weft_agent_diagnostics::trace::locate::BY_PING;
use weft_api::control::{HopState, TraceHop};
use weft_overlay::netlink::executor::{FlowEnd, FlowRecord};
use weft_policy::{Decision, Port, Protocol, Selector, Topology, Verdict, Zone, decide};

use super::container;
use crate::control::{Answer, NetworkRef};
use crate::diagnostics::Diagnostics;
use crate::enforcer::{Enforced, selector_at};

/// Converts a trace's port. A trace without a port sends pings.
pub(super) fn port_of(port: Option<views::Port>) -> Port {
    let (protocol, number) = match port {
        Some(views::Port { number, protocol: views::Protocol::Tcp }) => (Protocol::TCP, number),
        Some(views::Port { number, protocol: views::Protocol::Udp }) => (Protocol::UDP, number),
        None => (Protocol::ICMP, 0),
    };
    Port { protocol, number }
}

/// Predicts the policy hop of a connection that the network's policies deny or would deny.
pub(super) fn predict(
    (network, topology): (&Enforced, &Topology),
    (host, from): (&str, IpAddr),
    (to, port): (IpAddr, Port),
) -> Option<TraceHop> {
    let ends = (&topology.party_at(from), &topology.party_at(to));
    let decision = decide(&network.policies(), ends, port);
    hop((network, topology), (host, from), port, decision)
}

/// Explains the verdict that the filter on `host` has recorded.
fn explain(network: &Enforced, host: &str, record: &FlowRecord) -> Option<TraceHop> {
    let topology = &*network.topology;
    // The filter identifies a container by its interface, whichever address the packet has.
    let address = |end: FlowEnd| {
        let member = topology.members.iter().find(|one| Some(one.mac) == end.owner);
        let other = member.filter(|one| !one.addresses.contains(&end.address));
        other.and_then(|one| one.addresses.first().copied()).unwrap_or(end.address)
    };
    let (from, to) = (address(record.from), address(record.to));
    let ends = (&topology.party_at(from), &topology.party_at(to));
    let mut decision = decide(&network.policies(), ends, record.port);
    if decision.verdict != record.verdict {
        let reason = format!("the policy filter of `{}` reports this verdict", network.name);
        decision = Decision { verdict: record.verdict, reason };
    }
    hop((network, topology), (host, from), record.port, decision)
}

fn hop(
    (network, topology): (&Enforced, &Topology),
    (host, from): (&str, IpAddr),
    port: Port,
    Decision { verdict, reason }: Decision,
) -> Option<TraceHop> {
    let (state, verb) = match verdict {
        Verdict::Allowed => return None,
        Verdict::WouldDeny => (HopState::Ok, "would be"),
        Verdict::Denied => (HopState::Fault, "is"),
    };
    let client = match topology.zone_of(from.into()) {
        Zone::Outside => Selector::Outside,
        Zone::Host | Zone::Container => selector_at(topology, from),
    };
    let hint = if port.protocol == Protocol::ICMP {
        "to test an allowed port instead of pings, add `:PORT` to the destination".to_owned()
    } else if client == Selector::Host {
        "allow `host`, or give an outside client's address as the trace's source".to_owned()
    } else {
        format!("`weft flows --denied --network {}` lists the denied real traffic", network.name)
    };
    Some(TraceHop {
        host: host.to_owned(),
        hop: "policy".to_owned(),
        state,
        detail: format!("{port} {verb} denied: {reason}; the client {from} matches `{client}`"),
        hint: Some(hint).filter(|_| state == HopState::Fault),
    })
}

impl Diagnostics {
    /// Keeps a trace's probes out of this host's flow log, until [`Self::denied_probes`].
    pub(super) async fn expect_probes(&self, id: u64, mut probes: ExpectedProbes) {
        if self.enforcer.networks().is_empty() {
            return;
        }
        if !probes.hosts.is_empty() {
            probes.hosts.extend(container::host_addresses().await);
        }
        let expected = self.overlay.with_flow_reader(move |reader| {
            reader.expect_probes(id, &probes.source_ports.clone(), move |record| {
                probes.includes(record.from.address, record.to.address, record.port)
            })
        });
        if let Some(Err(error)) = expected.await {
            tracing::warn!(%error, "cannot keep a trace's probes out of the flow log");
        }
    }

    /// Returns the probes that this host's filter denied or would deny, by source port.
    pub(super) async fn denied_probes(&self, id: u64) -> Answer<Vec<(u16, TraceHop)>> {
        if self.enforcer.networks().is_empty() {
            return Ok(Vec::new());
        }
        let records = self.overlay.with_flow_reader(move |reader| reader.take_probes(id)).await;
        self.explain_records(records.unwrap_or_default()).await
    }

    /// Returns a hop for each record whose verdict is not "allowed".
    pub(super) async fn explain_records(
        &self,
        records: Vec<(u16, FlowRecord)>,
    ) -> Answer<Vec<(u16, TraceHop)>> {
        let networks = self.enforcer.networks();
        let host = self.core.with_node(|node, _| node.member_name(node.id())).await?;
        let explained = records.into_iter().filter_map(|(port, record)| {
            Some((port, explain(networks.get(&record.network)?, &host, &record)?))
        });
        Ok(explained.collect())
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
        report.verdict = format!("`{}` to `{}`: {}", report.from.name, report.to.name, hop.detail);
        (report.fault, report.passes, trace.status) = (Some(hop), Some(false), TraceStatus::Failed);
        trace
    }

    async fn ping_denial(&self, trace: &Trace) -> Option<TraceHop> {
        let (from, to) = (&trace.report.from, &trace.report.to);
        let networks = self.enforcer.networks();
        let (id, network) =
            networks.iter().find(|(_, it)| from.network.as_ref() == Some(&it.name))?;
        let definition = self.definitions.resolve(&NetworkRef::new(id.to_string())).await.ok()?;
        let topology = self.cluster_topology(&definition).await.ok()?;
        let client = (from.host.as_deref()?, *from.addresses.first()?);
        let denied = |to: &IpAddr| predict((network, &topology), client, (*to, port_of(None)));
        to.addresses.iter().filter_map(denied).find(|hop| hop.state == HopState::Fault)
    }
}
