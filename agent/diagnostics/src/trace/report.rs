//! Combines the trace results of the source host and the destination host, and locates the fault.

use weft_agent_client::firewall;
use weft_agent_client::views::{HopKind, PathReport, SubjectKind, TraceCode, TraceFinding};
use weft_api::control::{HopState, TraceEnd};
use weft_collections::SharedSort;

use super::known::agent_hint;
use super::{Hops, Loss, Ping, SideReport, attributed, listed, subject_of};

/// The remote host's hops, in the order in which an incoming packet and then its reply pass the
/// checked components.
const ARRIVAL: &[HopKind] = &[
    HopKind::Tunnel,
    HopKind::Bridge,
    HopKind::Container,
    HopKind::Port,
    HopKind::Interface,
    HopKind::Address,
    HopKind::Firewall,
    HopKind::Route,
    HopKind::Neighbour,
    HopKind::TunnelNeighbour,
    HopKind::TunnelFdb,
    HopKind::Encryption,
    HopKind::Underlay,
    HopKind::Agent,
];

/// The outcome of a trace request to a host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HostResult {
    /// The host returned its observations.
    Observed(SideReport),
    /// The agent responds to tunnel probes, but not on this gossip port.
    GossipBlocked(u16),
    /// The agent could not inspect the path, for this reason.
    Failed(String),
    /// The agent did not respond.
    NoResponse,
    /// No local agent is running to send the request.
    NoLocalAgent,
    /// This end of the path is outside the cluster, so there is no agent to ask.
    External,
}

impl HostResult {
    const fn side(&self) -> Option<&SideReport> {
        if let Self::Observed(side) = self { Some(side) } else { None }
    }

    /// Ignores lost large pings that exceed `mtu`, the destination container's own MTU. Their loss
    /// is not a fault of the path.
    fn ignore_oversized_pings(&mut self, mtu: Option<u32>) {
        let (Self::Observed(side), Some(mtu)) = (self, mtu) else { return };
        for ping in &mut side.pings {
            ping.size = ping.size.filter(|size| ping.whole || *size <= mtu);
        }
    }
}

/// Builds the report.
pub fn report(
    from: TraceEnd,
    to: TraceEnd,
    mut near: HostResult,
    mut far: HostResult,
) -> PathReport {
    let mtu = |part: &HostResult| part.side().and_then(|side| side.mtu);
    let (near_mtu, far_mtu) = (mtu(&near), mtu(&far));
    near.ignore_oversized_pings(far_mtu);
    far.ignore_oversized_pings(near_mtu);
    let passes = passes(&near, &far);
    let mut hops: Vec<TraceFinding> = Vec::new();
    let hosts = [(&from, &near, &to, &far), (&to, &far, &from, &near)];
    for (number, (own, part, other, others)) in hosts.into_iter().enumerate() {
        let Some(host) = own.host.as_deref() else { continue };
        let mut its = part_of(&Hops::on(host), own, part, other, others, passes);
        if number == 1 {
            let place = |hop: &TraceFinding| ARRIVAL.iter().position(|kind| *kind == hop.hop);
            its.shared_sort_by_key(|hop| place(hop).unwrap_or(ARRIVAL.len()));
        }
        // Drop duplicate hops: two containers on one host both report the same bridge.
        its.retain(|hop| !hops.iter().any(|earlier| is_same_row(earlier, hop)));
        hops.extend(its);
    }
    let has_near_pings = near.side().is_some_and(|side| !side.pings.is_empty());
    let (own, other, sender) =
        if has_near_pings { (&from, &to, &near) } else { (&to, &from, &far) };
    let mut round_trip_us = None;
    if let (Some(host), Some(side)) = (own.host.as_deref(), sender.side()) {
        let at_sender = Hops::on(host).about(subject_of(other));
        let lost = side.loss.map(|loss| lost(&at_sender, other, loss));
        let mut last = lost.or_else(|| packets(&at_sender, own, other, &side.pings));
        if let Some(hop) = last.as_mut().filter(|hop| hop.hop == HopKind::Packets && hop.is_fault())
            && [&near, &far].contains(&&HostResult::NoLocalAgent)
        {
            let there = other.host.as_deref().unwrap_or_default();
            hop.hint =
                Some(format!("no agent runs on this host, so run `weft trace` on `{there}`"));
        }
        // If an earlier hop checks the same component as the final result, as for packet loss
        // between the hosts, keep only the final result.
        hops.retain(|hop| last.as_ref().is_none_or(|last| last.hop != hop.hop));
        hops.extend(last);
        round_trip_us = side.pings.iter().filter_map(|ping| ping.time_us).min();
    }
    let fault = first(&hops).cloned();
    if near == HostResult::External {
        // Weft cannot send from an external address, so only the reverse direction was tested.
        let detail = format!("connections from {} were not tested", from.name);
        let hint =
            "only published ports are reachable from outside; test one from the external host";
        let verdict = format!("{}; {detail}", verdict(&to, &from, fault.as_ref(), passes));
        let host = to.host.as_deref().unwrap_or_default();
        let at_ingress = Hops::on(host).about(subject_of(&from));
        hops.insert(0, at_ingress.unknown(TraceCode::IngressNotTested, detail, hint));
        return PathReport { from, to, hops, passes: None, round_trip_us, fault, verdict };
    }
    let verdict = verdict(&from, &to, fault.as_ref(), passes);
    PathReport { from, to, hops, passes, round_trip_us, fault, verdict }
}

