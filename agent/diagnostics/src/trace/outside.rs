//! Evaluates the further tests of a destination outside Weft's networks. No agent observes such a
//! path, and one handshake shows neither its MTU nor the loss on one of several routes.

use weft_agent_client::views::{Outcome, TraceCode};
use weft_api::control::HopState;

use super::summary::{Owner, Tested};
use super::{Hops, subject_of};
use crate::probe::path_mtu::FullSize;

/// Tunnels rarely reduce a path's MTU below this size, but filters often limit pings to less.
const PLAUSIBLE_MTU_MIN: u32 = 1200;

/// Reduces the connections to each outside address to one result. They differ only in their source
/// ports, which select the ECMP path.
pub fn merge_flows(host: &str, tested: Vec<Tested>) -> Vec<Tested> {
    let is_outside = |one: &Tested| one.owner == Owner::Machine && one.end.host.is_none();
    let mut groups: Vec<Vec<Tested>> = Vec::new();
    for one in tested {
        match groups.iter_mut().find(|all| is_outside(&one) && all[0].end == one.end) {
            Some(group) => group.push(one),
            None => groups.push(vec![one]),
        }
    }
    groups.into_iter().map(|flows| merge(host, flows)).collect()
}

fn merge(host: &str, mut flows: Vec<Tested>) -> Tested {
    let is_lost = |one: &&Tested| one.finding.code == TraceCode::ConnectionTimedOut;
    let is_connected = |one: &Tested| one.outcome == Outcome::Connected;
    let (lost, all) = (flows.iter().filter(is_lost).count(), flows.len());
    let connected = flows.iter().filter(|one| is_connected(one)).count();
    let mut result = flows.swap_remove(flows.iter().position(is_connected).unwrap_or(0));
    if connected > 0 && lost > 0 {
        let name = &result.end.name;
        let detail = format!(
            "{lost} of {all} connections to {name} got no reply, although they differ only in \
             their source ports"
        );
        let hint = "check the server's accept queue (`ss -lnt`) and rate limits, each ECMP path or \
                    bond member on the way, and each backend of its load balancer";
        let hops = Hops::on(host).about(subject_of(&result.end));
        result.finding = hops.fault(TraceCode::SomeConnectionsLost, detail, hint);
    } else if connected > 0 && connected < all && !result.finding.is_fault() {
        // This need not be a fault, because a server may limit each client's connections.
        let (name, failed) = (&result.end.name, all - connected);
        let detail = format!(
            "{failed} of {all} connections to {name} were refused or failed, although they differ \
             only in their source ports"
        );
        let hint = "the cause is unknown; look for a rate limit or a full conntrack table on this \
                    host, on the path and on the server, and check each backend of a load balancer";
        let (hops, code) =
            (Hops::on(host).about(subject_of(&result.end)), TraceCode::SomeConnectionsRefused);
        result.finding = hops.make(code, HopState::Unknown, detail, Some(hint.to_owned()));
    } else if connected > 1 && result.finding.state == HopState::Ok {
        result.finding.detail += &format!(" from {connected} source ports");
    }
    result
}

/// Adds the result of the full-size pings to a connection that worked. `host` is the client's host.
pub fn apply_full_size(tested: &mut Tested, host: &str, result: FullSize) {
    let (hops, name) = (Hops::on(host).about(subject_of(&tested.end)), &tested.end.name);
    match result {
        FullSize::Passes(size) => {
            let detail = format!("`{name}` replies to pings of {size} bytes");
            tested.hops.push(hops.ok(TraceCode::PingsAnswered, detail));
            tested.passes_full_size = true;
        }
        FullSize::Untested => {
            let detail = format!("`{name}` ignores pings, so full-size packets were not tested");
            tested.hops.push(hops.make(
                TraceCode::FullSizeNotTested,
                HopState::Unknown,
                detail,
                None,
            ));
        }
        FullSize::Lost { size, passes } => {
            let detail = format!(
                "pings of {passes} bytes reach `{name}`, but those of {size} bytes, the size of \
                 the connection's packets, are lost without an ICMP error"
            );
            let hint = format!(
                "if large transfers hang, let the ICMP errors \"fragmentation needed\" and \
                 \"packet too big\" pass, or lower the client's MTU to {passes}"
            );
            let is_likely = passes >= PLAUSIBLE_MTU_MIN;
            let state = if is_likely { HopState::Fault } else { HopState::Unknown };
            let hop = hops.make(TraceCode::LargePingsLost, state, detail, Some(hint));
            if tested.finding.state == HopState::Ok || is_likely && !tested.finding.is_fault() {
                tested.finding = hop;
            } else {
                tested.hops.push(hop);
            }
        }
    }
}
