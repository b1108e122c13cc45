//! Reads the Docker Engine's settings, which its API omits, from `daemon.json` and from the command
//! line of `dockerd` (ADR 97).

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde_json::Value;

use weft_api::control::{AgentError, Answer};

/// The bridge option with the host address of the ports that name none.
pub const HOST_BINDING: &str = "com.docker.network.bridge.host_binding_ipv4";
const DEFAULT_FILE: &str = "/etc/docker/daemon.json";
const DEFAULT_DATA_ROOT: &str = "/var/lib/docker";
/// Where an agent in a container finds the host's files.
const HOST_ROOT: &str = "/host";
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

type Options = BTreeMap<String, String>;

/// The engine's settings that concern Weft.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct EngineSettings {
    /// The options of each driver's new networks.
    default_network_opts: Option<BTreeMap<String, Option<Options>>>,
    dns: Option<Vec<String>>,
    iptables: Option<bool>,
    ip6tables: Option<bool>,
    data_root: Option<String>,
    userns_remap: Option<String>,
    /// The engine's root directory, as this process reaches it.
    #[serde(skip)]
    root: PathBuf,
    /// Whether neither the engine's process nor its default file is visible.
    #[serde(skip)]
    is_hidden: bool,
}

impl EngineSettings {
    /// Reads the settings of the engine that has this API socket. If the engine's process is not
    /// visible, reads only the default file.
    ///
    /// # Errors
    /// The file is unreadable or invalid, or `--config-file` names a missing file.
    pub fn read(socket: &Path) -> Answer<Self> {
        let Some((process, arguments)) = find_process(socket) else {
            return Self::of_default_file();
        };
        let root = Some(process.join("root")).filter(|root| root.is_dir());
        let root = root.as_deref().unwrap_or(Path::new("/"));
        Self::of_command(root, &process.join("cwd"), &arguments)
    }

    /// Reads `/etc/docker/daemon.json`.
    ///
    /// # Errors
    /// The file exists, but is unreadable or invalid.
    pub fn of_default_file() -> Answer<Self> {
        let is_mounted = below(Path::new(HOST_ROOT), DEFAULT_FILE).exists();
        Self::without_process(Path::new(if is_mounted { HOST_ROOT } else { "/" }))
    }

    fn without_process(root: &Path) -> Answer<Self> {
        let is_hidden = !below(root, DEFAULT_FILE).exists();
        Ok(Self { is_hidden, ..Self::of_command(root, root, &[])? })
    }

    fn of_command(root: &Path, working_directory: &Path, arguments: &[String]) -> Answer<Self> {
        let named = values(arguments, "--config-file").last().copied();
        let file = named.unwrap_or(DEFAULT_FILE);
        let unreadable = |reason: String| {
            AgentError::unavailable(format!("cannot read Docker's settings in {file}: {reason}"))
                .with_hint(format!("correct {file}"))
        };
        let base = if file.starts_with('/') { root } else { working_directory };
        let json = match fs::read(below(base, file)) {
            // An empty name makes the engine read no file.
            _ if file.is_empty() => Vec::new(),
            Err(error) if error.kind() == ErrorKind::NotFound && named.is_none() => Vec::new(),
            read => read.map_err(|error| unreadable(error.to_string()))?,
        };
        let mut settings = match json.strip_prefix(BYTE_ORDER_MARK).unwrap_or(&json).trim_ascii() {
            [] => Self::default(),
            // Like the engine, and unlike a derived struct, `Value` accepts a repeated key.
            json => serde_json::from_slice::<Value>(json)
                .and_then(serde_json::from_value)
                .map_err(|error| unreadable(error.to_string()))?,
        };
        root.clone_into(&mut settings.root);
        settings.apply_flags(arguments);
        Ok(settings)
    }

