//! `weft cni install`.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use cni::invoke::blocking::{RawExec, get_version_info};
use serde::Serialize;
use serde_json::{Value, json};
use weft_agent_client::client::DEFAULT_SOCKET;
use weft_agent_client::failure::Failure;
use weft_agent_client::{atomic_file, text};
use weft_agent_cni_plugin::{MARK, NAME, RESOLVER};

use crate::cli::CniInstallArgs;
use crate::commands::output;

/// The default plugin directory of runtimes.
const BIN_DIR: &str = "/opt/cni/bin";
/// The plugin directory of Debian and other distributions. Used if it exists.
const BIN_DIR_OF_DISTRIBUTIONS: &str = "/usr/lib/cni";
/// The configuration's file name.
const CONFLIST: &str = "10-weft.conflist";
/// The template of the CNI configuration file. The network's name and the settings for publishing
/// ports are added at installation.
const TEMPLATE: &str = include_str!("../../../../dist/10-weft.conflist");
/// The reference plugin that publishes ports.
const PORTMAP: &str = "portmap";
/// The newest version of the CNI specification. Older `portmap` plugins do not support it.
const NEWEST: &str = cni::version::CURRENT;
/// The running binary.
const THIS_PROGRAM: &str = "/proc/self/exe";

/// The runtime that the configuration is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Runtime<'a> {
    /// A runtime that sets up its containers' DNS itself, such as containerd.
    Any,
    /// Nomad, which takes the DNS settings from the plugin's result.
    Nomad,
    /// Kubernetes, with its pod ranges.
    Kubernetes(&'a [ipnetwork::IpNetwork]),
}

/// What the installation did with a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum FileAction {
    /// The file did not exist and was created.
    Written,
    /// The file existed and was overwritten.
    Replaced,
    /// The file existed and was not changed.
    Kept,
}

/// A file to install.
#[derive(Debug, Serialize)]
struct Installed {
    path: PathBuf,
    done: FileAction,
}

/// Installs the plugin and its configuration. Writes nothing if either target file already exists
/// and belongs to another program.
pub(super) fn exec(args: &CniInstallArgs, runtime: Runtime<'_>) -> Result<(), Failure> {
    let bin_dirs = bin_dirs(&args.bin_dir);
    let socket = &args.connection.socket;
    let socket = std::path::absolute(socket)
        .map_err(|error| Failure::usage(format!("invalid path `{}`: {error}", socket.display())))?;
    let mut plan = Vec::new();
    for directory in &bin_dirs {
        plan.push(planned_plugin(directory.join(NAME), args)?);
    }
    plan.push(planned(args.conf_dir.join(CONFLIST), args, is_conflist, FileAction::Kept)?);
    for Installed { path, done } in &plan {
        let written = match (*done, path.ends_with(NAME)) {
            (FileAction::Kept, _) => Ok(()),
            (FileAction::Written | FileAction::Replaced, true) => {
                fs::read(THIS_PROGRAM).and_then(|bytes| write_atomically(path, 0o755, &bytes))
            }
            (FileAction::Written | FileAction::Replaced, false) => {
                let list = configuration(args, runtime, &socket, &bin_dirs);
                if list["disableCheck"] == true {
                    output::say(&format!(
                        "`{PORTMAP}` does not support CNI {NEWEST}, so CHECK and STATUS are \
                         disabled; after upgrading it, install again with --force"
                    ));
                }
                write_atomically(path, 0o644, format!("{list:#}\n").as_bytes())
            }
        };
        written.map_err(|error| {
            Failure::failed(format!("cannot write `{}`: {error}", path.display()))
                .with_hint("run as root, or choose other directories with --bin-dir and --conf-dir")
        })?;
    }
    link_portmap(&args.conf_dir.join(CONFLIST), &bin_dirs)?;
    let kept = plan.last().filter(|installed| installed.done == FileAction::Kept);
    if let Some(other) = kept.and_then(|kept| other_network(&kept.path, &args.network)) {
        output::say(&format!(
            "the existing `{CONFLIST}` uses the network `{other}`; add --force to switch to `{}`",
            args.network
        ));
    }
    if let Some(other) = kept.and_then(|kept| other_socket(&kept.path, &socket)) {
        output::say(&format!(
            "the existing `{CONFLIST}` uses the agent at `{}`; add --force to switch to `{}`",
            other.display(),
            socket.display()
        ));
    }
    if kept.is_some_and(|kept| allows_gc(&kept.path)) {
        output::say(&format!(
            "the existing `{CONFLIST}` has no `disableGC`: if several runtimes use it, one \
             runtime's GC detaches the containers of the others"
        ));
    }
    if runtime == Runtime::Nomad {
        output::say(&match kept {
            Some(kept) if !publishes_ports(&kept.path) => format!(
                "the existing `{CONFLIST}` was not written for Nomad; add --force to replace it"
            ),
            Some(kept) if read_list(&kept.path).is_some_and(|it| it.cni_version == NEWEST) => {
                format!(
                    "the existing `{CONFLIST}` lists CNI {NEWEST}, so Nomad skips DEL while the agent is \
                 down or the subnet is full; add --force to replace it"
                )
            }
            Some(_) | None => format!(
                "restart Nomad, then set `mode = \"cni/{}\"` in a group's `network` block",
                args.network
            ),
        });
    } else if let Some(before) = earlier(&args.conf_dir) {
        output::say(&format!(
            "`{before}` comes before `{CONFLIST}`: containerd and CRI-O use the first file by name"
        ));
    }
    if args.output.json {
        return output::json(&plan);
    }
    plan.iter().try_for_each(|Installed { path, done }| {
        let done = match done {
            FileAction::Written => "written",
            FileAction::Replaced => "replaced",
            FileAction::Kept => "left unchanged",
        };
        output::line(&format!("{} {done}", path.display()))
    })
}