/// Adjusts the results for a host whose agent is down.
///
/// Hints say to start the agent instead of promising an automatic repair, and the path between the
/// hosts is judged by pings instead of tunnel probes.
pub fn without_agent(host: &str, mut side: SideReport) -> SideReport {
    let hops = Hops::on(host);
    let start = "start the agent (`weft doctor` shows why it exited)";
    let passes = side.pings.iter().any(|ping| ping.time_us.is_some());
    for hop in &mut side.hops {
        // A finding that replaces this one is about the same peer.
        let at_peer = hops.about(hop.subject.clone());
        if hop.code.is_repaired_by_agent() {
            hop.hint = Some(format!("{start}, which repairs this"));
        } else if hop.hop == HopKind::TunnelNeighbour && hop.is_fault() {
            let why = "the address is unused, was assigned after the agent exited, or its \
                 neighbour entry was deleted";
            hop.hint = Some(format!("{why}: {start}"));
            hop.state = if passes { HopState::Unknown } else { HopState::Fault };
        } else if hop.hop.is_between_hosts() && passes {
            *hop = at_peer.ok(TraceCode::HostReachable, "the other host is reachable");
        } else if hop.hop.is_between_hosts() && side.host_answers == Some(false) {
            let hint = "check that the other host is up; if it always ignores pings, run `weft \
                 trace` on that host";
            let detail = "the other host does not reply to pings";
            *hop = at_peer.fault(TraceCode::HostUnreachable, detail, hint);
        } else if hop.hop.is_between_hosts() {
            hop.hint = Some(start.to_owned());
        }
    }
    let detail = "the agent does not respond, so this host receives no updates from the cluster";
    let hint = format!("{start}; to check the other host, run `weft trace` on it");
    // Report the stopped agent as the fault only if no ping was lost. The kernel forwards packets
    // without the agent, so any packet loss has another cause.
    let is_all = side.pings.iter().all(Ping::is_well) && side.loss.is_none();
    let state = if is_all { HopState::Fault } else { HopState::Unknown };
    side.hops.push(hops.make(TraceCode::AgentStopped, state, detail.to_owned(), Some(hint)));
    side
}

/// Builds the trace report for a source and a destination that have no network in common.
pub fn no_common_network(from: TraceEnd, to: TraceEnd) -> PathReport {
    let host = from.host.clone().unwrap_or_default();
    let network = |end: &TraceEnd| end.network.clone().unwrap_or_default();
    let detail = format!(
        "`{}` is in network `{}` and `{}` is in `{}`; networks are isolated",
        from.name,
        network(&from),
        to.name,
        network(&to)
    );
    let hint = format!(
        "attach `{}` to `{}`; in Docker, create a shared network with `weft network create NAME \
         --docker`",
        to.name,
        network(&from)
    );
    let hop =
        Hops::on(&host).about(subject_of(&to)).fault(TraceCode::NoCommonNetwork, detail, hint);
    let verdict = verdict(&from, &to, Some(&hop), None);
    let (hops, fault) = (vec![hop.clone()], Some(hop));
    PathReport { from, to, hops, passes: None, round_trip_us: None, fault, verdict }
}

/// Returns whether all pings got a reply, which proves that both directions work.
///
/// Pings from the destination (`far`) count only if the source (`near`) sent none, because the
/// source's firewall may drop incoming pings and still admit replies.
fn passes(near: &HostResult, far: &HostResult) -> Option<bool> {
    let mut sides = [near, far].into_iter().filter_map(HostResult::side);
    let sender = sides.find(|side| !side.pings.is_empty())?;
    Some(sender.pings.iter().all(Ping::is_well))
}

