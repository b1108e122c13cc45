//! Errors of kernel operations.

use std::fmt;
use std::path::PathBuf;

use netlink_packet_core::{NetlinkMessage, NetlinkPayload};

/// A failed kernel operation. Partial changes are undone only where the function documents it.
#[derive(Debug, thiserror::Error)]
pub enum NetlinkError {
    /// The kernel refused a request.
    #[error("{doing}: {refusal}")]
    Refused {
        /// The failed action, for example "create bridge `br0`".
        doing: String,
        /// The kernel's error number and message.
        refusal: Refusal,
    },
    /// The kernel did not respond in time; the state is unknown.
    #[error("{doing}: no response from the kernel in {seconds} s")]
    Timeout {
        /// The failed action.
        doing: String,
        /// The timeout.
        seconds: u64,
    },
    /// Responses were lost because the socket buffer was full; the state is unknown.
    #[error("{doing}: kernel responses were lost (receive buffer full)")]
    Overrun {
        /// The failed action.
        doing: String,
    },
    /// The socket is closed.
    #[error("{doing}: netlink socket closed")]
    Closed {
        /// The failed action.
        doing: String,
    },
    /// The batch that contained the operation failed as a whole, so the operation's result is
    /// unknown.
    #[error("{doing}")]
    Unknown {
        /// The batch's error.
        doing: String,
    },
    /// A call other than netlink failed.
    #[error("{doing}: {source}")]
    Io {
        /// The failed action.
        doing: String,
        /// The cause.
        source: std::io::Error,
    },
    /// The kernel does not support WireGuard, and `wireguard-go` is not installed.
    #[error(
        "this kernel has no WireGuard, which encrypted networks need, and `wireguard-go` is not \
         installed"
    )]
    NoWireguard,
    /// Another program uses the WireGuard port.
    #[error("UDP port {0} of this host, which encrypted networks need, is in use")]
    WireguardPortTaken(u16),
    /// The path does not exist (any more).
    #[error("network namespace `{0}` does not exist")]
    NamespaceGone(PathBuf),
    /// The path exists but is not a network namespace.
    #[error("`{0}` is not a network namespace")]
    NotNamespace(PathBuf),
    /// The sandbox has an interface of that name that Weft did not create. Nothing was changed.
    #[error("interface `{ifname}` exists in `{}`", sandbox.display())]
    InterfaceExists {
        /// The name.
        ifname: String,
        /// The sandbox.
        sandbox: PathBuf,
    },
    /// The veth pair that was handed to a container engine was deleted with its container. Nothing
    /// was changed.
    #[error("bridge port `{0}` and its container interface no longer exist")]
    HandedGone(String),
    /// A host process or another endpoint uses the port. Nothing was changed.
    #[error("{protocol} port `{at}` of this host is in use")]
    PortTaken {
        /// The port's protocol.
        protocol: weft_planner::publish::Protocol,
        /// Address and port.
        at: std::net::SocketAddr,
    },
    /// No link of that name.
    #[error("link `{0}` does not exist")]
    NoLink(String),
    /// A link of that name exists and is of another kind. Nothing was changed.
    #[error("link `{name}` exists and is a {found}, not a {wanted}")]
    WrongKind {
        /// Its name.
        name: String,
        /// The existing link's kind.
        found: String,
        /// The expected kind.
        wanted: &'static str,
    },
    /// Another VXLAN device has the VNI on this port. Nothing was changed.
    #[error("VNI {vni} on UDP port {port} is in use by {holder}")]
    VniInUse {
        /// The VXLAN network identifier.
        vni: u32,
        /// The UDP port.
        port: u16,
        /// The device that uses the VNI, and its location.
        holder: String,
    },
}

/// The kernel's error number and optional message (extended acknowledgement).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// Positive error number.
    pub errno: i32,
    /// The kernel's message, for example "VXLAN ID must be lower than 16777216".
    pub message: Option<String>,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = std::io::Error::from_raw_os_error(self.errno);
        match &self.message {
            Some(message) => write!(f, "{message} ({text})"),
            None => write!(f, "{text}"),
        }
    }
}

impl Refusal {
    /// Decodes an error response, or the end of a failed dump. `None` for any other message.
    pub(crate) fn decode<T>(answer: &NetlinkMessage<T>) -> Option<Self> {
        let (code, message) = match &answer.payload {
            NetlinkPayload::Error(error) => (error.code, error.extended_ack_message()),
            NetlinkPayload::Done(done) => (done.code?, done.extended_ack_message()),
            _ => return None,
        };
        (code < 0).then(|| Self { errno: -code, message: message.map(str::to_owned) })
    }
}

impl NetlinkError {
    /// The error number, if the kernel rejected a request or a system call failed.
    pub fn errno(&self) -> Option<i32> {
        match self {
            Self::Refused { refusal, .. } => Some(refusal.errno),
            Self::Io { source, .. } => source.raw_os_error(),
            Self::Timeout { .. }
            | Self::Overrun { .. }
            | Self::Closed { .. }
            | Self::Unknown { .. }
            | Self::NoWireguard
            | Self::WireguardPortTaken(_)
            | Self::NamespaceGone(_)
            | Self::NotNamespace(_)
            | Self::InterfaceExists { .. }
            | Self::HandedGone(_)
            | Self::PortTaken { .. }
            | Self::NoLink(_)
            | Self::WrongKind { .. }
            | Self::VniInUse { .. } => None,
        }
    }

    /// Whether the error has this error number.
    pub fn is(&self, errno: nix::errno::Errno) -> bool {
        self.errno() == Some(errno as i32)
    }

    /// Whether the host lacks a feature or has a port conflict, so that a retry cannot help.
    pub fn is_the_hosts(&self) -> bool {
        matches!(self, Self::PortTaken { .. } | Self::NoWireguard | Self::WireguardPortTaken(_))
            || self.is_wireguard_go_unusable()
    }

    /// Whether a failed conntrack request can succeed later. A kernel without conntrack's netlink
    /// interface answers `EINVAL`.
    pub(crate) fn allows_conntrack_retry(&self) -> bool {
        !self.is(nix::errno::Errno::EINVAL)
    }

    /// Whether responses were lost, which makes the socket unusable.
    pub(crate) fn lost_responses(&self) -> bool {
        matches!(
            self,
            Self::Timeout { .. }
                | Self::Overrun { .. }
                | Self::Closed { .. }
                | Self::Unknown { .. }
        )
    }

    pub(crate) fn io(doing: impl Into<String>, source: impl Into<std::io::Error>) -> Self {
        Self::Io { doing: doing.into(), source: source.into() }
    }
}

/// Treats expected errors as success.
pub(crate) trait Tolerate {
    /// Returns success if the error number is in `errnos`.
    fn tolerate(self, errnos: &[nix::errno::Errno]) -> Result<(), NetlinkError>;
}

impl Tolerate for Result<(), NetlinkError> {
    fn tolerate(self, errnos: &[nix::errno::Errno]) -> Result<(), NetlinkError> {
        match self {
            Err(error) if errnos.iter().any(|errno| error.is(*errno)) => Ok(()),
            other => other,
        }
    }
}
