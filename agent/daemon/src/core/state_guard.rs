//! Keeps the agent and its operator from discarding a node's state by accident.

use std::path::Path;
use std::{fs, io};

use weft_agent_client::failure::Failure;
use weft_datapath::kernel::namespace::list_pinned;
use weft_planner::names;

use crate::core::store::{Store, StoreError};
use crate::runtime::migrations;

/// A file in the run directory with which the operator permits one start without state.
const CONSENT: &str = "discard-networks";

/// Opens the state file. Refuses to create one while networks exist on the host, because the
/// reconciler would delete them as orphans.
pub(crate) fn open(state: &Path, data_dir: &Path, run_dir: &Path) -> Result<Store, Failure> {
    let consent = run_dir.join(CONSENT);
    let condition = match fs::metadata(state) {
        Ok(file) => (file.len() == 0).then_some("empty"),
        Err(error) => (error.kind() == io::ErrorKind::NotFound).then_some("missing"),
    };
    if let Some(condition) = condition
        && !consent.exists()
        && has_networks(run_dir)?
    {
        // Managed plugins see the host's `/run` under `/host`.
        let on_host = consent.strip_prefix("/host").map(|path| Path::new("/").join(path));
        return Err(Failure::failed(format!(
            "state file `{}` is {condition}, but Weft networks exist on this host",
            state.display()
        ))
        .with_hint(format!(
            "check that the data directory is correct and mounted; to start as a new node and \
             disconnect this host's containers, run `touch {}` and start the agent again",
            on_host.unwrap_or(consent).display()
        )));
    }
    if !state.exists() {
        migrations::mark_new_installation(data_dir)?;
    }
    let store = Store::open(state)
        .map_err(|error| Failure::failed(error.to_string()).with_hint(error.hint()))?;
    // The file usually does not exist.
    let _ = fs::remove_file(consent);
    Ok(store)
}

/// Converts the error that ended the agent. An error of the state file gets the hint for its cause.
pub(crate) fn failure(error: anyhow::Error) -> Failure {
    match error.downcast_ref().map(StoreError::hint) {
        Some(hint) => Failure::from(error).with_hint(hint),
        None => error.into(),
    }
}

/// Converts an error from loading the state. A start also writes, so the disk may only be full.
pub(crate) fn load_failure(error: anyhow::Error, data_dir: &Path) -> Failure {
    let hint = error.downcast_ref().map_or(
        "run the version that wrote the state, or move the directory aside and join again as a \
         new node",
        StoreError::hint,
    );
    let context = format!("cannot load the state in `{}`", data_dir.display());
    Failure::from(error.context(context)).with_hint(hint)
}

fn has_networks(run_dir: &Path) -> Result<bool, Failure> {
    let pins = list_pinned(run_dir.join("netns"));
    let pins = pins.map_err(|error| Failure::failed(error.to_string()))?;
    Ok(pins.iter().any(|name| names::is_ours(name)))
}
