//! Configuration errors.

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;

use crate::config::AdvertiseError;
use crate::failure::Failure;
use crate::seed::ParseSeedError;

/// Why the configuration is invalid. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read the configuration file `{}`: {source}", .path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The file has invalid syntax, an unknown key or an invalid value.
    #[error("line {line} of the configuration file `{}`: {reason}", .path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The line number, starting at 1.
        line: usize,
        /// The problem in that line.
        reason: String,
    },
    /// An environment variable has an invalid value.
    #[error("the environment variable {variable} is `{value}`, and should be {expected}")]
    Env {
        /// The variable.
        variable: String,
        /// The variable's value.
        value: String,
        /// A description of the valid values.
        expected: String,
    },
    /// The file's encoding is not recognised.
    #[error("the configuration file `{}`: {reason}", .path.display())]
    Encoding {
        /// The file.
        path: PathBuf,
        /// The line number and the offending text.
        reason: String,
    },
    /// The log filter is invalid, and would suppress important messages.
    #[error("the log filter `{filter}` is invalid: {reason}")]
    Log {
        /// The filter.
        filter: String,
        /// The problem with the filter.
        reason: String,
    },
    /// Both `init` and `join` are set.
    #[error("`init` and `join` are both set, but they are mutually exclusive")]
    InitAndJoin,
    /// `join` is set without a token file.
    #[error("`join` is set, but `token_file` is not")]
    JoinWithoutToken,
    /// An address in `join` is invalid.
    #[error("in `join`: {0}")]
    Seed(ParseSeedError),
    /// The advertised address and the local address are in different IP families.
    #[error("`advertise` is {advertise} and `local_address` is {local}: one is IPv4, one is IPv6")]
    Families {
        /// The address at which peers reach the host.
        advertise: IpAddr,
        /// The host's own address.
        local: IpAddr,
    },
    /// A port is zero.
    #[error("`{0}` is 0, which is not a port that peers can reach")]
    ZeroPort(&'static str),
    /// Two protocols use the same port.
    #[error("`{0}` and `{1}` cannot both use UDP port {2}")]
    SamePorts(&'static str, &'static str, u16),
    /// A socket path is too long for the kernel.
    #[error("the socket path `{}` is longer than {max} bytes", .path.display())]
    SocketPath {
        /// The path.
        path: PathBuf,
        /// The maximum length, in bytes.
        max: usize,
    },
    /// The node name is invalid.
    #[error(
        "the node name `{name}` is not 1 to {max} letters, digits, dots, hyphens and underscores"
    )]
    Name {
        /// The name.
        name: String,
        /// The maximum length, in bytes.
        max: usize,
    },
    /// Peers cannot reach the advertised address.
    #[error("`advertise` is {0}, which other nodes cannot reach")]
    Advertise(IpAddr),
    /// No address was given, and none could be chosen.
    #[error(transparent)]
    NoAdvertise(#[from] AdvertiseError),
    /// A property of the host cannot be read.
    #[error("cannot determine {what}: {source}")]
    Host {
        /// The name of the host property that could not be read.
        what: &'static str,
        /// The operating system's error.
        source: io::Error,
    },
    /// `plugin_dirs` is empty.
    #[error("`plugin_dirs` is empty")]
    NoPluginDirectory,
    /// A pool or the VNI range is invalid.
    #[error("`{key}` is {value}, and {reason}")]
    Pool {
        /// The key.
        key: &'static str,
        /// The key's value.
        value: String,
        /// Why the value is invalid.
        reason: &'static str,
    },
}

impl ConfigError {
    /// Returns a suggested fix.
    pub const fn hint(&self) -> &'static str {
        match self {
            Self::Read { .. } => "specify another file with --config",
            Self::File { .. } => "fix or remove the line; `weft agent --check` then lists all keys",
            Self::Encoding { .. } => "save the file as UTF-8",
            Self::Log { .. } => {
                "a filter is a level (error, warn, info, debug, trace), or levels by module: \
                 info,weft_agent=debug"
            }
            Self::Env { .. } => "change it, or unset it to use the file's value or the default",
            Self::InitAndJoin => "set `init` on the first node, and `join` on all other nodes",
            Self::JoinWithoutToken => {
                "write an invitation with `weft invite -o FILE` on a member, and set `token_file`"
            }
            Self::Seed(_) => "use the addresses of running nodes",
            Self::ZeroPort(_) | Self::SamePorts(..) => {
                "remove the setting to use its default: 7950 for gossip, 4789 for VXLAN"
            }
            Self::SocketPath { .. } => "choose a shorter path",
            Self::Families { .. } => {
                "use the same IP family for both; tunnels use the family of `advertise`"
            }
            Self::Name { .. } => "set a valid `name` in the configuration file, or with --name",
            Self::Advertise(_) => {
                "use the address of the interface that connects to the other nodes"
            }
            Self::NoAdvertise(_) => "set --advertise to the address at which peers reach this node",
            Self::NoPluginDirectory => {
                "list the socket directory first, then the directories of .spec and .json files"
            }
            Self::Host { .. } => "set --name and --advertise",
            Self::Pool { .. } => {
                "fix or remove the setting; `weft agent --check` then lists the defaults"
            }
        }
    }
}

impl From<ConfigError> for Failure {
    fn from(error: ConfigError) -> Self {
        Self::usage(error.to_string()).with_hint(error.hint())
    }
}
