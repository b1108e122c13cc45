//! Publishes the services that Docker containers request with the label `weft.publish`.
//!
//! A service's replicated record refers to one container that has the label. When that container
//! exits, a node with another such container rewrites the record. If no node does, any node deletes
//! the record.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use weft_agent_client::views::Severity;
use weft_api::access::Publication;
use weft_api::control::ControlError;
use weft_api::{Definition, EndpointId, NetworkId};
use weft_networkdb::MemberState;
use weft_node::endpoints::Endpoint;
use weft_node::{Node, access};

use super::{HostAccess, check_gateway};
use crate::clock::now_s;
use crate::containers::container_views;
use crate::control::Answer;
use crate::engine_api::{ContainerNetwork, PUBLISH_LABEL};

/// The interval between checks of the labels, while a container has the label `weft.publish` or a
/// service was published by that label.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const BATCH_DELAY: Duration = Duration::from_millis(50);
const RETRY_DELAY: Duration = Duration::from_secs(3);
/// How long ports stay open after the last container of their service has exited.
const GRACE_PERIOD: Duration = Duration::from_secs(2);
/// The longer delay before a service's published ports are closed, used if another container may
/// still request them with the label `weft.publish`.
///
/// It replaces `GRACE_PERIOD` if this node may not have received the network's container list yet,
/// or if the service has other containers, whose labels this node may not know.
const UNCERTAIN_GRACE_PERIOD: Duration = Duration::from_secs(60);

type ServiceKey = (NetworkId, String);
type Labels = BTreeMap<String, String>;

/// The outcome of applying one set of labels.
#[derive(Debug, Default)]
struct Attempt {
    has_succeeded: bool,
    /// The last error, which is reported once, and the time of the next attempt.
    failure: Option<(String, Instant)>,
}

/// Tracks the container whose labels published a service: whether this node has ever seen the
/// container, and since when the container has been missing.
#[derive(Debug, Default)]
struct Sighting {
    was_present: bool,
    missing_since: Option<Instant>,
}

/// Writes and deletes the records of published services to match the containers' labels.
#[derive(Debug)]
pub(crate) struct LabelPublisher {
    access: Arc<HostAccess>,
    attempts: BTreeMap<(ServiceKey, Labels), Attempt>,
    sightings: BTreeMap<ServiceKey, Sighting>,
    /// The publisher's start time, in seconds since 1970. The labels of containers that were
    /// attached before this time count as already applied.
    started_s: u64,
}

impl LabelPublisher {
    pub(crate) fn new(access: Arc<HostAccess>) -> Self {
        Self { access, attempts: BTreeMap::new(), sightings: BTreeMap::new(), started_s: now_s() }
    }

