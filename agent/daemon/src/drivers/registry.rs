//! The registry of built-in and remote drivers.

use std::sync::{Arc, Mutex};

use weft_api::Kind;
use weft_api::driver::{
    Capability, Driver, DriverCallback, DriverError, NETWORK_PLUGIN_ENDPOINT_TYPE, Plugin,
    PluginGetter,
};
use weft_api::error::Error;
use weft_api::ipam::{
    Capability as IpamCapability, Ipam, IpamError, PLUGIN_ENDPOINT_TYPE, Registerer,
};
use weft_collections::SortedMap;

use crate::drivers::plugins::{Plugins, RemoteDriver, RemoteIpam};
use crate::runtime::locks::locked;

/// A registered network driver.
#[derive(Clone)]
pub struct NetworkDriver {
    /// The driver.
    pub driver: Arc<dyn Driver>,
    /// The capabilities that the driver registered with.
    pub capability: Capability,
}

impl std::fmt::Debug for NetworkDriver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "NetworkDriver({}, {:?})", self.driver.network_type(), self.capability)
    }
}

/// A registered IPAM driver.
#[derive(Clone)]
pub struct IpamDriver {
    /// The driver.
    pub driver: Arc<dyn Ipam>,
    /// The driver's requirements.
    pub capability: IpamCapability,
}

/// Network and IPAM drivers by name. Each lookup of an unregistered name searches the plugins.
#[derive(Default)]
pub struct Registry {
    networks: Mutex<SortedMap<String, NetworkDriver>>,
    ipams: Mutex<SortedMap<String, IpamDriver>>,
    plugins: Option<Plugins>,
}

impl std::fmt::Debug for Registry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Registry({:?})", self.network_types())
    }
}

impl Registry {
    /// Creates a registry that also finds drivers among `plugins`.
    pub fn with_plugins(plugins: Plugins) -> Self {
        Self { plugins: Some(plugins), ..Self::default() }
    }

    /// Returns the driver of a network type, activating its plugin on first use.
    ///
    /// # Errors
    /// Not found if there is no such driver, or the plugin's error.
    pub async fn network(&self, name: &str) -> Result<NetworkDriver, Error> {
        if let Some(driver) = self.registered_network(name) {
            return Ok(driver);
        }
        let plugin = self.plugin("network", name, NETWORK_PLUGIN_ENDPOINT_TYPE).await?;
        let (driver, capability) =
            RemoteDriver::connect(plugin).await.map_err(|error| Error::new(error.kind(), error))?;
        // A concurrent lookup may have registered the driver already. Either instance works.
        let found = NetworkDriver { driver: Arc::new(driver), capability };
        Ok(locked(&self.networks).entry(name.to_owned()).or_insert(found).clone())
    }

    /// Returns an IPAM driver, activating its plugin on first use.
    ///
    /// # Errors
    /// Not found if there is no such driver, or the plugin's error.
    pub async fn ipam(&self, name: &str) -> Result<IpamDriver, Error> {
        if let Some(driver) = locked(&self.ipams).get(name).cloned() {
            return Ok(driver);
        }
        let plugin = self.plugin("IPAM", name, PLUGIN_ENDPOINT_TYPE).await?;
        let (driver, capability) = RemoteIpam::connect(plugin).await;
        // A concurrent lookup may have registered the driver already.
        let found = IpamDriver { driver: Arc::new(driver), capability };
        Ok(locked(&self.ipams).entry(name.to_owned()).or_insert(found).clone())
    }

    async fn plugin(
        &self,
        what: &str,
        name: &str,
        endpoint_type: &str,
    ) -> Result<Arc<dyn Plugin>, Error> {
        let absent = |error: &Error| {
            Error::not_found(format!(
                "{what} driver `{name}` is not available on this node: {error}"
            ))
        };
        match &self.plugins {
            None => Err(absent(&Error::not_found("plugins are not enabled"))),
            Some(plugins) => plugins
                .get(name, endpoint_type)
                .await
                .map_err(|error| if error.kind == Kind::NotFound { absent(&error) } else { error }),
        }
    }

    /// Returns the driver of a network type if it is already registered.
    pub fn registered_network(&self, name: &str) -> Option<NetworkDriver> {
        locked(&self.networks).get(name).cloned()
    }

    /// Lists the network types.
    pub fn network_types(&self) -> Vec<String> {
        locked(&self.networks).keys().cloned().collect()
    }

    /// Lists the IPAM drivers.
    pub fn ipam_names(&self) -> Vec<String> {
        locked(&self.ipams).keys().cloned().collect()
    }
}

impl DriverCallback for Registry {
    fn plugin_getter(&self) -> Option<&dyn PluginGetter> {
        self.plugins.as_ref().map(|plugins| plugins as &dyn PluginGetter)
    }

    fn register_driver(
        &self,
        name: &str,
        driver: Arc<dyn Driver>,
        capability: Capability,
    ) -> Result<(), DriverError> {
        let mut networks = locked(&self.networks);
        if networks.contains_key(name) {
            return Err(DriverError::ActiveRegistration(name.to_owned()));
        }
        networks.insert(name.to_owned(), NetworkDriver { driver, capability });
        Ok(())
    }
}

impl Registerer for Registry {
    fn register_ipam_driver(&self, name: &str, driver: Arc<dyn Ipam>) -> Result<(), IpamError> {
        self.register_ipam_driver_with_capabilities(name, driver, IpamCapability::default())
    }

    fn register_ipam_driver_with_capabilities(
        &self,
        name: &str,
        driver: Arc<dyn Ipam>,
        capability: IpamCapability,
    ) -> Result<(), IpamError> {
        let mut ipams = locked(&self.ipams);
        if ipams.contains_key(name) {
            return Err(IpamError::Other(weft_api::error::Error::forbidden(format!(
                "ipam driver already registered with name {name:?}"
            ))));
        }
        ipams.insert(name.to_owned(), IpamDriver { driver, capability });
        Ok(())
    }
}
