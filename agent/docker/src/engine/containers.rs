//! The names of the engine's containers in each of its networks. The engine itself resolves names
//! in networks that are not Weft's.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_collections::{SharedSort, SortedMap, SortedSet};
use weft_node::backend_reports::Fault;
use weft_policy::Binding;

use super::{Container, ContainerSummary, Details};

/// Docker's default network, which has no DNS names.
const DEFAULT_BRIDGE: &str = "bridge";
/// The minimum time for which a container counts as stopping after its stop signal. The engine does
/// not report a timeout that `docker stop --timeout` has set.
const STOPPING_MIN: Duration = Duration::from_secs(60);
/// The time for the engine to report that it has killed a container after its stop timeout.
const KILL_DELAY: Duration = Duration::from_secs(5);

/// A container's attachment to one of the engine's networks.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ContainerNetwork {
    /// The engine's id of the network.
    pub network: String,
    /// The network's name in the engine.
    pub network_name: String,
    /// The engine's id of the endpoint.
    pub endpoint: String,
    /// The container's DNS names in this network.
    pub names: Vec<String>,
    /// The host name in lower case, unless it is also the container's name or an alias.
    pub host_name: Option<String>,
    /// A task's alias in lower case, if its stack's label counts as the image's.
    pub image_alias: Option<String>,
    /// The targets of `--link` by alias, both in lower case.
    pub links: BTreeMap<String, String>,
    /// `gw-priority`, from engine 28 on.
    pub priority: i64,
    /// The network was created with `--internal`.
    pub is_internal: bool,
    /// The container has addresses of both families.
    pub is_dual_stack: bool,
    /// The container was started with `--dns`.
    pub has_dns: bool,
    /// The container's UDP ports that the engine publishes to other machines.
    pub udp_ports: BTreeSet<u16>,
    /// The container is paused, or its health check fails.
    pub is_unhealthy: bool,
    /// A pause is the only reason for `is_unhealthy`.
    pub is_paused: bool,
    /// The container has a health check that has not succeeded yet.
    pub is_starting: bool,
    /// The container's restart policy has restarted it since its last start by a user.
    pub has_restarted: bool,
    /// The Swarm service, if the container is a task.
    pub service: Option<String>,
    /// The Swarm's id of that service.
    pub service_id: String,
}

impl ContainerNetwork {
    /// Whether the engine resolves container names in this network.
    pub fn has_names(&self) -> bool {
        self.network_name != DEFAULT_BRIDGE
    }

    /// Returns this network's sort key in the order in which Docker searches a container's networks
    /// for a DNS name, lowest first.
    ///
    /// Docker prefers networks with more gateways. By default Weft reports no gateway to Docker, so
    /// Weft's networks sort after otherwise equal networks of other drivers. Among themselves,
    /// Weft's networks sort as bridge networks would.
    pub fn search_order(&self, is_weft: bool) -> impl Ord + use<> {
        let has_two_gateways = self.is_dual_stack && !self.is_internal;
        let name = self.network_name.clone();
        (Reverse(self.priority), self.is_internal, is_weft, !has_two_gateways, name)
    }
}

/// The engine's running containers.
#[derive(Debug, Clone, Default)]
pub struct Containers {
    all: SortedMap<Arc<str>, Arc<Container>>,
    by_endpoint: SortedMap<Arc<str>, Arc<str>>,
    /// When each container last received each signal. A signal can precede the inspection.
    signals: SortedMap<(String, i32), Instant>,
    /// The containers whose events show a recent start or readiness, and have had no signal since.
    pub(super) seen_ready: SortedSet<String>,
    /// The ids of the containers whose last inspection failed, with the reasons.
    pub failures: SortedMap<String, String>,
    /// The containers that ran before the agent connected are still being inspected.
    pub is_loading: bool,
    /// The engine runs, but its API cannot be read.
    pub is_unreadable: bool,
}

impl Containers {
    /// Stores a container, or removes it.
    pub fn put(&mut self, id: &str, container: Option<Container>) {
        self.failures.remove(id);
        let mut container = container.filter(|it| it.details.is_some() || !it.places.is_empty());
        if let Some(new) = container.as_mut().and_then(|it| it.details.as_mut()) {
            let old = self.all.get(id).and_then(|old| old.details.as_ref());
            if old.is_some_and(|old| old.started_at != new.started_at) {
                self.signals.retain(|(of, _), _| of != id);
            }
            let mut signals = self.signals.keys().filter(|(of, _)| of == id);
            new.is_stopping = signals.any(|(_, signal)| new.is_stopped_by(*signal));
        }
        if self.all.get(id).map(Arc::as_ref) == container.as_ref() {
            return;
        }
        for place in self.all.remove(id).iter().flat_map(|old| &old.places) {
            self.by_endpoint.remove(place.endpoint.as_str());
        }
        if let Some(container) = container {
            let endpoints = container.places.iter().map(|place| place.endpoint.as_str().into());
            self.by_endpoint.extend(endpoints.map(|endpoint| (endpoint, id.into())));
            self.all.insert(id.into(), Arc::new(container));
        }
    }

