//! Reports the services that are down, or have unhealthy backends.

use std::slice::from_ref;

use weft_agent_client::failed_nodes::abridged;
use weft_agent_client::views::{
    BackendsDown, Condition, Exit, ExpectedServices, Finding, OutageCause, ServiceOutage,
    ServiceView,
};
use weft_api::ranking::BackendState;
use weft_collections::SortedSet;

use super::unserved;
use crate::health::outages::{self, Evidence, Monitored};

/// Reports each service that has an unhealthy backend, or needs a backend and has none.
pub fn checks(services: &[Monitored]) -> Vec<Finding> {
    let check = |monitored: &Monitored| {
        let evidence = Evidence { services: from_ref(monitored), ..Evidence::default() };
        let (view, is_down) = (&monitored.view, !outages::find(evidence).is_empty());
        if view.unhealthy.as_ref()?.is_empty() {
            unserved(from_ref(view)).filter(|_| is_down)
        } else {
            Some(unhealthy_backends(view, is_down))
        }
    };
    services.iter().filter_map(check).collect()
}

fn unhealthy_backends(view: &ServiceView, is_down: bool) -> Finding {
    let (ServiceView { name, network, port, .. }, down) = (view, view.unhealthy_states());
    let (condition, health) = if is_down {
        let health = format!("has no healthy backend ({})", view.health());
        (Condition::ServiceDown(name, network), health)
    } else {
        (Condition::ServiceDegraded(name, network), format!("is {}", view.health()))
    };
    let is_unchecked = down.iter().all(|(_, state)| state.probably_works());
    let list = if is_unchecked { "not healthy" } else { "down" };
    let summary = format!("service `{name}` in `{network}` {health}; {list}");
    // A trace cannot show more than that Docker's health check fails.
    let hint = view.health_check_hint().unwrap_or_else(|| {
        let port = port.map(|port| format!(":{port}")).unwrap_or_default();
        format!("`weft trace CLIENT {name}{port}` tests each backend")
    });
    let mut finding =
        Finding::warn(condition, summary, hint).with_specifics(&abridged(&view.down()));
    let has_failed_host = |state| {
        use BackendState::{AgentSilent, Offline, Replaced, SwarmNodeDown, Unreachable};
        matches!(state, AgentSilent | SwarmNodeDown | Unreachable | Offline | Replaced)
    };
    let backends = view.unhealthy.iter().flatten().zip(&down);
    let unhealthy =
        backends.filter(|(one, (_, state))| one.reachable && !has_failed_host(*state)).count();
    let unreachable = down.len() - unhealthy;
    finding.arguments.backends_down = Some(BackendsDown { unhealthy, unreachable });
    finding
}

/// Names the nodes, `networks` and Swarm services in which a stopped service would go unnoticed.
/// It is only a note, because a slow response is no fault.
pub fn not_examined(stopped: &ExpectedServices, networks: &[String]) -> Option<Finding> {
    let of_swarm = || stopped.items.iter().filter(|it| it.host.is_none());
    let known = of_swarm().filter(|it| it.exit != Exit::Unknown);
    let known: SortedSet<_> = known.map(|it| &it.name).collect();
    let unread = of_swarm().filter(|it| !known.contains(&it.name));
    let unread = Vec::from_iter(unread.map(|it| it.name.clone()).collect::<SortedSet<_>>());
    let kinds =
        [("nodes", &stopped.missing[..]), ("networks", networks), ("Swarm services", &unread[..])];
    let parts = kinds.into_iter().filter(|(_, names)| !names.is_empty());
    let parts = Vec::from_iter(parts.map(|(kind, names)| format!("{kind}: {}", abridged(names))));
    let detail = format!("not examined, because a read failed; {}", parts.join("; "));
    (!parts.is_empty()).then(|| Finding::ok(Condition::ServicesNotExamined, detail))
}

/// Reports an outage that [`checks`] cannot see, because the service has no running container.
/// It is only a warning, because a stop can be deliberate.
pub fn stopped(outage: &ServiceOutage) -> Option<Finding> {
    let ServiceOutage { name, network, .. } = outage;
    let hint = match outage.cause {
        OutageCause::Backends | OutageCause::Empty => return None,
        OutageCause::Exited => {
            let (host, container) = outage.exited.first()?;
            let removal = format!(", and run `weft service rm {name} --network {network}`");
            let removal = if outage.outlasts_containers { &removal } else { "" };
            format!(
                "on {host}, check `docker logs {container}` and start the container; if the stop \
                 is intended, remove the service's containers with `docker rm`{removal}"
            )
        }
        OutageCause::EngineStopped => format!("start Docker on {}", outage.exited.first()?.0),
        OutageCause::NoTask => format!(
            "on a manager, `docker service ps --no-trunc {name}` shows the tasks' errors; if the \
             stop is intended, scale the service to 0 or remove it"
        ),
    };
    let detail = format!("service `{name}` in `{network}` {}", outages::describe(outage));
    Some(Finding::warn(Condition::ServiceDown(name, network), detail, hint))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_note_names_what_was_not_examined() {
        let mut stopped = ExpectedServices::default();
        assert_eq!(not_examined(&stopped, &[]), None);
        stopped.missing.push("h2".to_owned());
        stopped.items.push(Default::default());
        "shop_web".clone_into(&mut stopped.items[0].name);
        let note = not_examined(&stopped, &["blue".to_owned()]).unwrap();
        assert!(["h2", "blue", "shop_web"].iter().all(|it| note.detail.contains(it)), "{note:?}");
    }
}
