//! The listen address for Prometheus metrics.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::text::listen_address;

/// Where Prometheus metrics are served.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub enum MetricsAt {
    /// A TCP address of this host.
    Address(SocketAddr),
    /// A Unix socket, which the agent creates.
    Socket(PathBuf),
}

/// The text is neither an address with a port nor a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected an address with a port, such as 127.0.0.1:9464, or the path of a socket")]
pub struct NeitherError;

impl FromStr for MetricsAt {
    type Err = NeitherError;

    fn from_str(text: &str) -> Result<Self, NeitherError> {
        match listen_address(text) {
            Some(at) if at.port() != 0 => Ok(Self::Address(at)),
            None if text.contains('/') => Ok(Self::Socket(text.into())),
            Some(_) | None => Err(NeitherError),
        }
    }
}

impl fmt::Display for MetricsAt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(at) => at.fmt(f),
            Self::Socket(path) => path.display().fmt(f),
        }
    }
}

impl From<MetricsAt> for String {
    fn from(at: MetricsAt) -> Self {
        at.to_string()
    }
}

impl TryFrom<String> for MetricsAt {
    type Error = NeitherError;

    fn try_from(text: String) -> Result<Self, NeitherError> {
        text.parse()
    }
}
