//! Reads a watch: a streaming response from the agent with one JSON event per line.

use std::marker::PhantomData;
use std::path::PathBuf;

use bytes::BytesMut;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use serde::de::DeserializeOwned;
use weft_api::control::{TableEvent, WatchLine};

use super::ClientError;

/// Maximum length of a line. Table entries and Docker Engine events are much smaller.
const LINE_BYTES_MAX: usize = 16 << 20;

/// The events that the agent streams to a client. Dropping this value closes the stream.
#[derive(Debug)]
pub struct WatchStream<T = TableEvent> {
    socket: PathBuf,
    lines: Lines,
    of: PhantomData<fn() -> T>,
}

impl<T: DeserializeOwned> WatchStream<T> {
    pub(crate) fn new(socket: PathBuf, body: Incoming) -> Self {
        Self { socket, lines: Lines::new(body), of: PhantomData }
    }

    /// Waits for the next event. Returns `None` if the agent closed the watch normally.
    ///
    /// # Errors
    /// [`ClientError::Refused`] if the agent closed the watch with an error,
    /// [`ClientError::Broken`] if the connection failed. No events follow either error.
    pub async fn next(&mut self) -> Result<Option<T>, ClientError> {
        let next = self.lines.next().await.map_err(|reason| self.broken(reason))?;
        let Some(line) = next else { return Ok(None) };
        match serde_json::from_slice(&line) {
            Ok(WatchLine::Event(event)) => Ok(Some(event)),
            Ok(WatchLine::Error(error)) => Err(ClientError::Refused(error)),
            Err(error) => Err(self.broken(error.to_string())),
        }
    }

    fn broken(&self, reason: String) -> ClientError {
        ClientError::Broken { path: self.socket.clone(), reason }
    }
}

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
