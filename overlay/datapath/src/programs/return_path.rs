//! The return path: replies go back through the host that forwarded the request
//! (`return_path/return_path.c`, ADR 41).
//!
//! Only networks that are exposed or have a published service get the return path's tc filters. The
//! filters stay attached when the agent exits. The next agent reuses their flow tables and replaces
//! each filter atomically.

mod program;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use ipnetwork::IpNetwork;
use weft_api::{Mac, NodeId};
use weft_planner::Network;
use weft_planner::access::{NetworkAccess, host_mac};

use self::program::{AddressInfo, Program, Settings};
use super::fast_path;
use crate::kernel::connection::Connection;
use crate::kernel::error::NetlinkError;
use crate::kernel::link::{self, Link};
use crate::kernel::tc::{self, Qdisc, Slot};
use crate::routing::egress;

/// The programs and maps, shared by all networks of a host.
#[derive(Debug)]
pub(crate) struct ReturnPath {
    program: Program,
    /// The map entries and filters of each network, by namespace name.
    networks: BTreeMap<String, Installed>,
    /// The last reading of the eBPF counter for TCP segments that matched no entry in the flow
    /// table.
    unknown_flows: u64,
    evicted_flows: u64,
}

/// The eBPF map entries and tc filters that are installed for one network.
#[derive(Debug, Default)]
struct Installed {
    number: u16,
    hosts: BTreeSet<Mac>,
    prefixes: BTreeMap<IpNetwork, AddressInfo>,
    /// The index and name of each link that has this agent's filters. A recreated link does not
    /// match, because the kernel does not reuse an index soon.
    links: BTreeSet<(u32, String)>,
}

/// The desired state of one network.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Wanted<'a> {
    pub(crate) node: NodeId,
    pub(crate) network: &'a Network,
    pub(crate) access: &'a NetworkAccess,
    /// The qdisc to add to an endpoint's port that has none.
    pub(crate) qdisc: Qdisc,
}

impl ReturnPath {
    /// Loads the eBPF programs. `previous` is from [`previous_program`], and identifies the flow
    /// tables to reuse. `scratch` is an unused path in the run directory, for a temporary mount.
    pub(crate) fn load(previous: Option<u32>, scratch: &Path) -> Result<Self, NetlinkError> {
        let program = Program::load(previous, scratch)?;
        Ok(Self { program, networks: BTreeMap::new(), unknown_flows: 0, evicted_flows: 0 })
    }

    /// Updates the estimate of flows that were evicted from the eBPF flow table. TCP segments that
    /// matched no flow since the last call count as evictions, but only if the table is full.
    /// Otherwise such segments come from port scans, or from connections that are older than the
    /// filters.
    pub(crate) fn count_evictions(&mut self) {
        let [unknown, _] = self.program.counters();
        let new = unknown - std::mem::replace(&mut self.unknown_flows, unknown);
        if new > 0 && self.program.is_full() {
            self.evicted_flows += new;
        }
    }

    /// Returns two counts: flows that were evicted from the full flow table, and SYNs that were
    /// dropped because a connection through another host already uses the same addresses and ports.
    pub(crate) fn counters(&self) -> [u64; 2] {
        [self.evicted_flows, self.program.counters()[1]]
    }

