//! A blocking client for the agent: one HTTP request per connection, always with a timeout.

use std::io::ErrorKind::{ConnectionRefused, NotFound, WouldBlock};
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use hyper::{Method, Response};
use serde::Serialize;
use serde::de::DeserializeOwned;
use weft_agent_client::client::{attachment_target, segment};
use weft_agent_client::http::{self, Connection, HttpError};
use weft_agent_client::ports::PublishedAttachmentAdd;
use weft_agent_client::runtime_info::{EXPECTED_FOR, is_expected};
use weft_api::control::{
    AgentError, AttachmentGc, AttachmentRef, AttachmentResource, AttachmentStatus, AttachmentsGone,
    ErrorKind, NamedAttachmentAdd, NetworkCreate, NetworkResource,
};

/// Maximum size of a response body, in bytes.
const BODY_MAX: usize = 8 << 20;

/// How long to wait for an agent that is not listening and has not written its restart marker file.
/// Such an agent may be just starting.
const STARTUP_GRACE: Duration = Duration::from_millis(900);
/// Interval between retries.
const RETRY_INTERVAL: Duration = Duration::from_millis(30);
/// Timeout for ADD and GC. The agent's own operation timeout is shorter.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(130);
/// Timeout for DEL. After a timeout, the deletion is queued on disk for the agent.
const DELETE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for reading an attachment.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for STATUS. Runtimes poll every few seconds.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a call failed.
#[derive(Debug)]
pub(super) enum CallError {
    /// No agent is listening. Nothing was changed.
    Absent(String),
    /// The response is missing or truncated. The agent may have executed the call, or may still do
    /// so.
    Lost(String),
    /// The socket is inaccessible, or does not belong to an agent.
    Unusable(String),
    /// The agent returned an error.
    Refused(AgentError),
}

type CallResult<T> = Result<T, CallError>;

/// A client for the local agent.
#[derive(Debug)]
pub(super) struct Agent {
    /// The path of the control socket.
    pub(super) socket: PathBuf,
}

impl Agent {
    /// Creates an attachment.
    pub(super) fn add(&self, request: &NamedAttachmentAdd) -> CallResult<AttachmentResource> {
        if request.names.is_empty() {
            return self.across_restart(|| self.post("/attachments", &request.attachment));
        }
        self.across_restart(|| self.post("/attachments/named", request))
    }

    /// Creates an attachment, and publishes its ports if it has any.
    pub(super) fn add_published(
        &self,
        request: &PublishedAttachmentAdd,
    ) -> CallResult<AttachmentResource> {
        if request.ports.is_empty() && !request.no_default_route {
            let (attachment, names) = (request.attachment.clone(), request.names.clone());
            return self.add(&NamedAttachmentAdd { attachment, names });
        }
        self.across_restart(|| self.post("/attachments/published", request))
    }

    /// Lists the attachments of all networks.
    pub(super) fn attachments(&self) -> CallResult<Vec<AttachmentResource>> {
        self.across_restart(|| {
            decode(&self.call(Method::GET, "/attachments", None, READ_TIMEOUT)?)
        })
    }

    /// Finds or creates the network that an attachment with this request would join.
    pub(super) fn ensure_network(&self, request: &NetworkCreate) -> CallResult<NetworkResource> {
        self.across_restart(|| self.post("/attachments/network", request))
    }

    /// Runs `call`, and retries it while a marker file shows that the agent is restarting. If the
    /// agent is down without that marker, retries only briefly.
    fn across_restart<T>(&self, call: impl Fn() -> CallResult<T>) -> CallResult<T> {
        let began = Instant::now();
        let mut lost = None;
        loop {
            let was_expected = is_expected(&self.socket);
            let error = match call() {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };
            let next = began.elapsed() + RETRY_INTERVAL;
            // Wait for up to twice `EXPECTED_FOR`: one period for the old agent to stop, and one
            // for the new agent to start.
            let is_restarting =
                (was_expected || is_expected(&self.socket)) && next < 2 * EXPECTED_FOR;
            match error {
                CallError::Absent(_) if is_restarting || next < STARTUP_GRACE => {}
                // Retry a request whose response was lost, because a stopping agent closes
                // connections without reading their requests.
                CallError::Lost(_) if is_restarting || next < STARTUP_GRACE && lost.is_none() => {
                    lost = Some(error);
                }
                CallError::Refused(no) if is_restarting && no.kind() == ErrorKind::Unavailable => {}
                // If an earlier attempt lost its response, that attempt may have succeeded and
                // caused this conflict. Report the lost response in that case.
                CallError::Refused(ref no) if no.kind() == ErrorKind::Conflict => {
                    return Err(lost.unwrap_or(error));
                }
                CallError::Absent(_)
                | CallError::Lost(_)
                | CallError::Refused(_)
                | CallError::Unusable(_) => return Err(error),
            }
            thread::sleep(RETRY_INTERVAL);
        }
    }