fn part_of(
    hops: &Hops<'_>,
    own: &TraceEnd,
    part: &HostResult,
    other: &TraceEnd,
    others: &HostResult,
    passes: Option<bool>,
) -> Vec<TraceFinding> {
    let there = format!("run `weft trace {} {}` on that host", own.name, other.name);
    match part {
        HostResult::Observed(side) => {
            let mut its = side.hops.clone();
            if side.is_silent && matches!(others, HostResult::NoResponse) {
                its.retain(|hop| !hop.hop.is_between_hosts());
                its.extend(unanswered(hops, other, side, passes));
            }
            if side.is_silent && others.side().is_some_and(has_explicit_error) {
                let silent = its.iter_mut().filter(|hop| hop.hop.is_between_hosts());
                silent.for_each(|hop| hop.state = HopState::Unknown);
            }
            if let Some(fault) =
                others.side().and_then(|others| blocked_encrypted_tunnel(hops, other, side, others))
            {
                let well =
                    its.iter_mut().filter(|hop| hop.hop == HopKind::Encryption && !hop.is_fault());
                well.for_each(|hop| hop.clone_from(&fault));
            }
            if side.answers_here == Some(false)
                && passes != Some(true)
                && !its.iter().any(|hop| hop.hop == HopKind::Firewall && !hop.is_fault())
                && !its.iter().any(is_certain_fault)
            {
                let detail = format!("`{}` does not reply to pings from its own host", own.name);
                let hint = "check `nft list ruleset` in the container; it may block only ping, so \
                            trace a port (NAME:PORT)";
                its.push(hops.about(subject_of(own)).fault(TraceCode::PingsIgnored, detail, hint));
            }
            its
        }
        HostResult::GossipBlocked(port) => {
            let detail = "the agent is running, but its gossip port is blocked";
            vec![hops.fault(
                TraceCode::GossipPortBlocked,
                detail,
                firewall::allow(&format!("UDP and TCP port {port}")),
            )]
        }
        HostResult::Failed(why) => {
            let detail = format!("the host was not inspected: {why}");
            vec![hops.unknown(
                TraceCode::HostNotInspected,
                detail,
                "trace again, and check the agent's log",
            )]
        }
        HostResult::NoResponse => {
            let detail = if passes == Some(true) {
                "the agent does not respond"
            } else {
                "the agent does not respond, so its host was not inspected"
            };
            vec![hops.fault(TraceCode::AgentNoResponse, detail, agent_hint(hops.host))]
        }
        HostResult::NoLocalAgent => {
            vec![hops.unknown(
                TraceCode::HostNotInspected,
                "the host was not inspected, because the local agent is down",
                there,
            )]
        }
        HostResult::External => Vec::new(),
    }
}

/// Detects a WireGuard tunnel that a firewall blocks, although its session is still valid.
///
/// Session keys stay valid for minutes, so they do not prove that the tunnel works. The tunnel
/// counts as blocked if both containers send pings, no local fault stops those pings, and this host
/// receives nothing from the tunnel.
fn blocked_encrypted_tunnel(
    hops: &Hops<'_>,
    other: &TraceEnd,
    side: &SideReport,
    others: &SideReport,
) -> Option<TraceFinding> {
    let sends_without_reply = |side: &SideReport| {
        !side.pings.is_empty()
            && side.pings.iter().all(|ping| ping.time_us.is_none())
            && side.answers_here != Some(false)
            && !side.hops.iter().any(is_certain_fault)
    };
    let port = side.deaf_at.filter(|_| sends_without_reply(side) && sends_without_reply(others))?;
    let host = other.host.as_deref()?;
    let detail = format!("the WireGuard session with `{host}` is valid, but no packet arrives");
    let hint = format!("on this host, {}", firewall::allow(&format!("incoming UDP port {port}")));
    Some(hops.named(SubjectKind::Node, host).fault(TraceCode::EncryptedTunnelBlocked, detail, hint))
}

/// Describes the underlay to a host whose agent does not respond to probes.
fn unanswered(
    hops: &Hops<'_>,
    other: &TraceEnd,
    side: &SideReport,
    passes: Option<bool>,
) -> Option<TraceFinding> {
    let host = other.host.as_deref()?;
    let hops = hops.named(SubjectKind::Node, host);
    if side.host_answers == Some(true) || passes == Some(true) {
        let detail = format!("`{host}` is reachable, but its agent does not reply to probes");
        return Some(hops.ok(TraceCode::HostReachable, detail));
    }
    let detail =
        format!("`{}` cannot reach `{host}`: neither its agent nor its kernel replies", hops.host);
    let hint = format!(
        "check that `{host}` is up, then this host's routes and neighbours, and the network"
    );
    Some(hops.fault(TraceCode::HostUnreachable, detail, hint))
}

