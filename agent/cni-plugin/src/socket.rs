//! A blocking client for the agent: one HTTP request per connection, always with a timeout. It
//! implements only the subset of HTTP/1.1 (RFC 9112) that this needs.

use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use serde::Serialize;
use serde::de::DeserializeOwned;
use socket2::{Domain, SockAddr, Socket, Type};
use weft_agent_client::client::{attachment_target, segment};
use weft_agent_client::ports::PublishedAttachmentAdd;
use weft_agent_client::runtime_info::{EXPECTED_FOR, is_expected};
use weft_api::control::{
    AgentError, AttachmentGc, AttachmentRef, AttachmentResource, AttachmentStatus, AttachmentsGone,
    ErrorKind, NamedAttachmentAdd, NetworkCreate, NetworkResource,
};

/// Maximum size of the status line and headers, in bytes.
const HEAD_MAX: usize = 16 << 10;
/// Maximum number of response headers. The agent sends far fewer.
const HEADERS_MAX: usize = 32;
/// Maximum size of a response body, in bytes.
const BODY_MAX: usize = 8 << 20;
/// Size of the read buffer, in bytes.
const CHUNK: usize = 8 << 10;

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
        self.across_restart(|| decode(&self.call("GET", "/attachments", &[], READ_TIMEOUT)?))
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
        self.across_restart(|| decode(&self.call("GET", target.as_str(), &[], READ_TIMEOUT)?))
    }

    /// Deletes an attachment, if it exists.
    pub(super) fn delete(&self, attachment: &AttachmentRef) -> CallResult<()> {
        self.call("DELETE", attachment_target(attachment).as_str(), &[], DELETE_TIMEOUT).map(drop)
    }

    /// Deletes unused attachments. Does not retry, because the request's list of attachments in use
    /// could be outdated by then.
    pub(super) fn gc(&self, request: &AttachmentGc) -> CallResult<AttachmentsGone> {
        self.post("/attachments/gc", request)
    }

    /// Returns whether the agent is ready for ADD.
    pub(super) fn status(&self, network: &str) -> CallResult<AttachmentStatus> {
        let target = format!("/attachments/status?network={}", segment(network));
        decode(&self.call("GET", &target, &[], STATUS_TIMEOUT)?)
    }

    fn post<T: DeserializeOwned>(&self, target: &str, request: &impl Serialize) -> CallResult<T> {
        let body = serde_json::to_vec(request)
            .map_err(|error| CallError::Unusable(format!("cannot encode the request: {error}")))?;
        decode(&self.call("POST", target, &body, OPERATION_TIMEOUT)?)
    }

    /// Makes one call. `within` covers everything from connecting to the response's last byte.
    fn call(
        &self,
        method: &str,
        target: &str,
        body: &[u8],
        within: Duration,
    ) -> CallResult<Vec<u8>> {
        let deadline = Instant::now() + within;
        let mut stream = self.connect(deadline)?;
        let request = request(method, target, body);
        let lost = |error: io::Error| CallError::Lost(self.explain(&error));
        // Read the response even if the write fails, because the agent may reject a request before
        // it has read the whole request.
        let sent = stream.write_all(&request);
        let answer = receive(&mut stream, deadline);
        match (answer, sent) {
            (Ok(answer), _) => response_body(&answer),
            (Err(_), Err(error)) | (Err(error), Ok(())) => Err(lost(error)),
        }
    }

    fn connect(&self, deadline: Instant) -> CallResult<Socket> {
        let left = deadline.saturating_duration_since(Instant::now());
        let connect = || -> io::Result<Socket> {
            let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
            // The write timeout also limits `connect`, which blocks if the agent is too busy to
            // accept.
            socket.set_write_timeout(Some(left.max(Duration::from_millis(1))))?;
            socket.connect(&SockAddr::unix(&self.socket)?)?;
            Ok(socket)
        };
        connect().map_err(|error| {
            let reason = self.explain(&error);
            let kind = error.kind();
            if kind == io::ErrorKind::NotFound || kind == io::ErrorKind::ConnectionRefused {
                CallError::Absent(reason)
            } else if kind == io::ErrorKind::WouldBlock {
                CallError::Lost(reason)
            } else {
                CallError::Unusable(reason)
            }
        })
    }

    fn explain(&self, error: &io::Error) -> String {
        format!("control socket `{}`: {error}", self.socket.display())
    }
}

