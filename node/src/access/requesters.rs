//! Selects the containers that the ports of a label may reach (ADR 73).

use weft_api::access::Publication;
use weft_api::{EndpointId, NetworkId};
use weft_collections::SortedSet;
use weft_names::service_of_task;
use weft_policy::{LabelValue, Labels};

use super::Published;
use super::declarations::Declarer;
use crate::catalog::Container;
use crate::state::State;

const SWARM_SERVICE: &str = "com.docker.swarm.service.name";
const COMPOSE_PROJECT: &str = "com.docker.compose.project";
const COMPOSE_SERVICE: &str = "com.docker.compose.service";
const COMPOSE_ONE_OFF: &str = "com.docker.compose.oneoff";
/// The labels that select the ports and their clients.
const PORT_LABELS: [&str; 2] = ["weft.publish", "weft.publish.from"];

/// What has deployed a container that has a service's name. Compare with [`Origin::matches`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Origin {
    /// The Swarm service of that name.
    Swarm,
    /// A Compose service: the values of its project's label and of its own.
    Compose(LabelValue, LabelValue),
    /// Anything else, including `docker compose run`.
    Other,
}

impl Origin {
    /// Derives the origin from the container's labels, because any container can have any name.
    pub fn of(container: &Container, service: &str) -> Self {
        let Some(labels) = &container.labels else { return Self::Other };
        let task_of =
            service_of_task(&container.names).filter(|_| labels.value_of(SWARM_SERVICE).is_some());
        if let Some(name) = task_of {
            return if name.eq_ignore_ascii_case(service) { Self::Swarm } else { Self::Other };
        }
        let values = labels.value_of(COMPOSE_PROJECT).zip(labels.value_of(COMPOSE_SERVICE));
        // An image that Compose has built has the other two labels, but not this one.
        let values = values.filter(|_| labels.has_trusted(COMPOSE_ONE_OFF, "False"));
        values.map_or(Self::Other, |(project, service)| Self::Compose(project, service))
    }

    /// Unlike `==`, this also recognises a Compose service on a node with an earlier release.
    pub fn matches(&self, other: &Self) -> bool {
        if let (Self::Compose(project, service), Self::Compose(other, its_service)) = (self, other)
        {
            return project.matches(other) && service.matches(its_service);
        }
        self == other
    }

    /// Returns the hashes of a Compose service's labels, unless an earlier release published them.
    pub(super) fn hashes(&self) -> Option<Vec<u8>> {
        let Self::Compose(project, service) = self else { return None };
        Some([project.hash()?, service.hash()?].concat())
    }
}

/// Whether a container's labels request all of the published ports, for the same clients.
pub fn requests(declarer: &Declarer, published: &Publication) -> bool {
    declarer.declaration.publication.as_ref().is_some_and(|own| {
        own.from == published.from && published.ports.iter().all(|port| own.ports.contains(port))
    })
}

/// The containers that request a record's ports, and the others of their Compose or Swarm services.
#[derive(Debug)]
pub struct Requesters<'a> {
    state: &'a State,
    network: NetworkId,
    /// The container whose labels the record has.
    holder: Option<&'a Container>,
    holders_origin: Option<Origin>,
    endpoints: SortedSet<EndpointId>,
    origins: SortedSet<Origin>,
}

impl<'a> Requesters<'a> {
    /// Returns `None` for the ports of a command, which reach all containers with the name.
    pub fn of(
        state: &'a State,
        (network, service): (NetworkId, &str),
        record: &Published,
        declarers: &[Declarer],
    ) -> Option<Self> {
        let holder_id = record.labels_of?;
        let holder = state.catalog().container(network, holder_id);
        let own = declarers.iter().filter(|one| one.declaration.service == service);
        let requesting = own.filter(|one| requests(one, &record.publication));
        // Another project's label that requests more than the record has is refused as a whole.
        let origin = holder.map(|one| Origin::of(one, service));
        let requesting = requesting.filter(|one| {
            origin.is_none_or(|origin| origin.matches(&one.origin))
                || one.declaration.publication.as_ref() == Some(&record.publication)
        });
        let all = requesting.map(|one| (one.endpoint, one.origin));
        let all = all.chain(origin.map(|origin| (holder_id, origin)));
        let (endpoints, mut origins): (SortedSet<_>, SortedSet<_>) = all.unzip();
        origins.remove(&Origin::Other);
        Some(Self { state, network, holder, holders_origin: origin, endpoints, origins })
    }

    /// Whether the ports may reach a container that has the service's name. The caller derives the
    /// origin, which costs several hashes, once for all of the service's records.
    pub fn contains(&self, id: EndpointId, container: &Container, origin: &Origin) -> bool {
        self.endpoints.contains(&id)
            || self.origins.iter().any(|it| it.matches(origin))
            || (self.lacks_declaration(container) && self.has_holders_labels(container))
    }

    /// Whether a container may have connections from before the record's last change.
    pub(super) fn may_be_replaced(&self, origin: &Origin) -> bool {
        self.holders_origin.is_some_and(|it| it.matches(origin))
    }

    /// The stored catalog has no declarations.
    fn lacks_declaration(&self, container: &Container) -> bool {
        self.state.tracker.is_restored(self.network, container.node)
    }

    fn has_holders_labels(&self, container: &Container) -> bool {
        let values = |labels: &Labels| PORT_LABELS.map(|key| labels.value_of(key));
        let own = container.labels.as_ref().map(values).filter(|[ports, _]| ports.is_some());
        let holders = self.holder.and_then(|it| it.labels.as_ref()).map(values);
        own.zip(holders).is_some_and(|(own, holders)| {
            own.into_iter().zip(holders).all(|(own, other)| {
                own.zip(other).map_or(own == other, |(own, other)| own.matches(&other))
            })
        })
    }
}
