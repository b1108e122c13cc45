//! Turns the current health of services, backends and pools into events. A problem is reported once
//! it has lasted for a while, so that containers that start and stop cause no events.

use std::time::{Duration, Instant};

use weft_agent_client::views::{
    BackendView, ContainerView, ServiceOutage, ServiceView, Severity, Topic,
};
use weft_api::EndpointId;
use weft_api::ranking::BackendState;
use weft_collections::SortedMap;

use super::conflicts::Conflict;
use super::outages::describe;
use super::pools::PoolUsage;
use super::services::swarm_service;

/// How long a problem must last before it is reported. The first value applies to an object that
/// has been healthy before, and the second to an object that has never been healthy.
const GRACE: [Duration; 2] = [Duration::from_secs(3), Duration::from_secs(30)];
/// Replaces `GRACE` for Swarm services, which need longer. Swarm removes a task from its service up
/// to twelve seconds before the task exits, and adds a task only after its first health check.
const SWARM_GRACE: [Duration; 2] = [Duration::from_secs(15), Duration::from_secs(120)];

/// An object whose health is tracked.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Subject {
    /// The category of its events.
    pub topic: Topic,
    /// The name of its network.
    pub network: String,
    /// The subject of its events.
    pub name: String,
    /// Distinguishes backends that have the same name.
    endpoint: Option<EndpointId>,
}

/// The current health of one service, backend or address pool.
#[derive(Debug, Clone)]
pub struct Condition {
    subject: Subject,
    problem: Option<(Severity, String)>,
    /// The text of the event that reports that the object is healthy again.
    recovery: &'static str,
    grace: [Duration; 2],
}

impl Condition {
    /// Returns the current health of a service and of each of its backends.
    pub fn of_service(view: &ServiceView, outage: Option<&ServiceOutage>) -> Vec<Self> {
        let health = view.health();
        if outage.is_none() && !view.is_served() {
            return Vec::new();
        }
        let subject = |name, endpoint| Subject {
            topic: Topic::Service,
            network: view.network.clone(),
            name,
            endpoint,
        };
        let backend = |one: &ContainerView, problem: Option<&str>| Self {
            subject: subject(
                format!("backend {} of {} on {}", one.name, view.name, one.host),
                Some(one.endpoint),
            ),
            problem: problem.map(|text| {
                let own = view.backends.iter().find(|it| it.endpoint == one.endpoint);
                let hint = own.and_then(BackendView::health_check_hint);
                let hint = hint.map(|hint| format!("; {hint}")).unwrap_or_default();
                (Severity::Warning, format!("{text}; {health}{hint}"))
            }),
            recovery: "is healthy again",
            grace: if swarm_service(one).is_some() { SWARM_GRACE } else { GRACE },
        };
        let down = view.unhealthy_states().into_iter().map(|(one, state)| {
            let problem = if state == BackendState::SwarmNodeDown {
                "is on a Swarm node that is down".to_owned()
            } else if state == BackendState::Replaced {
                format!("was {state}")
            } else {
                format!("is {state}")
            };
            backend(one, Some(&problem))
        });
        let whole = Self {
            subject: subject(format!("service {}", view.name), None),
            problem: outage.map(|outage| (Severity::Error, describe(outage))),
            recovery: "has a healthy backend again",
            grace: GRACE,
        };
        view.containers.iter().map(|one| backend(one, None)).chain(down).chain([whole]).collect()
    }

    /// The condition of an object in a conflict. It exists only while the conflict does.
    pub fn of_conflict(network: &str, conflict: Conflict) -> Self {
        let (network, name) = (network.to_owned(), conflict.subject);
        Self {
            subject: Subject { topic: Topic::Conflict, network, name, endpoint: None },
            problem: Some((conflict.severity, conflict.text)),
            recovery: "",
            grace: [GRACE[0]; 2],
        }
    }

    /// The condition of a pool. `all` includes the other pools of its network.
    pub fn of_pool(usage: &PoolUsage, all: &[PoolUsage]) -> Self {
        let (network, name) = (usage.network.clone(), format!("pool {}", usage.pool));
        Self {
            subject: Subject { topic: Topic::Pool, network, name, endpoint: None },
            problem: usage.problem_among(all).map(|text| (Severity::Warning, text)),
            recovery: "has enough free addresses again",
            grace: [GRACE[0]; 2],
        }
    }
}

#[derive(Debug, Default)]
struct History {
    was_healthy: bool,
    failing_since: Option<Instant>,
    is_reported: bool,
}

/// The health history of each existing service, backend and address pool.
#[derive(Debug, Default)]
pub struct Tracker(SortedMap<Subject, History>);

impl Tracker {
    /// Returns whether any problem is still unreported because its grace period has not ended.
    pub fn is_waiting(&self) -> bool {
        self.0.values().any(|history| history.failing_since.is_some() && !history.is_reported)
    }

    /// Records the current health of all services, backends and pools. Returns an event for each
    /// problem that has outlasted its grace period, and for each recovery from a reported problem.
    pub fn update(
        &mut self,
        conditions: Vec<Condition>,
        now: Instant,
    ) -> Vec<(Subject, Severity, String)> {
        let (mut before, mut events) = (std::mem::take(&mut self.0), Vec::new());
        for Condition { subject, problem, recovery, grace } in conditions {
            let mut history = before.remove(&subject).unwrap_or_default();
            match problem {
                Some((severity, text)) => {
                    let since = *history.failing_since.get_or_insert(now);
                    let grace = grace[usize::from(!history.was_healthy)];
                    if !history.is_reported && now.duration_since(since) >= grace {
                        history.is_reported = true;
                        events.push((subject.clone(), severity, text));
                    }
                }
                None => {
                    if history.is_reported {
                        events.push((subject.clone(), Severity::Info, recovery.to_owned()));
                    }
                    history = History { was_healthy: true, ..History::default() };
                }
            }
            self.0.insert(subject, history);
        }
        events
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_problem_and_its_recovery_are_reported() {
        let (mut tracker, start) = (Tracker::default(), Instant::now());
        let mut at = |seconds, is_failing: bool| {
            let (network, name) = ("blue".to_owned(), "web".to_owned());
            let condition = Condition {
                subject: Subject { topic: Topic::Service, network, name, endpoint: None },
                problem: is_failing.then(|| (Severity::Error, "fails".to_owned())),
                recovery: "works",
                grace: GRACE,
            };
            let events = tracker.update(vec![condition], start + Duration::from_secs(seconds));
            events.into_iter().map(|(_, _, text)| text).collect::<String>()
        };
        let starting = [at(0, true), at(29, true), at(30, false)];
        let brief = [at(31, true), at(33, true), at(34, false)];
        assert_eq!([starting, brief], [["", "", ""], ["", "", ""]]);
        let lasting = [at(40, true), at(43, true), at(50, true), at(51, false), at(52, false)];
        assert_eq!(lasting, ["", "fails", "", "works", ""]);
    }
}
