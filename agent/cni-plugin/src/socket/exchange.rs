//! The subset of HTTP/1.1 (RFC 9112) needed for one request to the agent and its response.

use std::io::{self, Read};
use std::time::{Duration, Instant};

use socket2::Socket;

/// Maximum size of the status line and headers, in bytes.
const HEAD_MAX: usize = 16 << 10;
/// Maximum number of response headers. The agent sends far fewer.
const HEADERS_MAX: usize = 32;
/// Maximum size of a response body, in bytes.
const BODY_MAX: usize = 8 << 20;
/// Size of the read buffer, in bytes.
const CHUNK: usize = 8 << 10;

/// An HTTP response.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Response {
    /// The status code.
    pub(super) status: u16,
    /// The body.
    pub(super) body: Vec<u8>,
}

/// Encodes a request. `target` must already be escaped.
pub(super) fn request(method: &str, target: &str, body: &[u8]) -> Vec<u8> {
    let mut bytes = format!("{method} {target} HTTP/1.1\r\nhost: weft\r\nconnection: close\r\n");
    if !body.is_empty() {
        bytes += &format!("content-type: application/json\r\ncontent-length: {}\r\n", body.len());
    }
    bytes += "\r\n";
    let mut bytes = bytes.into_bytes();
    bytes.extend_from_slice(body);
    bytes
}

/// Reads a response.
pub(super) fn receive(socket: &mut Socket, deadline: Instant) -> io::Result<Response> {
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
pub(super) enum End {
    /// The server closed the connection.
    Reached,
    /// The connection is still open.
    MayFollow,
}

/// Parses a response. Returns `None` while it is incomplete.
pub(super) fn parse(bytes: &[u8], end: End) -> Result<Option<Response>, &'static str> {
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
