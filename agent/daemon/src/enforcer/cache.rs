//! The files in the run directory that carry the containers' identities and the recorded flows
//! across a restart. A missing or damaged file counts as empty.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;
use weft_agent_client::policy::Flow;
use weft_api::NetworkId;
use weft_policy::Member;

use super::Networks;

#[derive(Debug)]
pub(super) struct Cache {
    members: PathBuf,
    flows: PathBuf,
}

impl Cache {
    pub(super) fn new(run_dir: &Path) -> Self {
        Self { members: run_dir.join("policy-members.json"), flows: run_dir.join("flows.json") }
    }

    pub(super) fn members(&self) -> BTreeMap<NetworkId, Vec<Member>> {
        load(&self.members)
    }

    pub(super) fn flows(&self) -> Vec<Flow> {
        load(&self.flows)
    }

    pub(super) fn store_members(&self, networks: &Networks) {
        let members = networks.iter().map(|(id, network)| (id, &network.topology.members));
        store(&self.members, &members.collect::<BTreeMap<_, _>>());
    }

    pub(super) fn store_flows(&self, flows: &[Flow]) {
        store(&self.flows, &flows);
    }
}

fn load<T: DeserializeOwned + Default>(path: &Path) -> T {
    serde_json::from_slice(&fs::read(path).unwrap_or_default()).unwrap_or_default()
}

fn store(path: &Path, value: &impl Serialize) {
    let write = || -> io::Result<()> {
        let temporary = path.with_extension("new");
        let mut options = OpenOptions::new();
        let mut file =
            options.write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
        file.write_all(&serde_json::to_vec(value)?)?;
        fs::rename(temporary, path)
    };
    if let Err(error) = write() {
        tracing::warn!(%error, path = %path.display(), "cannot write the policy cache");
    }
}
