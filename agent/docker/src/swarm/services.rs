//! Publishes the Swarm's services while this host's engine is a manager (ADR 52).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use ipnetwork::IpNetwork;
use weft_api::NetworkId;
use weft_collections::{SortedMap, SortedSet};
use weft_networkdb::RecordError;
use weft_node::State;
use weft_node::access::swarm_services::{self, SwarmService, SwarmServices};
use weft_node::records::Writes;
use weft_node::swarm::swarm_network_id;
use weft_policy::{Binding, Labels, Publisher};

use crate::engine::{Network, Part, Service, Snapshot, weft_labels};
use crate::plan::{Inputs, Plan, Step};

/// Beyond this many services, one list costs less than a request for each.
const SERVICE_READS_MAX: usize = 100;

/// The cluster's Swarm networks by the Swarm's id.
type Networks<'a> = SortedMap<&'a str, NetworkId>;

/// The engine's services and networks at the last comparison.
type Compared = (Arc<SortedMap<String, Arc<Service>>>, Option<Arc<Vec<Network>>>);

/// Keeps the records of the services equal to the engine's services.
#[derive(Debug, Default)]
pub(crate) struct ServiceRecords {
    compared: Option<Compared>,
    /// What `stored` was last read from. `None` after a write.
    source: Option<swarm_services::Source>,
    /// The records after the last round.
    known: SwarmServices,
    /// When another manager changed the records, until they match this engine's services.
    changed_at: Option<Instant>,
    /// The last error that was logged.
    refused: Option<String>,
}

impl ServiceRecords {
    /// Updates `stored` to the node's records, and returns the writes of each outdated network.
    /// Pass their results to [`Self::handle_writes`].
    pub(crate) fn decide(
        &mut self,
        state: &State,
        Inputs { engine, is_node_changed, .. }: &Inputs<'_>,
        stored: &mut SwarmServices,
        plan: &mut Plan,
        now: Instant,
    ) -> Vec<(NetworkId, Writes)> {
        let is_changed =
            *is_node_changed && self.source.as_ref().is_none_or(|it| !it.is_current(state));
        if is_changed {
            self.source = Some(swarm_services::Source::of(state));
            *stored = swarm_services::all(state);
        }
        let Some(services) = engine.services.get() else { return Vec::new() };
        let compared = Some((services.clone(), engine.networks.get().cloned()));
        let addresses = |it: &Option<Compared>| {
            it.as_ref().map(|(one, other)| (Arc::as_ptr(one), other.as_ref().map(Arc::as_ptr)))
        };
        if !is_changed && addresses(&compared) == addresses(&self.compared) {
            return Vec::new();
        }
        self.compared = compared;
        if self.known != *stored {
            (self.known, self.changed_at) = (stored.clone(), Some(now));
        }
        let networks = networks(state, engine);
        let wanted = services.values().flat_map(|service| records(service, &networks));
        let wanted: SwarmServices = wanted.map(|(id, it)| ((id, it.name.clone()), it)).collect();
        // A network without services here may belong to another Swarm in the same cluster.
        let listed = engine.networks.get().into_iter().flat_map(|all| all.iter());
        let listed = listed.filter_map(|it| networks.get(it.id.as_str()).copied());
        let own: SortedSet<_> = listed.chain(wanted.keys().map(|key| key.0)).collect();
        let outdated = wanted.iter().filter(|(key, record)| stored.get(*key) != Some(*record));
        let removed =
            stored.keys().filter(|key| !wanted.contains_key(*key) && own.contains(&key.0));
        let keys: Vec<_> = outdated.map(|it| it.0).chain(removed).collect();
        let differing: SortedSet<_> = keys.iter().map(|key| key.0).collect();
        // The other manager may have read a later state than this engine's events have shown.
        // That also applies to the records of a network that this engine has not listed yet.
        self.changed_at.take_if(|at| wanted == *stored || engine.services.since(*at).is_some());
        if let Some(at) = self.changed_at {
            let both = keys.iter().flat_map(|key| [wanted.get(*key), stored.get(*key)]).flatten();
            let mut ids: SortedSet<_> = both.map(|record| record.id.clone()).collect();
            ids.retain(|id| !engine.has_read_service(id, at));
            if ids.len() > SERVICE_READS_MAX {
                plan.steps.push(Step::Refresh(Part::Services, at));
                return Vec::new();
            } else if !ids.is_empty() {
                plan.steps.extend(ids.into_iter().map(|id| Step::RefreshService(id, at)));
                return Vec::new();
            }
        }
        let replace = |network| {
            let all = wanted.range((network, String::new())..);
            let all = all.take_while(|(key, _)| key.0 == network).map(|(_, it)| it.clone());
            (network, swarm_services::replace(state, network, all.collect()))
        };
        differing.into_iter().map(replace).collect()
    }

