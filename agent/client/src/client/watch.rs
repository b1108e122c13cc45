//! Reads a watch: a streaming response from the agent with one JSON event per line.

use std::marker::PhantomData;
use std::path::PathBuf;

use hyper::body::Incoming;
use serde::de::DeserializeOwned;
use weft_api::control::{TableEvent, WatchLine};

use crate::client::ClientError;
use crate::client::lines::Lines;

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