    fn update(&mut self, id: &str, change: impl FnOnce(&mut Container)) {
        let Some(mut container) = self.all.get(id).map(|it| Container::clone(it)) else { return };
        change(&mut container);
        self.put(id, Some(container));
    }

    pub(super) fn disconnect(&mut self, id: &str, network: &str) {
        self.update(id, |container| container.places.retain(|place| place.network != network));
    }

    /// Removes the details of all containers, which may exit unnoticed from now on. Their names
    /// remain, because the containers may outlive the engine.
    pub(super) fn forget_details(&mut self) {
        (self.is_loading, self.failures) = (false, SortedMap::new());
        for id in self.all.keys().cloned().collect::<Vec<_>>() {
            self.update(&id, |container| container.details = None);
        }
    }

    pub(super) fn note_signal(&mut self, id: &str, signal: i32, now: Instant) {
        self.signals.insert((id.to_owned(), signal), now);
        self.update(id, |_| {});
    }

    pub(super) fn forget_signals(&mut self, id: &str) {
        self.signals.retain(|(of, _), _| of != id);
        self.update(id, |_| {});
    }

    /// Returns when a container that still runs is known to have ignored a signal. `None` if the
    /// engine would wait for the container indefinitely.
    fn expiry_of(&self, id: &str, signalled: Instant) -> Option<Instant> {
        let details = self.all.get(id).and_then(|container| container.details.as_ref());
        let timeout = details.map_or(Duration::ZERO, |details| details.stop_timeout);
        signalled.checked_add(timeout.saturating_add(KILL_DELAY).max(STOPPING_MIN))
    }

    pub(super) fn signal_expiry(&self) -> Option<Instant> {
        self.signals.iter().filter_map(|((id, _), at)| self.expiry_of(id, *at)).min()
    }

