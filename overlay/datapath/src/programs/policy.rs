//! The policy filter: eBPF filters that enforce network policies where packets enter a network's
//! namespace, from one set of maps per host (`policy/policy.c`, ADR 43).
//!
//! Only networks with a policy get the filters. They stay attached when the agent exits. The next
//! agent reuses the maps, and replaces each filter atomically.

mod flows;
mod mirror;
mod probes;
mod records;
mod tables;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use weft_api::NetworkId;
use weft_collections::SortedMap;
use weft_planner::{Network, Planner, gateway_mac};
use weft_policy::Table;

use self::records::Records;
pub use self::records::{Denials, FlowEnd, FlowReader, FlowRecord};
use self::tables::Tables;
pub(crate) use self::tables::{EngineBridge, EnginePorts};
use super::connection_table::{ConnectionTable, Eviction, User};
use crate::bpf::Maps;
use crate::bpf::attachments::{LinkRole, Placement, Target};
use crate::bpf::desired::Desired;
use crate::bpf::program::{Change, Context, Hook, Need, Opened, Program, Spec};
use crate::kernel::error::NetlinkError;
use crate::kernel::tc;

/// A filter's class id is its position times this, plus the number of its network.
const NETWORKS: u16 = 1 << 12;

/// `enum hook` in `policy.c`.
enum Position {
    BeforeBalancer,
    AfterBalancer,
    Tunnel,
    Gateway,
}

const fn hook(role: LinkRole, slot: tc::Slot, position: Position) -> Hook {
    Hook { first_class: position as u16 * NETWORKS, ..Hook::new(role, slot, "policy") }
}

pub(crate) static SPEC: Spec = Spec {
    name: "policy",
    object: aya::include_bytes_aligned!("policy/policy.o"),
    hooks: &[
        hook(LinkRole::Tunnel, tc::POLICY, Position::Tunnel),
        hook(LinkRole::Transit, tc::POLICY, Position::Tunnel),
        hook(LinkRole::Gateway, tc::POLICY, Position::Gateway),
        hook(LinkRole::Port, tc::POLICY, Position::BeforeBalancer),
        hook(LinkRole::Port, tc::POLICY_AFTER_BALANCER, Position::AfterBalancer),
    ],
    reused: &[
        "networks_v1",
        "links_v1",
        "macs_v1",
        "addresses_v1",
        "pairs_v1",
        "ports_v1",
        "established_v1",
        "tcp_flows_v1",
        "other_flows_v1",
        "records_v1",
        "denials_v1",
    ],
    tables: &[flows::TABLES, records::TABLES],
    resumes: true,
    is_resident: false,
    number_max: NETWORKS - 1,
    need: |desired, namespace, devices| match &desired.policies {
        Some(all) if all.contains_key(namespace) => Need::Yes,
        // A deleted network is not restored, but its containers stay connected until the cleanup.
        Some(_) if devices.bridges.is_empty() && !devices.unrestored.is_empty() => Need::Unknown,
        Some(_) => Need::No,
        None => Need::Unknown,
    },
    fails_closed: |desired, namespace| table(desired, namespace).is_none_or(|it| it.1.is_enforcing),
    open: PolicyFilter::open,
};

fn table<'a>(desired: &'a Desired, namespace: &str) -> Option<&'a (NetworkId, Arc<Table>)> {
    desired.policies.as_ref()?.get(namespace)
}

#[derive(Debug)]
pub(crate) struct PolicyFilter {
    pub(crate) tables: Tables,
    records: Records,
    connections: ConnectionTable<flows::Established>,
    /// What this agent last wrote for each network. The others have the previous agent's entries.
    written: SortedMap<u16, (NetworkId, Arc<Table>)>,
}

impl PolicyFilter {
    fn open(maps: &mut Maps, _: &Desired, used: &BTreeSet<u16>) -> Opened {
        let (mut tables, records) = (Tables::take(maps)?, Records::take(maps)?);
        tables.numbers().difference(used).try_for_each(|number| tables.remove(*number))?;
        let connections = flows::open(maps)?;
        Ok(Box::new(Self { tables, records, connections, written: SortedMap::new() }))
    }

    pub(crate) fn records(&self) -> FlowReader {
        self.records.reader(self.written.iter().map(|(number, (id, _))| (*number, *id)).collect())
    }

    pub(crate) const fn last_eviction(&self) -> Option<Eviction> {
        self.connections.last_eviction
    }

    pub(crate) fn denials(&self) -> BTreeMap<NetworkId, Denials> {
        self.written.iter().map(|(number, (id, _))| (*id, self.records.denials(*number))).collect()
    }
}

impl Program for PolicyFilter {
    fn apply(&mut self, network: Context<'_>, change: Change<'_>) -> Result<(), NetlinkError> {
        match change {
            // A port can send nothing until it has this entry.
            Change::Port(port) => {
                self.tables.set_link(network.number, port.index, port.container.mac)
            }
            Change::Links(links) => {
                self.tables.keep_links(network.number, &links.iter().map(|it| it.index).collect())
            }
            _ => Ok(()),
        }
    }

    /// Filters that are still attached then drop every packet.
    fn remove(&mut self, number: u16) -> Result<(), NetlinkError> {
        self.written.remove(&number);
        self.tables.remove(number)
    }

    /// If the previous agent's maps could not be reused, its filters stay until there is a table.
    fn placement(&self, network: Context<'_>, link: &Target) -> Placement<u16> {
        let is_new =
            link.role == LinkRole::Transit || network.devices.ports.contains_key(&link.name);
        if is_new || self.tables.has(network.number) {
            Placement::Attach(network.number)
        } else {
            Placement::Keep
        }
    }

    fn maintain(
        &mut self,
        planner: &Planner,
        networks: &SortedMap<u16, &Network>,
        now: Instant,
    ) -> Result<(), NetlinkError> {
        let network_of = |user: User| networks.get(&user.network).copied();
        self.connections.maintain(planner, network_of, now).map(drop)
    }

    fn is_outdated(&self, desired: &Desired, (namespace, number): (&str, u16)) -> bool {
        let written = self.written.get(&number);
        table(desired, namespace)
            .is_some_and(|(_, new)| written.is_none_or(|(_, old)| !Arc::ptr_eq(old, new)))
    }

    /// Each packet is judged entirely by the old or the new policies.
    fn configure(
        &mut self,
        desired: &Desired,
        (namespace, number): (&str, u16),
    ) -> Result<(), NetlinkError> {
        let Some((id, table)) = table(desired, namespace) else { return Ok(()) };
        if !self.tables.has(number) {
            self.records.reset(number)?;
        }
        self.tables.write(number, gateway_mac(*id), table)?;
        self.written.insert(number, (*id, table.clone()));
        Ok(())
    }
}