fn response_body(answer: &Response) -> CallResult<Vec<u8>> {
    if (200..300).contains(&answer.status) {
        return Ok(answer.body.clone());
    }
    let unusable = || format!("HTTP status {} without an error message", answer.status);
    let error =
        serde_json::from_slice(&answer.body).map_err(|_| CallError::Unusable(unusable()))?;
    Err(CallError::Refused(error))
}

fn decode<T: DeserializeOwned>(body: &[u8]) -> CallResult<T> {
    serde_json::from_slice(body)
        .map_err(|error| CallError::Unusable(format!("invalid response: {error}")))
}

/// An HTTP response.
#[derive(Debug, PartialEq, Eq)]
struct Response {
    /// The status code.
    status: u16,
    /// The body.
    body: Vec<u8>,
}

/// Encodes a request. `target` must already be escaped.
fn request(method: &str, target: &str, body: &[u8]) -> Vec<u8> {
    let mut head = format!("{method} {target} HTTP/1.1\r\nhost: weft\r\nconnection: close\r\n");
    if !body.is_empty() {
        head += &format!("content-type: application/json\r\ncontent-length: {}\r\n", body.len());
    }
    [head.as_bytes(), b"\r\n".as_slice(), body].concat()
}

/// Reads a response.
fn receive(socket: &mut Socket, deadline: Instant) -> io::Result<Response> {
    let mut bytes = Vec::new();
    let mut chunk = [0; CHUNK];
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "timed out waiting for the response",
            ));
        }
        socket.set_read_timeout(Some(left.max(Duration::from_millis(1))))?;
        let length = match socket.read(&mut chunk) {
            Ok(length) => length,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
            Err(error) => return Err(error),
        };
        bytes.extend_from_slice(&chunk[..length]);
        let end = if length == 0 { End::Reached } else { End::MayFollow };
        if let Some(answer) = parse(&bytes, end).map_err(io::Error::other)? {
            return Ok(answer);
        }
    }
}

/// Whether more bytes can arrive.
#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    /// The server closed the connection.
    Reached,
    /// The connection is still open.
    MayFollow,
}

/// Parses a response. Returns `None` while it is incomplete.
fn parse(bytes: &[u8], end: End) -> Result<Option<Response>, &'static str> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut response = httparse::Response::new(&mut headers);
    let parsed = response.parse(bytes).map_err(|_| "the response is not HTTP")?;
    let httparse::Status::Complete(length) = parsed else {
        return match end {
            End::Reached => Err("the response is truncated"),
            End::MayFollow if bytes.len() > HEAD_MAX => Err("the response headers are too long"),
            End::MayFollow => Ok(None),
        };
    };
    let body = bytes.get(length..).unwrap_or_default();
    let status = response.code.filter(|code| (200..600).contains(code));
    let status = status.ok_or("the response is not HTTP")?;
    let expected = body_length(response.headers, status)?;
    match (expected, end) {
        (Some(expected), _) if expected > BODY_MAX => Err("the response is too long"),
        (None, _) if body.len() > BODY_MAX => Err("the response is too long"),
        (Some(expected), _) if body.len() >= expected => {
            Ok(Some(Response { status, body: body.get(..expected).unwrap_or_default().to_vec() }))
        }
        (None, End::Reached) => Ok(Some(Response { status, body: body.to_vec() })),
        (Some(_), End::Reached) => Err("the response is truncated"),
        (Some(_) | None, End::MayFollow) => Ok(None),
    }
}

/// Returns the length of the response body, or `None` if the body continues until the connection
/// closes.
fn body_length(
    headers: &[httparse::Header<'_>],
    status: u16,
) -> Result<Option<usize>, &'static str> {
    // Responses with status 204 or 304 have no body (RFC 9110, sections 15.3.5 and 15.4.5).
    let mut length = (status == 204 || status == 304).then_some(0);
    for header in headers {
        if header.name.eq_ignore_ascii_case("content-length") {
            let parsed = String::from_utf8_lossy(header.value).parse();
            length = Some(parsed.map_err(|_| "the response's Content-Length is not a number")?);
        } else if header.name.eq_ignore_ascii_case("transfer-encoding") {
            return Err("the response uses an unsupported Transfer-Encoding");
        }
    }
    Ok(length)
}

#[cfg(test)]
mod tests;
