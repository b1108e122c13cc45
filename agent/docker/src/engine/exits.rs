//! Finds out why standalone containers do not run. The engine's list shows only an exit status,
//! which is 0 both for a finished job and for most servers after `docker stop`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_agent_client::views::{Exit, ExpectedService};
use weft_collections::SortedMap;
use weft_node::projects::{COMPOSE_ONE_OFF, COMPOSE_PROJECT, COMPOSE_SERVICE};

use super::container::{EndpointSettings, NetworkSettings};
use super::{Container, ContainerSummary};

/// A comma-separated list of `SERVICE:CONDITION:RESTART`.
const COMPOSE_DEPENDS_ON: &str = "com.docker.compose.depends_on";
const COMPLETED: &str = "service_completed_successfully";
const HEALTHY: &str = "service_healthy";
const SERVICE_LABEL: &str = "weft.service";
const PUBLISH_LABEL: &str = "weft.publish";
/// The time that a restart, an update or a removal may take after a container's exit.
const GRACE: Duration = Duration::from_secs(10);
const RECORDS_MAX: usize = 1000;

/// The exits that the engine's events have shown, by container id.
#[derive(Debug, Clone, Default)]
pub struct Exits(SortedMap<String, Record>);

#[derive(Debug, Clone, Default)]
struct Record {
    /// The time of the last event. `None` if it preceded the event stream.
    at: Option<Instant>,
    was_stopped: bool,
    /// The container at its stop signal. A stopped engine cannot list it.
    last: Option<Arc<ContainerSummary>>,
}

impl Exits {
    /// Handles a container's event. `this` becomes a new allocation only if the event matters.
    pub(super) fn handle_event(
        this: &mut Arc<Self>,
        (id, known): (&str, Option<&Container>),
        action: &str,
        at: Option<Instant>,
    ) {
        let details = known.and_then(|it| it.details.as_ref());
        let is_stop = action == "kill" && details.is_none_or(|it| it.is_stopping);
        if is_stop || action == "die" {
            let all = &mut Arc::make_mut(this).0;
            if all.len() >= RECORDS_MAX && !all.contains_key(id) {
                let oldest = all.iter().min_by_key(|(_, it)| it.at).map(|(id, _)| id.clone());
                all.remove(&oldest.unwrap_or_default());
            }
            let record = all.entry(id.to_owned()).or_default();
            (record.at, record.was_stopped) = (at, record.was_stopped || is_stop);
            if let Some((container, details)) = known.zip(details).filter(|_| is_stop) {
                record.last = Some(Arc::new(summary_of(id, &details.name, container)));
            }
        } else if action == "destroy" || action == "start" && this.0.contains_key(id) {
            // A removal changes the stopped services, even if the exit has no record.
            Arc::make_mut(this).0.remove(id);
        }
    }

    /// Whether the result of [`Self::services`] can still change without an event.
    pub fn has_recent(&self, now: Instant) -> bool {
        self.0.values().any(|record| record.is_recent(now))
    }

    /// Returns the service of each stopped standalone container of `all` in each of its networks,
    /// with the engine's id of that network.
    pub fn services(
        &self,
        all: &[ContainerSummary],
        now: Instant,
    ) -> Vec<(String, ExpectedService)> {
        let stopped = all.iter().filter(|it| !it.is_up() && !it.status.starts_with("Removal"));
        stopped.flat_map(|one| one.services(self.exit_of(one, all, now), all)).collect()
    }

    /// Replaces [`Self::services`] while the engine is stopped.
    pub fn services_without_engine(&self, now: Instant) -> Vec<(String, ExpectedService)> {
        let known = self.0.values().filter_map(|record| {
            let exit = if record.is_recent(now) { Exit::Pending } else { Exit::EngineStopped };
            Some(record.last.as_ref()?.services(exit, &[]))
        });
        known.flatten().collect()
    }

    fn exit_of(&self, one: &ContainerSummary, all: &[ContainerSummary], now: Instant) -> Exit {
        let record = self.0.get(&one.id);
        // Each exit of a crash loop is recent.
        let is_recent =
            record.is_some_and(|it| it.is_recent(now)) && !one.status.starts_with("Restarting");
        // Only a server can become healthy. A plain `depends_on` can also name a job.
        let is_server = || one.dependents(all).any(|(it, need)| it.is_up() && need == HEALTHY);
        let was_stopped = record.is_some_and(|it| it.was_stopped);
        if one.dependents(all).any(|(_, need)| need == COMPLETED) {
            Exit::Job
        } else if is_recent || one.status.starts_with("Created") {
            Exit::Pending
        } else if one.status.contains(" (0)") && !was_stopped && !is_server() {
            Exit::Succeeded
        } else {
            Exit::Stopped
        }
    }
}

impl Record {
    fn is_recent(&self, now: Instant) -> bool {
        self.at.is_some_and(|at| now < at + GRACE)
    }
}

fn summary_of(id: &str, name: &str, container: &Container) -> ContainerSummary {
    let networks = container.places.iter().map(|place| {
        (place.network_name.clone(), EndpointSettings::in_network(place.network.clone()))
    });
    ContainerSummary {
        id: id.to_owned(),
        names: vec![format!("/{name}")],
        status: String::new(),
        network_settings: NetworkSettings { networks: Some(networks.collect()), ports: None },
        labels: container.labels.iter().cloned().collect(),
    }
}

