//! `weft pod`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use serde_json::{Map, Value};

use crate::cli::Output;
use crate::cli::value::{ifname, name};

/// Attaches network namespaces to any Container Network Interface (CNI) network.
///
/// These commands act as a CNI runtime, like containerd or `cnitool`. They read a network's
/// configuration, run its plugins in order, and record each attachment in the cache that those
/// programs also use. They work with any CNI plugin and need no agent. They need root, because
/// plugins change the host.
///
/// Do not run two commands for the same namespace at once, or any other command during `gc`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft pod add pods --netns web            # /run/netns/web, created by `ip netns add web`
  weft pod ls
  weft pod check pods --netns web
  weft pod del pods --netns web
  weft pod gc pods --dry-run")]
pub(crate) struct PodArgs {
    #[command(subcommand)]
    pub(crate) command: PodCommand,
}

/// The commands of `weft pod`.
#[derive(Debug, Subcommand)]
pub(crate) enum PodCommand {
    Add(PodAddArgs),
    Del(PodDelArgs),
    Check(PodCheckArgs),
    Status(PodStatusArgs),
    Gc(PodGcArgs),
    Ls(PodLsArgs),
}

/// The CNI network.
#[derive(Debug, Args)]
pub(crate) struct PodNetworkArgs {
    /// Network name, as given in its CNI configuration
    #[arg(value_parser = name, required_unless_present = "conf", conflicts_with = "conf")]
    pub(crate) network: Option<String>,
    /// Read the network from this file: a configuration list or a single plugin's configuration
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    pub(crate) conf: Option<PathBuf>,
    /// Directory to search for the network's configuration
    #[arg(long, env = "NETCONFPATH", default_value = "/etc/cni/net.d", value_name = "DIR")]
    #[arg(value_hint = clap::ValueHint::DirPath)]
    pub(crate) conf_dir: PathBuf,
}

/// The plugin search path.
#[derive(Debug, Args)]
pub(crate) struct PodPluginArgs {
    /// Plugin directory; can be repeated or a colon-separated list, and the first match is used
    #[arg(long, env = "CNI_PATH", default_value = "/opt/cni/bin:/usr/lib/cni", value_name = "DIR")]
    #[arg(value_parser = search_path)]
    pub(crate) bin_dir: Vec<SearchPath>,
}

/// The location of the CNI cache.
#[derive(Debug, Args)]
pub(crate) struct PodCacheArgs {
    /// Directory of the CNI cache, which records attachments and is shared with other runtimes
    #[arg(long, default_value = cni::libcni::CACHE_DIR, value_name = "DIR")]
    #[arg(value_hint = clap::ValueHint::DirPath)]
    pub(crate) cache_dir: PathBuf,
}

/// The namespace, container ID and interface that identify an attachment.
#[derive(Debug, Args)]
pub(crate) struct PodTargetArgs {
    /// Network namespace: a path, or a name in /run/netns
    #[arg(long, value_name = "PATH|NAME", conflicts_with = "pid")]
    #[arg(required_unless_present_any = ["pid", "container_id"])]
    pub(crate) netns: Option<PathBuf>,
    /// Use the network namespace of this process
    #[arg(long, value_name = "PID", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) pid: Option<u32>,
    /// Container ID. As in cnitool, the default is `cnitool-` followed by the first ten bytes of
    /// the SHA-512 hash of the namespace's path, in hexadecimal
    #[arg(long, value_name = "ID", value_parser = container_id)]
    pub(crate) container_id: Option<String>,
    /// Interface name in the namespace
    #[arg(long, env = "CNI_IFNAME", default_value = "eth0", value_parser = ifname)]
    pub(crate) ifname: String,
}

/// The arguments that plugins receive in addition to their configuration.
#[derive(Debug, Args)]
pub(crate) struct PodValueArgs {
    /// Argument for all plugins; can be repeated or a semicolon-separated list
    #[arg(long, env = "CNI_ARGS", value_name = "KEY=VALUE", value_parser = cni_pairs)]
    pub(crate) args: Vec<CniPairs>,
    /// CNI capability argument, passed to the plugins that declare this capability; can be
    /// repeated. The environment variable takes one JSON object with all values
    #[arg(long, env = "CAP_ARGS", value_name = "NAME=JSON", value_parser = capabilities)]
    pub(crate) cap: Vec<Capabilities>,
}

/// Attaches a namespace to a network (CNI ADD).
///
/// The command runs ADD on all plugins. If a plugin fails or you press Ctrl-C, the changes of the
/// earlier plugins are rolled back. The command fails before it runs any plugin if the interface
/// already exists, or if the namespace is the host's own.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft pod add pods --netns web
  weft pod add pods --pid 4711 --container-id web --ifname eth1
  weft pod add --conf ./pods.conflist --bin-dir ./plugins --netns /run/netns/web --json
  weft pod add pods --netns web \\
      --cap 'portMappings=[{\"hostPort\":8080,\"containerPort\":80,\"protocol\":\"tcp\"}]'")]
