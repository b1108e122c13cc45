//! The `Cni` trait and its default implementation.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::CACHE_DIR;
use super::cache::Cache;
use super::conf::NetworkConfig;
use super::conf_list::NetworkConfigList;
use super::runtime::{GcArgs, NetworkAttachment, RuntimeConf};
use crate::error::Error;
use crate::invoke::{BoxFuture, Exec, default_exec};
use crate::types::CniResult;
use crate::version::PluginInfo;

/// The return type of async [`Cni`] methods.
pub(super) type ResultFuture<'a, T> = BoxFuture<'a, Result<T, Error>>;

/// How DEL of a single-plugin configuration handles a cache entry that cannot be used. DEL of a
/// configuration list always removes such an entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BadCache {
    /// Fail, as libcni 1.2.3 does.
    #[default]
    Fail,
    /// Remove the entry and continue without a previous result, as libcni does after 1.3.0.
    Remove,
}

/// The configuration that garbage collection uses to delete a stale attachment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StaleConfig {
    /// The configuration passed to `gc_network_list`, as in libcni.
    #[default]
    Given,
    /// The configuration that was cached when the attachment was added, falling back to the
    /// configuration passed to `gc_network_list`.
    Cached,
}

/// The operations of a container runtime (libcni's `CNI` interface).
pub trait Cni: Send + Sync {
    /// Calls ADD on each plugin in order, passing the previous plugin's result, and caches the
    /// final result.
    ///
    /// # Errors
    /// The first failure. The changes of earlier plugins remain until DEL is called.
    fn add_network_list<'a>(
        &'a self,
        list: &'a NetworkConfigList,
        rt: &'a RuntimeConf,
    ) -> ResultFuture<'a, CniResult>;

    /// Calls CHECK on each plugin in order, with the cached result. Does nothing if the list
    /// disables CHECK.
    ///
    /// # Errors
    /// [`Error::CheckNotSupported`] before 0.4.0, [`Error::GetCachedResult`], or the first
    /// failure.
    fn check_network_list<'a>(
        &'a self,
        list: &'a NetworkConfigList,
        rt: &'a RuntimeConf,
    ) -> ResultFuture<'a, ()>;

    /// Calls DEL on each plugin in reverse order, with the cached result, and removes the cache
    /// entry. If there is no usable entry, the plugins are called without a result.
    ///
    /// # Errors
    /// The first failure. Plugins earlier in the list are not called, and the cache entry is kept
    /// for a retry.
    fn del_network_list<'a>(
        &'a self,
        list: &'a NetworkConfigList,
        rt: &'a RuntimeConf,
    ) -> ResultFuture<'a, ()>;

    /// Returns the cached result, converted to the list's version.
    ///
    /// # Errors
    /// An entry exists but is unusable.
    fn get_network_list_cached_result(
        &self,
        list: &NetworkConfigList,
        rt: &RuntimeConf,
    ) -> Result<Option<CniResult>, Error>;

    /// Returns the cached configuration, and a copy of `rt` with the cached arguments.
    ///
    /// # Errors
    /// An entry exists but is unusable.
    fn get_network_list_cached_config(
        &self,
        list: &NetworkConfigList,
        rt: &RuntimeConf,
    ) -> Result<Option<(Vec<u8>, RuntimeConf)>, Error>;

    /// Calls ADD on one plugin and caches its result.
    ///
    /// # Errors
    /// The plugin fails, or the cache cannot be written.
    fn add_network<'a>(
        &'a self,
        conf: &'a NetworkConfig,
        rt: &'a RuntimeConf,
    ) -> ResultFuture<'a, CniResult>;

    /// Calls CHECK on one plugin, with the cached result.
    ///
    /// # Errors
    /// Same as [`Cni::check_network_list`].
    fn check_network<'a>(
        &'a self,
        conf: &'a NetworkConfig,
        rt: &'a RuntimeConf,
    ) -> ResultFuture<'a, ()>;

    /// Calls DEL on one plugin, with the cached result, and removes the cache entry.
    ///
    /// # Errors
    /// The plugin fails, or the cache entry is unusable and [`BadCache::Remove`] is not set.
    fn del_network<'a>(
        &'a self,
        conf: &'a NetworkConfig,
        rt: &'a RuntimeConf,
    ) -> ResultFuture<'a, ()>;

    /// Like [`Cni::get_network_list_cached_result`], for a single configuration.
    ///
    /// # Errors
    /// An entry exists but is unusable.
    fn get_network_cached_result(
        &self,
        conf: &NetworkConfig,
        rt: &RuntimeConf,
    ) -> Result<Option<CniResult>, Error>;

    /// Like [`Cni::get_network_list_cached_config`], for a single configuration.
    ///
    /// # Errors
    /// An entry exists but is unusable.
    fn get_network_cached_config(
        &self,
        conf: &NetworkConfig,
        rt: &RuntimeConf,
    ) -> Result<Option<(Vec<u8>, RuntimeConf)>, Error>;

    /// Checks that every plugin exists and supports the list's version. Returns the enabled
    /// capabilities, sorted.
    ///
    /// # Errors
    /// [`Error::Validation`] with every problem found.
    fn validate_network_list<'a>(
        &'a self,
        list: &'a NetworkConfigList,
    ) -> ResultFuture<'a, Vec<String>>;

    /// Like [`Cni::validate_network_list`], for one plugin.
    ///
    /// # Errors
    /// The plugin is missing, fails, or does not support the version.
    fn validate_network<'a>(&'a self, conf: &'a NetworkConfig) -> ResultFuture<'a, Vec<String>>;

    /// Garbage-collects a network's stale attachments.
    ///
    /// Calls DEL for each of the network's cached attachments that `args` does not list. From
    /// version 1.1.0, also calls GC on each plugin. Without `args`, no attachment counts as stale
    /// and the plugins receive no list of valid attachments.
    ///
    /// # Errors
    /// [`Error::Gc`] with every failure. The other steps still ran.
    fn gc_network_list<'a>(
        &'a self,
        list: &'a NetworkConfigList,
        args: Option<&'a GcArgs>,
    ) -> ResultFuture<'a, ()>;

    /// Calls STATUS on each plugin in order. Does nothing before version 1.1.0.
    ///
    /// # Errors
    /// The first failure, unwrapped so that the caller sees code 50 or 51.
    fn get_status_network_list<'a>(&'a self, list: &'a NetworkConfigList) -> ResultFuture<'a, ()>;

    /// Returns the cached attachments of one container, or of all. Unreadable entries are skipped.
    ///
    /// # Errors
    /// [`Error::CacheIo`] if the cache directory exists but cannot be listed.
    fn get_cached_attachments(
        &self,
        container_id: Option<&str>,
    ) -> Result<Vec<NetworkAttachment>, Error>;

    /// Returns the versions that a plugin supports.
    ///
    /// # Errors
    /// The plugin is not found or does not respond.
    fn get_version_info<'a>(&'a self, plugin_type: &'a str) -> ResultFuture<'a, PluginInfo>;
}

