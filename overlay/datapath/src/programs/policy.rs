//! The policy filter: eBPF filters that enforce network policies where packets enter a network's
//! namespace, from one set of maps per host (`policy/policy.c`, ADR 43).
//!
//! Only networks with a policy get the filters. They stay attached when the agent exits. The next
//! agent reuses the maps, and replaces each filter atomically.

mod hooks;
mod mirror;
mod records;
mod tables;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;

use weft_api::{Mac, NetworkId};
use weft_planner::gateway_mac;
use weft_policy::Table;

pub(crate) use self::hooks::{LinkFilter, Previous, detach};
use self::records::Records;
pub use self::records::{Denials, FlowEnd, FlowRecord};
use self::tables::Tables;
use crate::bpf;
use crate::kernel::error::NetlinkError;
use crate::kernel::tc::Qdisc;

static OBJECT: &[u8] = aya::include_bytes_aligned!("policy/policy.o");

/// The maps that the next agent reuses.
const REUSED: [&str; 10] = [
    "networks_v1",
    "links_v1",
    "macs_v1",
    "addresses_v1",
    "pairs_v1",
    "ports_v1",
    "tcp_flows_v1",
    "other_flows_v1",
    "records_v1",
    "denials_v1",
];

pub(crate) struct PolicyFilter {
    program: Arc<OwnedFd>,
    tables: Tables,
    records: Records,
    /// The networks that have a policy, by namespace name.
    networks: BTreeMap<String, Installed>,
    /// The most recently assigned network number.
    last_number: u16,
}

struct Installed {
    /// Part of the class id of the network's filters, and of every map key.
    number: u16,
    /// What this agent last wrote. `None` while the maps hold the previous agent's entries.
    written: Option<(NetworkId, Arc<Table>)>,
}

impl fmt::Debug for PolicyFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PolicyFilter").field("program", &self.program).finish_non_exhaustive()
    }
}

impl PolicyFilter {
    /// Loads the eBPF program. `scratch` is an unused path for a temporary mount.
    pub(crate) fn load(previous: Previous, scratch: &Path) -> Result<Self, NetlinkError> {
        let mut loaded = bpf::load(OBJECT, previous.program, &REUSED, scratch)?;
        let program = Arc::new(bpf::program(&mut loaded, "policy")?);
        let (mut tables, records) = (Tables::take(&mut loaded)?, Records::take(&mut loaded)?);
        let used: BTreeSet<u16> = previous.numbers.values().copied().collect();
        tables.numbers().difference(&used).try_for_each(|number| tables.remove(*number))?;
        let installed = |(name, number)| (name, Installed { number, written: None });
        let networks = previous.numbers.into_iter().map(installed).collect();
        let last_number = used.last().copied().unwrap_or(0);
        Ok(Self { program, tables, records, networks, last_number })
    }

    /// The namespaces of the networks that have filters.
    pub(crate) fn namespaces(&self) -> impl Iterator<Item = &String> {
        self.networks.keys()
    }

    /// Whether the maps hold this table for a network.
    pub(crate) fn has(&self, namespace: &str, table: &Arc<Table>) -> bool {
        let written = self.networks.get(namespace).and_then(|one| one.written.as_ref());
        written.is_some_and(|(_, written)| Arc::ptr_eq(written, table))
    }

    /// Replaces a network's table. Each packet is judged entirely by the old or the new policies.
    pub(crate) fn write(
        &mut self,
        namespace: &str,
        (id, table): (NetworkId, Arc<Table>),
    ) -> Result<(), NetlinkError> {
        let number = match self.networks.get(namespace) {
            Some(installed) => installed.number,
            None => self.add(namespace)?,
        };
        self.tables.write(number, gateway_mac(id), &table)?;
        self.networks
            .insert(namespace.to_owned(), Installed { number, written: Some((id, table)) });
        Ok(())
    }

    /// Assigns a number to a network. A number is not reused soon, because its flows may remain.
    fn add(&mut self, namespace: &str) -> Result<u16, NetlinkError> {
        let taken: BTreeSet<u16> = self.networks.values().map(|other| other.number).collect();
        let mut numbers = (self.last_number + 1..hooks::NETWORKS).chain(1..=self.last_number);
        let full = || std::io::Error::from(std::io::ErrorKind::StorageFull);
        let free = numbers.find(|number| !taken.contains(number));
        let number =
            free.ok_or_else(|| NetlinkError::io("add a network to the policy filter", full()))?;
        self.records.reset(number)?;
        self.last_number = number;
        self.networks.insert(namespace.to_owned(), Installed { number, written: None });
        Ok(number)
    }

    /// Lets a bridge port send from its container's MAC address. Until then, it can send nothing.
    pub(crate) fn open_port(
        &mut self,
        namespace: &str,
        (index, mac): (u32, Mac),
    ) -> Result<(), NetlinkError> {
        let installed = self.networks.get(namespace);
        installed.map_or(Ok(()), |one| self.tables.set_link(one.number, index, mac))
    }

    /// Deletes the entries of the bridge ports whose indexes are not in `links`.
    pub(crate) fn keep_ports(
        &mut self,
        namespace: &str,
        links: &BTreeSet<u32>,
    ) -> Result<(), NetlinkError> {
        let installed = self.networks.get(namespace);
        installed.map_or(Ok(()), |one| self.tables.keep_links(one.number, links))
    }

    /// Returns the filter for a network's links.
    pub(crate) fn link_filter(&self, namespace: &str, port_qdisc: Qdisc) -> Option<LinkFilter> {
        let number = self.networks.get(namespace)?.number;
        Some(LinkFilter { program: self.program.clone(), number, port_qdisc })
    }

    /// Deletes a network's entries. Filters that are still attached then drop every packet.
    pub(crate) fn forget(&mut self, namespace: &str) -> Result<(), NetlinkError> {
        self.networks.remove(namespace).map_or(Ok(()), |one| self.tables.remove(one.number))
    }

    fn ids(&self) -> BTreeMap<u16, NetworkId> {
        let all = self.networks.values();
        all.filter_map(|one| Some((one.number, one.written.as_ref()?.0))).collect()
    }

    /// Returns and deletes the records of the flows that were opened since the last call.
    pub(crate) fn take_records(&mut self) -> Vec<FlowRecord> {
        let ids = self.ids();
        self.records.drain(&ids)
    }

    pub(crate) fn denials(&self) -> BTreeMap<NetworkId, Denials> {
        self.ids().into_iter().map(|(number, id)| (id, self.records.denials(number))).collect()
    }
}