    /// The engine refuses a setting that is both a flag and in the file.
    fn apply_flags(&mut self, arguments: &[String]) {
        let text = |flag| values(arguments, flag).last().map(|value| (*value).to_owned());
        self.data_root = text("--data-root").or(self.data_root.take());
        self.userns_remap = text("--userns-remap").or(self.userns_remap.take());
        self.iptables = switch(arguments, "--iptables").or(self.iptables);
        self.ip6tables = switch(arguments, "--ip6tables").or(self.ip6tables);
        for flag in values(arguments, "--default-network-opt") {
            let Some((driver, option)) = flag.split_once('=') else { continue };
            let (key, value) = option.split_once('=').unwrap_or((option, ""));
            let drivers = self.default_network_opts.get_or_insert_default();
            let options = drivers.entry(driver.to_owned()).or_default().get_or_insert_default();
            options.insert(key.to_owned(), value.to_owned());
        }
    }

    /// Returns whether the engine may have any settings, because neither its process nor its
    /// default file is visible. The other methods then describe the engine's defaults.
    pub const fn is_hidden(&self) -> bool {
        self.is_hidden
    }

    /// Returns the options that the engine gives to each new bridge network.
    pub fn bridge_options(&self) -> &Options {
        static NONE: Options = Options::new();
        let bridge = self.default_network_opts.as_ref().and_then(|drivers| drivers.get("bridge"));
        bridge.and_then(Option::as_ref).unwrap_or(&NONE)
    }

    /// Returns the only host address at which a bridge publishes the ports that name no address.
    /// `None` stands for all addresses of both families.
    ///
    /// # Errors
    /// The setting is not an address.
    pub fn binding_address(&self) -> Answer<Option<IpAddr>> {
        let Some(text) = self.bridge_options().get(HOST_BINDING) else { return Ok(None) };
        let address: IpAddr = text.parse().map_err(|_| {
            AgentError::invalid(format!("Docker's setting `{HOST_BINDING}` is `{text}`"))
                .with_hint("set it to an IP address in `default-network-opts`")
        })?;
        Ok(Some(address.to_canonical()).filter(|address| *address != Ipv4Addr::UNSPECIFIED))
    }

    /// Returns whether the engine has name servers of its own, instead of the host's.
    pub fn has_name_servers(&self) -> bool {
        self.dns.as_ref().is_some_and(|servers| !servers.is_empty())
    }

    /// Returns the key of the setting that turns off the engine's NAT rules for an address's
    /// family, if it does. The host's `INPUT` chain then filters the engine's published ports.
    pub fn disabled_firewall(&self, address: IpAddr) -> Option<&'static str> {
        let (key, value) = match address {
            IpAddr::V4(_) => ("iptables", self.iptables),
            IpAddr::V6(_) => ("ip6tables", self.ip6tables),
        };
        (value == Some(false)).then_some(key)
    }

    /// Lists the directories that may have one subdirectory for each of the engine's containers.
    pub fn container_directories(&self) -> Vec<PathBuf> {
        let data_root = self.data_root.as_deref().filter(|path| !path.is_empty());
        let data_root = below(&self.root, data_root.unwrap_or(DEFAULT_DATA_ROOT));
        if self.userns_remap.as_deref().is_none_or(str::is_empty) {
            return vec![data_root.join("containers")];
        }
        // With a user namespace, the engine uses the subdirectory `UID.GID`.
        let entries = fs::read_dir(data_root).into_iter().flatten().flatten();
        entries.map(|entry| entry.path().join("containers")).collect()
    }
}

fn below(root: &Path, path: &str) -> PathBuf {
    root.join(path.trim_start_matches('/'))
}

/// Returns the directory in `/proc` and the arguments of the engine whose PID file is beside the
/// socket.
fn find_process(socket: &Path) -> Option<(PathBuf, Vec<String>)> {
    let pid_file = socket.canonicalize().ok()?.with_extension("pid");
    let pid: u32 = fs::read_to_string(pid_file).ok()?.trim().parse().ok()?;
    let process = PathBuf::from(format!("/proc/{pid}"));
    let command = fs::read(process.join("cmdline")).ok()?;
    let command = String::from_utf8_lossy(&command);
    let mut words = command.split('\0');
    // In another PID namespace, the number can belong to any program.
    let is_engine = Path::new(words.next()?).file_name()?.to_str()?.starts_with("dockerd");
    is_engine.then(|| (process, words.map(str::to_owned).collect()))
}