    /// Updates a network's maps, and attaches the filters to its new links. With `verify`, also
    /// restores filters that another program has removed.
    pub(crate) async fn ensure(
        &mut self,
        connection: &mut Connection,
        wanted: Wanted<'_>,
        verify: bool,
    ) -> Result<(), NetlinkError> {
        let Wanted { network, access, .. } = wanted;
        let links = link::list_cached(connection).await?;
        let egress = links.iter().find(|link| link.group == egress::GROUP).map(|link| link.index);
        let taken: BTreeSet<u16> = self.networks.values().map(|other| other.number).collect();
        let number = (1..u16::MAX).find(|number| !taken.contains(number)).unwrap_or(u16::MAX);
        let entry = self.networks.entry(network.namespace.clone());
        let installed = entry.or_insert_with(|| Installed { number, ..Installed::default() });
        let flag = |is_set, flag| if is_set { flag } else { 0 };
        let flags = flag(access.is_exposed, program::EXPOSED)
            | flag(access.is_kubernetes, program::KUBERNETES);
        let (gateway, own) = (network.mac, host_mac(wanted.node));
        let settings = Settings { egress: egress.unwrap_or(u32::MAX), flags, gateway, own };
        let hosts = access.hosts.keys().copied().map(host_mac).collect();
        installed.write(&mut self.program, hosts, prefixes(network, access))?;
        self.program.set_network(installed.number, Some(settings))?;
        if let (true, Some(egress), Some(way)) = (access.is_kubernetes, egress, &network.way) {
            egress::route_marked_to_host(connection, egress, &way.pools).await?;
        }
        let attached = std::mem::take(&mut installed.links);
        let mut outcome = Ok(());
        for link in &links {
            let key = (link.index, link.name.clone());
            let is_attached = attached.contains(&key);
            let filters = Filters { program: &self.program, class: installed.number, link };
            match filters.ensure(connection, wanted.qdisc, is_attached, verify).await {
                Ok(()) => drop(installed.links.insert(key)),
                // The link disappeared after it was listed, because its container has just exited.
                Err(error) if error.is(nix::errno::Errno::ENODEV) => {}
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    }

    /// Deletes a network's map entries.
    pub(crate) fn forget(&mut self, namespace: &str) -> Result<(), NetlinkError> {
        let Some(mut installed) = self.networks.remove(namespace) else { return Ok(()) };
        self.program.set_network(installed.number, None)?;
        installed.write(&mut self.program, BTreeSet::new(), BTreeMap::new())
    }
}

impl Installed {
    fn write(
        &mut self,
        program: &mut Program,
        hosts: BTreeSet<Mac>,
        prefixes: BTreeMap<IpNetwork, AddressInfo>,
    ) -> Result<(), NetlinkError> {
        for mac in self.hosts.symmetric_difference(&hosts) {
            program.set_host(self.number, *mac, hosts.contains(mac))?;
        }
        self.hosts = hosts;
        for prefix in prefixes.keys().chain(self.prefixes.keys()) {
            if prefixes.get(prefix) != self.prefixes.get(prefix) {
                program.set_prefix(self.number, *prefix, prefixes.get(prefix).copied())?;
            }
        }
        self.prefixes = prefixes;
        Ok(())
    }
}

/// Computes the flags of each prefix that the eBPF programs look up. A lookup returns only the
/// longest matching prefix, so each entry carries all flags that apply to it.
fn prefixes(network: &Network, access: &NetworkAccess) -> BTreeMap<IpNetwork, AddressInfo> {
    let mut prefixes: BTreeMap<IpNetwork, AddressInfo> = BTreeMap::new();
    let in_pool = if access.is_kubernetes { program::IN_POOL } else { 0 };
    let pools = network.way.iter().flat_map(|way| &way.pools).map(|pool| (*pool, 0));
    let local = network.local_endpoints().flat_map(|endpoint| endpoint.addresses);
    let backends = access.published.values().flat_map(|service| &service.containers);
    let local = local.map(|ip| (ip.into(), program::LOCAL));
    let backends = backends.map(|ip| ((*ip).into(), program::BACKEND));
    for (prefix, flag) in pools.chain(local).chain(backends) {
        prefixes.entry(prefix).or_default().flags |= flag | in_pool;
    }
    for (node, ip) in access.hosts.iter().filter(|(id, _)| access.kubernetes_nodes.contains(id)) {
        let info = AddressInfo { flags: program::NODE, node: Some(host_mac(*node)) };
        prefixes.entry((*ip).into()).or_insert(info);
    }
    prefixes
}

/// The programs that a link in a network's namespace needs.
fn filters_of(link: &Link) -> &'static [(Slot, &'static str)] {
    match link.kind.as_str() {
        "vxlan" => {
            &[(tc::RETURN_PATH, program::FROM_TUNNEL), (tc::RETURN_PATH_OUT, program::TO_TUNNEL)]
        }
        "veth" if link.group == egress::GROUP => &[(tc::RETURN_PATH, program::FROM_HOST)],
        "veth" if link.group != fast_path::GROUP => &[(tc::RETURN_PATH, program::FROM_PORT)],
        _ => &[],
    }
}

struct Filters<'a> {
    program: &'a Program,
    class: u16,
    link: &'a Link,
}

impl Filters<'_> {
    async fn ensure(
        &self,
        connection: &mut Connection,
        port_qdisc: Qdisc,
        is_attached: bool,
        verify: bool,
    ) -> Result<(), NetlinkError> {
        let index = self.link.index;
        for (slot, name) in filters_of(self.link) {
            if is_attached && (!verify || tc::is_attached(connection, index, *slot).await?) {
                continue;
            }
            let qdisc = if *name == program::FROM_PORT { port_qdisc } else { Qdisc::Clsact };
            tc::ensure_qdisc(connection, index, qdisc).await?;
            let program =
                tc::Program { name, program: &self.program.filters[name], class: self.class };
            tc::attach(connection, index, *slot, &program).await?;
        }
        Ok(())
    }
}

/// Returns the id of a return path eBPF program that an earlier run of the agent attached in a
/// network's namespace, if there is one.
pub(crate) async fn previous_program(
    connection: &mut Connection,
) -> Result<Option<u32>, NetlinkError> {
    for link in link::list(connection).await?.iter().filter(|link| link.kind == "vxlan") {
        if let Some(program) = tc::program_in(connection, link.index, tc::RETURN_PATH).await? {
            return Ok(Some(program.id));
        }
    }
    Ok(None)
}

/// Removes the filters from all links of a network's namespace.
pub(crate) async fn detach(connection: &mut Connection) -> Result<(), NetlinkError> {
    for link in link::list(connection).await? {
        for (slot, _) in filters_of(&link) {
            tc::detach(connection, link.index, *slot).await?;
        }
    }
    Ok(())
}
