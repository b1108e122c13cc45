//! Third-party network and IPAM drivers that use Docker's plugin protocol.
//!
//! A plugin is located by name (`discovery`) on first use and again for each call, so a moved
//! plugin is found and a removed one is reported. Calls are JSON POST requests (`client`).
//! [`RemoteDriver`] and [`RemoteIpam`] implement the driver contracts with them.

mod client;
mod discovery;
mod location;
mod remote_driver;
mod remote_ipam;

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use weft_api::driver::{Plugin, PluginGetter, PluginHandler};
use weft_api::error::Error;
use weft_api::plugin::{ACTIVATE, Manifest};

use client::Call;
use discovery::Discovery;
pub use remote_driver::RemoteDriver;
pub use remote_ipam::RemoteIpam;
use weft_agent_client::config::Directories;

use crate::runtime::locks::locked;

/// Timeouts of plugin calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PluginTimeouts {
    /// Timeout of one response. The call is not retried, because the plugin may still be running
    /// it.
    pub answer: Duration,
    /// How long an unreachable plugin is retried. The protocol's own limit is 30 s.
    pub reach: Duration,
    /// Initial delay between attempts. Doubles after each attempt.
    pub pause: Duration,
}

impl Default for PluginTimeouts {
    fn default() -> Self {
        Self {
            answer: Duration::from_secs(30),
            reach: Duration::from_secs(10),
            pause: Duration::from_millis(100),
        }
    }
}

/// The plugins of this host.
pub struct Plugins {
    config: Arc<ClientConfig>,
    activated: Mutex<BTreeSet<String>>,
    handlers: Mutex<Vec<(String, PluginHandler)>>,
}

/// Where to search for plugins, and the timeouts for calling them.
#[derive(Debug, Default)]
struct ClientConfig {
    directories: Directories,
    /// This agent's own sockets. Calling one would make the agent wait for itself.
    own: Vec<PathBuf>,
    timeouts: PluginTimeouts,
}

impl fmt::Debug for Plugins {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Plugins({:?})", self.config)
    }
}

impl Plugins {
    /// Creates a plugin client that searches `directories` for plugins. It never calls the sockets
    /// in `own`, which are this agent's own sockets.
    pub fn new(directories: Directories, own: Vec<PathBuf>, timeouts: PluginTimeouts) -> Self {
        Self {
            config: Arc::new(ClientConfig { directories, own, timeouts }),
            activated: Mutex::default(),
            handlers: Mutex::default(),
        }
    }

    /// Returns the directories that are searched.
    pub fn directories(&self) -> &Directories {
        &self.config.directories
    }

    async fn activate(&self, name: &str) -> Result<(Arc<dyn Plugin>, Manifest), Error> {
        // Do not wait for a missing plugin, because the name may be mistyped.
        Discovery(&self.config.directories).locate(name, &self.config.own).await?;
        let plugin = RemotePlugin { name: name.to_owned(), config: self.config.clone() };
        let answer = plugin.post(ACTIVATE, &Value::Null).await?;
        let manifest: Manifest = serde_json::from_value(answer).map_err(|error| {
            Error::unavailable(format!("plugin `{name}` returned an invalid manifest: {error}"))
        })?;
        Ok((Arc::new(plugin), manifest))
    }

    /// Notifies the registered handlers when a plugin is first activated.
    fn announce(&self, name: &str, plugin: &Arc<dyn Plugin>, manifest: &Manifest) {
        let is_new = locked(&self.activated).insert(name.to_owned());
        if !is_new {
            return;
        }
        let implements = manifest.implements.join(", ");
        tracing::info!(plugin = name, implements, "plugin activated");
        let handlers = locked(&self.handlers);
        for (endpoint_type, handler) in handlers.iter() {
            if manifest.implements.contains(endpoint_type) {
                handler(name, plugin.clone());
            }
        }
    }
}

#[async_trait]
impl PluginGetter for Plugins {
    async fn get(&self, name: &str, endpoint_type: &str) -> Result<Arc<dyn Plugin>, Error> {
        let (plugin, manifest) = self.activate(name).await?;
        if !manifest.implements.iter().any(|implemented| implemented == endpoint_type) {
            return Err(Error::not_found(format!(
                "plugin `{name}` does not implement {endpoint_type}: it implements {}",
                if manifest.implements.is_empty() {
                    "nothing".to_owned()
                } else {
                    manifest.implements.join(", ")
                }
            )));
        }
        self.announce(name, &plugin, &manifest);
        Ok(plugin)
    }

    async fn all(&self, endpoint_type: &str) -> Result<Vec<Arc<dyn Plugin>>, Error> {
        let mut found = Vec::new();
        for name in Discovery(&self.config.directories).names().await? {
            match self.get(&name, endpoint_type).await {
                Ok(plugin) => found.push(plugin),
                Err(error) => tracing::debug!(plugin = name, %error, "ignoring plugin"),
            }
        }
        Ok(found)
    }

    fn handle(&self, endpoint_type: &str, handler: PluginHandler) {
        let mut handlers = locked(&self.handlers);
        handlers.push((endpoint_type.to_owned(), handler));
    }
}

/// A plugin, identified by name. Its address is looked up for each call.
#[derive(Debug)]
struct RemotePlugin {
    name: String,
    config: Arc<ClientConfig>,
}

impl RemotePlugin {
    async fn post(&self, path: &str, arguments: &Value) -> Result<Value, Error> {
        Call { plugin: &self.name, path, arguments, config: &self.config }.make().await
    }
}

#[async_trait]
impl Plugin for RemotePlugin {
    fn name(&self) -> &str {
        &self.name
    }

    async fn call(&self, method: &str, arguments: &Value) -> Result<Value, Error> {
        self.post(&format!("/{method}"), arguments).await
    }
}

/// Calls a method with the protocol's typed request and response.
async fn ask<T: DeserializeOwned>(
    plugin: &dyn Plugin,
    method: &str,
    request: &impl Serialize,
) -> Result<T, Error> {
    let name = plugin.name();
    let arguments = serde_json::to_value(request).map_err(|error| {
        Error::internal(format!("cannot encode request to plugin `{name}`: {error}"))
    })?;
    let answer = plugin.call(method, &arguments).await?;
    serde_json::from_value(answer).map_err(|error| {
        Error::unavailable(format!(
            "plugin `{name}` returned an invalid response to {method}: {error}"
        ))
    })
}
