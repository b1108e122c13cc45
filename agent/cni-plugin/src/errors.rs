//! Converts agent errors to CNI error objects.

use cni::types::{Code, PluginError};
use weft_api::control::{AgentError, ErrorKind};

use super::socket::CallError;

/// The error code of CHECK for an attachment that is missing or was modified.
pub(super) const ATTACHMENT_MISMATCH: Code = Code(100);
/// The requested resource is in use, or conflicts with an existing one.
pub(super) const CONFLICT: Code = Code(101);
/// The error code of GC if some attachments could not be deleted.
pub(super) const GC_INCOMPLETE: Code = Code(102);

/// Converts an error response from the agent.
pub(super) fn refused(error: AgentError) -> PluginError {
    let code = match error.kind() {
        ErrorKind::InvalidParameter | ErrorKind::NotFound => Code::INVALID_NETWORK_CONFIG,
        ErrorKind::Forbidden | ErrorKind::Conflict => CONFLICT,
        ErrorKind::NotImplemented => Code::UNSUPPORTED_FIELD,
        ErrorKind::Unavailable | ErrorKind::Timeout => Code::TRY_AGAIN_LATER,
        ErrorKind::Internal => Code::INTERNAL,
    };
    PluginError::new(code, error.message).with_details(error.hint.unwrap_or_default())
}

/// Converts a failed call to the agent into a CNI error.
pub(super) fn of(error: CallError) -> PluginError {
    match error {
        CallError::Refused(error) => refused(error),
        CallError::Absent(reason) | CallError::Lost(reason) => {
            PluginError::new(Code::TRY_AGAIN_LATER, "the local agent does not respond")
                .with_details(reason)
        }
        CallError::Unusable(reason) => {
            PluginError::new(Code::IO_FAILURE, "cannot call the local agent").with_details(reason)
        }
    }
}