fn lost(hops: &Hops<'_>, other: &TraceEnd, Loss { lost, by_hosts }: Loss) -> TraceFinding {
    let detail = format!("{lost} of {} pings to `{}` were lost", Loss::OF, other.name);
    if by_hosts {
        let hint = "check the network between the hosts, with `ip -s link` on both and `mtr`";
        let peer = other.host.as_deref().unwrap_or_default();
        return hops.named(SubjectKind::Node, peer).fault(
            TraceCode::UnderlayLoss,
            format!("{detail}, and so are pings between the hosts"),
            hint,
        );
    }
    let hint = "run `weft ping NODE` for the other host, and check `nft list ruleset` and `tc -s \
                qdisc` in both containers";
    hops.fault(TraceCode::SomePingsLost, detail, hint)
}

fn packets(
    hops: &Hops<'_>,
    own: &TraceEnd,
    other: &TraceEnd,
    pings: &[Ping],
) -> Option<TraceFinding> {
    if pings.is_empty() {
        return None;
    }
    let (from, to) = (&own.name, &other.name);
    let silent = pings.iter().filter(|ping| ping.time_us.is_none()).map(|ping| ping.to);
    let silent: Vec<_> = silent.collect();
    let look = "run `weft trace` to a port (NAME:PORT) to see where the packets are dropped";
    if !silent.is_empty() {
        let detail =
            format!("`{from}` gets no ping reply from {}; the cause is unknown", listed(silent));
        return Some(hops.fault(TraceCode::PingsUnanswered, detail, look));
    }
    if let Some(ping) = pings.iter().find(|ping| !ping.is_well()) {
        let size = ping.size.unwrap_or_default();
        let detail = format!("small packets reach {}, but packets of {size} bytes do not", ping.to);
        let hint = "check the MTU of both containers, and run `weft ping NODE` for the other host";
        return Some(hops.fault(TraceCode::LargePingsLost, detail, hint));
    }
    let size = pings.iter().filter_map(|ping| ping.size).min();
    let size = size.map_or_else(String::new, |size| format!(" of up to {size} bytes"));
    Some(hops.ok(TraceCode::PingsAnswered, format!("`{to}` replies to pings{size}")))
}

/// Whether two findings would print as the same row. This only shortens the list of hops: both
/// findings have the same rank, and the first one stays.
fn is_same_row(one: &TraceFinding, other: &TraceFinding) -> bool {
    (&one.host, &one.hop, one.state, &one.detail, &one.hint)
        == (&other.host, &other.hop, other.state, &other.detail, &other.hint)
}

/// Returns whether a host got an explicit error for the underlay, rather than a timeout.
fn has_explicit_error(side: &SideReport) -> bool {
    !side.is_silent && side.hops.iter().any(|hop| hop.hop.is_between_hosts() && hop.is_fault())
}

/// Whether a finding is a fault that was seen in kernel state, and not inferred from a timeout.
fn is_certain_fault(hop: &TraceFinding) -> bool {
    hop.is_fault() && hop.hop.cause_rank() == 0
}

/// Returns the faulty trace hop that is the most likely root cause.
fn first(hops: &[TraceFinding]) -> Option<&TraceFinding> {
    hops.iter().filter(|hop| hop.is_fault()).min_by_key(|hop| hop.hop.cause_rank())
}

/// Returns whether the only faults are timeouts, which a busy host can also cause.
pub fn has_only_timeouts(report: &PathReport) -> bool {
    report
        .fault
        .as_ref()
        .is_some_and(|fault| fault.hop == HopKind::Name || fault.hop.relies_on_pings())
}

/// Summarises a trace that sent only pings, and names the hop that has the fault.
pub fn verdict(
    from: &TraceEnd,
    to: &TraceEnd,
    fault: Option<&TraceFinding>,
    passes: Option<bool>,
) -> String {
    let pings = if [from, to].iter().all(|it| it.host.is_some()) { "pings" } else { "small pings" };
    let (from, to) = (&from.name, &to.name);
    match (fault, passes) {
        (None, Some(true)) => format!(
            "packets pass from `{from}` to `{to}` and back. Only {pings} were sent; add `:PORT` \
             to test a port"
        ),
        (None, _) => {
            format!("no fault was found from `{from}` to `{to}`, but no ping could be sent")
        }
        (Some(fault), Some(true)) => format!("pings pass, but {}", attributed(fault)),
        (Some(fault), _) => format!("`{from}` to `{to}`: {}", attributed(fault)),
    }
}
