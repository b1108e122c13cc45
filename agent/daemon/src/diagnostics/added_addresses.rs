//! Finds addresses that programs such as keepalived added inside containers, and from which hosts
//! they are reachable.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;

use ipnetwork::IpNetwork;
use weft_agent_diagnostics::doctor;
use weft_api::Definition;
use weft_api::control::{AddedAddress, Check, Reach};
use weft_node::endpoints::{Endpoint, Endpoints};
use weft_overlay::netlink::{Connection, Namespace, NetlinkError, address};
use weft_overlay::{PEER_TABLE, PeerRecord};

use crate::control::Answer;
use crate::diagnostics::Diagnostics;

/// An address of a Swarm's service stands on the loopback interface, and is meant to.
const LOOPBACK: u32 = 1;

impl Diagnostics {
    /// Looks into the namespace of each endpoint.
    pub(super) async fn added_everywhere(&self) -> Answer<Vec<Check>> {
        let mut checks = Vec::new();
        let joined = |all: &Endpoints| {
            let joined = all.all().filter(|e| e.sandbox.is_some());
            (joined.cloned().collect::<Vec<Endpoint>>(), given(all))
        };
        let (endpoints, given) = self.controller.endpoints(joined).await?;
        for endpoint in endpoints {
            let added = self.added_beside(&given, &endpoint).await?;
            checks.extend(doctor::added_addresses(&endpoint.called(), &added));
        }
        Ok(checks)
    }

    /// Looks into the namespace of one endpoint.
    pub(crate) async fn added_to(&self, endpoint: &Endpoint) -> Answer<Vec<AddedAddress>> {
        let given = self.controller.endpoints(given).await?;
        self.added_beside(&given, endpoint).await
    }

    async fn added_beside(&self, given: &Given, endpoint: &Endpoint) -> Answer<Vec<AddedAddress>> {
        let Some(sandbox) = &endpoint.sandbox else { return Ok(Vec::new()) };
        let Some(definition) = self.controller.definition_of(endpoint.network).await? else {
            return Ok(Vec::new());
        };
        // One that ends at this moment has no namespace any more.
        let Ok(there) = addresses(Path::new(&sandbox.key)).await else { return Ok(Vec::new()) };
        let own = given.get(&sandbox.key);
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

    /// Which of some addresses the network has given to an endpoint, or has itself.
    async fn holders(
        &self,
        definition: &Definition,
        of: BTreeSet<IpAddr>,
    ) -> Answer<BTreeSet<IpAddr>> {
        let gateways: BTreeSet<IpAddr> =
            definition.subnets.iter().filter_map(|subnet| subnet.gateway).collect();
        let network = definition.id;
        self.controller
            .node(move |node, _| {
                let records = node.db().walk(network, PEER_TABLE);
                let records = records.filter_map(|entry| PeerRecord::decode(&entry.value).ok());
                let given = records.flat_map(|record| record.v4.into_iter().chain(record.v6));
                given
                    .map(|address| address.ip())
                    .chain(gateways)
                    .filter(|ip| of.contains(ip))
                    .collect()
            })
            .await
    }
}

/// The addresses that were given to endpoints, by the path of their namespace.
type Given = BTreeMap<String, BTreeSet<IpAddr>>;

fn given(all: &Endpoints) -> Given {
    let mut given = Given::new();
    for endpoint in all.all() {
        let Some(sandbox) = &endpoint.sandbox else { continue };
        let there = given.entry(sandbox.key.clone()).or_default();
        there.extend(endpoint.addresses().map(|address| address.ip()));
    }
    given
}

async fn addresses(namespace: &Path) -> Result<BTreeSet<IpAddr>, NetlinkError> {
    let mut connection = Connection::open(&Namespace::open(namespace)?).await?;
    let there = address::list(&mut connection).await?;
    let outside = there.into_iter().filter(|(link, _)| *link != LOOPBACK);
    Ok(outside.map(|(_, address): (u32, IpNetwork)| address.ip()).collect())
}
