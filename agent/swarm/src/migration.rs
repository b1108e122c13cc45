//! `weft swarm migrate`: moves a node from the full plugin (a Docker managed plugin that contains
//! the whole agent) to the agent from Weft's package.
//!
//! Namespaces and devices belong to the host, so traffic continues. Only the state directory and
//! the settings move. The full plugin is removed last, once the packaged agent runs with the copied
//! state.

use std::ffi::OsString;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use weft_agent_client::config::{Config, Layer, SystemHost, defaults};
use weft_agent_client::docker_names::{PLUGIN_SOCKET, SWARM_PLUGIN};
use weft_agent_client::failure::Failure;
use weft_api::driver::Scope;

use crate::node::LocalNode;
use crate::plugin::Plugin;
use crate::{archive, relay, setup, unit};

/// The state directory of the agent in the managed plugin, as a path inside that plugin.
const PLUGIN_STATE: &str = "/var/lib/weft";
/// A file in the data directory with the id of the plugin whose state was copied. It prevents a
/// second copy, which would overwrite the agent's newer state.
const MARKER: &str = "migrated-from";

/// Replaces the managed plugin that contains the whole agent with the relay plugin and the agent
/// from Weft's package.
pub async fn run(node: &mut LocalNode, config: &Path) -> Result<(), Failure> {
    node.require_swarm()?;
    let installed = Plugin::find(&node.engine, SWARM_PLUGIN).await?;
    let Some(full) = installed.filter(|plugin| !relay::is_relay(plugin)) else {
        return setup::run(node, config, setup::Entry::Member).await;
    };
    // Run the checks that can fail first, before the plugin is stopped.
    archive::executable()?;
    let settings = settings_of(&full)?;
    if defaults::is_overridden(config, &settings)? {
        return Err(Failure::failed(format!(
            "`{}` contradicts the settings of the plugin `{SWARM_PLUGIN}`",
            config.display()
        ))
        .with_hint(
            "compare it with `docker plugin inspect weft`, and remove the keys that differ",
        ));
    }
    setup::configure(node, config, settings)?;
    let file = Some(config).filter(|file| file.exists());
    let target = Config::load(file, Layer::default(), |_| None, &SystemHost)?.data_dir;
    let source = node.host.docker_root_dir.join("plugins").join(&full.id).join("propagated-mount");
    if full.is_enabled || !is_copied(&source, &target, &full.id) {
        move_state(node, &full, &source, &target).await?;
    }
    setup::start_agent(node, config).await.inspect_err(|_| {
        node.show_progress("this node has no network driver until you repeat this command");
    })?;
    node.step("removing the full plugin");
    full.remove(&node.engine).await?;
    relay::install(node).await
}

/// Reads the agent's settings from the managed plugin's environment. Omits settings that apply only
/// inside a plugin, or only to a node that has not joined a cluster yet.
fn settings_of(plugin: &Plugin) -> Result<Layer, Failure> {
    let settings = Layer::from_env(|name| variable(plugin, name))?;
    if plugin.propagated_mount != PLUGIN_STATE || settings.docker_scope != Some(Scope::Global) {
        return Err(Failure::failed(format!("`{SWARM_PLUGIN}` is not Weft's plugin for a Swarm"))
            .with_hint("only a plugin with WEFT_DOCKER_SCOPE=global can be migrated"));
    }
    Ok(Layer {
        docker_socket: Some(PLUGIN_SOCKET.into()),
        docker_scope: None,
        docker_name: None,
        docker_engine: None,
        init: None,
        join: None,
        token_file: None,
        ..settings
    })
}

fn variable(plugin: &Plugin, name: &str) -> Option<OsString> {
    let mut values = plugin.environment.iter().filter_map(|one| one.split_once('='));
    values.find(|(key, _)| *key == name).map(|(_, value)| OsString::from(value))
}

/// Returns whether an earlier attempt copied the state, and the plugin has not run since.
fn is_copied(source: &Path, target: &Path, plugin_id: &str) -> bool {
    let modified = |file: &Path| fs::metadata(file).and_then(|it| it.modified()).ok();
    fs::read_to_string(target.join(MARKER)).is_ok_and(|id| id == plugin_id)
        && modified(&source.join("weft.redb")) <= modified(&target.join(MARKER))
}

async fn move_state(
    node: &mut LocalNode,
    full: &Plugin,
    source: &Path,
    target: &Path,
) -> Result<(), Failure> {
    // Stop the agent's systemd service. It keeps trying to start, and must not succeed before the
    // plugin's state has been copied.
    for verb in ["unmask", "enable", "stop"] {
        unit::systemctl(verb).await?;
    }
    if full.is_enabled {
        node.step("stopping the full plugin");
        full.disable(&node.engine).await?;
    }
    node.step(format!("copying its state to {}", target.display()));
    let Err(error) = copy(source, target, &full.id) else { return Ok(()) };
    if full.is_enabled {
        full.enable(&node.engine).await?;
    }
    Err(Failure::failed(format!("cannot copy `{}`: {error}", source.display()))
        .with_hint("the plugin is unchanged; fix the error, then repeat this command as root"))
}

/// Copies the plugin's state files and syncs them to disk. An existing file is first renamed to
/// `NAME.before-migration`.
fn copy(source: &Path, target: &Path, plugin_id: &str) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(target)?;
    for entry in fs::read_dir(source)? {
        let entry = entry?;
        let file = target.join(entry.file_name());
        let backup = file.with_added_extension("before-migration");
        if file.exists() && !backup.exists() {
            fs::rename(&file, backup)?;
        }
        fs::copy(entry.path(), &file)?;
        File::open(file)?.sync_all()?;
    }
    fs::write(target.join(MARKER), plugin_id)?;
    File::open(target.join(MARKER))?.sync_all()?;
    File::open(target)?.sync_all()
}
