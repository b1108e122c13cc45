//! The table API. Users can read all tables, and write to those that Weft and its drivers do not
//! own.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::mpsc;
use weft_api::control::{
    AgentError, EntryCreate, EntryResource, EntryUpdate, TableEvent, TableEventKind, TableResource,
    TableValue, WatchLine, WatchQuery,
};
use weft_api::{Definition, NetworkId};
use weft_collections::SortedMap;
use weft_networkdb::{Entry, WatchFilter};
use weft_node::Node;
use weft_node::State;

use crate::control::{Answer, ErrorKind, NetworkRef};
use crate::core::CoreHandle;
use crate::core::definitions::{Definitions, resolve_in};
use crate::core::queries::Entries;
use crate::core::subscriptions::Subscriptions;
use crate::drivers::registry::Registry;
use crate::runtime::errors::{no_cluster, table_error};
use crate::runtime::supervisor::RequestTasks;

/// Maximum length of a table name, in bytes.
const TABLE_BYTES_MAX: usize = 64;
/// Maximum number of lines queued for a watcher.
const LINES_QUEUED_MAX: usize = 256;

/// Reads, writes and watches the networks' replicated tables.
#[derive(Debug)]
pub(crate) struct Tables {
    pub(crate) core: CoreHandle,
    pub(crate) registry: Arc<Registry>,
    pub(crate) tasks: RequestTasks,
    pub(crate) definitions: Arc<Definitions>,
    pub(crate) subscriptions: Arc<Subscriptions>,
}

impl Tables {
    pub(crate) async fn list(&self, network: &NetworkRef) -> Answer<Vec<TableResource>> {
        let definition = self.definitions.resolve_attached(network).await?;
        let id = definition.id;
        let rows = self.core.with_node(move |node, _| {
            let row = |name: String| {
                let entries = node.walk(id, &name).count() as u64;
                (name.clone(), TableResource { name, entries, driver: None })
            };
            node.tables(id).iter().map(ToString::to_string).map(row).collect()
        });
        let mut rows: SortedMap<_, _> = rows.await?;
        for name in self.subscriptions.tables(id) {
            let row = rows.entry(name.clone());
            row.or_insert(TableResource { name, entries: 0, driver: None }).driver =
                Some(definition.driver.clone());
        }
        Ok(rows.into_values().collect())
    }

    pub(crate) async fn list_entries(
        &self,
        network: &NetworkRef,
        table: String,
    ) -> Answer<Vec<EntryResource>> {
        let definition = self.definitions.resolve_attached(network).await?;
        let id = definition.id;
        let entries = self.core.table(id, &table, Entries::Live).await?;
        let state = self.core.state().await?;
        let resources = entries.into_iter().map(|entry| {
            let (mut resource, container) =
                (entry_resource(&state, &entry), state.container_name(id, &entry.key));
            resource.decoded = self.decoded(&definition, &entry.table, &entry.key, &entry.value);
            if !resource.decoded.is_empty() {
                resource.decoded.extend(container.map(|name| ("container".to_owned(), name)));
            }
            resource
        });
        Ok(resources.collect())
    }

    pub(crate) async fn read_entry(
        &self,
        network: &NetworkRef,
        table: String,
        key: String,
    ) -> Answer<EntryResource> {
        let definition = self.definitions.resolve_attached(network).await?;
        let entry = self.core.entry(definition.id, &table, &key).await?;
        let entry = entry.ok_or_else(|| missing_entry(&table, &key))?;
        let resource = self.core.read(|state| entry_resource(state, &entry)).await?;
        let decoded = self.decoded(&definition, &entry.table, &entry.key, &entry.value);
        Ok(EntryResource { decoded, ..resource })
    }

    pub(crate) async fn create_entry(
        self: &Arc<Self>,
        network: &NetworkRef,
        table: String,
        request: EntryCreate,
    ) -> Answer<EntryResource> {
        let EntryCreate { key, value } = request;
        let write = move |node: &mut Node, id, table: &str, now| {
            let value = bytes_of(&value)?;
            let created = node.with_db(now, |db| {
                db.attach(id, now)?;
                db.create_entry(id, table, &key, value, now)
            });
            if created.is_err() {
                // The attempt to write the entry attached this node to the network, but the write
                // failed. Detach again, unless something else uses the network.
                node.spare_network(id, now);
            }
            created.map_err(table_error)?;
            read(node, id, table, &key)
        };
        self.write(network, table, write).await
    }