pub(crate) struct PodAddArgs {
    /// The CNI network.
    #[command(flatten)]
    pub(crate) network: PodNetworkArgs,
    /// The attachment.
    #[command(flatten)]
    pub(crate) target: PodTargetArgs,
    /// The arguments for the plugins.
    #[command(flatten)]
    pub(crate) values: PodValueArgs,
    /// The plugin search path.
    #[command(flatten)]
    pub(crate) plugins: PodPluginArgs,
    /// The location of the CNI cache.
    #[command(flatten)]
    pub(crate) cache: PodCacheArgs,
    /// Print the last plugin's result as JSON
    #[arg(long)]
    pub(crate) json: bool,
}

/// Detaches a namespace from a network (CNI DEL).
///
/// The command runs DEL on all plugins in reverse order. Plugins receive the attachment's cached
/// configuration and arguments, unless you pass others. The command therefore works even if the
/// configuration or the namespace no longer exists, and it is safe to repeat. Without
/// `--container-id`, it finds the attachment by its namespace.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft pod del pods --netns web
  weft pod del pods --container-id web --ifname eth1
  weft pod del --conf ./pods.conflist --netns web     # use this file instead of the cache")]
pub(crate) struct PodDelArgs {
    /// The CNI network.
    #[command(flatten)]
    pub(crate) network: PodNetworkArgs,
    /// The attachment.
    #[command(flatten)]
    pub(crate) target: PodTargetArgs,
    /// The arguments for the plugins.
    #[command(flatten)]
    pub(crate) values: PodValueArgs,
    /// The plugin search path.
    #[command(flatten)]
    pub(crate) plugins: PodPluginArgs,
    /// The location of the CNI cache.
    #[command(flatten)]
    pub(crate) cache: PodCacheArgs,
}

/// Has the plugins verify that an attachment is intact (CNI CHECK).
///
/// Plugins receive the attachment's cached configuration and arguments, unless you pass others. The
/// exit code is 1 if part of the attachment is missing.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft pod check pods --netns web
  weft pod check pods --netns web --json | jq .error.msg")]
pub(crate) struct PodCheckArgs {
    #[command(flatten)]
    pub(crate) output: Output,
    /// The CNI network.
    #[command(flatten)]
    pub(crate) network: PodNetworkArgs,
    /// The attachment.
    #[command(flatten)]
    pub(crate) target: PodTargetArgs,
    /// The arguments for the plugins.
    #[command(flatten)]
    pub(crate) values: PodValueArgs,
    /// The plugin search path.
    #[command(flatten)]
    pub(crate) plugins: PodPluginArgs,
    /// The location of the CNI cache.
    #[command(flatten)]
    pub(crate) cache: PodCacheArgs,
}

/// Checks whether a network's plugins are ready to attach namespaces (CNI STATUS).
///
/// STATUS was introduced in CNI 1.1.0. For a network with an older version, the command checks that
/// its plugins exist and support that version. The exit code is 1 if a plugin is not ready.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft pod status pods
  weft pod status pods --json | jq .error.code     # 50: not ready; 51: pods are also cut off")]
pub(crate) struct PodStatusArgs {
    #[command(flatten)]
    pub(crate) output: Output,
    /// The CNI network.
    #[command(flatten)]
    pub(crate) network: PodNetworkArgs,
    /// The plugin search path.
    #[command(flatten)]
    pub(crate) plugins: PodPluginArgs,
}

/// Removes the attachments of namespaces that no longer exist (CNI DEL, then GC).
///
/// Cached attachments whose namespace still exists are kept. CNI 1.1.0 plugins receive the list of
/// these attachments and remove all others in the network, so all runtimes on the network must
/// share the cache. The command refuses to run if the cache is missing or has an unreadable entry.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft pod gc pods --dry-run
  weft pod gc pods --json | jq -r '.removed[].container_id'")]
pub(crate) struct PodGcArgs {
    #[command(flatten)]
    pub(crate) output: Output,
    /// The CNI network.
    #[command(flatten)]
    pub(crate) network: PodNetworkArgs,
    /// List what would be removed, without removing it
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// The plugin search path.
    #[command(flatten)]
    pub(crate) plugins: PodPluginArgs,
    /// The location of the CNI cache.
    #[command(flatten)]
    pub(crate) cache: PodCacheArgs,
}