    pub(super) fn expire_signals(&mut self, now: Instant) {
        let expired = self
            .signals
            .iter()
            .filter(|((id, _), at)| self.expiry_of(id, **at).is_some_and(|expiry| expiry <= now));
        for key in expired.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.signals.remove(&key);
            self.update(&key.0, |_| {});
        }
    }

    /// Returns the ids of the containers that a list describes differently, adds or lacks.
    pub(super) fn differing(&self, listed: &[ContainerSummary]) -> SortedSet<String> {
        let mut ids: SortedSet<String> = self.all.keys().map(ToString::to_string).collect();
        for summary in listed {
            if self.all.get(summary.id.as_str()).is_some_and(|known| matches(known, summary)) {
                ids.remove(&summary.id);
            } else {
                ids.insert(summary.id.clone());
            }
        }
        ids
    }

    /// Lists the containers that differ from an earlier snapshot's, each with its earlier state.
    pub(crate) fn changed_since<'a>(
        &'a self,
        earlier: &'a Self,
    ) -> impl Iterator<Item = (&'a Container, Option<&'a Container>)> {
        self.all.iter().filter_map(|(id, new)| {
            let old = earlier.all.get(id);
            (!old.is_some_and(|old| Arc::ptr_eq(old, new))).then(|| (&**new, old.map(Arc::as_ref)))
        })
    }

    /// Lists the endpoints of the containers that have joined or left a network since `earlier`.
    pub fn reconnected_since(&self, earlier: &Self) -> Vec<String> {
        let endpoints =
            |it: &Container| Vec::from_iter(it.places.iter().map(|it| it.endpoint.clone()));
        let changed = self.changed_since(earlier).filter_map(|(new, old)| {
            Some(endpoints(new)).filter(|new| old.is_some_and(|old| endpoints(old) != *new))
        });
        changed.flatten().collect()
    }

    /// Returns the id of an endpoint's container.
    pub fn id_of(&self, endpoint: &str) -> Option<&str> {
        self.by_endpoint.get(endpoint).map(AsRef::as_ref)
    }

    pub(super) fn get(&self, id: &str) -> Option<&Container> {
        self.all.get(id).map(Arc::as_ref)
    }

    /// Returns the attachments of all containers.
    pub fn all(&self) -> impl Iterator<Item = &ContainerNetwork> {
        self.all.values().flat_map(|container| &container.places)
    }

    /// Lists the containers that are known to run, with their attachments.
    pub fn running(&self) -> impl Iterator<Item = (&Details, &[ContainerNetwork])> {
        self.all.values().filter_map(|it| Some((it.details.as_ref()?, it.places.as_slice())))
    }

    /// Lists the containers that are known to run, with their names.
    pub(crate) fn inspected(&self) -> impl Iterator<Item = (&str, &Container)> {
        self.all.values().filter_map(|it| Some((it.details.as_ref()?.name.as_str(), &**it)))
    }

    /// Returns an endpoint's container.
    pub fn of_endpoint(&self, endpoint: &str) -> Option<&Container> {
        self.all.get(self.by_endpoint.get(endpoint)?).map(Arc::as_ref)
    }

    /// Returns the published ports of an endpoint's container, once it has been inspected.
    pub fn ports(&self, endpoint: &str) -> Option<&[Binding]> {
        Some(&self.of_endpoint(endpoint)?.details.as_ref()?.ports)
    }

    pub(crate) fn was_seen_ready(&self, endpoint: &str) -> bool {
        self.by_endpoint.get(endpoint).is_some_and(|id| self.seen_ready.contains(&**id))
    }

    /// Whether an endpoint's container has received its stop signal.
    pub fn is_stopping(&self, endpoint: &str) -> bool {
        self.of_endpoint(endpoint)
            .and_then(|it| it.details.as_ref())
            .is_some_and(|it| it.is_stopping)
    }

    /// Lists the containers to which `weft.*` labels may apply, oldest first. Each comes with the
    /// network id and the endpoint id of its attachments.
    pub fn labelled(&self) -> Vec<(Details, Vec<(String, String)>)> {
        let labelled = self.running().filter(|(one, _)| {
            let has_labels = !one.labels.is_empty() || !one.image_labels.is_empty();
            one.swarm_service.is_some() || has_labels || !one.network_labels.is_empty()
        });
        let ids = |place: &ContainerNetwork| (place.network.clone(), place.endpoint.clone());
        let all = labelled.map(|(one, places)| (one.clone(), places.iter().map(ids).collect()));
        let mut all: Vec<_> = all.collect();
        all.shared_sort_by(|one, other| one.0.started_at.cmp(&other.0.started_at));
        all
    }

    /// Lists the endpoint ids of the running containers that have none of these labels. Omits
    /// Swarm tasks and one-off containers.
    pub fn endpoints_without(&self, labels: [&str; 2]) -> BTreeSet<String> {
        let all = self.running().filter(|(one, _)| {
            let is_labelled = labels.iter().any(|key| one.labels.contains_key(*key));
            !(is_labelled || one.swarm_service.is_some() || one.is_one_off || one.is_stopping)
        });
        all.flat_map(|(_, places)| places).map(|place| place.endpoint.clone()).collect()
    }

    /// Returns the attachments of running Swarm tasks, each with its service name.
    pub(crate) fn tasks(&self) -> impl Iterator<Item = (&str, &ContainerNetwork)> {
        let places = self.running().flat_map(|(_, places)| places);
        places.filter_map(|place| Some((place.service.as_deref()?, place)))
    }

    /// Whether the engine has reported this endpoint and its container is not a Swarm task.
    pub fn is_own(&self, endpoint: &str) -> bool {
        self.of_endpoint(endpoint).is_some_and(|it| it.places.iter().all(|it| it.service.is_none()))
    }

    /// Returns the fault of an endpoint's container, or `None` if it has none or is unknown.
    pub fn fault(&self, endpoint: &str) -> Option<Fault> {
        let place = self.of_endpoint(endpoint)?.places.first()?;
        if place.is_unhealthy {
            return Some(if place.is_paused { Fault::Paused } else { Fault::DockerUnhealthy });
        }
        let starting = if place.has_restarted { Fault::Restarted } else { Fault::Starting };
        // The Swarm decides when a task is ready.
        let starting = (place.is_starting && place.service.is_none()).then_some(starting);
        self.is_stopping(endpoint).then_some(Fault::Stopping).or(starting)
    }

    /// Whether the engine has reported this endpoint.
    pub fn contains(&self, endpoint: &str) -> bool {
        self.by_endpoint.contains_key(endpoint)
    }

    /// Returns all networks of an endpoint's container. Returns `None` until that container has
    /// been inspected and the initial inspection of all containers has ended.
    pub fn report(&self, endpoint: &str) -> Option<&[ContainerNetwork]> {
        self.of_endpoint(endpoint).filter(|_| !self.is_loading).map(|it| it.places.as_slice())
    }

    /// Returns all names in a network, in lower case.
    pub fn names(&self, network: &str) -> BTreeSet<String> {
        let names = self.all().filter(|place| place.network == network).flat_map(|it| &it.names);
        names.map(|name| name.to_ascii_lowercase()).collect()
    }
}

