//! Runs the plugins of a configuration.

use std::collections::BTreeSet;

use serde_json::{Map, Value};

use super::cni::{BadCache, Cni, CniConfig, ResultFuture};
use super::conf::{NetworkConfig, inject_conf};
use super::conf_list::NetworkConfigList;
use super::runtime::{GcArgs, NetworkAttachment, RuntimeConf};
use crate::error::{Error, ErrorCheckNotSupp};
use crate::invoke::{
    Args, CniArgs, exec_plugin_with_result, exec_plugin_without_result, get_version_info,
};
use crate::types::{CniResult, NetConf};
use crate::validate;
use crate::version::{PluginInfo, greater_than_or_equal_to};

/// One plugin of a network's plugin chain, with its configuration.
#[derive(Clone, Copy)]
struct ChainedPlugin<'a> {
    network: &'a str,
    version: &'a str,
    conf: &'a NetworkConfig,
}

impl<'a> ChainedPlugin<'a> {
    fn of_list(list: &'a NetworkConfigList, conf: &'a NetworkConfig) -> Self {
        Self { network: &list.name, version: &list.cni_version, conf }
    }

    fn alone(conf: &'a NetworkConfig) -> Self {
        Self { network: &conf.network.name, version: &conf.network.cni_version, conf }
    }

    /// Builds the configuration that is passed to the plugin.
    fn request(&self, prev: Option<&CniResult>, rt: &RuntimeConf) -> Result<NetworkConfig, Error> {
        let mut members =
            vec![("name", Value::from(self.network)), ("cniVersion", Value::from(self.version))];
        if let Some(prev) = prev {
            members.push(("prevResult", serde_json::to_value(prev).map_err(Error::CacheEncode)?));
        }
        let runtime: Map<String, Value> = (self.conf.network.capabilities.iter())
            .filter(|(_, enabled)| **enabled)
            .filter_map(|(name, _)| Some((name.clone(), rt.capability_args.get(name)?.clone())))
            .collect();
        if !runtime.is_empty() {
            members.push(("runtimeConfig", Value::Object(runtime)));
        }
        inject_conf(self.conf, members)
    }
}

impl CniConfig {
    async fn add(
        &self,
        link: ChainedPlugin<'_>,
        prev: Option<&CniResult>,
        rt: &RuntimeConf,
    ) -> Result<CniResult, Error> {
        let plugin = self.find(&link.conf.network.plugin_type)?;
        validate::container_id(&rt.container_id).map_err(Error::Invalid)?;
        validate::network_name(link.network).map_err(Error::Invalid)?;
        validate::interface_name(&rt.if_name).map_err(Error::Invalid)?;
        let request = link.request(prev, rt)?;
        let args = self.args("ADD", rt);
        exec_plugin_with_result(&plugin, &request.bytes, &args, self.exec()).await
    }

    async fn run(
        &self,
        command: &str,
        link: ChainedPlugin<'_>,
        prev: Option<&CniResult>,
        rt: &RuntimeConf,
    ) -> Result<(), Error> {
        let plugin = self.find(&link.conf.network.plugin_type)?;
        let request = link.request(prev, rt)?;
        let args = self.args(command, rt);
        exec_plugin_without_result(&plugin, &request.bytes, &args, self.exec()).await
    }

    /// Runs a plugin with a command that applies to a whole network (GC or STATUS), and so has no
    /// container or interface arguments.
    pub(super) async fn run_for_network<'a>(
        &self,
        command: &str,
        conf: &NetworkConfig,
        members: impl IntoIterator<Item = (&'a str, Value)> + Send,
    ) -> Result<(), Error> {
        let request = inject_conf(conf, members)?;
        let plugin = self.find(&conf.network.plugin_type)?;
        let args = self.args(command, &RuntimeConf::default());
        exec_plugin_without_result(&plugin, &request.bytes, &args, self.exec()).await
    }

    fn args(&self, command: &str, rt: &RuntimeConf) -> CniArgs {
        let path: Vec<String> =
            self.path().iter().map(|directory| directory.display().to_string()).collect();
        CniArgs::Call(Args {
            command: command.to_owned(),
            container_id: rt.container_id.clone(),
            netns: rt.netns.clone(),
            plugin_args: rt.args.clone(),
            if_name: rt.if_name.clone(),
            path: path.join(":"),
        })
    }

    fn cache_result(
        &self,
        network: &str,
        config: &[u8],
        result: &CniResult,
        rt: &RuntimeConf,
    ) -> Result<(), Error> {
        self.cache(Some(rt)).add(network, config, result, rt).map_err(|cause| {
            Error::SetCachedResult { network: network.to_owned(), cause: Box::new(cause) }
        })
    }

