//! The table entries that describe this node's containers: their names, labels and declarations.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Instant;

use weft_api::EndpointId;
use weft_api::driver::TableEntry;
use weft_networkdb::TableError;
use weft_policy::Labels;

use super::Node;
use crate::access::{declarations, stopping};
use crate::backend_reports::Report;
use crate::declaration::{DECLARATIONS_TABLE, Declaration, STOPPING_TABLE};
use crate::effect::Effect;
use crate::endpoints::{Endpoint, EndpointCommand, Sandbox};
use crate::hostnames::{HOSTNAMES_TABLE, Hostnames, SERVES_MAX, Value, usable};
use crate::labels::{self, EngineLabels};
use crate::projects;

/// With more labels, the entry has no room for both their hashes and their extensions.
const EXTENDED_LABELS_MAX: usize = Labels::MAX / 2;
/// The name under which `weft status` counts the containers that exceed [`SERVES_MAX`].
const VIRTUAL_IPS: &str = "VirtualIps";

impl Node {
    /// Sets the labels that an engine reported for an endpoint's container. They are stored and
    /// published with the container's names, so rename the endpoint next if this returns true.
    pub fn set_labels(&mut self, id: EndpointId, labels: EngineLabels) -> bool {
        let Some(endpoint) = self.state.endpoints.life(id).map(|it| &it.endpoint) else {
            return false;
        };
        let options = labels::options_with(endpoint, labels);
        // Mutable access counts as a change of the node, which would start another round.
        let is_changed = options != endpoint.options;
        if is_changed && let Some(life) = self.state.endpoints.life_mut(id) {
            life.endpoint.options = options;
        }
        is_changed
    }

    /// Records that this host cannot enforce policies, so that its peers distrust its containers.
    pub(crate) fn give_up_enforcing(&mut self, now: Instant) {
        if std::mem::replace(&mut self.can_enforce, false) {
            for id in self.state.endpoints.all().map(|one| one.id).collect::<Vec<_>>() {
                // An endpoint in transition publishes its entry when it has joined its sandbox.
                if self.state.endpoints.life(id).is_some_and(|life| life.transition.is_none()) {
                    self.publish_hostnames(id, now);
                }
            }
            self.settle(now);
        }
    }

    /// Sets or removes the declaration of a local endpoint that is in a sandbox.
    ///
    /// # Errors
    /// The network is deleted, or the table's limits are exceeded.
    pub fn set_declaration(
        &mut self,
        id: EndpointId,
        declaration: Option<Declaration>,
        now: Instant,
    ) -> Result<(), TableError> {
        let Some(entry) = declarations::next_entry(&self.state, id, declaration, now) else {
            return Ok(());
        };
        let value = entry.map(|it| serde_json::to_vec(&it).expect("it has no maps"));
        self.set_entry(id, DECLARATIONS_TABLE, value, now)
    }

    /// Marks exactly these local endpoints as shutting down.
    pub(crate) fn set_stopping(&mut self, marked: &BTreeSet<EndpointId>, now: Instant) {
        let changed = self.state.endpoints.all().filter(|it| {
            stopping::contains(&self.state, it.network, it.id) != marked.contains(&it.id)
        });
        for id in changed.map(|endpoint| endpoint.id).collect::<Vec<_>>() {
            #[expect(clippy::disallowed_methods, reason = "a missing mark causes only a warning")]
            drop(self.set_entry(id, STOPPING_TABLE, marked.contains(&id).then(Vec::new), now));
        }
    }

    /// Publishes a local endpoint's report together with the virtual IPs that it serves. With
    /// `None`, those stay as they are.
    pub(crate) fn publish_report(
        &mut self,
        id: EndpointId,
        mut report: Report,
        serves: Option<Vec<IpAddr>>,
        now: Instant,
    ) {
        let Some(life) = self.state.endpoints.life_mut(id) else { return };
        let Some(sandbox) = &life.endpoint.sandbox else { return };
        let serves = serves.unwrap_or_else(|| sandbox.serves.clone());
        if report.last_resort_for.len() > SERVES_MAX {
            report.last_resort_for.truncate(SERVES_MAX);
            self.outputs.push_back(Effect::Overflow(VIRTUAL_IPS.to_owned()));
        }
        life.next_report = Some(report);
        self.order(id, EndpointCommand::Serve(serves), None, now);
    }

    /// Returns the report that this node has published for one of its endpoints.
    pub fn published_report(&self, endpoint: &Endpoint) -> Report {
        let entry = self.db.entry(endpoint.network, HOSTNAMES_TABLE, &endpoint.id.to_string());
        entry.and_then(|entry| Value::decode(&entry.value)).map(|it| it.report).unwrap_or_default()
    }