    /// Reads the records again after this node's own writes, and logs the new refusals.
    pub(crate) fn handle_writes(
        &mut self,
        state: &State,
        results: Vec<(NetworkId, Result<(), RecordError>)>,
        stored: &mut SwarmServices,
    ) {
        if results.is_empty() {
            return;
        }
        for (network, result) in results {
            let Err(error) = result else { continue };
            let error = format!("network `{}`: {error}", state.network_name(network));
            if self.refused.replace(error.clone()).is_none_or(|last| last != error) {
                tracing::warn!(
                    error,
                    "cannot publish the aliases and labels of some Swarm services"
                );
            }
        }
        *stored = swarm_services::all(state);
        (self.known, self.source) = (stored.clone(), None);
    }
}

/// On a manager, lists the `weft.*` labels of the services without a Weft network, by name.
pub fn unattached_labels(
    state: &State,
    engine: &Snapshot,
) -> Vec<(String, BTreeMap<String, String>)> {
    let networks = networks(state, engine);
    let all = engine.services.get().into_iter().flat_map(|all| all.values()).map(|it| &it.spec);
    let unattached =
        all.filter(|it| it.networks().iter().all(|to| !networks.contains_key(to.target.as_str())));
    let labelled = unattached.map(|spec| (spec.name.clone(), weft_labels(spec.labels.clone())));
    labelled.filter(|(_, labels)| !labels.is_empty()).collect()
}

/// Lists the running tasks that have no endpoint in any network of their service. Each item has the
/// names of the task, the service and a network. The engine can start such a task after a
/// redeployment.
pub fn tasks_without_network(state: &State, engine: &Snapshot) -> Vec<[String; 3]> {
    let records = swarm_services::all(state);
    let tasks = engine.containers.running().filter_map(|(task, places)| {
        // An update that adds a service's first Weft network leaves tasks in its other networks.
        let is_attached = places.iter().any(|place| place.network_name != "ingress");
        let id = task.swarm_service_id.as_ref().filter(|_| !is_attached && !task.is_stopping)?;
        let ((network, service), _) = records.iter().find(|(_, record)| record.id == *id)?;
        Some([task.name.clone(), service.clone(), state.network_name(*network)])
    });
    tasks.collect()
}

/// Maps the Swarms' ids of their networks to Weft's.
pub(crate) fn networks<'a>(state: &'a State, engine: &'a Snapshot) -> Networks<'a> {
    let own = state.definitions().filter_map(|one| Some((swarm_network_id(one)?, one.id)));
    // With the option `network`, a Swarm network can share a network that was created otherwise.
    let listed = engine.networks.get().into_iter().flat_map(|all| all.iter());
    let shared = listed.filter(|one| one.is_swarms()).filter_map(|one| {
        let target = state.definition(one.target()?)?;
        swarm_network_id(target).is_none().then_some((one.id.as_str(), target.id))
    });
    shared.chain(own).collect()
}

/// Converts a service to one record for each of its Weft networks.
fn records(
    service: &Service,
    networks: &Networks<'_>,
) -> impl Iterator<Item = (NetworkId, SwarmService)> {
    let Service { id, spec, endpoint } = service;
    spec.networks().iter().filter_map(move |attachment| {
        let network = *networks.get(attachment.target.as_str())?;
        let vips = endpoint.virtual_ips.iter().filter(|vip| vip.network_id == attachment.target);
        let vips = vips.filter_map(|vip| vip.addr.parse::<IpNetwork>().ok());
        let ports = endpoint.ports.iter().filter(|it| it.publish_mode != "host").filter_map(|it| {
            let port = format!("{}/{}", it.published_port, it.protocol).parse().ok()?;
            Binding::new(Publisher::Mesh, None, port, it.target_port.try_into().ok()?)
        });
        let digests = Labels::of(spec.labels.iter().map(|(key, value)| (&**key, &**value)));
        let record = SwarmService {
            id: id.clone(),
            name: spec.name.clone(),
            addresses: vips.map(|vip| vip.ip()).collect(),
            aliases: attachment.aliases.clone(),
            is_dnsrr: spec.is_dnsrr(),
            replicas: spec.mode.replicated.replicas,
            is_global: spec.mode.global.is_some(),
            labels: weft_labels(spec.labels.clone()),
            label_digests: Some(digests.unwrap_or_else(Labels::incomplete)),
            has_label_hashes: false,
            mesh_ports: Binding::merged(ports),
        };
        Some((network, record))
    })
}