/// Returns the name of a configuration file that sorts before Weft's, if there is one. Runtimes use
/// the first file by default.
fn earlier(conf_dir: &Path) -> Option<String> {
    let entries = fs::read_dir(conf_dir).ok()?.flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    let is_read = |name: &String| {
        let extension = Path::new(name).extension().and_then(|extension| extension.to_str());
        matches!(extension, Some("conf" | "conflist" | "json"))
    };
    names.filter(is_read).filter(|name| name.as_str() < CONFLIST).min()
}

fn bin_dirs(given: &[PathBuf]) -> Vec<PathBuf> {
    if !given.is_empty() {
        return given.to_vec();
    }
    let distribution = PathBuf::from(BIN_DIR_OF_DISTRIBUTIONS);
    let there = distribution.is_dir().then_some(distribution);
    [BIN_DIR.into()].into_iter().chain(there).collect()
}

/// Decides whether to write, replace or keep the plugin binary. Weft's package installs the plugin
/// as a link. That link is kept, because a copy would not receive the package's upgrades.
fn planned_plugin(path: PathBuf, args: &CniInstallArgs) -> Result<Installed, Failure> {
    if !path.is_symlink() {
        return planned(path, args, is_plugin, FileAction::Replaced);
    }
    let inode = |path: &Path| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    if inode(&path).is_some_and(|target| Some(target) == inode(Path::new(THIS_PROGRAM))) {
        return Ok(Installed { path, done: FileAction::Kept });
    }
    planned(path, args, is_plugin, FileAction::Kept)
}

/// Decides the action for a file. `own` is the action if the file exists and belongs to Weft.
fn planned(
    path: PathBuf,
    args: &CniInstallArgs,
    is_own: fn(&[u8]) -> bool,
    own: FileAction,
) -> Result<Installed, Failure> {
    if fs::symlink_metadata(&path).is_err() {
        return Ok(Installed { path, done: FileAction::Written });
    }
    let is_own = fs::read(&path).is_ok_and(|bytes| is_own(&bytes));
    let done = match (args.force, is_own) {
        (true, _) => FileAction::Replaced,
        (false, true) => own,
        (false, false) => {
            let message =
                format!("`{}` does not belong to Weft; nothing was written", path.display());
            return Err(
                Failure::failed(message).with_hint("remove it, or overwrite it with --force")
            );
        }
    };
    Ok(Installed { path, done })
}

/// Returns whether a binary is any version of the plugin.
fn is_plugin(bytes: &[u8]) -> bool {
    bytes.windows(MARK.len()).any(|window| window == MARK.as_bytes())
}

/// Returns whether a configuration uses the plugin.
fn is_conflist(bytes: &[u8]) -> bool {
    let Ok(decoded) = text::decode(bytes) else { return false };
    serde_json::from_str::<Value>(&decoded.text).is_ok_and(|list| own_plugin(&list).is_some())
}