    pub(crate) async fn update_entry(
        self: &Arc<Self>,
        network: &NetworkRef,
        table: String,
        key: String,
        request: EntryUpdate,
    ) -> Answer<EntryResource> {
        let write = move |node: &mut Node, id, table: &str, now| {
            let value = bytes_of(&request.value)?;
            node.with_db(now, |db| db.update_entry(id, table, &key, value, now))
                .map_err(table_error)?;
            read(node, id, table, &key)
        };
        self.write(network, table, write).await
    }

    pub(crate) async fn delete_entry(
        self: &Arc<Self>,
        network: &NetworkRef,
        table: String,
        key: String,
    ) -> Answer<()> {
        let write = move |node: &mut Node, id, table: &str, now| {
            node.with_db(now, |db| db.delete_entry(id, table, &key, now)).map_err(table_error)?;
            node.spare_network(id, now);
            Ok(())
        };
        self.write(network, table, write).await
    }

    /// Resolves the network, writes to its table and reads the result, all in one call to the core
    /// task. Each caller thus waits for only one disk commit, which concurrent callers share.
    async fn write<T: Send + 'static>(
        self: &Arc<Self>,
        network: &NetworkRef,
        table: String,
        write: impl Fn(&mut Node, NetworkId, &str, Instant) -> Answer<T> + Clone + Send + 'static,
    ) -> Answer<T> {
        let attempt = || {
            let this = self.clone();
            let (network, table, write) = (network.clone(), table.clone(), write.clone());
            self.core.with_node(move |node, now| -> Answer<Answer<_>> {
                let definition = resolve_in(node, &network)?;
                let writable = this.check_writable(&definition, &table);
                Ok(writable.and_then(|()| write(node, definition.id, &table, now)))
            })
        };
        match attempt().await? {
            Err(unknown) if unknown.kind() == ErrorKind::NotFound => {
                self.definitions.resolve(network).await?;
                attempt().await??
            }
            found => found?,
        }
    }

    pub(crate) async fn watch(
        self: Arc<Self>,
        network: &NetworkRef,
        query: WatchQuery,
    ) -> Answer<mpsc::Receiver<WatchLine>> {
        let definition = self.definitions.resolve_attached(network).await?;
        let filter = WatchFilter {
            network: Some(definition.id),
            table: query.table.clone(),
            ..WatchFilter::default()
        };
        let network = definition.id;
        // Start the watch and read the existing entries in one call to the core task, so that no
        // change is lost in between.
        let (id, mut events, present) = self
            .core
            .with_core(move |core, _| {
                let (id, events) = core.watch(filter)?;
                let node = core.node()?;
                let tables = query.table.map_or_else(
                    || node.tables(network).iter().map(ToString::to_string).collect(),
                    |table| vec![table],
                );
                let present: Vec<_> =
                    tables.iter().flat_map(|table| node.walk(network, table)).collect();
                Some((id, events, present))
            })
            .await?
            .ok_or_else(no_cluster)?;
        let (lines, receiver) = mpsc::channel(LINES_QUEUED_MAX);
        self.tasks.clone().spawn(async move {
            for entry in present {
                let line = WatchLine::Event(self.present_resource(&definition, &entry));
                if lines.send(line).await.is_err() {
                    break;
                }
            }
            loop {
                let event = tokio::select! {
                    event = events.recv() => event,
                    () = lines.closed() => break,
                };
                let line = match event {
                    Some(event) => WatchLine::Event(self.event_resource(&definition, &event)),
                    None => WatchLine::Error(AgentError::unavailable(
                        "the watch fell behind the table's changes, or the node left its cluster",
                    )),
                };
                let ended = matches!(line, WatchLine::Error(_));
                if lines.send(line).await.is_err() || ended {
                    break;
                }
            }
            // Fails only while the agent stops.
            let _ = self.core.call(move |core, _| core.unwatch(id)).await;
        });
        Ok(receiver)
    }

    fn check_writable(&self, definition: &Definition, table: &str) -> Answer<()> {
        let fits = |c: char| c.is_ascii_graphic() && c != '/';
        if table.is_empty() || table.len() > TABLE_BYTES_MAX || !table.chars().all(fits) {
            return Err(AgentError::invalid(format!("table name `{table}` is not allowed"))
                .with_hint(format!(
                    "use 1 to {TABLE_BYTES_MAX} printable characters, without a slash"
                )));
        }
        let of_services = [weft_node::DECLARATIONS_TABLE, weft_node::STOPPING_TABLE];
        if [weft_node::NAMES_TABLE, weft_node::HOSTNAMES_TABLE].contains(&table)
            || of_services.contains(&table)
        {
            return Err(AgentError::forbidden(format!("table `{table}` belongs to Weft"))
                .with_hint("use another table name"));
        }
        if self.is_driver_table(definition.id, table) {
            return Err(AgentError::forbidden(format!(
                "table `{table}` belongs to network driver `{}`",
                definition.driver
            ))
            .with_hint("use another table name"));
        }
        Ok(())
    }

    fn is_driver_table(&self, network: NetworkId, table: &str) -> bool {
        table == weft_planner::PEER_TABLE
            || self.subscriptions.tables(network).iter().any(|name| name == table)
    }

    fn present_resource(&self, definition: &Definition, entry: &Entry) -> TableEvent {
        TableEvent {
            event: TableEventKind::Create,
            network: entry.network,
            table: entry.table.to_string(),
            key: entry.key.to_string(),
            value: Some(TableValue::from_bytes(&entry.value)),
            prev: None,
            owner: entry.owner,
            decoded: self.decoded(definition, &entry.table, &entry.key, &entry.value),
        }
    }

    fn event_resource(
        &self,
        definition: &Definition,
        event: &weft_networkdb::TableEvent,
    ) -> TableEvent {
        let (value, prev) = match event.change {
            TableEventKind::Create => (Some(&event.value), None),
            TableEventKind::Update => (Some(&event.value), event.prev.as_ref()),
            TableEventKind::Delete => (None, Some(&event.value)),
        };
        TableEvent {
            event: event.change,
            network: event.network,
            table: event.table.to_string(),
            key: event.key.to_string(),
            value: value.map(|value| TableValue::from_bytes(value)),
            prev: prev.map(|value| TableValue::from_bytes(value)),
            owner: event.owner,
            decoded: self.decoded(definition, &event.table, &event.key, &event.value),
        }
    }

    fn decoded(
        &self,
        definition: &Definition,
        table: &str,
        key: &str,
        value: &[u8],
    ) -> BTreeMap<String, String> {
        if !self.is_driver_table(definition.id, table) {
            return BTreeMap::new();
        }
        // Do not search for a plugin to decode the entry. Plugins have no tables, so only a driver
        // that is already registered can decode it.
        self.registry
            .registered_network(&definition.driver)
            .map(|driver| driver.driver.decode_table_entry(table, key, value).1)
            .unwrap_or_default()
    }
}

/// Leaves `decoded` empty. That is final for a written entry, because only drivers' tables are
/// decoded and users cannot write to them.
fn entry_resource(state: &State, entry: &Entry) -> EntryResource {
    EntryResource {
        table: entry.table.to_string(),
        key: entry.key.to_string(),
        value: TableValue::from_bytes(&entry.value),
        owner: entry.owner,
        owner_name: state.member(entry.owner).map(|member| member.name.clone()),
        decoded: BTreeMap::new(),
    }
}

fn read(node: &Node, id: NetworkId, table: &str, key: &str) -> Answer<EntryResource> {
    Ok(entry_resource(node, &node.entry(id, table, key).ok_or_else(|| missing_entry(table, key))?))
}

fn missing_entry(table: &str, key: &str) -> AgentError {
    AgentError::not_found(format!("entry `{key}` in table `{table}` does not exist"))
}

fn bytes_of(value: &TableValue) -> Answer<Vec<u8>> {
    value.to_bytes().map_err(|error| AgentError::invalid(error.to_string()))
}
