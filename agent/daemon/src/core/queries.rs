//! Reads what snapshots lack, because it is large or changes with every packet. Each query
//! copies its data, so that the caller evaluates it outside the core task.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weft_api::NetworkId;
use weft_api::control::{AgentError, Answer};
use weft_collections::SortedMap;
use weft_ipam::{Holding, Purpose, Space};
use weft_networkdb::{DurationHistogram, Entry, KeyStatus, Probing};
use weft_node::limits::Usage;
use weft_planner::{PEER_TABLE, PeerRecord};

use super::CoreHandle;
use super::store::Record;

/// The addresses that this node's allocator has assigned in each subnet.
pub(crate) type Allocations = SortedMap<Space, Vec<(IpAddr, Purpose)>>;

/// Selects a table's entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Entries {
    /// Omits the entries of failed nodes.
    Live,
    /// Includes the entries of failed nodes.
    All,
    /// What a network driver gets: also the entries from the stored catalog.
    OfDriver,
}

/// The measurements of gossip, and the use of the cluster-wide limits.
#[derive(Debug)]
pub(crate) struct Statistics {
    /// The numbers of recent probes that were sent and missed.
    pub(crate) recent_probes: (u32, u32),
    pub(crate) probing: Probing,
    /// How long this node's writes took to reach the peers.
    pub(crate) write_spread: DurationHistogram,
    pub(crate) limits: [Usage; 5],
}

impl CoreHandle {
    /// Returns the counters of `weft status`, also outside a cluster.
    pub(crate) async fn counters(&self) -> Answer<BTreeMap<String, u64>> {
        self.with_core(|core, _| {
            let of_node = core.node().into_iter().flat_map(|node| node.counters());
            core.counters.clone().into_iter().chain(of_node).collect()
        })
        .await
    }

    pub(crate) async fn statistics(&self) -> Answer<Statistics> {
        self.with_node(|node, _| Statistics {
            recent_probes: node.probes(),
            probing: node.probing().clone(),
            write_spread: node.write_spread().clone(),
            limits: node.usage(),
        })
        .await
    }

    /// Returns which members have each cluster key.
    pub(crate) async fn keys(&self) -> Answer<Vec<KeyStatus>> {
        self.with_node(|node, _| node.keys()).await
    }

    /// Returns each node's share of each pool.
    pub(crate) async fn holdings(&self) -> Answer<Vec<Holding>> {
        self.with_node(|node, _| node.ipam().holdings()).await
    }

    pub(crate) async fn allocations(&self, subnets: Vec<Space>) -> Answer<Allocations> {
        self.with_node(|node, _| {
            subnets.into_iter().map(|space| (space, node.ipam().allocations(space))).collect()
        })
        .await
    }

    pub(crate) async fn table(
        &self,
        network: NetworkId,
        table: &str,
        entries: Entries,
    ) -> Answer<Vec<Entry>> {
        let table = table.to_owned();
        self.with_node(move |node, _| match entries {
            Entries::Live => node.walk(network, &table).collect(),
            Entries::All => node.walk_counting(network, &table),
            Entries::OfDriver => node.driver_entries(network, &table),
        })
        .await
    }

    /// Returns an entry, unless its node has failed.
    pub(crate) async fn entry(
        &self,
        network: NetworkId,
        table: &str,
        key: &str,
    ) -> Answer<Option<Entry>> {
        let (table, key) = (table.to_owned(), key.to_owned());
        self.with_node(move |node, _| node.entry(network, &table, &key)).await
    }

    /// Returns the decodable entries of a network's table of endpoints.
    pub(crate) async fn peer_records(
        &self,
        network: NetworkId,
        entries: Entries,
    ) -> Answer<Vec<(Entry, PeerRecord)>> {
        let decode = |entry: Entry| PeerRecord::decode(&entry.value).ok().map(|it| (entry, it));
        Ok(self.table(network, PEER_TABLE, entries).await?.into_iter().filter_map(decode).collect())
    }

    /// Reads the records that other components have stored, and whose keys start with `prefix`.
    pub(crate) async fn records(&self, prefix: &[u8]) -> Answer<Vec<Record>> {
        let records =
            self.with_core(|core, _| core.store.load(weft_api::Space::Controller)).await?;
        let records = records.map_err(|error| AgentError::internal(error.to_string()))?;
        Ok(records.into_iter().filter(|(key, _)| key.starts_with(prefix)).collect())
    }
}
