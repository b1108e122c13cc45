//! The error of a request to the overlay task.

use std::fmt;

use weft_api::control::{AgentError, ErrorCode};
use weft_api::driver::DriverError;
use weft_datapath::kernel::error::NetlinkError;

use super::task::netlink_error;
use crate::runtime::errors::driver_error;

/// libnetwork's error for the driver contract, and the code that the agent needs besides.
#[derive(Debug)]
pub(crate) struct OverlayError {
    error: DriverError,
    code: Option<ErrorCode>,
}

impl OverlayError {
    pub(super) fn is_port_in_use(&self) -> bool {
        self.code == Some(ErrorCode::PortInUse)
    }
}

impl fmt::Display for OverlayError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.error.fmt(f)
    }
}

impl From<DriverError> for OverlayError {
    fn from(error: DriverError) -> Self {
        Self { error, code: None }
    }
}

impl From<&NetlinkError> for OverlayError {
    fn from(error: &NetlinkError) -> Self {
        let code = if matches!(error, NetlinkError::PortTaken { .. }) {
            Some(ErrorCode::PortInUse)
        } else if error.lacks_wireguard() {
            Some(ErrorCode::WireguardMissing)
        } else if matches!(error, NetlinkError::WireguardPortTaken(_)) {
            Some(ErrorCode::WireguardPortInUse)
        } else {
            None
        };
        Self { error: netlink_error(error).into(), code }
    }
}

impl From<OverlayError> for DriverError {
    fn from(error: OverlayError) -> Self {
        error.error
    }
}

impl From<OverlayError> for AgentError {
    fn from(OverlayError { error, code }: OverlayError) -> Self {
        match code {
            Some(code) => Self::with_code(code, error.to_string()),
            None => driver_error(error),
        }
    }
}