    fn cached(
        &self,
        network: &str,
        version: &str,
        rt: &RuntimeConf,
    ) -> Result<Option<CniResult>, Error> {
        self.cache(Some(rt)).result(network, version, rt).map_err(|cause| Error::GetCachedResult {
            network: network.to_owned(),
            cause: Box::new(cause),
        })
    }

    /// Returns the cached result to pass to DEL as `prevResult`. DEL receives `prevResult` only
    /// from specification version 0.4.0.
    fn result_for_del(
        &self,
        network: &str,
        version: &str,
        rt: &RuntimeConf,
        bad_cache: BadCache,
    ) -> Result<Option<CniResult>, Error> {
        if !greater_than_or_equal_to(version, "0.4.0")? {
            return Ok(None);
        }
        match (self.cached(network, version, rt), bad_cache) {
            (Err(_), BadCache::Remove) => {
                self.remove_cached(network, rt);
                Ok(None)
            }
            (cached, BadCache::Remove | BadCache::Fail) => cached,
        }
    }

    /// Removes a cache entry. Errors are ignored: the attachment is already deleted, and a leftover
    /// entry does not justify retrying DEL.
    fn remove_cached(&self, network: &str, rt: &RuntimeConf) {
        let _ignored = self.cache(Some(rt)).del(network, rt);
    }

    async fn validate_plugin(&self, plugin: &str, version: &str) -> Result<(), Error> {
        let version = if version.is_empty() { "0.1.0" } else { version };
        if self.get_version_info(plugin).await?.lists(version) {
            return Ok(());
        }
        Err(Error::UnsupportedConfVersion {
            plugin: plugin.to_owned(),
            version: version.to_owned(),
        })
    }
}