/// Returns the network that an existing CNI configuration file uses, if it differs from `wanted`.
fn other_network(path: &Path, wanted: &str) -> Option<String> {
    let list: Value = serde_json::from_str(&text::read(path).ok()?.text).ok()?;
    let network =
        own_plugin(&list).and_then(|own| own["network"].as_str()).or(list["name"].as_str())?;
    (network != wanted).then(|| network.to_owned())
}

/// Returns the control socket that an existing CNI configuration file uses, if it differs from
/// `wanted`.
fn other_socket(path: &Path, wanted: &Path) -> Option<PathBuf> {
    let list: Value = serde_json::from_str(&text::read(path).ok()?.text).ok()?;
    let socket = own_plugin(&list).and_then(|own| own["socket"].as_str());
    let socket = PathBuf::from(socket.unwrap_or(DEFAULT_SOCKET));
    (socket != wanted).then_some(socket)
}

/// Returns Weft's plugin object in a configuration list.
fn own_plugin(list: &Value) -> Option<&Value> {
    list["plugins"].as_array()?.iter().find(|plugin| plugin["type"] == NAME)
}

/// Returns whether Weft's plugin publishes the ports in an existing configuration.
fn publishes_ports(path: &Path) -> bool {
    let list = text::read(path).ok().and_then(|read| serde_json::from_str(&read.text).ok());
    let plugins = list.as_ref().and_then(|list: &Value| list["plugins"].as_array());
    plugins.is_some_and(|plugins| plugins.iter().any(|plugin| plugin["publishPorts"] == true))
}

/// Returns whether an existing configuration lets runtimes run GC.
fn allows_gc(path: &Path) -> bool {
    read_list(path).is_some_and(|list| !list.disable_gc)
}

/// Builds the network configuration, including `portmap` if that is installed. An older `portmap`
/// fails CHECK for containers with published ports, so CHECK is then disabled.
fn configuration(
    args: &CniInstallArgs,
    runtime: Runtime<'_>,
    socket: &Path,
    bin_dirs: &[PathBuf],
) -> Value {
    let mut list: Value = serde_json::from_str(TEMPLATE).expect("the template is JSON");
    list["name"] = args.network.clone().into();
    list["plugins"][0]["network"] = args.network.clone().into();
    if let Some(is_encrypted) = args.encrypted {
        list["plugins"][0]["encrypted"] = is_encrypted.into();
    }
    if socket != Path::new(DEFAULT_SOCKET) {
        list["plugins"][0]["socket"] = socket.to_string_lossy().into();
    }
    if let Runtime::Kubernetes(subnets) = runtime {
        list["plugins"][0]["subnet"] = subnets.iter().map(ToString::to_string).collect();
    }
    if runtime == Runtime::Nomad {
        // Let Weft publish the ports itself. Nomad searches only its own plugin directory, which
        // often lacks `portmap`.
        let plugin = &mut list["plugins"][0];
        plugin["publishPorts"] = true.into();
        plugin["capabilities"]["portMappings"] = true.into();
        plugin["dns"] = json!({"nameservers": [RESOLVER], "options": ["ndots:0"]});
        // With this version Nomad calls STATUS before DEL, and skips DEL if STATUS fails.
        omit_newest(&mut list);
        return list;
    }
    let portmap = cni::invoke::find_in_path(PORTMAP, bin_dirs).ok();
    if let (Some(portmap), Some(plugins)) = (portmap, list["plugins"].as_array_mut()) {
        plugins.push(json!({
            "type": PORTMAP, "capabilities": {"portMappings": true}, "snat": true,
        }));
        if !supports_newest(&portmap) {
            list["disableCheck"] = true.into();
            omit_newest(&mut list);
        }
    }
    list
}

fn omit_newest(list: &mut Value) {
    if let Some(versions) = list["cniVersions"].as_array_mut() {
        versions.retain(|version| version != NEWEST);
    }
}

