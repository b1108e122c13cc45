//! State shared by the async and blocking pod APIs: networks, plugins and locks.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use tokio::sync::{Mutex, OwnedRwLockReadGuard};

use super::locks::{PodGuard, PodLocks};
use super::networks::{Networks, load_networks};
use super::options::{Options, Watch};
use super::pod::{NetAttachment, PodNetwork};
use super::vendor_cni_dir;
use crate::error::Error;
use crate::invoke::Exec;
use crate::libcni::{CniConfig, NetworkConfigList, StaleConfig};

/// How plugins are found and run.
#[derive(Clone)]
pub(super) struct Plugins {
    bin_dirs: Vec<PathBuf>,
    vendor_prefix: PathBuf,
    cache_dir: PathBuf,
    exec: Arc<dyn Exec>,
}

impl Plugins {
    /// Returns the `CniConfig` for one network. Its plugin search path includes the vendor
    /// directory (`/opt/TYPE/bin`) of each of the network's plugins.
    pub(super) fn of(&self, list: &NetworkConfigList) -> CniConfig {
        let mut path = self.bin_dirs.clone();
        for conf in &list.plugins {
            let plugin = &conf.network.plugin_type;
            let is_name = !plugin.contains('/') && !matches!(plugin.as_str(), "" | "." | "..");
            let vendor = vendor_cni_dir(&self.vendor_prefix, plugin);
            if is_name && !path.contains(&vendor) {
                path.push(vendor);
            }
        }
        CniConfig::with_cache_dir(path, &self.cache_dir, Some(self.exec.clone()))
            .collect_with(StaleConfig::Cached)
    }

    /// Returns a `CniConfig` for cache access only.
    pub(super) fn cache(&self) -> CniConfig {
        self.of(&NetworkConfigList::default())
    }
}

/// The state behind both the async and the blocking `Ocicni`.
pub(super) struct Engine {
    conf_dir: PathBuf,
    pub(super) plugins: Plugins,
    pub(super) more_args: Vec<(String, String)>,
    pub(super) watch: Watch,
    default_network: Option<String>,
    networks: RwLock<Arc<Networks>>,
    /// Held during a reload of the configurations, so that the result of an older reload never
    /// replaces that of a newer one.
    reload_lock: Mutex<()>,
    /// Write-locked by garbage collection and shutdown, and read-locked by every pod operation.
    pub(super) work: Arc<tokio::sync::RwLock<()>>,
    pods: PodLocks,
    is_shut_down: AtomicBool,
}

/// Exclusive access to a pod. Garbage collection also waits until this permit is dropped.
#[derive(Debug)]
pub(super) struct PodPermit {
    _pod: PodGuard,
    _work: OwnedRwLockReadGuard<()>,
}

impl Engine {
    pub(super) fn new(options: Options, exec: Arc<dyn Exec>) -> Self {
        Self {
            conf_dir: options.conf_dir,
            plugins: Plugins {
                bin_dirs: options.bin_dirs,
                vendor_prefix: options.vendor_prefix,
                cache_dir: options.cache_dir,
                exec,
            },
            more_args: options.args,
            watch: options.watch,
            default_network: options.default_network,
            networks: RwLock::default(),
            reload_lock: Mutex::default(),
            work: Arc::default(),
            pods: PodLocks::default(),
            is_shut_down: AtomicBool::new(false),
        }
    }

    /// Returns the configuration and plugin directories, which determine the available networks.
    pub(super) fn directories(&self) -> Vec<PathBuf> {
        let mut directories = self.plugins.bin_dirs.clone();
        directories.insert(0, self.conf_dir.clone());
        directories
    }

    /// Reloads the configuration directory.
    pub(super) async fn reload(&self) -> Result<(), Error> {
        let _reading = self.reload_lock.lock().await;
        let networks = load_networks(&self.conf_dir, &self.plugins).await?;
        let before = self.networks();
        let (old, new) = (self.select_default(&before), self.select_default(&networks));
        if old != new {
            tracing::info!(from = old, to = new, "default network changed");
        }
        *self.networks.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(networks);
        Ok(())
    }

    pub(super) fn networks(&self) -> Arc<Networks> {
        self.networks.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the default network's name: the network that the options name, or `None` if no
    /// configuration file defines that network. If the options name no network, returns the network
    /// whose configuration file sorts first.
    fn select_default<'a>(&'a self, networks: &'a Networks) -> Option<&'a str> {
        match &self.default_network {
            Some(name) => networks.get(name).map(|_| name.as_str()),
            None => networks.first(),
        }
    }

    /// Returns the default network's name, even if no such network is configured.
    pub(super) fn default_name(&self) -> Option<String> {
        let elected = || self.networks().first().map(str::to_owned);
        self.default_network.clone().or_else(elected)
    }

    pub(super) fn default_list(&self) -> Result<Arc<NetworkConfigList>, Error> {
        let networks = self.networks();
        let list = self.select_default(&networks).and_then(|name| networks.get(name)).cloned();
        list.ok_or_else(|| Error::NoDefaultNetwork {
            dir: self.conf_dir.clone(),
            skipped: networks.skipped.clone(),
        })
    }

    /// Returns a network by name. An unknown name triggers a reload, because its file may be new.
    pub(super) async fn network(&self, name: &str) -> Result<Arc<NetworkConfigList>, Error> {
        if let Some(list) = self.networks().get(name) {
            return Ok(list.clone());
        }
        self.reload().await?;
        self.networks().get(name).cloned().ok_or_else(|| Error::UnknownNetwork(name.to_owned()))
    }

    /// Returns the networks that a pod requests, or the default network.
    pub(super) async fn wanted(&self, pod: &PodNetwork) -> Result<Vec<NetAttachment>, Error> {
        if !pod.networks.is_empty() {
            return super::arguments::name_interfaces(&pod.networks);
        }
        if self.default_list().is_err() {
            self.reload().await?;
        }
        let list = self.default_list()?;
        super::arguments::name_interfaces(&[NetAttachment::to(&list.name)])
    }

    /// Waits for exclusive access to a pod.
    pub(super) async fn lock_pod(&self, pod: &PodNetwork) -> Result<PodPermit, Error> {
        let work = self.work.clone().read_owned().await;
        let permit = PodPermit { _pod: self.pods.lock(pod).await, _work: work };
        self.ensure_running()?;
        Ok(permit)
    }

    pub(super) fn ensure_running(&self) -> Result<(), Error> {
        if self.is_shut_down.load(Ordering::Acquire) { Err(Error::ShutDown) } else { Ok(()) }
    }

    /// Rejects new operations and waits for running ones to finish.
    pub(super) async fn close(&self) {
        self.is_shut_down.store(true, Ordering::Release);
        drop(self.work.write().await);
    }
}
