//! The only code that interprets the Docker Engine's error text.
//!
//! The engine reports why a container did not start only as a sentence in `State.Error`. For a
//! failed request, use the HTTP status instead.

use serde::Deserialize;

/// The reason why the engine could not start a container. Empty if the last start succeeded.
#[derive(Debug, Default, Deserialize)]
pub struct StartError(String);

impl StartError {
    /// Returns whether the last start failed.
    pub fn is_set(&self) -> bool {
        !self.0.is_empty()
    }

    /// Returns whether the start failed for lack of the network or IPAM plugin `driver`.
    pub fn names_driver(&self, driver: &str) -> bool {
        self.0.contains(driver) && (self.0.contains("driver") || self.0.contains("plugin"))
    }

    /// Returns whether the start failed because a published port was in use.
    pub fn names_port_in_use(&self) -> bool {
        self.0.contains("address already in use") || self.0.contains("port is already allocated")
    }

    /// Returns whether the start failed for lack of another container, as with
    /// `--network container:OTHER`.
    pub fn names_container(&self, id: &str, name: &str) -> bool {
        self.0.split_whitespace().any(|word| word == id || word.trim_start_matches('/') == name)
    }
}