    /// Runs until the agent stops.
    pub(crate) async fn run(mut self) {
        let mut changed = self.access.access_changes.subscribe();
        loop {
            let outcome = self.publish_all().await.and(self.withdraw_unused().await);
            if let Err(error) = outcome {
                tracing::trace!(%error, "labels skipped");
            }
            if self.attempts.is_empty() && self.sightings.is_empty() {
                let _ = changed.changed().await;
                sleep(BATCH_DELAY).await;
            } else {
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    async fn publish_all(&mut self) -> Answer<()> {
        let containers = self.access.dns.containers().publishing();
        if containers.is_empty() {
            self.attempts.clear();
            return Ok(());
        }
        let records = self.access.core.with_node(|node, _| Records::of(node)).await?;
        let mut seen = BTreeSet::new();
        for places in containers {
            let Some((place, endpoint, network)) = self.select_network(places).await? else {
                continue;
            };
            let name = place.service.as_deref().or(place.label.as_deref()).unwrap_or_default();
            let name = name.split(':').next().unwrap_or_default().trim().to_ascii_lowercase();
            let key = ((network.id, name.clone()), place.publish.clone());
            if !seen.insert(key.clone()) {
                continue;
            }
            let attempt = self.attempts.entry(key).or_default();
            if attempt.failure.as_ref().is_some_and(|(_, retry_at)| *retry_at > Instant::now()) {
                continue;
            }
            let request = Request { place: &place, endpoint: &endpoint, network: &network, name };
            let since_s = endpoint.sandbox.as_ref().and_then(|sandbox| sandbox.since_s);
            let was_applied = attempt.has_succeeded || since_s.is_none_or(|at| at < self.started_s);
            match request.apply(&self.access, &records, was_applied).await {
                Ok(is_applied) => {
                    attempt.has_succeeded |= is_applied;
                    attempt.failure = None;
                }
                Err(error) => {
                    let text = format!("has an unusable label `{PUBLISH_LABEL}`: {error}");
                    if attempt.failure.as_ref().is_none_or(|(last, _)| *last != text) {
                        tracing::warn!(endpoint = %endpoint.id, %error, "cannot publish service");
                        self.access.journal.note_endpoint(Severity::Warning, &endpoint, &text);
                    }
                    attempt.failure = Some((text, Instant::now() + RETRY_DELAY));
                }
            }
        }
        self.attempts.retain(|key, _| seen.contains(key));
        Ok(())
    }

    /// Selects the network in which to publish a container's ports: the alphabetically first of its
    /// Weft networks that has a gateway.
    async fn select_network(
        &self,
        places: Vec<ContainerNetwork>,
    ) -> Answer<Option<(ContainerNetwork, Endpoint, Definition)>> {
        let mut ours = Vec::new();
        for place in places {
            if let Some(endpoint) = self.access.engine_endpoints.find(&place.endpoint).await?
                && let Some(network) = self.access.definitions.get(endpoint.network).await?
            {
                ours.push((place, endpoint, network));
            }
        }
        Ok(ours.into_iter().min_by_key(|(.., one)| (check_gateway(one).is_err(), one.name.clone())))
    }

    async fn withdraw_unused(&mut self) -> Answer<()> {
        let look = self.access.core.with_node(|node, _| {
            let mut members = node.db().members().map(|member| member.state);
            (presences(node), members.any(|state| state == MemberState::Failed))
        });
        let (presences, misses_peers) = look.await?;
        self.sightings.retain(|key, _| presences.contains_key(key));
        for (key, presence) in presences {
            let sighting = self.sightings.entry(key.clone()).or_default();
            // Keep the service's record if this node has never seen the labelled container and a
            // peer is unreachable. The container may run on that peer: after a reboot, this node
            // does not know the containers of unreachable peers.
            if !sighting.was_present && misses_peers && presence != Presence::Present {
                continue;
            }
            if presence == Presence::Present {
                *sighting = Sighting { was_present: true, missing_since: None };
                continue;
            }
            let is_certain = sighting.was_present && presence == Presence::NoContainers;
            let grace = if is_certain { GRACE_PERIOD } else { UNCERTAIN_GRACE_PERIOD };
            if sighting.missing_since.get_or_insert_with(Instant::now).elapsed() >= grace {
                self.access.services.set_published(key.0, &key.1, None).await?;
            }
        }
        Ok(())
    }
}

/// The cluster's services and their published ports, read at the start of each check of the labels.
struct Records {
    services: BTreeSet<ServiceKey>,
    /// Each service's published ports, and whether the container whose labels requested those ports
    /// is gone.
    published: BTreeMap<ServiceKey, (Publication, bool)>,
}

impl Records {
    fn of(node: &Node) -> Self {
        let services = node.catalog().services().map(|one| (one.network, one.name.name.clone()));
        let published = access::published(node).into_iter().map(|(key, record)| {
            let is_orphan = record.labels_of.is_some_and(|id| !has(node, key.0, id));
            (key, (record.publication, is_orphan))
        });
        Self { services: services.collect(), published: published.collect() }
    }
}

/// A labelled container.
struct Request<'a> {
    place: &'a ContainerNetwork,
    endpoint: &'a Endpoint,
    network: &'a Definition,
    name: String,
}

impl Request<'_> {
    /// Publishes the service's ports as the container's labels request. Returns `false` if the
    /// service does not exist yet.
    ///
    /// If these labels were applied before (`was_applied`), they do not replace the ports that the
    /// labels of another running container have published. Without this rule, the old and new
    /// containers of a rolling update would keep overwriting each other's ports.
    async fn apply(
        &self,
        access: &HostAccess,
        records: &Records,
        was_applied: bool,
    ) -> Answer<bool> {
        if self.name.is_empty() {
            return Err(ControlError::invalid("the container also needs the label `weft.service`"));
        }
        let publication = parse(&self.place.publish).map_err(ControlError::invalid)?;
        let key = (self.network.id, self.name.clone());
        if self.place.service.is_none() && !records.services.contains(&key) {
            return Ok(false);
        }
        let current = records.published.get(&key);
        let is_same = current.is_some_and(|(current, _)| *current == publication);
        if current.is_some_and(|(_, is_orphan)| !is_orphan) && (was_applied || is_same) {
            return Ok(true);
        }
        let _publishing = access.publishing.lock().await;
        if !is_same {
            access.check_publication(self.network, &self.name, &publication).await?;
        }
        access.publish(self.network, &self.name, publication, Some(self.endpoint.id)).await?;
        Ok(true)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Presence {
    /// The container whose labels published the service exists, or the service has a container on
    /// an unreachable node.
    Present,
    OtherContainers,
    NoContainers,
}

/// Whether the endpoint exists on any node, including unreachable nodes.
fn has(node: &Node, network: NetworkId, endpoint: EndpointId) -> bool {
    node.catalog().container(network, endpoint).is_some()
}

/// For each service that was published by a container's label, returns whether that container still
/// exists.
fn presences(node: &Node) -> BTreeMap<ServiceKey, Presence> {
    let labelled = access::published(node).into_iter().filter_map(|((network, name), record)| {
        if has(node, network, record.labels_of?) {
            return Some(((network, name), Presence::Present));
        }
        let mut others = container_views(node, node.db().definition(network)?);
        others.retain(|one| one.container.names.iter().any(|its| its.eq_ignore_ascii_case(&name)));
        let presence = if others.iter().any(|one| !one.reachable) {
            Presence::Present
        } else if others.is_empty() {
            Presence::NoContainers
        } else {
            Presence::OtherContainers
        };
        Some(((network, name), presence))
    });
    labelled.collect()
}

/// Parses the labels whose names start with [`PUBLISH_LABEL`].
fn parse(labels: &Labels) -> Result<Publication, String> {
    let mut publication = Publication::default();
    for (key, value) in labels {
        let items = value.split([',', ' ', '\n']).filter(|item| !item.is_empty());
        let flag = || match value.trim().to_ascii_lowercase().as_str() {
            "" | "true" | "1" => Ok(true),
            "false" | "0" => Ok(false),
            _ => Err(format!("`{key}` must be `true` or `false`")),
        };
        match key.strip_prefix(PUBLISH_LABEL).unwrap_or(key) {
            "" => publication.ports = items.map(str::parse).collect::<Result<_, _>>()?,
            ".from" => {
                let prefix = |item: &str| item.parse().map_err(|_| format!("`{item}` is no CIDR"));
                publication.from = items.map(prefix).collect::<Result<_, _>>()?;
                if publication.from.is_empty() {
                    return Err(format!("`{key}` is empty"));
                }
            }
            ".sticky" => publication.sticky = flag()?,
            ".prefer-local" => publication.prefer_local = flag()?,
            _ => {
                return Err(format!(
                    "`{key}` is unknown; use `.from`, `.sticky` or `.prefer-local`"
                ));
            }
        }
    }
    Ok(publication)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(labels: &[(&str, &str)]) -> Result<Publication, String> {
        let labels =
            labels.iter().map(|(key, value)| (format!("weft.publish{key}"), (*value).into()));
        parse(&labels.collect())
    }

    #[test]
    fn a_mistyped_restriction_does_not_open_the_port() {
        let all = [("", "8080:80, 53:53/udp"), (".from", "192.0.2.0/24"), (".sticky", "True")];
        let publication = parsed(&all).unwrap();
        assert_eq!((publication.ports.len(), publication.from.len()), (2, 1));
        assert!(publication.sticky && !publication.prefer_local);
        for bad in [(".form", "192.0.2.0/24"), (".from", ""), (".from", "lan"), (".sticky", "on")] {
            assert!(parsed(&[("", "8080:80"), bad]).is_err(), "{bad:?}");
        }
    }
}
