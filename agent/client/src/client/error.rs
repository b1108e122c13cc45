//! Errors of calls to the agent.

use std::io;
use std::path::PathBuf;

use weft_api::control::{AgentError, ErrorKind};

use crate::runtime_info::WaitNotice;

/// Why a call to the agent failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// No agent can be reached on the socket. Nothing was changed.
    #[error("{}", explain(.path, .source).0)]
    Socket {
        /// The socket's path.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The agent returned an error.
    #[error("{0}")]
    Refused(AgentError),
    /// The response was truncated or malformed. The operation may have been carried out.
    #[error("cannot read the agent's response on `{}`: {reason}", .path.display())]
    Broken {
        /// The socket's path.
        path: PathBuf,
        /// The cause.
        reason: String,
    },
}

impl ClientError {
    /// Returns a suggested fix.
    pub fn hint(&self) -> Option<String> {
        match self {
            Self::Socket { path, source } => Some(explain(path, source).1),
            Self::Refused(error) => {
                Some(error.hint.clone().unwrap_or_else(|| hint_for(error.kind()).to_owned()))
            }
            Self::Broken { .. } => {
                Some("the agent may have just stopped; run `weft status`".to_owned())
            }
        }
    }
}

/// Returns the generic hint for an error kind, used if the agent sent no hint.
const fn hint_for(kind: ErrorKind) -> &'static str {
    match kind {
        ErrorKind::InvalidParameter => "run the command with --help to see the valid arguments",
        ErrorKind::Forbidden => {
            "`weft status`, `weft endpoint ls` and `weft network ls` help to find the cause"
        }
        ErrorKind::NotFound => "check the name with `weft network ls` or `weft endpoint ls`",
        ErrorKind::Conflict => "choose another name; the `ls` commands list the names in use",
        ErrorKind::NotImplemented => "`weft --help` lists the commands of this version",
        ErrorKind::Unavailable => "try again in a moment, or run `weft doctor`",
        ErrorKind::Timeout => "the operation may still complete; check before you retry",
        ErrorKind::Internal => "see the agent's log, or run `weft doctor`",
    }
}

/// Returns why connecting to the socket failed, and a hint.
fn explain(path: &std::path::Path, error: &io::Error) -> (String, String) {
    if let Some((cause, hint)) = WaitNotice::read(path) {
        let cause = format!("the agent is waiting to start: {cause}");
        return (cause, format!("if this does not pass, {hint}"));
    }
    let (path, kind) = (path.display(), error.kind());
    let start = "start it with `systemctl start weft` or `weft agent`, or specify its socket with \
                 --socket or WEFT_SOCKET";
    let (cause, hint) = if kind == io::ErrorKind::NotFound {
        (format!("no agent runs here: `{path}` does not exist"), start)
    } else if kind == io::ErrorKind::ConnectionRefused {
        (format!("no agent runs here: no process listens on `{path}`"), start)
    } else if kind == io::ErrorKind::PermissionDenied {
        let hint = "run as root, or as a member of the socket's group";
        (format!("permission denied for the control socket `{path}`"), hint)
    } else {
        let hint = "check the path given with --socket or WEFT_SOCKET";
        (format!("cannot connect to the control socket `{path}`: {error}"), hint)
    };
    (cause, hint.to_owned())
}
