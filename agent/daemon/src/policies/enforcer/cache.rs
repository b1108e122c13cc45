//! The files in the run directory that carry the last good policy tables and the recorded flows
//! across a restart. A missing or damaged file counts as empty.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::Serialize;
use serde::de::DeserializeOwned;
use weft_agent_client::atomic_file;
use weft_agent_client::policy::Flow;
use weft_api::NetworkId;
use weft_collections::SortedMap;

use super::network::{Compiled, StoredInputs};
use super::{FlowLosses, Networks};

const FLOW_LOSSES: &str = "flow-losses.json";

#[derive(Debug)]
pub(super) struct Cache {
    tables: PathBuf,
    flows: PathBuf,
    /// The tables whose inputs were last stored, and when.
    stored: Option<(SortedMap<NetworkId, Arc<Compiled>>, Instant)>,
}

impl Cache {
    pub(super) fn new(run_dir: &Path) -> Self {
        let (tables, flows) = (run_dir.join("policy-tables.json"), run_dir.join("flows.json"));
        Self { tables, flows, stored: None }
    }

    pub(super) fn tables(&self) -> SortedMap<NetworkId, StoredInputs> {
        load(&self.tables)
    }

    pub(super) fn flows(&self) -> Vec<Flow> {
        load(&self.flows)
    }

    /// Stores the inputs of the last good tables. If only the containers of tables that still
    /// compile have changed, does so at most once per `interval`.
    pub(super) async fn store_tables(&mut self, networks: &Networks, interval: Duration) {
        let good = networks.iter().filter_map(|(id, one)| Some((*id, one.last_good.clone()?)));
        let good: SortedMap<_, _> = good.collect();
        if let Some((stored, at)) = &self.stored {
            let can_wait = |(id, new): (&NetworkId, &Arc<Compiled>)| {
                Arc::ptr_eq(&stored[id], new)
                    || (at.elapsed() < interval
                        && networks[id].error.is_none()
                        && stored[id].table.version == new.table.version)
            };
            if stored.keys().eq(good.keys()) && good.iter().all(can_wait) {
                return;
            }
        }
        let (path, tables) = (self.tables.clone(), good.clone());
        let write = tokio::task::spawn_blocking(move || {
            if tables.is_empty() {
                drop(fs::remove_file(path));
                return true;
            }
            let inputs = tables.iter().map(|(id, one)| {
                let policies = Vec::from_iter(one.policies.iter().map(Arc::as_ref));
                (id, (policies, &**one.topology, &*one.perimeter))
            });
            let is_stored = store(&path, &inputs.collect::<SortedMap<_, _>>());
            if !is_stored {
                // An outdated file could bring replaced policies back after a restart.
                drop(fs::remove_file(path));
            }
            is_stored
        });
        self.stored = write.await.unwrap_or(false).then(|| (good, Instant::now()));
    }

    pub(super) fn flow_losses(&self) -> FlowLosses {
        load(&self.flows.with_file_name(FLOW_LOSSES))
    }

    pub(super) fn store_flow_losses(&self, losses: &FlowLosses) {
        let path = self.flows.with_file_name(FLOW_LOSSES);
        if losses.is_empty() {
            drop(fs::remove_file(path));
        } else {
            store(&path, losses);
        }
    }

    pub(super) fn store_flows(&self, flows: &[Flow]) {
        store(&self.flows, &flows);
    }
}

fn load<T: DeserializeOwned + Default>(path: &Path) -> T {
    serde_json::from_slice(&fs::read(path).unwrap_or_default()).unwrap_or_default()
}

/// Returns whether the file was written.
fn store(path: &Path, value: &impl Serialize) -> bool {
    let write = || atomic_file::write(path, 0o600, &serde_json::to_vec(value)?);
    if let Err(error) = write() {
        tracing::warn!(%error, path = %path.display(), "cannot write the policy cache");
        return false;
    }
    true
}
