//! Reads a streaming response line by line.

use bytes::BytesMut;
use http_body_util::BodyExt;
use hyper::body::Incoming;

/// Maximum length of a line. Table entries and Docker Engine events are much smaller.
const LINE_BYTES_MAX: usize = 16 << 20;

/// The lines of a streaming response.
#[derive(Debug)]
pub struct Lines {
    body: Incoming,
    read: BytesMut,
}

impl Lines {
    /// Reads lines from a response body.
    pub fn new(body: Incoming) -> Self {
        Self { body, read: BytesMut::new() }
    }

    /// Waits for the next line. Returns `None` at the end of the body. Cancel-safe.
    ///
    /// # Errors
    /// The connection failed, or a line is too long or truncated.
    pub async fn next(&mut self) -> Result<Option<BytesMut>, String> {
        loop {
            if let Some(end) = self.read.iter().position(|byte| *byte == b'\n') {
                return Ok(Some(self.read.split_to(end + 1)));
            }
            if self.read.len() > LINE_BYTES_MAX {
                return Err("a line is too long".to_owned());
            }
            match self.body.frame().await {
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        self.read.extend_from_slice(&data);
                    }
                }
                Some(Err(error)) => return Err(error.to_string()),
                None if self.read.is_empty() => return Ok(None),
                None => return Err("the response ends in the middle of a line".to_owned()),
            }
        }
    }
}
