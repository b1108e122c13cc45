//! Compares new connections, sticky clients and DNS responses with a ranking.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use weft_tests::failover::Route;
use weft_tests::failover::engines::{
    Backend, Cluster, Deployment, Fault, Mode, Outcome, Request, Traffic,
};

use super::model::{Condition, HEALTHY, Ranking, Server};
use super::plan::Step;
use super::{Verdict, ensure};

/// So many consecutive requests miss one of five backends once in 7,000 times.
const REQUESTS_MIN: usize = 40;

/// The backend of each client of a sticky port, for TCP (`true`) and for UDP.
pub(super) type Assignment = BTreeMap<(Ipv4Addr, bool), String>;

pub(super) fn responder(request: &Request) -> Option<&str> {
    if let Outcome::Response(id) = &request.outcome { Some(id) } else { None }
}

fn is_published(route: Route) -> bool {
    matches!(route, Route::PublishedTcp | Route::PublishedUdp)
}

fn is_expected(request: &Request, ranking: &Ranking) -> bool {
    let may_fail = ranking.selected().is_empty()
        || ranking.uses(Server::Unreachable)
        || ranking.uses(Server::Exited);
    match &request.outcome {
        Outcome::Response(id) => ranking.selects(id),
        Outcome::Connected => ranking.uses(Server::Hangs),
        Outcome::Silent => may_fail || (!request.route.is_tcp() && ranking.uses(Server::Hangs)),
        Outcome::Error(_) => may_fail,
    }
}

/// Checks that the latest requests of each route reach exactly the selected backends. Returns the
/// backends of the sticky clients.
pub(super) fn follow(requests: &[Request], ranking: &Ranking, step: &Step) -> Verdict<Assignment> {
    let mut assignment = Assignment::new();
    for route in Traffic::ROUTES {
        let own = Vec::from_iter(requests.iter().filter(|request| request.route == route));
        let wrong = own.iter().rposition(|request| !is_expected(request, ranking));
        let latest = &own[wrong.map_or(0, |index| index + 1)..];
        ensure(latest.len() >= REQUESTS_MIN, || match wrong {
            Some(index) => format!("{route:?}: a new request has {:?}", own[index].outcome),
            None => format!("{route:?}: too few requests"),
        })?;
        if !(step.service.is_sticky && is_published(route)) {
            let seen = BTreeSet::from_iter(latest.iter().filter_map(|it| responder(it)));
            for (backend, condition) in ranking.selected() {
                let is_used = condition.server != Server::Responds || seen.contains(&*backend.id);
                ensure(is_used, || format!("{route:?}: no request reaches {}", backend.id))?;
            }
        } else if !ranking.uses(Server::Exited) {
            // Only a refusal may send a sticky client to another backend.
            for request in &latest[latest.len() - REQUESTS_MIN..] {
                if let Some(id) = responder(request) {
                    assignment.entry((request.source, route.is_tcp())).or_insert(id.to_owned());
                    stay(std::slice::from_ref(*request), &assignment)?;
                }
            }
        }
    }
    Ok(assignment)
}

/// Checks that no sticky client has reached another backend than its own.
pub(super) fn stay(requests: &[Request], assignment: &Assignment) -> Verdict {
    for request in requests.iter().filter(|request| is_published(request.route)) {
        let own = assignment.get(&(request.source, request.route.is_tcp()));
        if let Some((own, id)) = own.zip(responder(request)) {
            ensure(own == id, || format!("a sticky client moved from {own}: {request:?}"))?;
        }
    }
    Ok(())
}

/// Checks all requests since the fault began, including those before Weft detected it.
pub(super) fn lose_no_more_than_necessary(
    requests: &[Request],
    ranking: &Ranking,
    step: &Step,
) -> Verdict {
    let is_wrong = |request: &&Request| match step.condition().server {
        // A Swarm uses a new task before its server is known to listen, and only TCP retries.
        Server::Responds if step.replaces_tasks() && !request.route.is_tcp() => false,
        Server::Responds => ranking.is_reliable() && responder(request).is_none(),
        Server::Hangs => matches!(request.outcome, Outcome::Error(_)) && !step.replaces_tasks(),
        Server::Unreachable | Server::Exited => false,
    };
    let wrong = Vec::from_iter(requests.iter().filter(is_wrong));
    ensure(wrong.is_empty(), || format!("{} requests failed, first {:?}", wrong.len(), wrong[0]))
}

fn addresses<'a>(backends: impl IntoIterator<Item = &'a (Backend, Condition)>) -> BTreeSet<IpAddr> {
    backends.into_iter().map(|(backend, _)| backend.address).collect()
}

/// Checks the service's name, `tasks.NAME`, an alias with several owners, and each container's ID.
pub(super) fn resolve(
    cluster: &Cluster,
    deployment: &Deployment,
    ranking: &Ranking,
    step: &Step,
) -> Verdict {
    let resolves = |name: &str, expected: BTreeSet<IpAddr>| {
        let found = cluster.resolve(name).map(BTreeSet::from_iter);
        ensure(found.as_ref() == Some(&expected), || {
            format!("`{name}` resolves to {found:?} instead of {expected:?}")
        })
    };
    if !ranking.selected().is_empty() {
        // Nodes that create a service at the same time can each reserve a virtual IP (ADR 28).
        let found = cluster.resolve(&deployment.name).unwrap_or_default();
        let is_virtual = found.contains(&deployment.inside.destination.ip())
            && addresses(&ranking.0).iter().all(|address| !found.contains(address));
        ensure(is_virtual, || format!("`{}` resolves to {found:?}", deployment.name))?;
    }
    // A port check belongs to the virtual IP. The other names still lead to such a container.
    let mut ranking = ranking.clone();
    if step.fault == Fault::ServerGone {
        ranking.0.iter_mut().for_each(|(_, condition)| *condition = HEALTHY);
    }
    let best = addresses(ranking.selected());
    if !best.is_empty() {
        let peers = addresses(ranking.0.iter().filter(|(_, it)| matches!(it.rank, Some(1 | 2))));
        // A response never omits the last address.
        let peers = if peers.is_empty() { best.clone() } else { peers };
        resolves(&format!("tasks.{}", deployment.name), peers)?;
    }
    if step.mode == Mode::Swarm {
        return Ok(());
    }
    if !best.is_empty() {
        resolves(&deployment.alias(), best)?;
    }
    for (backend, condition) in &ranking.0 {
        if condition.rank.is_some() {
            resolves(&backend.id, [backend.address].into())?;
        }
    }
    Ok(())
}