/// Links `portmap` into the plugin directories that lack it, if the configuration uses it. Each
/// runtime searches only one of them.
fn link_portmap(conflist: &Path, bin_dirs: &[PathBuf]) -> Result<(), Failure> {
    let is_used = read_list(conflist)
        .is_some_and(|list| list.plugins.iter().any(|it| it.network.plugin_type == PORTMAP));
    let found = cni::invoke::find_in_path(PORTMAP, bin_dirs).ok().filter(|_| is_used);
    let Some(portmap) = found.and_then(|path| std::path::absolute(path).ok()) else {
        return Ok(());
    };
    let links = bin_dirs.iter().map(|directory| directory.join(PORTMAP));
    for link in links.filter(|link| fs::symlink_metadata(link).is_err()) {
        std::os::unix::fs::symlink(&portmap, &link).map_err(|error| {
            Failure::failed(format!("cannot write `{}`: {error}", link.display())).with_hint(
                format!("install `{PORTMAP}` there, or choose directories with --bin-dir"),
            )
        })?;
        output::say(&format!("linked `{}` to `{}`", link.display(), portmap.display()));
    }
    Ok(())
}

fn read_list(path: &Path) -> Option<cni::libcni::NetworkConfigList> {
    cni::libcni::conf_list_from_bytes(text::read(path).ok()?.text.as_bytes()).ok()
}

fn supports_newest(plugin: &Path) -> bool {
    get_version_info(plugin, &RawExec::default())
        .is_ok_and(|info| info.supported_versions().iter().any(|version| version == NEWEST))
}

