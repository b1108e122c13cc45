//! Driver registration, driver capabilities and access to remote plugins.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};

use crate::driver::{Driver, DriverError};
use crate::error::Error;

/// The scope of a driver's data or connectivity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Scope {
    /// Limited to this node.
    Local,
    /// Shared by the whole cluster.
    Global,
}

impl Scope {
    /// Returns the scope's name in the plugin protocol.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Local => "local",
            Self::Global => "global",
        }
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The error for an invalid scope name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a valid scope: use local or global")]
pub struct ParseScopeError(String);

impl FromStr for Scope {
    type Err = ParseScopeError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "local" => Ok(Self::Local),
            "global" => Ok(Self::Global),
            _ => Err(ParseScopeError(text.to_owned())),
        }
    }
}

/// The capabilities that a network driver declares to libnetwork at registration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Capability {
    /// The scope of the networks' data. With [`Scope::Local`], a network exists on one node only
    /// and the driver's table registrations are ignored.
    pub data_scope: Scope,
    /// The scope of the networks' connectivity.
    pub connectivity_scope: Scope,
}

impl Capability {
    /// Uses `scope` for both data and connectivity.
    pub const fn of(scope: Scope) -> Self {
        Self { data_scope: scope, connectivity_scope: scope }
    }
}

/// The interface through which drivers register with the program that runs them, and look up remote
/// plugins.
pub trait DriverCallback: Send + Sync {
    /// Returns the lookup for remote plugins, or `None` if the program that runs the drivers does
    /// not support remote plugins.
    fn plugin_getter(&self) -> Option<&dyn PluginGetter>;

    /// Registers `driver` for networks of type `name`.
    ///
    /// # Errors
    /// [`DriverError::ActiveRegistration`] if `name` already has a driver, which stays registered.
    fn register_driver(
        &self,
        name: &str,
        driver: Arc<dyn Driver>,
        capability: Capability,
    ) -> Result<(), DriverError>;
}

/// A callback for each newly discovered plugin.
pub type PluginHandler = Box<dyn Fn(&str, Arc<dyn Plugin>) + Send + Sync>;

/// Finds remote plugins by the interface they implement (moby's `plugingetter.PluginGetter`).
#[async_trait]
pub trait PluginGetter: Send + Sync {
    /// Returns the plugin `name`, provided that it implements `endpoint_type`
    /// ([`NETWORK_PLUGIN_ENDPOINT_TYPE`](crate::driver::NETWORK_PLUGIN_ENDPOINT_TYPE) or
    /// [`PLUGIN_ENDPOINT_TYPE`](crate::ipam::PLUGIN_ENDPOINT_TYPE)).
    ///
    /// # Errors
    /// Not found if there is no such plugin; unavailable if it does not respond.
    async fn get(&self, name: &str, endpoint_type: &str) -> Result<Arc<dyn Plugin>, Error>;

    /// Returns all plugins that implement `endpoint_type`.
    ///
    /// # Errors
    /// Unavailable if the plugin directories cannot be read.
    async fn all(&self, endpoint_type: &str) -> Result<Vec<Arc<dyn Plugin>>, Error>;

    /// Calls `handler` for each plugin that implements `endpoint_type` and appears later.
    fn handle(&self, endpoint_type: &str, handler: PluginHandler);
}

/// A remote plugin, reached over a socket.
#[async_trait]
pub trait Plugin: Send + Sync {
    /// Returns the plugin's registered name.
    fn name(&self) -> &str;

    /// Calls `method`, for example `NetworkDriver.Join`.
    ///
    /// # Errors
    /// The plugin's error, or unavailable if it did not respond.
    async fn call(
        &self,
        method: &str,
        arguments: &serde_json::Value,
    ) -> Result<serde_json::Value, Error>;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scope_round_trips_through_text_and_json() {
        for scope in [Scope::Local, Scope::Global] {
            assert_eq!(scope.as_str().parse(), Ok(scope));
            assert_eq!(serde_json::to_value(scope).unwrap(), scope.to_string());
        }
        let error = "Local".parse::<Scope>().unwrap_err();
        assert_eq!(error.to_string(), "`Local` is not a valid scope: use local or global");
    }
}