/// Lists the values of `FLAG=VALUE` and `FLAG VALUE`.
fn values<'a>(arguments: &'a [String], flag: &str) -> Vec<&'a str> {
    let value = |(index, argument): (usize, &'a String)| match argument.strip_prefix(flag)? {
        "" => arguments.get(index + 1).map(String::as_str),
        rest => rest.strip_prefix('='),
    };
    arguments.iter().enumerate().filter_map(value).collect()
}

/// Returns the last value of a boolean flag, which never takes the next argument.
fn switch(arguments: &[String], flag: &str) -> Option<bool> {
    arguments.iter().rev().find_map(|argument| match argument.strip_prefix(flag)? {
        "" => Some(true),
        rest => Some(rest.strip_prefix('=')?.starts_with(['1', 't', 'T'])),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(files: &[(&str, &str)], command: &str) -> Answer<EngineSettings> {
        let root = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = below(root.path(), name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let arguments: Vec<_> = command.split_whitespace().map(str::to_owned).collect();
        EngineSettings::of_command(root.path(), &root.path().join("srv"), &arguments)
    }

    fn binding(address: &str) -> String {
        format!(r#"{{"default-network-opts": {{"bridge": {{"{HOST_BINDING}": "{address}"}}}}}}"#)
    }

    #[test]
    fn the_binding_address_comes_from_the_engines_file_or_flag() {
        let (json, loopback) = (binding("127.0.0.1"), Some(IpAddr::from(Ipv4Addr::LOCALHOST)));
        let flag = format!("--default-network-opt bridge={HOST_BINDING}=127.0.0.1");
        for (files, command, expected) in [
            (&[(DEFAULT_FILE, &*json)][..], "", loopback),
            (&[(DEFAULT_FILE, &*format!("\u{feff}{json}"))], "", loopback),
            (&[("/srv/d.json", &*json)], "--config-file=/srv/d.json", loopback),
            (&[(DEFAULT_FILE, &*json), ("/srv/d.json", "{}")], "--config-file /srv/d.json", None),
            (&[("/srv/d.json", &*json)], "--config-file d.json", loopback),
            (&[(DEFAULT_FILE, &*json)], "--config-file=", None),
            (&[], &*flag, loopback),
            (&[(DEFAULT_FILE, &*binding("0.0.0.0"))], "", None),
            (&[(DEFAULT_FILE, " \n")], "", None),
        ] {
            let settings = read(files, command).unwrap();
            assert_eq!(settings.binding_address().unwrap(), expected, "{files:?} {command}");
        }
    }

    #[test]
    fn invalid_settings_are_not_taken_for_absent_ones() {
        assert!(read(&[(DEFAULT_FILE, "{")], "").is_err());
        assert!(read(&[(DEFAULT_FILE, "{}")], "--config-file /srv/d.json").is_err());
        assert!(read(&[("/etc/docker/daemon.json/inside", "")], "").is_err());
        assert!(read(&[(DEFAULT_FILE, &binding("lan"))], "").unwrap().binding_address().is_err());
    }

    #[test]
    fn a_boolean_flag_does_not_take_the_next_argument() {
        let disabled =
            |command| read(&[], command).unwrap().disabled_firewall(Ipv4Addr::UNSPECIFIED.into());
        assert_eq!(disabled("--iptables=false"), Some("iptables"));
        assert_eq!(disabled("--iptables false --ip6tables=0"), None);
    }

    #[test]
    fn the_last_value_of_a_repeated_key_applies() {
        let json = r#"{"dns": [], "dns": ["192.0.2.53"]}"#;
        assert!(read(&[(DEFAULT_FILE, json)], "").unwrap().has_name_servers());
    }

    #[test]
    fn settings_are_hidden_only_without_both_the_process_and_the_file() {
        assert!(!read(&[], "").unwrap().is_hidden());
        let root = tempfile::tempdir().unwrap();
        assert!(EngineSettings::without_process(root.path()).unwrap().is_hidden());
        fs::create_dir_all(root.path().join("etc/docker")).unwrap();
        fs::write(below(root.path(), DEFAULT_FILE), "{}").unwrap();
        assert!(!EngineSettings::without_process(root.path()).unwrap().is_hidden());
    }
}