/// Writes a file atomically: readers see either the complete old file or the complete new one.
fn write_atomically(path: &Path, mode: u32, bytes: &[u8]) -> io::Result<()> {
    fs::create_dir_all(path.parent().unwrap_or(Path::new("/")))?;
    atomic_file::write_durably(path, mode, bytes)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;
    use crate::cli::{Connection, Output};

    fn exec(args: &CniInstallArgs) -> Result<(), Failure> {
        super::exec(args, Runtime::Any)
    }

    fn args(directory: &Path) -> CniInstallArgs {
        CniInstallArgs {
            connection: Connection { socket: DEFAULT_SOCKET.into() },
            output: Output { json: false },
            bin_dir: vec![directory.join("bin")],
            conf_dir: directory.join("net.d"),
            network: "pods".to_owned(),
            encrypted: None,
            force: false,
            nomad: false,
            kubernetes: false,
            subnet: Vec::new(),
        }
    }

    #[test]
    fn reinstall_replaces_the_plugin_and_keeps_the_configuration() {
        let directory = tempfile::tempdir().unwrap();
        let args = args(directory.path());
        exec(&args).unwrap();
        let plugin = args.bin_dir[0].join(NAME);
        assert_eq!(fs::metadata(&plugin).unwrap().permissions().mode() & 0o777, 0o755);
        assert!(is_plugin(&fs::read(&plugin).unwrap()));
        let conflist = args.conf_dir.join(CONFLIST);
        let list = cni::libcni::conf_list_from_file(&conflist).unwrap();
        assert_eq!((list.name.as_str(), list.cni_version.as_str()), ("pods", "1.1.0"));
        let named = |list: &cni::libcni::NetworkConfigList| {
            let own: Value = serde_json::from_slice(&list.plugins[0].bytes).unwrap();
            own["socket"].as_str().map(str::to_owned)
        };
        assert_eq!(named(&list), None);
        assert_eq!(earlier(&args.conf_dir), None);
        fs::write(args.conf_dir.join("10-containerd-net.conflist"), "{}").unwrap();
        fs::write(args.conf_dir.join("10-aside"), "{}").unwrap();
        assert_eq!(earlier(&args.conf_dir).as_deref(), Some("10-containerd-net.conflist"));
        // The operator's changes are kept.
        let text = fs::read_to_string(&conflist).unwrap().replace("pods", "mine");
        fs::write(&conflist, &text).unwrap();
        exec(&args).unwrap();
        assert_eq!(fs::read_to_string(&conflist).unwrap(), text);
        assert_eq!(other_network(&conflist, "pods").as_deref(), Some("mine"));
        assert_eq!(other_network(&conflist, "mine"), None);
        assert_eq!(other_socket(&conflist, Path::new(DEFAULT_SOCKET)), None);
        let other = other_socket(&conflist, Path::new("/run/other.sock"));
        assert_eq!(other.as_deref(), Some(Path::new(DEFAULT_SOCKET)));
        let connection = Connection { socket: "/run/other.sock".into() };
        exec(&CniInstallArgs { force: true, connection, ..args }).unwrap();
        assert_ne!(fs::read_to_string(&conflist).unwrap(), text);
        let list = cni::libcni::conf_list_from_file(&conflist).unwrap();
        assert_eq!(named(&list).as_deref(), Some("/run/other.sock"));
        assert_eq!(fs::read_dir(plugin.parent().unwrap()).unwrap().count(), 1);
    }

    #[test]
    fn another_programs_file_is_refused_and_nothing_is_written() {
        let directory = tempfile::tempdir().unwrap();
        let args = args(directory.path());
        fs::create_dir_all(&args.conf_dir).unwrap();
        fs::write(args.conf_dir.join(CONFLIST), r#"{"plugins":[{"type":"bridge"}]}"#).unwrap();
        let refused = exec(&args).unwrap_err();
        assert!(refused.to_string().contains("does not belong to Weft"), "{refused}");
        assert!(!args.bin_dir[0].exists());
        fs::remove_file(args.conf_dir.join(CONFLIST)).unwrap();
        fs::create_dir_all(&args.bin_dir[0]).unwrap();
        symlink("/nowhere", args.bin_dir[0].join(NAME)).unwrap();
        assert!(exec(&args).is_err());
        assert!(!args.conf_dir.join(CONFLIST).exists());
        exec(&CniInstallArgs { force: true, ..args }).unwrap();
        assert!(directory.path().join("bin").join(NAME).is_file());
    }

    #[test]
    fn installed_portmap_is_used_with_a_version_it_supports() {
        let directory = tempfile::tempdir().unwrap();
        let bin_dirs = [directory.path().to_owned()];
        let list = |bin_dirs: &[PathBuf]| {
            let args = CniInstallArgs { encrypted: Some(true), ..args(Path::new("/")) };
            let list = configuration(&args, Runtime::Any, Path::new(DEFAULT_SOCKET), bin_dirs);
            assert_eq!(list["plugins"][0]["encrypted"], true);
            cni::libcni::conf_list_from_bytes(list.to_string().as_bytes()).unwrap()
        };
        assert_eq!(list(&bin_dirs).plugins.len(), 1);
        for (versions, newest) in [(r#"["1.0.0"]"#, "1.0.0"), (r#"["1.0.0","1.1.0"]"#, "1.1.0")] {
            let portmap = directory.path().join(PORTMAP);
            let answer = format!(r#"{{"cniVersion":"1.0.0","supportedVersions":{versions}}}"#);
            fs::write(&portmap, format!("#!/bin/sh\ncat >/dev/null\necho '{answer}'\n")).unwrap();
            fs::set_permissions(&portmap, fs::Permissions::from_mode(0o755)).unwrap();
            let list = list(&bin_dirs);
            assert_eq!((list.plugins.len(), list.cni_version.as_str()), (2, newest));
            assert_eq!(list.disable_check, newest != NEWEST);
            // GC must be disabled. Several runtimes share this configuration and each knows only
            // its own containers, so one runtime's GC would detach the containers of the others.
            assert!(list.disable_gc);
        }
    }

    #[test]
    fn documented_configuration_works_with_every_portmap() {
        let page = include_str!("../../../../docs/guides/cni.md");
        let blocks = page.split("```json\n").skip(1).filter_map(|rest| rest.split("```").next());
        let lists =
            blocks.filter_map(|block| cni::libcni::conf_list_from_bytes(block.as_bytes()).ok());
        let with_ports: Vec<_> = lists
            .filter(|list| list.plugins.iter().any(|plugin| plugin.network.plugin_type == PORTMAP))
            .collect();
        assert!(!with_ports.is_empty());
        for list in with_ports {
            assert!(list.disable_check && list.disable_gc, "{}", list.name);
            assert_eq!(list.cni_version, "1.0.0", "{}", list.name);
        }
    }

    #[test]
    fn old_configuration_without_disable_gc_is_detected() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(CONFLIST);
        let mut list: Value = serde_json::from_str(TEMPLATE).unwrap();
        fs::write(&path, list.to_string()).unwrap();
        assert!(!allows_gc(&path), "the current template");
        list.as_object_mut().unwrap().remove("disableGC");
        fs::write(&path, list.to_string()).unwrap();
        assert!(allows_gc(&path), "the template of release 0.1.0");
    }
}
