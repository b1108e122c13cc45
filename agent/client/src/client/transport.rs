//! HTTP transport over the control socket.

use std::fmt::Write as _;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use hyper::body::Incoming;
use hyper::{Method, Response};
use serde::Serialize;
use serde::de::DeserializeOwned;
use weft_api::control::{AgentError, ListFilter};

use crate::client::release::{self, OtherRelease};
use crate::client::{Called, Client, ClientError, WatchStream};
use crate::http::{self, Connection, HttpError};
use crate::progress::{REQUEST_PROGRESS, with_progress};

/// Maximum size of a response. A table of 100,000 entries fits.
const RESPONSE_BYTES_MAX: usize = 256 << 20;

/// How long a call waits for its response. Longer than any operation of the agent may take.
const CALL_TIMEOUT: Duration = Duration::from_secs(150);

type Call<'a> = Pin<Box<dyn Future<Output = Called<Bytes>> + Send + 'a>>;

/// The path and query string of a request URL.
#[derive(Debug)]
pub struct Target(String);

impl Target {
    pub(crate) fn new(path: impl Into<String>) -> Self {
        Self(path.into())
    }

    pub(crate) fn query(mut self, key: &str, value: &str) -> Self {
        let joint = if self.0.contains('?') { '&' } else { '?' };
        self.0 += &format!("{joint}{key}={}", segment(value));
        self
    }

    pub(crate) fn optional(self, key: &str, value: &Option<impl AsRef<str>>) -> Self {
        value.iter().fold(self, |target, value| target.query(key, value.as_ref()))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub(crate) fn filter(self, filter: &ListFilter) -> Self {
        self.optional("name", &filter.name).optional("partial-id", &filter.partial_id)
    }
}

/// Percent-encodes `text` as one path segment or query value. Only unreserved characters are kept
/// (RFC 3986, section 2).
pub fn segment(text: &str) -> String {
    text.bytes().fold(String::new(), |mut out, byte| {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            out.push(char::from(byte));
        } else {
            // Writing to a String cannot fail.
            let _ = write!(out, "%{byte:02X}");
        }
        out
    })
}

impl Client {
    pub(crate) async fn get<T: DeserializeOwned>(&self, target: Target) -> Called<T> {
        let body = self.call(Method::GET, target, Bytes::new()).await?;
        self.decode(&body)
    }

    pub(crate) async fn send<T: DeserializeOwned>(
        &self,
        method: Method,
        target: Target,
        request: &impl Serialize,
    ) -> Called<T> {
        let body = self.encode(request)?;
        let body = self.call(method, target, body).await?;
        self.decode(&body)
    }

    pub(crate) async fn send_done(
        &self,
        method: Method,
        target: Target,
        request: &impl Serialize,
    ) -> Called<()> {
        let body = self.encode(request)?;
        self.call(method, target, body).await.map(drop)
    }

    pub(crate) async fn delete(&self, target: Target) -> Called<()> {
        self.call(Method::DELETE, target, Bytes::new()).await.map(drop)
    }

    pub(crate) async fn open_watch<T: DeserializeOwned>(
        &self,
        target: Target,
    ) -> Called<WatchStream<T>> {
        let response = self.with_timeout(self.request(Method::GET, target, Bytes::new())).await?;
        Ok(WatchStream::new(self.socket().to_owned(), response.into_body()))
    }

    /// Returns the agent's release, if it is not this program's.
    pub(crate) async fn other_release(&self) -> Called<Option<OtherRelease>> {
        let status = self.request(Method::GET, Target::new("/status"), Bytes::new());
        Ok(OtherRelease::of(self.with_timeout(status).await?.headers()))
    }

    /// The future is boxed, so that it is compiled here and not in each calling crate.
    fn call(&self, method: Method, target: Target, body: Bytes) -> Call<'_> {
        Box::pin(self.with_timeout(async move {
            let response = self.request(method, target, body).await?;
            self.collect(response).await
        }))
    }

    async fn with_timeout<T>(&self, work: impl Future<Output = Called<T>>) -> Called<T> {
        let result = tokio::time::timeout(CALL_TIMEOUT, work).await;
        result.map_err(|_| self.broken(format!("timed out after {} s", CALL_TIMEOUT.as_secs())))?
    }

    /// Sends a request. A response whose status is not a success becomes an error.
    async fn request(
        &self,
        method: Method,
        target: Target,
        body: Bytes,
    ) -> Called<Response<Incoming>> {
        let pending = async {
            let body = (!body.is_empty()).then_some((http::JSON, body));
            let request = http::request(method, "weft", &target.0, body)?;
            Connection::unix(self.socket()).await?.send(request).await
        };
        let response = match REQUEST_PROGRESS.try_get() {
            Ok(true) => with_progress("waiting for the agent", pending).await,
            Ok(false) | Err(_) => pending.await,
        };
        let response = response.map_err(|error| self.failed(error))?;
        release::check(response.headers());
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let body = self.collect(response).await?;
        Err(match serde_json::from_slice::<AgentError>(&body) {
            Ok(error) => ClientError::Refused(error),
            Err(_) => self.broken(format!("status {status} without a reason")),
        })
    }

    async fn collect(&self, response: Response<Incoming>) -> Called<Bytes> {
        let read = http::collect(response, RESPONSE_BYTES_MAX).await;
        read.map(Response::into_body).map_err(|error| self.failed(error))
    }

    fn failed(&self, error: HttpError) -> ClientError {
        let HttpError::Connect(source) = error else { return self.broken(error) };
        ClientError::Socket { path: self.socket().to_owned(), source }
    }

    fn encode(&self, request: &impl Serialize) -> Called<Bytes> {
        serde_json::to_vec(request).map(Bytes::from).map_err(|error| self.broken(error))
    }

    fn decode<T: DeserializeOwned>(&self, body: &[u8]) -> Called<T> {
        serde_json::from_slice(body).map_err(|error| self.broken(error))
    }

    fn broken(&self, reason: impl ToString) -> ClientError {
        ClientError::Broken { path: self.socket().to_owned(), reason: reason.to_string() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_encodes_reserved_characters() {
        assert_eq!(segment("blue-1.x_~"), "blue-1.x_~");
        assert_eq!(segment("a/b?c=d&e f%é"), "a%2Fb%3Fc%3Dd%26e%20f%25%C3%A9");
    }

    #[test]
    fn filters_become_a_query() {
        let filter = ListFilter { name: Some("a b".to_owned()), partial_id: Some("0f".to_owned()) };
        assert_eq!(
            Target::new("/networks").filter(&filter).0,
            "/networks?name=a%20b&partial-id=0f"
        );
    }
}