/// Compares the properties that can change while a container runs. A restart changes the endpoints.
fn matches(known: &Container, listed: &ContainerSummary) -> bool {
    let Some(details) = &known.details else { return false };
    let shows = |state: &str| listed.status.ends_with(state);
    let health = (shows("(unhealthy)") || shows("(Paused)"), shows("(health: starting)"));
    // After a pause, no event announces that the health check fails, because the status stays.
    let awaits_check = !shows("(Paused)") && known.places.iter().any(|place| place.is_paused);
    let endpoints = listed.network_settings.endpoints().map(|it| &it.endpoint_id);
    listed.names.iter().any(|name| name.strip_prefix('/') == Some(&details.name))
        && !known.image.needs_retry()
        && !awaits_check
        && known.places.iter().all(|place| (place.is_unhealthy, place.is_starting) == health)
        && known.places.iter().map(|place| &place.endpoint).eq(endpoints)
}

#[cfg(test)]
mod tests {
    use nix::sys::signal::Signal;

    use super::*;
    use crate::engine::container::Inspection;

    fn container(places: &[(&str, &str, &str)]) -> Option<Container> {
        let places = places.iter().map(|(network, endpoint, name)| ContainerNetwork {
            network: (*network).to_owned(),
            endpoint: (*endpoint).to_owned(),
            names: vec![(*name).to_owned()],
            ..ContainerNetwork::default()
        });
        Some(Container { places: places.collect(), ..Container::default() })
    }

    /// Returns whether a container is still stopping some seconds after its stop signal.
    #[expect(clippy::disallowed_methods, reason = "the start of virtual time has no other source")]
    fn is_stopping_after(stop_timeout: Option<i64>, seconds: u64) -> bool {
        let inspection = serde_json::json!({
            "Id": "a", "Name": "/web", "State": {"Running": true},
            "Config": {"StopTimeout": stop_timeout},
            "NetworkSettings": {"Networks": {"blue": {"NetworkID": "n", "EndpointID": "e"}}},
        });
        let inspection: Inspection = serde_json::from_value(inspection).unwrap();
        let (mut containers, signalled) = (Containers::default(), Instant::now());
        containers.put("a", Some(inspection.into_container(&[])));
        containers.note_signal("a", Signal::SIGTERM as i32, signalled);
        let now = signalled + Duration::from_secs(seconds);
        containers.expire_signals(now);
        assert!(containers.signal_expiry().is_none_or(|expiry| expiry > now));
        containers.is_stopping("e")
    }

    #[test]
    fn a_container_is_stopping_for_its_whole_stop_timeout() {
        assert!(is_stopping_after(Some(120), 120));
        assert!(!is_stopping_after(Some(120), 130));
        assert!(is_stopping_after(Some(-1), 1_000_000));
        assert!(is_stopping_after(Some(i64::MAX), 1_000_000));
        for short in [None, Some(0)] {
            assert!(is_stopping_after(short, 59));
            assert!(!is_stopping_after(short, 60));
        }
    }

    #[test]
    fn a_pause_is_no_failed_health_check() {
        let fault = |is_paused: bool, status: &str, failures: u64| {
            let health = serde_json::json!({"Status": status, "FailingStreak": failures});
            let inspection = serde_json::json!({
                "Id": "a", "Name": "/web", "Config": {},
                "State": {"Running": true, "Paused": is_paused, "Health": health},
                "NetworkSettings": {"Networks": {"blue": {"NetworkID": "n", "EndpointID": "e"}}},
            });
            let inspection: Inspection = serde_json::from_value(inspection).unwrap();
            let mut containers = Containers::default();
            containers.put("a", Some(inspection.into_container(&[])));
            containers.fault("e")
        };
        for is_paused in [true, false] {
            assert_eq!(fault(is_paused, "unhealthy", 0), Some(Fault::Paused));
            assert_eq!(fault(is_paused, "unhealthy", 3), Some(Fault::DockerUnhealthy));
        }
        assert_eq!(fault(true, "unhealthy", 2), Some(Fault::Paused));
        assert_eq!(fault(true, "starting", 0), Some(Fault::Paused));
        assert_eq!(fault(false, "healthy", 1), None);
    }

    #[test]
    fn names_are_tracked_by_network() {
        let mut containers = Containers::default();
        let app = container(&[("blue", "weft1", "app"), ("own", "own1", "app")]);
        containers.put("a", app.clone());
        let earlier = containers.clone();
        containers.put("a", app);
        containers.put("b", container(&[("own", "own2", "DB")]));
        assert_eq!(containers.changed_since(&earlier).count(), 1);
        assert_eq!(containers.report("weft1").unwrap().len(), 2);
        assert!(containers.is_own("weft1") && !containers.is_own("weft2"));
        assert_eq!(containers.names("own"), ["app".to_owned(), "db".to_owned()].into());
        containers.disconnect("a", "own");
        assert_eq!(containers.names("own"), ["db".to_owned()].into());
        containers.put("a", None);
        assert_eq!(containers.report("weft1"), None);
    }
}
