//! The managed plugin `weft-agent`, which runs the agent on hosts where Weft's package is not
//! installed.
//!
//! The agent must be running when Docker restores its networks at startup. Docker starts plugins
//! before that step and containers only after it, so the agent runs as a plugin. No network uses
//! this plugin as its driver and its state is on the host, so the plugin can be replaced at any
//! time.

use std::ffi::OsStr;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use serde_json::{Value, json};
use weft_agent_client::failure::Failure;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::archive;
use crate::node::LocalNode;
use crate::plugin::Plugin;

const PROGRAM: &str = "/bin/weft-agent-plugin";
/// The plugin's name without its tag. The tag is a digest of the executable and its settings.
const NAME: &str = "weft-agent";
const SOCKET: &str = "alive.sock";
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// Symbolic links in the plugin's file system, as (path, target). They make the host's network
/// namespaces available under the same paths as on the host.
const LINKS: [(&str, &str); 3] = [
    ("/var/run", "/run"),
    ("/run/netns", "/host/run/netns"),
    ("/run/docker/netns", "/host/run/docker/netns"),
];

/// If `program` (`argv[0]`) is this plugin, binds the plugin's socket. Docker connects to the
/// socket once, to check that the plugin has started.
pub fn listen(program: Option<&OsStr>) -> Option<io::Result<UnixListener>> {
    (program == Some(OsStr::new(PROGRAM))).then(|| {
        let socket = format!("/run/docker/plugins/{SOCKET}");
        // Remove the socket file that an earlier agent may have left, because `bind` would fail.
        let _ = fs::remove_file(&socket);
        UnixListener::bind(socket)
    })
}

/// Lists the installed versions of the plugin.
pub(crate) async fn installed(node: &LocalNode) -> Result<Vec<Plugin>, Failure> {
    let mut plugins = Plugin::all(&node.engine).await?;
    plugins.retain(|plugin| plugin.program == PROGRAM);
    Ok(plugins)
}

/// Installs this executable as the agent plugin, with `settings` as its environment. If the new
/// version does not start, the previous version is enabled again. The failure is recorded in
/// `failure_file`, so that later installer tasks do not stop the working version to retry.
pub(crate) async fn install(
    node: &mut LocalNode,
    settings: &[(String, String)],
    failure_file: &Path,
) -> Result<(), Failure> {
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let (executable, config) = (archive::executable()?, config(settings, &kernel));
    let digest = xxh3_64_with_seed(config.to_string().as_bytes(), xxh3_64(&executable));
    let name = format!("{NAME}:{digest:016x}");
    let (current, old): (Vec<_>, Vec<_>) =
        installed(node).await?.into_iter().partition(|plugin| plugin.name == name);
    let running = old.iter().find(|plugin| plugin.is_enabled);
    if running.is_some() && fs::read_to_string(failure_file).is_ok_and(|failed| failed == name) {
        let file = failure_file.file_name().unwrap_or_default().display();
        return Err(Failure::failed(format!(
            "the agent in plugin `{name}` failed to start in an earlier deployment"
        ))
        .with_hint(format!("deploy another image, or delete `/var/lib/weft/{file}` to retry")));
    }
    let current = match current.into_iter().next() {
        Some(plugin) => plugin,
        None => {
            node.step(format!("installing the plugin `{name}`"));
            let archive = archive::pack(&config, &executable, &LINKS)?;
            Plugin::create(&node.engine, &name, archive).await?
        }
    };
    if let Some(running) = running {
        node.step(format!("stopping the plugin `{}`", running.name));
        running.disable(&node.engine).await?;
    }
    if let Err(failure) = start(node, &current).await {
        if let Some(running) = running {
            // A failed write is harmless: the next installer task then retries the upgrade.
            let _ = fs::write(failure_file, &name);
            current.remove(&node.engine).await?;
            running.enable(&node.engine).await?;
        }
        return Err(failure);
    }
    for plugin in old {
        plugin.remove(&node.engine).await?;
    }
    Ok(())
}

async fn start(node: &mut LocalNode, plugin: &Plugin) -> Result<(), Failure> {
    if !plugin.is_enabled {
        node.step(format!("enabling the plugin `{}`", plugin.name));
        plugin.enable(&node.engine).await?;
    }
    node.await_agent(START_TIMEOUT, |_| true).await.map(drop).ok_or_else(|| {
        Failure::failed(format!("the agent in plugin `{}` does not respond", plugin.name))
            .with_hint("the engine's log has the agent's output")
    })
}

fn config(settings: &[(String, String)], kernel: &str) -> Value {
    let mut capabilities = vec!["CAP_NET_ADMIN", "CAP_NET_RAW", "CAP_SYS_ADMIN"];
    // Linux 5.10 counts eBPF maps against a hard limit that the agent must raise. Later kernels do
    // not, and requesting a capability that the engine lacks would keep the plugin from starting.
    if kernel.starts_with("5.10.") {
        capabilities.push("CAP_SYS_RESOURCE");
    }
    let environment = settings.iter().map(|(name, value)| json!({"name": name, "value": value}));
    json!({
        "description": format!("Weft {}: the agent", env!("CARGO_PKG_VERSION")),
        "documentation": "man weft-swarm",
        "entrypoint": [
            PROGRAM, "agent",
            "--data-dir", "/var/lib/weft",
            "--run-dir", "/host/run/weft",
            "--docker-socket", "/host/run/docker/plugins/weft.sock",
        ],
        "env": environment.collect::<Vec<_>>(),
        "interface": {"socket": SOCKET, "types": ["weft.agent/1.0"]},
        "network": {"type": "host"},
        "linux": {"capabilities": capabilities},
        "mounts": [
            {"source": "/run", "destination": "/host/run", "type": "bind",
             "options": ["rbind", "rshared"]},
            {"source": "/var/lib/weft", "destination": "/var/lib/weft", "type": "bind",
             "options": ["bind"]},
        ],
        // Without `propagatedMount`, Docker makes all of a plugin's mounts private. The network
        // namespaces that the agent bind-mounts would then be destroyed when the plugin stops.
        "propagatedMount": "/propagated",
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_linux_5_10_gets_the_capability_to_raise_limits() {
        let may_raise = |kernel| config(&[], kernel).to_string().contains("CAP_SYS_RESOURCE");
        assert!(may_raise("5.10.0-32-amd64\n"));
        assert!(!may_raise("5.15.10-generic\n"));
    }
}