impl ContainerSummary {
    /// Returns the name of a stopped container whose service may be named after an alias, which
    /// the engine's list omits.
    pub fn needs_aliases(&self) -> Option<&str> {
        let is_unnamed = self.label(SERVICE_LABEL).or(self.label(COMPOSE_SERVICE)).is_none();
        let publishes = self.label(PUBLISH_LABEL).is_some();
        self.standalone_name().filter(|_| publishes && is_unnamed && !self.is_up())
    }

    fn is_up(&self) -> bool {
        self.status.starts_with("Up")
    }

    fn services(&self, exit: Exit, all: &[Self]) -> Vec<(String, ExpectedService)> {
        let is_one_off = self.label(COMPOSE_ONE_OFF) == Some("True");
        let Some(own) = self.standalone_name().filter(|_| !is_one_off) else { return Vec::new() };
        let named = self.label(SERVICE_LABEL).and_then(|it| it.split(':').next()).map(str::trim);
        let name = self.label(COMPOSE_SERVICE).or(named).unwrap_or(own);
        let running = self.dependents(all).filter(|(it, need)| it.is_up() && *need != COMPLETED);
        let dependents = running.filter_map(|(it, _)| it.label(COMPOSE_SERVICE));
        let service = ExpectedService {
            name: name.to_owned(),
            project: self.label(COMPOSE_PROJECT).map(str::to_owned),
            dependents: dependents.map(str::to_owned).collect(),
            container: Some(own.to_owned()),
            declared: named.or(self.label(PUBLISH_LABEL).and(Some(name))).map(str::to_lowercase),
            exit,
            ..ExpectedService::default()
        };
        let networks = self.network_settings.networks.iter().flatten();
        let places = networks.map(|(name, it)| {
            (it.network_id.clone(), ExpectedService { network: name.clone(), ..service.clone() })
        });
        places.collect()
    }

    /// Lists the containers that name this one's Compose service in `depends_on`, each with its
    /// condition.
    fn dependents<'a>(&'a self, all: &'a [Self]) -> impl Iterator<Item = (&'a Self, &'a str)> {
        let (project, service) = (self.label(COMPOSE_PROJECT), self.label(COMPOSE_SERVICE));
        let others = all.iter().filter(move |it| it.label(COMPOSE_PROJECT) == project);
        others.filter_map(move |other| {
            let mut needs = other.label(COMPOSE_DEPENDS_ON)?.split(',');
            let need = needs.find(|it| it.split(':').next() == service)?;
            Some((other, need.split(':').nth(1).unwrap_or_default()))
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn container(service: &str, status: &str, one_off: &str) -> ContainerSummary {
        let needs = "db:service_healthy:false,migrate:service_completed_successfully:false,\
                     seed:service_started:false,cache:service_healthy:false";
        let labels = json!({
            COMPOSE_PROJECT: "shop", COMPOSE_SERVICE: service,
            COMPOSE_DEPENDS_ON: needs, COMPOSE_ONE_OFF: one_off,
        });
        let container = json!({
            "Id": service, "Names": ["/any"], "Status": status, "Labels": labels,
            "NetworkSettings": {"Networks": {"blue": {"NetworkID": "n1"}}},
        });
        serde_json::from_value(container).unwrap()
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the start of virtual time has no other source")]
    fn only_a_dependent_that_needs_health_makes_an_unseen_exit_a_stop() {
        let exited = |service| container(service, "Exited (0) 2 minutes ago", "False");
        let all = [container("app", "Up 2 minutes", "False"), exited("seed"), exited("cache")];
        let found = Exits::default().services(&all, Instant::now());
        let exits = Vec::from_iter(found.iter().map(|(_, it)| it.exit));
        assert_eq!(exits, [Exit::Succeeded, Exit::Stopped]);
    }

    #[test]
    fn a_removal_without_a_record_is_a_change() {
        let earlier = Arc::<Exits>::default();
        let mut exits = earlier.clone();
        Exits::handle_event(&mut exits, ("db", None), "destroy", None);
        assert!(!Arc::ptr_eq(&earlier, &exits));
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the start of virtual time has no other source")]
    fn a_stopped_server_differs_from_a_job_and_from_a_restart() {
        let all = [
            container("app", "Up 2 minutes", "False"),
            container("app", "Exited (1) 1 minute ago", "True"),
            container("db", "Exited (0) 1 second ago", "False"),
            container("migrate", "Exited (0) 2 minutes ago", "False"),
            container("backup", "Exited (0) 2 minutes ago", "False"),
            container("crashed", "Exited (10) 2 minutes ago", "False"),
            container("later", "Created", "False"),
        ];
        let (mut exits, start) = (Arc::<Exits>::default(), Instant::now());
        Exits::handle_event(&mut exits, ("backup", None), "die", None);
        for action in ["kill", "die"] {
            Exits::handle_event(&mut exits, ("db", None), action, Some(start));
        }
        let found = |now| {
            let all = exits.services(&all, now).into_iter();
            Vec::from_iter(
                all.map(|(_, it)| format!("{} {:?} {:?}", it.name, it.exit, it.dependents)),
            )
        };
        assert_eq!(found(start)[0], r#"db Pending ["app"]"#);
        let others = ["migrate Job []", "backup Succeeded []", "crashed Stopped []"];
        let expected = [&[r#"db Stopped ["app"]"#], &others[..], &["later Pending []"]].concat();
        assert_eq!(found(start + GRACE), expected);
    }
}