    /// Writes or deletes an optional entry of an endpoint, which ends when the endpoint leaves its
    /// sandbox. Does nothing if the endpoint is in no sandbox.
    fn set_entry(
        &mut self,
        id: EndpointId,
        table: &str,
        value: Option<Vec<u8>>,
        now: Instant,
    ) -> Result<(), TableError> {
        let Some(mut endpoint) = self.state.endpoints.get(id).cloned() else { return Ok(()) };
        let Some(sandbox) = &mut endpoint.sandbox else { return Ok(()) };
        let (network, table, key) = (endpoint.network, table.to_owned(), id.to_string());
        if let Some(value) = value {
            self.publish(network, sandbox, TableEntry { table, key, value }, now)?;
        } else {
            sandbox.entries.retain(|(other, _)| *other != table);
            self.unpublish(network, vec![(table, key)], now);
        }
        self.persist(endpoint.to_write());
        if let Some(life) = self.state.endpoints.life_mut(id) {
            life.endpoint = endpoint;
        }
        self.settle(now);
        Ok(())
    }

    /// The table entry of an endpoint in a sandbox. `None` if it has no names.
    pub(crate) fn hostnames_entry(
        &self,
        endpoint: &Endpoint,
        sandbox: &Sandbox,
        report: Report,
    ) -> Option<TableEntry> {
        let names = projects::names_of(&self.state, endpoint);
        if names.is_empty() {
            return None;
        }
        let addresses: Vec<IpAddr> = endpoint.addresses().map(|address| address.ip()).collect();
        let mut serves = Vec::from_iter(sandbox.serves.iter().copied().take(SERVES_MAX));
        // A ready Swarm task without a virtual IP serves its own address.
        let is_ready = weft_names::service_of_task(&names).map(|_| !serves.is_empty());
        serves.retain(|address| is_ready.is_none() || !addresses.contains(address));
        let hostnames = Hostnames { names, addresses, since_s: sandbox.since_s, serves };
        let labels = labels::labels_of(endpoint).filter(|_| self.can_enforce);
        let (labels, hashes) = labels.map(Labels::without_hashes).unzip();
        let hashes = hashes.flatten();
        let has_room = hashes.as_ref().is_none_or(|it| it.count() <= EXTENDED_LABELS_MAX);
        let membership = projects::published_membership(endpoint, labels.as_ref());
        let (labels, extensions) = labels.as_ref().map(Labels::split).unzip();
        let extensions = extensions.filter(|it| has_room && *it != Labels::default());
        let host_boot = sandbox.boot.as_deref().map(crate::boot::host_boot_hash);
        let value = Value {
            hostnames,
            sandbox: Some(sandbox.id.clone()),
            host_boot,
            labels,
            extensions,
            hashes,
            is_ready,
            report,
            membership,
        };
        let value = serde_json::to_vec(&value).expect("names and numbers are JSON");
        Some(TableEntry { table: HOSTNAMES_TABLE.to_owned(), key: endpoint.id.to_string(), value })
    }

    /// Replaces an endpoint's names, and publishes them if it is in a sandbox.
    pub(crate) fn rename(&mut self, id: EndpointId, names: Vec<String>, now: Instant) {
        let Some(life) = self.state.endpoints.life_mut(id) else { return };
        life.endpoint.hostnames = usable(names);
        self.publish_hostnames(id, now);
    }

    /// Sets the virtual IPs for which an endpoint in a sandbox is a backend.
    pub(crate) fn serve(&mut self, id: EndpointId, addresses: Vec<IpAddr>, now: Instant) {
        let Some(life) = self.state.endpoints.life_mut(id) else { return };
        let Some(sandbox) = &mut life.endpoint.sandbox else { return };
        sandbox.serves = addresses;
        if sandbox.serves.len() > SERVES_MAX {
            self.outputs.push_back(Effect::Overflow(VIRTUAL_IPS.to_owned()));
        }
        self.publish_hostnames(id, now);
    }

    pub(crate) fn publish_hostnames(&mut self, id: EndpointId, now: Instant) {
        let Some(life) = self.state.endpoints.life_mut(id) else { return };
        let (endpoint, report) = (life.endpoint.clone(), life.next_report.take());
        let Some(mut sandbox) = endpoint.sandbox.clone() else {
            return self.persist(endpoint.to_write());
        };
        let (network, key) = (endpoint.network, id.to_string());
        let report = report.unwrap_or_else(|| self.published_report(&endpoint));
        let published = match self.hostnames_entry(&endpoint, &sandbox, report) {
            Some(entry) => self.publish(network, &mut sandbox, entry, now),
            None => {
                let its = (HOSTNAMES_TABLE.to_owned(), key);
                sandbox.entries.retain(|entry| *entry != its);
                self.unpublish(network, vec![its], now);
                Ok(())
            }
        };
        // After the other errors, the network or this node's id is gone, and needs no DNS names.
        if let Err(error @ TableError::TooLarge { .. }) = published {
            let text = format!("cannot publish the names of `{}`: {error}", endpoint.called());
            self.outputs.push_back(Effect::Alarm(text));
        }
        let endpoint = Endpoint { sandbox: Some(sandbox), ..endpoint };
        self.persist(endpoint.to_write());
        if let Some(life) = self.state.endpoints.life_mut(id) {
            life.endpoint = endpoint;
        }
    }
}
