//! What the programs report.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use weft_api::NetworkId;
use weft_collections::SortedSet;
use weft_planner::names;
use weft_planner::publish::Protocol;

use super::{Capacities, Filters, Health};
use crate::bpf::lifecycle::Lifecycle;
use crate::bpf::memory;
use crate::kernel::traffic::Traffic;
use crate::programs::balancer::{self, Balancer};
use crate::programs::connection_table::{Eviction, TableKind};
use crate::programs::fast_path::{self, FastPath};
use crate::programs::policy::{self, Denials, FlowReader, FlowRecord, PolicyFilter};
use crate::programs::return_path;
use crate::programs::return_path::ReturnPath;

/// For how long services keep the previous agent's filters while the load balancer cannot be
/// loaded. The change to nftables breaks open connections.
const FALLBACK_DELAY: Duration = Duration::from_secs(60);

/// The state of one eBPF program on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProgramStatus {
    /// The program's name, such as `port_filter`.
    pub name: &'static str,
    /// Whether the program works.
    pub health: Health,
    /// The number of missing or wrong filters that were repaired.
    pub repairs: u64,
    /// Why some of the maps are larger than configured.
    pub refused_resizes: Vec<String>,
}

/// The state of network policies on this host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PolicyStatus {
    /// Why this host cannot run eBPF programs, and so cannot enforce policies.
    pub unavailable: Option<String>,
    /// Why the last update failed. The previous tables then stay in force.
    pub error: Option<String>,
    /// The counters of each network that has a policy and devices on this host.
    pub denials: BTreeMap<NetworkId, Denials>,
}

/// The state of the eBPF load balancer on this host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BalancerStatus {
    /// Why this host cannot run the load balancer. Services then need nftables rules in each
    /// container.
    pub unavailable: Option<String>,
    /// Why the last update failed.
    pub error: Option<String>,
    /// The number of idle TCP connections that were deleted from the nearly full flow table.
    pub evicted_connections: u64,
    /// The number of packets whose TCP connection found the flow table full.
    pub overflows: u64,
}

impl Filters {
    /// The state of each program.
    pub fn status(&self) -> Vec<ProgramStatus> {
        let status = |program: &Lifecycle| ProgramStatus {
            name: program.spec.name,
            health: program.health(),
            repairs: program.repairs,
            refused_resizes: program.loaded().map(|it| it.refusals.clone()).unwrap_or_default(),
        };
        self.programs.iter().map(status).collect()
    }

    /// The configured sizes of the maps.
    pub fn capacities(&self) -> Capacities {
        self.desired.capacities
    }

    /// The kernel memory of the loaded programs' maps.
    pub fn map_bytes(&self) -> u64 {
        let loaded = self.programs.iter().filter_map(Lifecycle::loaded);
        let ids: SortedSet<u32> = loaded.flat_map(|it| it.maps.values().copied()).collect();
        ids.into_iter().filter_map(memory::of_map).sum()
    }

    /// The state of network policies. A host without policies does not miss eBPF.
    pub fn policy_status(&self) -> PolicyStatus {
        let program = self.lifecycle(&policy::SPEC);
        let is_used = self.desired.policies.as_ref().is_some_and(|all| !all.is_empty());
        PolicyStatus {
            unavailable: program.unsupported().filter(|_| is_used).cloned(),
            error: program.error().or(self.engine_links.error.as_ref()).cloned(),
            denials: self.program().map(PolicyFilter::denials).unwrap_or_default(),
        }
    }

    /// Returns a function that takes the flows that were opened or denied since its last use. It
    /// walks a map, so call it on a blocking thread.
    pub fn flow_records(&self) -> Option<impl FnOnce() -> Vec<FlowRecord> + Send + use<>> {
        self.flow_reader().map(|reader| move || reader.drain())
    }

    /// Returns the reader of the flow records, if any network on this host has a policy.
    pub fn flow_reader(&self) -> Option<FlowReader> {
        self.program().map(PolicyFilter::records)
    }

    /// The state of the load balancer.
    pub fn balancer_status(&self) -> BalancerStatus {
        let program = self.lifecycle(&balancer::SPEC);
        let unsupported = program.unsupported().filter(|_| !self.desired.balanced.is_empty());
        let is_down = !program.has_filters() || program.outage() >= FALLBACK_DELAY;
        let unavailable = unsupported.or(program.error().filter(|_| is_down));
        let error = program.error().filter(|_| unavailable.is_none()).cloned();
        let counters = self.program().map(Balancer::counters);
        let [evicted_connections, overflows] = counters.unwrap_or_default();
        BalancerStatus { unavailable: unavailable.cloned(), error, evicted_connections, overflows }
    }

    /// Returns the last eviction from each connection table.
    pub fn evictions(&self) -> Vec<(TableKind, Eviction)> {
        let tables = [
            (TableKind::Services, self.program().and_then(Balancer::last_eviction)),
            (TableKind::Policies, self.program().and_then(PolicyFilter::last_eviction)),
            (TableKind::ReturnPath, self.program().and_then(ReturnPath::last_eviction)),
        ];
        tables.into_iter().filter_map(|(kind, last)| Some((kind, last?))).collect()
    }

    /// The backend that the load balancer chose for a flow from a local client to a virtual IP.
    pub fn service_backend(
        &self,
        network: NetworkId,
        protocol: Protocol,
        ends: (SocketAddr, SocketAddr),
    ) -> Option<IpAddr> {
        let number = self.lifecycle(&balancer::SPEC).number(&names::namespace(network))?;
        self.program::<Balancer>()?.backend(number, protocol, ends)
    }

    pub(crate) fn return_path_error(&self) -> Option<String> {
        let program = self.lifecycle(&return_path::SPEC);
        let is_used = self.desired.accessed.as_ref().is_some_and(|all| !all.is_empty());
        program.unsupported().filter(|_| is_used).or(program.error()).cloned()
    }

    /// The fast path's status; `None` if it is not running.
    pub fn fast_path_status(&self) -> Option<fast_path::Status> {
        let mut status = self.program::<FastPath>()?.status();
        status.repairs += self.lifecycle(&fast_path::SPEC).repairs;
        Some(status)
    }

    /// The fast path's traffic to and from a host.
    pub fn fast_path_traffic(&self, host: IpAddr) -> Traffic {
        self.program::<FastPath>().map(|fast_path| fast_path.traffic(host)).unwrap_or_default()
    }

    /// Why the fast path failed to start, or why it carries only some packets.
    pub fn fast_path_failure(&self) -> Option<&str> {
        match self.program::<FastPath>() {
            Some(fast_path) => fast_path.restriction(),
            None => self.lifecycle(&fast_path::SPEC).error().map(String::as_str),
        }
    }
}
