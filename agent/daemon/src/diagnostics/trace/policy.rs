//! Names the policy rule that denied a traced connection or ping.

use std::net::IpAddr;

use weft_agent_client::views::{self, Trace, TraceStatus};
use weft_agent_diagnostics::trace::locate::BY_PING;
use weft_api::control::{HopState, TraceHop};
use weft_policy::{Port, Protocol, Topology, Verdict, decide};

use crate::control::NetworkRef;
use crate::diagnostics::Diagnostics;
use crate::enforcer::Enforced;

/// Converts a trace's port. A trace without a port sends pings.
pub(super) fn port_of(port: Option<views::Port>) -> Port {
    let (protocol, number) = match port {
        Some(views::Port { number, protocol: views::Protocol::Tcp }) => (Protocol::TCP, number),
        Some(views::Port { number, protocol: views::Protocol::Udp }) => (Protocol::UDP, number),
        None => (Protocol::ICMP, 0),
    };
    Port { protocol, number }
}

/// Returns the fault for a connection that the network's policies deny. `host` is the client's.
pub(super) fn denial(
    (network, topology): (&Enforced, &Topology),
    (host, from): (&str, IpAddr),
    (to, port): (IpAddr, Port),
) -> Option<TraceHop> {
    let ends = (&topology.party_at(from), &topology.party_at(to));
    let decision = decide(&network.policies(), ends, port);
    (decision.verdict == Verdict::Denied).then(|| TraceHop {
        host: host.to_owned(),
        hop: "policy".to_owned(),
        state: HopState::Fault,
        detail: format!("{port} is denied: {}", decision.reason),
        hint: Some(if port.protocol == Protocol::ICMP {
            "to test an allowed port instead of pings, add `:PORT` to the destination".to_owned()
        } else {
            format!("`weft flows --denied --network {}` lists the denied flows", network.name)
        }),
    })
}

impl Diagnostics {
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
        let denied = |to: &IpAddr| denial((network, &topology), client, (*to, port_of(None)));
        to.addresses.iter().find_map(denied)
    }
}