/// Implements [`Cni`] with plugin directories and an on-disk cache.
#[derive(Clone)]
pub struct CniConfig {
    path: Vec<PathBuf>,
    exec: Arc<dyn Exec>,
    cache_dir: Option<PathBuf>,
    pub(super) bad_cache: BadCache,
    pub(super) stale_config: StaleConfig,
}

impl fmt::Debug for CniConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CniConfig")
            .field("path", &self.path)
            .field("cache_dir", &self.cache_dir)
            .field("bad_cache", &self.bad_cache)
            .field("stale_config", &self.stale_config)
            .finish_non_exhaustive()
    }
}

impl CniConfig {
    /// Searches `path` for plugins, in order, and runs them with `exec` or the
    /// [default](default_exec). The cache is in [`CACHE_DIR`] unless the [`RuntimeConf`] overrides
    /// it.
    #[must_use]
    pub fn new(path: Vec<PathBuf>, exec: Option<Arc<dyn Exec>>) -> Self {
        Self {
            path,
            exec: exec.unwrap_or_else(default_exec),
            cache_dir: None,
            bad_cache: BadCache::default(),
            stale_config: StaleConfig::default(),
        }
    }

    /// Like [`CniConfig::new`], with the cache in `cache_dir` regardless of the [`RuntimeConf`].
    #[must_use]
    pub fn with_cache_dir(
        path: Vec<PathBuf>,
        cache_dir: impl Into<PathBuf>,
        exec: Option<Arc<dyn Exec>>,
    ) -> Self {
        Self { cache_dir: Some(cache_dir.into()), ..Self::new(path, exec) }
    }

    /// Sets how DEL of a single configuration handles an unusable cache entry.
    #[must_use]
    pub fn on_bad_cache(self, bad_cache: BadCache) -> Self {
        Self { bad_cache, ..self }
    }

    /// Sets which configuration garbage collection uses to delete stale attachments.
    #[must_use]
    pub fn collect_with(self, stale_config: StaleConfig) -> Self {
        Self { stale_config, ..self }
    }

    /// Returns the directories that are searched for plugins.
    #[must_use]
    pub fn path(&self) -> &[PathBuf] {
        &self.path
    }

    /// Like [`Cni::add_network_list`], but on failure calls DEL on the whole list to undo the
    /// plugins that succeeded.
    ///
    /// # Errors
    /// The ADD error, or [`Error::Rollback`] if DEL also failed and resources may have leaked.
    pub async fn add_or_rollback(
        &self,
        list: &NetworkConfigList,
        rt: &RuntimeConf,
    ) -> Result<CniResult, Error> {
        let cause = match self.add_network_list(list, rt).await {
            Ok(result) => return Ok(result),
            // No plugin ran, so there is nothing to roll back. DEL would also fail with the same
            // error.
            Err(error) if error.failed_before_plugins() => return Err(error),
            Err(error) => error,
        };
        match self.del_network_list(list, rt).await {
            Ok(()) => Err(cause),
            Err(undo) => Err(Error::Rollback { cause: Box::new(cause), undo: Box::new(undo) }),
        }
    }

    pub(super) fn exec(&self) -> &dyn Exec {
        &*self.exec
    }

    pub(super) fn find(&self, plugin: &str) -> Result<PathBuf, Error> {
        self.exec.find_in_path(plugin, &self.path)
    }

    pub(super) fn cache(&self, rt: Option<&RuntimeConf>) -> Cache {
        let own = self.cache_dir.as_ref();
        let dir = own.or_else(|| rt?.cache_dir.as_ref());
        Cache::new(dir.map_or(Path::new(CACHE_DIR), PathBuf::as_path))
    }
}