impl Cni for CniConfig {
    fn add_network_list<'a>(
        &'a self,
        list: &'a NetworkConfigList,
        rt: &'a RuntimeConf,
    ) -> ResultFuture<'a, CniResult> {
        Box::pin(async move {
            let mut result = None;
            for conf in &list.plugins {
                let added = self.add(ChainedPlugin::of_list(list, conf), result.as_ref(), rt).await;
                result = Some(added.map_err(|cause| in_chain(conf, "add", cause))?);
            }
            let result = result.ok_or(Error::NoPlugins)?;
            self.cache_result(&list.name, &list.bytes, &result, rt)?;
            Ok(result)
        })
    }

    fn check_network_list<'a>(
        &'a self,
        list: &'a NetworkConfigList,
        rt: &'a RuntimeConf,
    ) -> ResultFuture<'a, ()> {
        Box::pin(async move {
            require_check_support(&list.cni_version)?;
            if list.disable_check {
                return Ok(());
            }
            let prev = self.cached(&list.name, &list.cni_version, rt)?;
            for conf in &list.plugins {
                self.run("CHECK", ChainedPlugin::of_list(list, conf), prev.as_ref(), rt).await?;
            }
            Ok(())
        })
    }

    fn del_network_list<'a>(
        &'a self,
        list: &'a NetworkConfigList,
        rt: &'a RuntimeConf,
    ) -> ResultFuture<'a, ()> {
        Box::pin(async move {
            let prev = self.result_for_del(&list.name, &list.cni_version, rt, BadCache::Remove)?;
            for conf in list.plugins.iter().rev() {
                let deleted =
                    self.run("DEL", ChainedPlugin::of_list(list, conf), prev.as_ref(), rt).await;
                deleted.map_err(|cause| in_chain(conf, "delete", cause))?;
            }
            self.remove_cached(&list.name, rt);
            Ok(())
        })
    }

    fn get_network_list_cached_result(
        &self,
        list: &NetworkConfigList,
        rt: &RuntimeConf,
    ) -> Result<Option<CniResult>, Error> {
        self.cache(Some(rt)).result(&list.name, &list.cni_version, rt)
    }

    fn get_network_list_cached_config(
        &self,
        list: &NetworkConfigList,
        rt: &RuntimeConf,
    ) -> Result<Option<(Vec<u8>, RuntimeConf)>, Error> {
        self.cache(Some(rt)).config(&list.name, rt)
    }

    fn add_network<'a>(
        &'a self,
        conf: &'a NetworkConfig,
        rt: &'a RuntimeConf,
    ) -> ResultFuture<'a, CniResult> {
        Box::pin(async move {
            let result = self.add(ChainedPlugin::alone(conf), None, rt).await?;
            self.cache_result(&conf.network.name, &conf.bytes, &result, rt)?;
            Ok(result)
        })
    }

    fn check_network<'a>(
        &'a self,
        conf: &'a NetworkConfig,
        rt: &'a RuntimeConf,
    ) -> ResultFuture<'a, ()> {
        Box::pin(async move {
            let NetConf { name, cni_version, .. } = &conf.network;
            require_check_support(cni_version)?;
            let prev = self.cached(name, cni_version, rt)?;
            self.run("CHECK", ChainedPlugin::alone(conf), prev.as_ref(), rt).await
        })
    }

    fn del_network<'a>(
        &'a self,
        conf: &'a NetworkConfig,
        rt: &'a RuntimeConf,
    ) -> ResultFuture<'a, ()> {
        Box::pin(async move {
            let NetConf { name, cni_version, .. } = &conf.network;
            let prev = self.result_for_del(name, cni_version, rt, self.bad_cache)?;
            self.run("DEL", ChainedPlugin::alone(conf), prev.as_ref(), rt).await?;
            self.remove_cached(name, rt);
            Ok(())
        })
    }

    fn get_network_cached_result(
        &self,
        conf: &NetworkConfig,
        rt: &RuntimeConf,
    ) -> Result<Option<CniResult>, Error> {
        self.cache(Some(rt)).result(&conf.network.name, &conf.network.cni_version, rt)
    }

    fn get_network_cached_config(
        &self,
        conf: &NetworkConfig,
        rt: &RuntimeConf,
    ) -> Result<Option<(Vec<u8>, RuntimeConf)>, Error> {
        self.cache(Some(rt)).config(&conf.network.name, rt)
    }

    fn validate_network_list<'a>(
        &'a self,
        list: &'a NetworkConfigList,
    ) -> ResultFuture<'a, Vec<String>> {
        Box::pin(async move {
            let mut errors = Vec::new();
            for conf in &list.plugins {
                let valid =
                    self.validate_plugin(&conf.network.plugin_type, &list.cni_version).await;
                errors.extend(valid.err());
            }
            if !errors.is_empty() {
                return Err(Error::Validation(errors));
            }
            let all: BTreeSet<String> = list.plugins.iter().flat_map(capabilities).collect();
            Ok(all.into_iter().collect())
        })
    }

    fn validate_network<'a>(&'a self, conf: &'a NetworkConfig) -> ResultFuture<'a, Vec<String>> {
        Box::pin(async move {
            self.validate_plugin(&conf.network.plugin_type, &conf.network.cni_version).await?;
            Ok(capabilities(conf).collect())
        })
    }

    fn gc_network_list<'a>(
        &'a self,
        list: &'a NetworkConfigList,
        args: Option<&'a GcArgs>,
    ) -> ResultFuture<'a, ()> {
        Box::pin(self.gc_list(list, args))
    }

    fn get_status_network_list<'a>(&'a self, list: &'a NetworkConfigList) -> ResultFuture<'a, ()> {
        Box::pin(async move {
            if !greater_than_or_equal_to(&list.cni_version, "1.1.0").unwrap_or(false) {
                return Ok(());
            }
            for conf in &list.plugins {
                self.run_for_network("STATUS", conf, network_members(list)).await?;
            }
            Ok(())
        })
    }

    fn get_cached_attachments(
        &self,
        container_id: Option<&str>,
    ) -> Result<Vec<NetworkAttachment>, Error> {
        self.cache(None).attachments(container_id)
    }

    fn get_version_info<'a>(&'a self, plugin_type: &'a str) -> ResultFuture<'a, PluginInfo> {
        Box::pin(async move { get_version_info(&self.find(plugin_type)?, self.exec()).await })
    }
}

/// Returns the fields that are added to each plugin's configuration for the commands that apply to
/// a whole network (GC and STATUS).
pub(super) fn network_members(list: &NetworkConfigList) -> Vec<(&'static str, Value)> {
    vec![
        ("name", Value::from(list.name.as_str())),
        ("cniVersion", Value::from(list.cni_version.as_str())),
    ]
}

fn capabilities(conf: &NetworkConfig) -> impl Iterator<Item = String> {
    conf.network.capabilities.iter().filter(|(_, on)| **on).map(|(name, _)| name.clone())
}

fn require_check_support(version: &str) -> Result<(), Error> {
    if greater_than_or_equal_to(version, "0.4.0")? {
        return Ok(());
    }
    Err(Error::CheckNotSupported { version: version.to_owned(), cause: ErrorCheckNotSupp })
}

fn in_chain(conf: &NetworkConfig, verb: &'static str, cause: Error) -> Error {
    let NetConf { plugin_type, name, .. } = &conf.network;
    let mut plugin = format!("type={plugin_type:?}");
    if !name.is_empty() {
        plugin.push_str(&format!(" name={name:?}"));
    }
    Error::InChain { plugin, verb, cause: Box::new(cause) }
}
