//! Finds addresses that programs such as keepalived added inside containers, and from which hosts
//! they are reachable.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use ipnetwork::IpNetwork;
use weft_agent_client::views::Finding;
use weft_agent_diagnostics::doctor;
use weft_api::Definition;
use weft_api::control::{AddedAddress, Reach};
use weft_collections::SortedMap;
use weft_datapath::kernel::address;
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::error::NetlinkError;
use weft_datapath::kernel::namespace::Namespace;
use weft_node::endpoints::{Endpoint, Endpoints};

use super::Doctor;
use crate::control::Answer;
use crate::core::queries::Entries;

/// The loopback interface's index. Swarm puts service addresses there on purpose.
const LOOPBACK: u32 = 1;

impl Doctor {
    /// Checks the namespace of every local endpoint.
    pub(super) async fn added_address_checks(&self) -> Answer<Vec<Finding>> {
        let mut checks = Vec::new();
        let joined = |all: &Endpoints| {
            let joined = all.all().filter(|e| e.sandbox.is_some());
            (joined.cloned().collect::<Vec<Endpoint>>(), allocated(all))
        };
        let (endpoints, allocated) = self.core.read_endpoints(joined).await?;
        for endpoint in endpoints {
            let added = self.added_excluding(&allocated, &endpoint).await?;
            checks.extend(doctor::added_addresses(&endpoint.called(), &added));
        }
        Ok(checks)
    }

    /// Returns the addresses that were added in one endpoint's namespace.
    pub(crate) async fn added_to(&self, endpoint: &Endpoint) -> Answer<Vec<AddedAddress>> {
        let allocated = self.core.read_endpoints(allocated).await?;
        self.added_excluding(&allocated, endpoint).await
    }

    async fn added_excluding(
        &self,
        allocated: &Allocated,
        endpoint: &Endpoint,
    ) -> Answer<Vec<AddedAddress>> {
        let Some(sandbox) = &endpoint.sandbox else { return Ok(Vec::new()) };
        let Some(definition) = self.definitions.get(endpoint.network).await? else {
            return Ok(Vec::new());
        };
        // The endpoint may be being deleted, and its namespace already gone.
        let Ok(there) = addresses(Path::new(&sandbox.key)).await else { return Ok(Vec::new()) };
        let own = allocated.get(&sandbox.key);
        let is_added = |ip: &IpAddr| {
            !own.is_some_and(|own| own.contains(ip))
                && definition.subnets.iter().any(|subnet| subnet.pool.contains(*ip))
        };
        let added: BTreeSet<IpAddr> = there.into_iter().filter(is_added).collect();
        if added.is_empty() {
            return Ok(Vec::new());
        }
        let holders = self.holders(&definition, added.clone()).await?;
        let everywhere = if definition.is_floating() { Reach::AllHosts } else { Reach::ThisHost };
        let reach = |ip: &IpAddr| if holders.contains(ip) { Reach::Nobody } else { everywhere };
        Ok(added.iter().map(|ip| AddedAddress { address: *ip, reach: reach(ip) }).collect())
    }

    /// Returns the addresses in `of` that belong to an endpoint or a gateway.
    async fn holders(
        &self,
        definition: &Definition,
        of: BTreeSet<IpAddr>,
    ) -> Answer<BTreeSet<IpAddr>> {
        let gateways: BTreeSet<IpAddr> =
            definition.subnets.iter().filter_map(|subnet| subnet.gateway).collect();
        let records = self.core.peer_records(definition.id, Entries::Live).await?.into_iter();
        let allocated = records.flat_map(|(_, record)| record.v4.into_iter().chain(record.v6));
        Ok(allocated.map(|it| it.ip()).chain(gateways).filter(|ip| of.contains(ip)).collect())
    }
}

/// The addresses allocated to endpoints, by namespace path.
type Allocated = SortedMap<String, BTreeSet<IpAddr>>;

fn allocated(all: &Endpoints) -> Allocated {
    let mut allocated = Allocated::new();
    for endpoint in all.all() {
        let Some(sandbox) = &endpoint.sandbox else { continue };
        let there = allocated.entry(sandbox.key.clone()).or_default();
        there.extend(endpoint.addresses().map(|address| address.ip()));
    }
    allocated
}

async fn addresses(namespace: &Path) -> Result<BTreeSet<IpAddr>, NetlinkError> {
    let mut connection = Connection::open(&Namespace::open(namespace)?).await?;
    let there = address::list(&mut connection).await?;
    let outside = there.into_iter().filter(|(link, _)| *link != LOOPBACK);
    Ok(outside.map(|(_, address): (u32, IpNetwork)| address.ip()).collect())
}
