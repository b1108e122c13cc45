//! Finds the live flows that a change of policies would cut.

use std::borrow::Cow;

use weft_agent_client::policy::{Flow, FlowKey};
use weft_agent_diagnostics::peer_messages::Connections;
use weft_collections::{SortedMap, SortedSet};
use weft_policy::{PolicySet, Predictor, Selector, Site, TooLarge, Verdict, Via, Zone};

use super::surveys::ClusterSurvey;
use crate::policies::enforcer::{now_ms, selector_at};

const PARTIAL_LISTED_MAX: usize = 50;

/// Returns the selectors under which an open connection is listed.
pub(super) fn ends_of(
    site: &Site,
    &(via, (from, to, ..)): &(Via, Connections),
) -> (Selector, Selector) {
    let client =
        if via == Via::Mesh { Selector::Outside } else { selector_at(&site.topology, from) };
    (client, selector_at(&site.topology, to))
}

/// Returns the open TCP connections that these policies do not deny.
pub(super) fn open_under<'a>(
    policies: PolicySet<'_>,
    survey: &'a ClusterSurvey,
) -> Result<SortedSet<&'a (Via, Connections)>, TooLarge> {
    let ClusterSurvey { site, connections, .. } = survey;
    // A backend that is its own client sees the virtual IP. No policy applies to that connection.
    let connections = connections.iter().filter(|(_, it)| !site.virtual_ips.contains_key(&it.0));
    let ends = connections.clone().map(|(_, it)| [it.0, it.1].map(|ip| Selector::Cidr(ip.into())));
    let ends = Vec::from_iter(ends);
    let predictor = Predictor::new(policies, Cow::Borrowed(site), ends.iter().flatten().collect())?;
    let open = connections.zip(&ends).filter(|((via, (_, server, port, _)), [from, to])| {
        let is_inbound = site.topology.zone_of((*server).into()) == Zone::Container;
        predictor.strictest((from, to), *port, is_inbound.then_some(*via)) != Verdict::Denied
    });
    Ok(open.map(|(connection, _)| connection).collect())
}

/// Returns the open TCP connections and the `recent` other flows that only `after` denies, with a
/// warning if some of them may continue.
pub(super) fn cut(
    (before, after): (PolicySet<'_>, PolicySet<'_>),
    (network, survey): (&str, &ClusterSurvey),
    recent: &[Flow],
) -> Result<(Vec<Flow>, Option<String>), TooLarge> {
    let mut cut = SortedMap::<FlowKey, u64>::new();
    let mut add = |(source, destination), port, count: u64| {
        let (network, verdict) = (network.to_owned(), Verdict::WouldDeny);
        *cut.entry(FlowKey { network, source, destination, port, verdict }).or_default() += count;
    };
    let (old, new) = (open_under(before, survey)?, open_under(after.clone(), survey)?);
    for connection @ (_, (_, _, port, count)) in old.difference(&new) {
        add(ends_of(&survey.site, connection), *port, *count);
    }
    let ends = recent.iter().flat_map(|flow| [&flow.key.source, &flow.key.destination]);
    let predictor = Predictor::new(after, Cow::Borrowed(&survey.site), ends.collect())?;
    let mut partial = SortedSet::new();
    for Flow { key: FlowKey { source, destination, port, .. }, count, .. } in recent {
        if predictor.strictest((source, destination), *port, None) == Verdict::Denied {
            add((source.clone(), destination.clone()), *port, *count);
            if predictor.has_open_path((source, destination), *port) {
                partial.insert(format!("{port} from `{source}` to `{destination}`"));
            }
        }
    }
    let warning = (!partial.is_empty()).then(|| {
        let more = if partial.len() > PARTIAL_LISTED_MAX { ", and more" } else { "" };
        let listed = Vec::from_iter(partial.into_iter().take(PARTIAL_LISTED_MAX)).join(", ");
        format!(
            "these flows may continue, because only some of their addresses or paths would be \
             denied: {listed}{more}"
        )
    });
    let flows = cut.into_iter().map(|(key, count)| Flow { key, count, last_ms: now_ms() });
    Ok((flows.collect(), warning))
}
