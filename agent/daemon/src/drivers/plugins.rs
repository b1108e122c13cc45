//! Third-party network and IPAM drivers that use Docker's plugin protocol.
//!
//! A plugin is located by name (`discovery`) on first use and again for each call, so a moved
//! plugin is found and a removed one is reported. Calls are JSON POST requests (`client`).
//! [`RemoteDriver`] and [`RemoteIpam`] implement the driver contracts with them.

mod client;
mod discovery;
mod location;
mod remote_driver;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use ipnetwork::IpNetwork;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use weft_agent_client::config::Directories;
use weft_api::cidr::parse_cidr;
use weft_api::driver::{Plugin, PluginGetter, PluginHandler};
use weft_api::error::Error;
use weft_api::ipam::{AllocatedPool, Capability, Ipam, IpamError, PoolRequest};
use weft_api::plugin::ipam::{
    AddressSpaces, Capabilities, PATH, ReleaseAddressRequest, ReleasePoolRequest,
    RequestAddressRequest, RequestAddressResponse, RequestPoolRequest, RequestPoolResponse,
};
use weft_api::plugin::{ACTIVATE, Empty, Manifest};

use crate::runtime::locks::locked;
use client::Call;
use discovery::Discovery;

pub use remote_driver::RemoteDriver;

/// Maximum length of a pool id, in bytes. The id is stored in the network's definition.
const POOL_ID_BYTES_MAX: usize = 512;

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
            let others = manifest.implements.join(", ");
            let others = if manifest.implements.is_empty() { "nothing" } else { others.as_str() };
            return Err(Error::not_found(format!(
                "plugin `{name}` does not implement {endpoint_type}: it implements {others}"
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

/// An IPAM driver behind a plugin.
pub struct RemoteIpam {
    plugin: Arc<dyn Plugin>,
}

impl fmt::Debug for RemoteIpam {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RemoteIpam({})", self.plugin.name())
    }
}

impl RemoteIpam {
    /// Creates the driver and queries the plugin's requirements. If the query fails, the plugin is
    /// assumed to have no requirements, because older plugins do not implement `GetCapabilities`.
    pub async fn connect(plugin: Arc<dyn Plugin>) -> (Self, Capability) {
        let driver = Self { plugin };
        let capability = match driver.ask::<Capabilities>("GetCapabilities", &Value::Null).await {
            Ok(capabilities) => Capability {
                requires_mac_address: capabilities.requires_mac_address,
                requires_request_replay: capabilities.requires_request_replay,
            },
            Err(error) => {
                tracing::debug!(plugin = driver.plugin.name(), %error, "no capabilities");
                Capability::default()
            }
        };
        (driver, capability)
    }

    async fn ask<T: DeserializeOwned>(
        &self,
        call: &str,
        request: &impl Serialize,
    ) -> Result<T, IpamError> {
        let method = format!("{}{call}", PATH.trim_start_matches('/'));
        Ok(ask(&*self.plugin, &method, request).await?)
    }

    /// Builds the error for an invalid response.
    fn unusable(&self, what: impl fmt::Display) -> IpamError {
        Error::unavailable(format!("plugin `{}` returned {what}", self.plugin.name())).into()
    }

    fn check_pool(
        &self,
        request: &PoolRequest,
        answer: RequestPoolResponse,
    ) -> Result<AllocatedPool, IpamError> {
        let RequestPoolResponse { pool_id, pool: text, data } = answer;
        let pool = parse_cidr(&text).map_err(|error| self.unusable(error))?;
        if pool.ip() != pool.network() {
            return Err(self.unusable(format!("pool `{pool}`, which has host bits set")));
        }
        match request.pool {
            Some(asked) if asked != pool => {
                return Err(self.unusable(format!("pool `{pool}` in place of `{asked}`")));
            }
            None if pool.is_ipv6() != request.v6 => {
                return Err(self.unusable(format!("pool `{pool}` of the wrong IP version")));
            }
            Some(_) | None => {}
        }
        Ok(AllocatedPool { pool_id, pool, meta: data })
    }

    fn check_address(&self, asked: Option<IpAddr>, text: &str) -> Result<IpNetwork, IpamError> {
        let address = parse_cidr(text).map_err(|error| self.unusable(error))?;
        match asked {
            Some(asked) if asked != address.ip() => {
                Err(self.unusable(format!("address `{}` in place of `{asked}`", address.ip())))
            }
            Some(_) | None => Ok(address),
        }
    }
}

#[async_trait]
impl Ipam for RemoteIpam {
    async fn get_default_address_spaces(&self) -> Result<(String, String), IpamError> {
        let spaces: AddressSpaces = self.ask("GetDefaultAddressSpaces", &Value::Null).await?;
        Ok((spaces.local_default_address_space, spaces.global_default_address_space))
    }

    async fn request_pool(&self, request: PoolRequest) -> Result<AllocatedPool, IpamError> {
        let text = |pool: Option<IpNetwork>| pool.map(|p| p.to_string()).unwrap_or_default();
        let asked = RequestPoolRequest {
            address_space: request.address_space.clone(),
            pool: text(request.pool),
            sub_pool: text(request.sub_pool),
            options: request.options.clone(),
            v6: request.v6,
        };
        let answer: RequestPoolResponse = self.ask("RequestPool", &asked).await?;
        if answer.pool_id.is_empty() || answer.pool_id.len() > POOL_ID_BYTES_MAX {
            return Err(self.unusable(format!(
                "a pool id of {} bytes; a pool id must have 1 to {POOL_ID_BYTES_MAX} bytes",
                answer.pool_id.len()
            )));
        }
        let pool_id = answer.pool_id.clone();
        let checked = self.check_pool(&request, answer);
        if checked.is_err()
            && let Err(error) = self.release_pool(&pool_id).await
        {
            tracing::warn!(plugin = self.plugin.name(), pool_id, %error, "cannot release pool");
        }
        checked
    }

    async fn release_pool(&self, pool_id: &str) -> Result<(), IpamError> {
        let request = ReleasePoolRequest { pool_id: pool_id.to_owned() };
        self.ask::<Empty>("ReleasePool", &request).await.map(drop)
    }

    async fn request_address(
        &self,
        pool_id: &str,
        address: Option<IpAddr>,
        options: &BTreeMap<String, String>,
    ) -> Result<(IpNetwork, BTreeMap<String, String>), IpamError> {
        let request = RequestAddressRequest {
            pool_id: pool_id.to_owned(),
            address: address.map(|address| address.to_string()).unwrap_or_default(),
            options: options.clone(),
        };
        let answer: RequestAddressResponse = self.ask("RequestAddress", &request).await?;
        if answer.address.is_empty() {
            return Err(IpamError::NoIpReturned);
        }
        let checked = self.check_address(address, &answer.address);
        if checked.is_err()
            && let Ok(given) = parse_cidr(&answer.address)
            && let Err(error) = self.release_address(pool_id, given.ip()).await
        {
            tracing::warn!(plugin = self.plugin.name(), %error, "cannot release address");
        }
        Ok((checked?, answer.data))
    }

    async fn release_address(&self, pool_id: &str, address: IpAddr) -> Result<(), IpamError> {
        let request =
            ReleaseAddressRequest { pool_id: pool_id.to_owned(), address: address.to_string() };
        self.ask::<Empty>("ReleaseAddress", &request).await.map(drop)
    }

    fn is_built_in(&self) -> bool {
        false
    }
}
