//! Follows this host's containers, and assigns an id to each of their network namespaces.

use std::cell::LazyCell;
use std::sync::Arc;

use weft_agent_client::mute::{MUTE_LABEL, Mute};
use weft_agent_diagnostics::outcomes::Client;
use weft_agent_diagnostics::outcomes::owners::workload;
use weft_agent_dns::open_namespace;
use weft_agent_docker::engine::Containers;
use weft_collections::{SortedMap, SortedSet};
use weft_datapath::programs::outcomes::ClientId;
use weft_names::service_of_task;
use weft_node::State;
use weft_node::access::swarm_services;

/// The label `weft.mute` as an endpoint option, for `weft attach` and CNI.
const MUTE_OPTION: &str = "weft.label.weft.mute";

/// A sandbox's path and id. A later sandbox can have the same path.
type SandboxKey = (String, String);

/// The containers by sandbox.
pub(super) type Sandboxes = SortedMap<SandboxKey, Client>;

/// Describes the containers that have a sandbox.
pub(super) fn read(state: &State, containers: &Containers) -> Sandboxes {
    let (mut all, services) = (Sandboxes::new(), LazyCell::new(|| swarm_services::all(state)));
    for endpoint in state.endpoints().all() {
        let Some(sandbox) = &endpoint.sandbox else { continue };
        let client = all.entry((sandbox.key.clone(), sandbox.id.clone())).or_default();
        client.endpoints.push((endpoint.network, endpoint.id));
        client.addresses.extend(endpoint.addresses().map(|address| address.ip()));
        client
            .mutes
            .extend(endpoint.options.get(MUTE_OPTION).into_iter().flat_map(|it| Mute::list(it)));
        if !client.name.is_empty() {
            continue;
        }
        let known = state.catalog().container(endpoint.network, endpoint.id);
        let known = known.filter(|it| !it.names.is_empty());
        client.name = endpoint.called();
        client.workload = known.map_or_else(|| endpoint.called(), workload);
        let service = known.and_then(|it| service_of_task(&it.names));
        client.is_task = service.is_some();
        let service = service.and_then(|name| services.get(&(endpoint.network, name.to_owned())));
        let container = endpoint.engine.as_ref();
        let container = container.and_then(|it| containers.of_endpoint(&it.engine_endpoint));
        let own = container.and_then(|it| it.details.as_ref()).map(|details| &details.labels);
        let mut labels = service.map(|service| &service.labels).into_iter().chain(own);
        let value = labels.find_map(|labels| labels.get(MUTE_LABEL));
        client.mutes.extend(value.into_iter().flat_map(|value| Mute::list(value)));
    }
    all
}

/// The changes of the namespaces to observe.
#[derive(Debug, Default)]
pub(super) struct Changes {
    pub(super) removed: Vec<ClientId>,
    /// Each id comes with its namespace's inode.
    pub(super) added: Vec<(ClientId, u64)>,
}

#[derive(Debug)]
struct Entry {
    client: Arc<Client>,
    inode: u64,
    is_running: bool,
}

/// The running containers, and those whose last outcomes have not been read yet.
#[derive(Debug, Default)]
pub(super) struct Clients {
    /// Sandboxes with several paths have one id.
    ids: SortedMap<SandboxKey, ClientId>,
    entries: SortedMap<ClientId, Entry>,
    by_inode: SortedMap<u64, ClientId>,
    last_id: ClientId,
    /// A sandbox's namespace could not be opened. Docker before 28 creates it after the join.
    pub(super) is_incomplete: bool,
}

impl Clients {
    pub(super) fn update(&mut self, sandboxes: Sandboxes) -> Changes {
        let mut changes = Changes::default();
        self.ids.retain(|key, _| sandboxes.contains_key(key));
        let running: SortedSet<_> = self.ids.values().copied().collect();
        for (id, entry) in self.entries.iter_mut().filter(|(id, _)| !running.contains(id)) {
            changes.removed.extend(std::mem::take(&mut entry.is_running).then_some(*id));
        }
        self.is_incomplete = false;
        let mut merged = SortedMap::<ClientId, Client>::new();
        for (key, mut client) in sandboxes {
            let Some(id) = self.ids.get(&key).copied().or_else(|| self.add(key, &mut changes))
            else {
                self.is_incomplete = true;
                continue;
            };
            if let Some(first) = merged.get_mut(&id) {
                first.endpoints.append(&mut client.endpoints);
                first.addresses.append(&mut client.addresses);
            } else {
                merged.insert(id, client);
            }
        }
        for (id, mut client) in merged {
            let Some(entry) = self.entries.get_mut(&id) else { continue };
            // The engine stops listing a container before its endpoints leave. Only a Swarm
            // service's labels can change while a container runs.
            if client.mutes.is_empty() && !client.is_task {
                client.mutes.clone_from(&entry.client.mutes);
            }
            if *entry.client != client {
                entry.client = Arc::new(client);
            }
        }
        changes
    }

    fn add(&mut self, key: SandboxKey, changes: &mut Changes) -> Option<ClientId> {
        let inode = open_namespace(&key.0).ok()??.inode();
        let is_running = |id: &ClientId| self.entries.get(id).is_some_and(|it| it.is_running);
        let id = self.by_inode.get(&inode).copied().filter(is_running).unwrap_or_else(|| {
            self.last_id = self.last_id.wrapping_add(1);
            changes.added.push((self.last_id, inode));
            self.last_id
        });
        self.entries.entry(id).or_insert(Entry { client: Arc::default(), inode, is_running: true });
        self.by_inode.insert(inode, id);
        self.ids.insert(key, id);
        Some(id)
    }

    pub(super) fn get(&self, id: ClientId) -> Option<&Arc<Client>> {
        self.entries.get(&id).map(|entry| &entry.client)
    }

    pub(super) fn in_namespace(&self, inode: u64) -> Option<&Arc<Client>> {
        self.get(*self.by_inode.get(&inode)?)
    }

    /// Lists the running containers, each with its id and its namespace's inode.
    pub(super) fn running(&self) -> impl Iterator<Item = (ClientId, u64, &Arc<Client>)> {
        let running = self.entries.iter().filter(|(_, entry)| entry.is_running);
        running.map(|(id, entry)| (*id, entry.inode, &entry.client))
    }

    /// Deletes the containers that have left, once their last outcomes have been read.
    pub(super) fn delete_stopped(&mut self) {
        self.entries.retain(|_, entry| entry.is_running);
        self.by_inode.retain(|_, id| self.entries.contains_key(id));
    }
}