/// Lists the attachments in the CNI cache, from all runtimes.
///
/// Attachments whose configuration or namespace no longer exists are included and marked.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft pod ls
  weft pod ls pods --json | jq -r '.[] | select(.namespace == \"gone\") | .container_id'")]
pub(crate) struct PodLsArgs {
    #[command(flatten)]
    pub(crate) output: Output,
    /// List only the attachments to this network
    #[arg(value_parser = name)]
    pub(crate) network: Option<String>,
    /// List only the attachments of this container
    #[arg(long, value_name = "ID", value_parser = container_id)]
    pub(crate) container_id: Option<String>,
    /// Directory of network configurations, used to detect missing configurations
    #[arg(long, env = "NETCONFPATH", default_value = "/etc/cni/net.d", value_name = "DIR")]
    #[arg(value_hint = clap::ValueHint::DirPath)]
    pub(crate) conf_dir: PathBuf,
    /// The location of the CNI cache.
    #[command(flatten)]
    pub(crate) cache: PodCacheArgs,
}

/// Directories to search for plugins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SearchPath(pub Vec<PathBuf>);

/// Arguments for all plugins, in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CniPairs(pub Vec<(String, String)>);

/// Capability arguments, keyed by capability name.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Capabilities(pub BTreeMap<String, Value>);

/// Parses a colon-separated list of directories. An empty variable gives an empty list.
#[expect(clippy::unnecessary_wraps, reason = "clap requires this signature")]
fn search_path(text: &str) -> Result<SearchPath, String> {
    let parts = text.split(':').filter(|part| !part.is_empty());
    Ok(SearchPath(parts.map(PathBuf::from).collect()))
}

/// Parses semicolon-separated `KEY=VALUE` pairs. Rejects a second `=` in a pair, as plugins do.
fn cni_pairs(text: &str) -> Result<CniPairs, String> {
    let parts = text.split(';').filter(|part| !part.is_empty());
    let pairs = parts.map(|part| match part.split_once('=') {
        Some((key, value)) if !key.is_empty() && !value.contains('=') => {
            Ok((key.to_owned(), value.to_owned()))
        }
        Some(_) | None => Err(format!("`{part}` is not KEY=VALUE with one `=`")),
    });
    pairs.collect::<Result<_, _>>().map(CniPairs)
}

/// Parses `NAME=JSON`, or one JSON object with several capabilities.
fn capabilities(text: &str) -> Result<Capabilities, String> {
    if text.is_empty() {
        return Ok(Capabilities(BTreeMap::new()));
    }
    if text.trim_start().starts_with('{') {
        let all: Map<String, Value> =
            serde_json::from_str(text).map_err(|error| format!("not a JSON object: {error}"))?;
        return Ok(Capabilities(all.into_iter().collect()));
    }
    let (name, value) = text
        .split_once('=')
        .filter(|(name, _)| !name.is_empty())
        .ok_or("a capability is NAME=JSON, as in mac='\"02:00:00:00:00:01\"'")?;
    let value = serde_json::from_str(value)
        .map_err(|error| format!("the value of `{name}` is not valid JSON: {error}"))?;
    Ok(Capabilities(BTreeMap::from([(name.to_owned(), value)])))
}

/// Validates a container ID against the CNI specification.
fn container_id(text: &str) -> Result<String, String> {
    let rule = "expected a letter or digit, followed by letters, digits, `_`, `.` and `-`";
    cni::validate::container_id(text).map(|()| text.to_owned()).map_err(|_| rule.to_owned())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn arguments_parse_singly_or_as_a_list() {
        let pair = |key: &str, value: &str| (key.to_owned(), value.to_owned());
        assert_eq!(cni_pairs("A=1;B=;").unwrap().0, [pair("A", "1"), pair("B", "")]);
        assert_eq!(cni_pairs("").unwrap().0, []);
        for bad in ["A", "=1", "A=1=2", "A=1;B"] {
            assert!(cni_pairs(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn capabilities_parse_singly_or_as_a_json_object() {
        let of = |text| capabilities(text).unwrap().0;
        assert_eq!(of("ips=[\"10.1.0.2/24\"]")["ips"], json!(["10.1.0.2/24"]));
        assert_eq!(of("mac=\"a=b\"")["mac"], json!("a=b"));
        assert_eq!(of(" {\"mac\": \"x\", \"ips\": []}").len(), 2);
        assert!(of("").is_empty());
        for bad in ["mac", "=1", "mac=", "mac=x", "{", "{\"mac\"}"] {
            assert!(capabilities(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_search_path_has_no_empty_parts() {
        let path = search_path("/a::/b:").unwrap();
        assert_eq!(path.0, [PathBuf::from("/a"), PathBuf::from("/b")]);
        assert!(search_path("").unwrap().0.is_empty());
    }
}
