//! One source of settings: the flags, the environment, or the file. Every key may be absent.

use std::ffi::OsString;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use ipnetwork::{IpNetwork, Ipv4Network, Ipv6Network};
use serde::{Deserialize, Serialize};
use weft_api::driver::Scope;

use super::file;
use super::raw_value::{
    Given, address, addresses, format, list, network, parse, path, paths, scope, switch,
};
use crate::config::{ConfigError, LogFormat, MetricsAt};
use crate::text::{bare, nearest};

/// Defines the layer, its precedence and its environment from one list of keys, so that none of
/// the three can miss one.
macro_rules! layer {
    ($($(#[$doc:meta])* $key:ident: $type:ty = $read:ident, $expected:literal;)*) => {
        /// One source of settings. The keys are those of `weft.toml`; the variable of a key is
        /// `WEFT_` and the key in capitals.
        #[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
        #[serde(deny_unknown_fields)]
        pub struct Layer {
            $($(#[$doc])* #[serde(default)] pub $key: Option<$type>,)*
        }

        impl Layer {
            /// Every key, in the order of the example file.
            pub const KEYS: &[&str] = &[$(stringify!($key)),*];

            /// Lays this one over `lower`: what is set here counts, what is not is `lower`'s.
            #[must_use]
            pub fn over(self, lower: Self) -> Self {
                Self { $($key: self.$key.or(lower.$key),)* }
            }

            /// Whether this source says something of a key.
            pub(super) fn has(&self, key: &str) -> bool {
                match key {
                    $(stringify!($key) => self.$key.is_some(),)*
                    _ => false,
                }
            }

            /// Sets one of [`Self::KEYS`]. A value that it cannot have is returned with what it
            /// should be.
            pub(super) fn set(&mut self, key: &str, given: &Given) -> Result<(), (String, String)> {
                $(if key == stringify!($key) {
                    self.$key = Some($read(given).map_err(|better| {
                        let expected = $expected.to_owned();
                        let expected = match better {
                            Some(reason) => format!("{expected}: {reason}"),
                            None => expected,
                        };
                        (given.to_string(), expected)
                    })?);
                })*
                Ok(())
            }
        }
    };
}

layer! {
    /// Durable state.
    data_dir: PathBuf = path, "a path";
    /// Sockets and pinned namespaces.
    run_dir: PathBuf = path, "a path";
    /// The control socket.
    socket: PathBuf = path, "a path";
    /// The node's name.
    name: String = parse, "a name";
    /// The underlay address others reach this node at.
    advertise: IpAddr = address, "an IP address";
    /// This host's own address, where the advertised one is translated to it.
    local_address: IpAddr = address, "an IP address";
    /// Gossip port.
    port: u16 = parse, "a port";
    /// VXLAN port.
    vxlan_port: u16 = parse, "a port";
    /// WireGuard's port.
    wireguard_port: u16 = parse, "a port";
    /// Encrypt networks that are made here.
    encrypted: bool = switch, "true or false";
    /// Packets of endpoints may take the shortcut.
    shortcut: bool = switch, "true or false";
    /// Where metrics are asked for.
    metrics: MetricsAt = parse,
        "an address with a port, such as 127.0.0.1:9464, or the path of a socket";
    /// How log lines look.
    log_format: LogFormat = format, "text or json";
    /// Which log lines there are.
    log: String = parse, "a filter such as info or weft_agent=debug";
    /// Make a cluster at start.
    init: bool = switch, "true or false";
    /// Join a cluster at start, by one of these members.
    join: Vec<String> = list, "addresses parted by commas";
    /// The file that holds the join token.
    token_file: PathBuf = path, "a path";
    /// Where third parties' plugins are looked for: the directory of sockets, then those of files.
    plugin_dirs: Vec<PathBuf> = paths, "absolute paths parted by commas";
    /// The socket of the Docker plugin.
    docker_socket: PathBuf = path, "a path";
    /// The engine's own socket.
    docker_engine: PathBuf = path, "a path";
    /// Where an engine's networks are known.
    docker_scope: Scope = scope, "local or global";
    /// What the engine calls the plugin.
    docker_name: String = parse, "a name such as weft or weft:latest";
    /// How long what an engine asked for may stay unused, in seconds.
    docker_unused_seconds: u64 = parse, "a number of seconds";
    /// Where programs of this host may look containers up.
    names_listen: SocketAddr = parse, "an address with a port, such as 127.0.0.1:5354";
    /// Who is asked about other names for containers without an engine.
    name_servers: Vec<IpAddr> = addresses, "IP addresses parted by commas";
    /// Pool of the default IPv4 subnets.
    default4: Ipv4Network = network, "an IPv4 network such as 10.64.0.0/12";
    /// Prefix length each is cut to.
    default4_prefix: u8 = parse, "a prefix length";
    /// Pool of the default IPv6 subnets.
    default6: Ipv6Network = network, "an IPv6 network such as fd00:1234:5678::/48";
    /// Prefix length each is cut to.
    default6_prefix: u8 = parse, "a prefix length";
    /// First VNI.
    vni_first: u32 = parse, "a VNI";
    /// Last VNI.
    vni_last: u32 = parse, "a VNI";
    /// How long a released address rests before reuse, in seconds.
    rest_seconds: u64 = parse, "a number of seconds";
}

impl Layer {
    /// Reads the text of a configuration file.
    ///
    /// # Errors
    /// [`ConfigError::File`] with the line of the first unknown key, wrong type or wrong syntax.
    pub fn from_toml(path: &Path, text: &str) -> Result<Self, ConfigError> {
        file::read(path, text)
    }

    /// Reads the environment. A variable that is empty counts as unset, and quotes around a value,
    /// which some readers of such files leave on, are none of it.
    ///
    /// # Errors
    /// [`ConfigError::Env`] for the first variable that cannot be understood.
    pub fn from_env(env: impl Fn(&str) -> Option<OsString>) -> Result<Self, ConfigError> {
        let mut layer = Self::default();
        for key in Self::KEYS {
            let variable = format!("WEFT_{}", key.to_uppercase());
            let Some(value) = env(&variable) else { continue };
            let Some(text) = value.to_str() else {
                let value = value.to_string_lossy().into_owned();
                return Err(ConfigError::Env { variable, value, expected: "in UTF-8".to_owned() });
            };
            let text = bare(text);
            if !text.is_empty() {
                let set = layer.set(key, &Given::Text(text.to_owned()));
                set.map_err(|(value, expected)| ConfigError::Env { variable, value, expected })?;
            }
        }
        Ok(layer)
    }

    /// Finds the variables that were meant to be a key's and are not, each with the right one.
    /// (Those that begin with `WEFT_PORT_` are Kubernetes' own, for a service of that name.)
    pub fn mistyped(variables: impl Iterator<Item = String>) -> Vec<(String, String)> {
        let meant = |variable: &String| {
            let key = variable.strip_prefix("WEFT_")?.to_lowercase();
            let is_other =
                Self::KEYS.contains(&&*key) || key == "config" || key.starts_with("port_");
            let meant = nearest(&key, Self::KEYS.iter().copied()).filter(|_| !is_other)?;
            Some(format!("WEFT_{}", meant.to_uppercase()))
        };
        variables
            .filter_map(|variable| {
                let meant = meant(&variable)?;
                Some((variable, meant))
            })
            .collect()
    }

    /// Returns the default pools set here as general networks.
    pub(crate) fn default_pools(&self) -> (Option<IpNetwork>, Option<IpNetwork>) {
        (self.default4.map(IpNetwork::V4), self.default6.map(IpNetwork::V6))
    }
}
