//! Explains lost pings from a Docker container whose egress uses `docker_gwbridge`.

use weft_agent_diagnostics::trace::Side;
use weft_api::control::{HopState, TraceHop};
use weft_node::endpoints::EgressProvider;

use super::Tracer;
use super::walk::Walk;
use crate::control::Answer;

const FIREWALL_HINT: &str = "run `weft doctor` on that host to probe `docker_gwbridge`";
const IPV6_HINT: &str = "\
    this network's egress uses `docker_gwbridge`, which has no IPv6 by default; for IPv6 egress, \
    create the network with `-o gateway=weft`";

/// Adds the bridge's faults to the hops of a path to the outside, and corrects their hints.
pub(super) async fn explain(this: &Tracer, walk: &Walk, side: &mut Side) -> Answer<()> {
    let (Some(engine), Some(sandbox)) = (&walk.endpoint.engine, &walk.endpoint.sandbox) else {
        return Ok(());
    };
    let network = engine.engine_network.clone();
    let provider = this.core.with_endpoints(move |all| Some(all.hold(&network)?.way_out)).await?;
    if provider == Some(EgressProvider::Engine) {
        set_hint(side, "firewall", FIREWALL_HINT);
        if walk.to.iter().all(|ip| ip.is_ipv6()) {
            set_hint(side, "route", IPV6_HINT);
        }
    }
    let lost = side.pings.iter().find(|ping| ping.to.is_ipv4() && ping.time_us.is_none());
    let Some(lost) = lost else { return Ok(()) };
    let container = (&*sandbox.key, walk.endpoint.called());
    let found = this.host_paths.gateway_fault(container, lost.to).await;
    let (state, detail, hint) = match found {
        Ok(None) => return Ok(()),
        Ok(Some(check)) => (HopState::Fault, check.detail, check.hint),
        Err(why) => (HopState::Unknown, format!("cannot inspect `docker_gwbridge`: {why}"), None),
    };
    side.hops.retain(|hop| state != HopState::Fault || hop.hop != "firewall");
    let (host, hop) = (walk.host.clone(), "way out".to_owned());
    side.hops.push(TraceHop { host, hop, state, detail, hint });
    Ok(())
}

fn set_hint(side: &mut Side, name: &str, hint: &str) {
    let faults = side.hops.iter_mut().filter(|hop| hop.hop == name && hop.state == HopState::Fault);
    faults.for_each(|hop| hop.hint = Some(hint.to_owned()));
}