    /// Reads an attachment.
    pub(super) fn attachment(&self, attachment: &AttachmentRef) -> CallResult<AttachmentResource> {
        let target = attachment_target(attachment);
        self.across_restart(|| {
            decode(&self.call(Method::GET, target.as_str(), None, READ_TIMEOUT)?)
        })
    }

    /// Deletes an attachment, if it exists.
    pub(super) fn delete(&self, attachment: &AttachmentRef) -> CallResult<()> {
        self.call(Method::DELETE, attachment_target(attachment).as_str(), None, DELETE_TIMEOUT)
            .map(drop)
    }

    /// Deletes unused attachments. Does not retry, because the request's list of attachments in use
    /// could be outdated by then.
    pub(super) fn gc(&self, request: &AttachmentGc) -> CallResult<AttachmentsGone> {
        self.post("/attachments/gc", request)
    }

    /// Returns whether the agent is ready for ADD.
    pub(super) fn status(&self, network: &str) -> CallResult<AttachmentStatus> {
        let target = format!("/attachments/status?network={}", segment(network));
        decode(&self.call(Method::GET, &target, None, STATUS_TIMEOUT)?)
    }

    fn post<T: DeserializeOwned>(&self, target: &str, request: &impl Serialize) -> CallResult<T> {
        let body = serde_json::to_vec(request)
            .map_err(|error| CallError::Unusable(format!("cannot encode the request: {error}")))?;
        decode(&self.call(Method::POST, target, Some(body.into()), OPERATION_TIMEOUT)?)
    }

    /// Makes one call. `within` covers everything from connecting to the response's last byte.
    fn call(
        &self,
        method: Method,
        target: &str,
        json: Option<Bytes>,
        within: Duration,
    ) -> CallResult<Bytes> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime
            .map_err(|error| CallError::Unusable(format!("cannot start a runtime: {error}")))?;
        let exchange = self.exchange(method, target, json);
        let response = runtime
            .block_on(async { tokio::time::timeout(within, exchange).await })
            .map_err(|_| CallError::Lost(self.explain("timed out waiting for the response")))?
            .map_err(|error| self.failed(&error))?;
        let (status, body) = (response.status(), response.into_body());
        if status.is_success() {
            return Ok(body);
        }
        let unusable = || format!("HTTP status {} without an error message", status.as_u16());
        let error = serde_json::from_slice(&body).map_err(|_| CallError::Unusable(unusable()))?;
        Err(CallError::Refused(error))
    }

    async fn exchange(
        &self,
        method: Method,
        target: &str,
        json: Option<Bytes>,
    ) -> Result<Response<Bytes>, HttpError> {
        let request = http::request(method, "weft", target, json.map(|it| (http::JSON, it)))?;
        loop {
            match Connection::unix(&self.socket).await {
                // The socket's backlog is full, because the agent is too busy to accept.
                Err(HttpError::Connect(error)) if error.kind() == WouldBlock => {
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                connection => return connection?.call(request, BODY_MAX).await,
            }
        }
    }

    fn failed(&self, error: &HttpError) -> CallError {
        let reason = self.explain(error);
        match error {
            HttpError::Connect(cause) if matches!(cause.kind(), NotFound | ConnectionRefused) => {
                CallError::Absent(reason)
            }
            HttpError::Connect(_) | HttpError::Invalid(_) => CallError::Unusable(reason),
            HttpError::Broken(_) | HttpError::TooLarge(_) => CallError::Lost(reason),
        }
    }

    fn explain(&self, cause: impl std::fmt::Display) -> String {
        format!("control socket `{}`: {cause}", self.socket.display())
    }
}

fn decode<T: DeserializeOwned>(body: &[u8]) -> CallResult<T> {
    serde_json::from_slice(body)
        .map_err(|error| CallError::Unusable(format!("invalid response: {error}")))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn call_to_unresponsive_agent_times_out() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("weft.sock");
        let _listener = UnixListener::bind(&socket).unwrap();
        let called = Agent { socket }.call(Method::GET, "/x", None, Duration::from_millis(100));
        assert_matches!(called, Err(CallError::Lost(_)));
    }

    #[test]
    fn call_waits_while_the_backlog_is_full() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("weft.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        nix::sys::socket::listen(&listener, nix::sys::socket::Backlog::new(0).unwrap()).unwrap();
        let _queued = std::os::unix::net::UnixStream::connect(&socket).unwrap();
        let (began, within) = (Instant::now(), Duration::from_millis(100));
        let called = Agent { socket }.call(Method::GET, "/x", None, within);
        assert_matches!(called, Err(CallError::Lost(_)));
        assert!(began.elapsed() >= within);
    }

    #[test]
    fn invalid_socket_path_is_not_an_absent_agent() {
        let directory = tempfile::tempdir().unwrap();
        let long = directory.path().join("x".repeat(200));
        for (path, absent) in [(directory.path().join("none"), true), (long, false)] {
            let agent = Agent { socket: path };
            let called = agent.call(Method::GET, "/x", None, Duration::from_secs(1));
            assert_eq!(matches!(called, Err(CallError::Absent(_))), absent, "{called:?}");
        }
    }
}
