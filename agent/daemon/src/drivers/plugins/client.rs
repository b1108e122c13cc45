//! Performs one plugin call: a POST on a new connection, retried while the plugin is unreachable.

use bytes::Bytes;
use hyper::header::{ACCEPT, HeaderValue};
use hyper::{Method, Response, StatusCode};
use serde_json::Value;
use tokio::time::{Instant, timeout};
use weft_agent_client::backoff::Backoff;
use weft_agent_client::http::{self, Connection, HttpError};
use weft_api::Kind;
use weft_api::error::Error;
use weft_api::plugin::MEDIA_TYPE;

use super::ClientConfig;
use super::location::Location;

/// Maximum response size.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// Maximum number of response characters quoted in an error.
const QUOTED_MAX: usize = 500;
/// The `Host` header that engines send over a Unix socket.
const UNIX_HOST: &str = "plugin.moby.localhost";

/// A plugin call.
pub(super) struct Call<'c> {
    /// The plugin's name.
    pub(super) plugin: &'c str,
    /// The request path, with a leading slash.
    pub(super) path: &'c str,
    /// `null` sends an empty body.
    pub(super) arguments: &'c Value,
    /// The search directories and timeouts.
    pub(super) config: &'c ClientConfig,
}

/// The failure of one attempt.
enum AttemptError {
    /// The plugin is unreachable; a retry may succeed.
    Unreachable(Error),
    /// A retry would not help.
    Permanent(Error),
}

impl Call<'_> {
    /// Performs the call. The protocol is at-least-once, so an attempt whose connection failed
    /// partway is retried too.
    pub(super) async fn make(&self) -> Result<Value, Error> {
        let ClientConfig { directories, own, timeouts } = self.config;
        let deadline = Instant::now() + timeouts.reach;
        let mut backoff = Backoff::new(timeouts.pause, timeouts.reach);
        loop {
            let tried = match super::Discovery(directories).locate(self.plugin, own).await {
                Ok(location) => timeout(timeouts.answer, self.attempt(&location))
                    .await
                    .unwrap_or_else(|_| Err(AttemptError::Permanent(self.timeout_error()))),
                // A restarting plugin briefly has no socket.
                Err(error) if error.kind == Kind::NotFound => Err(AttemptError::Unreachable(error)),
                Err(error) => Err(AttemptError::Permanent(error)),
            };
            let error = match tried {
                Ok(answer) => return Ok(answer),
                Err(AttemptError::Permanent(error)) => return Err(error),
                Err(AttemptError::Unreachable(error)) => error,
            };
            if Instant::now() + backoff.delay() > deadline {
                return Err(error);
            }
            tracing::debug!(plugin = self.plugin, path = self.path, %error, "retrying plugin call");
            backoff.wait().await;
        }
    }

    async fn attempt(&self, location: &Location) -> Result<Value, AttemptError> {
        let response = self.exchange(location).await.map_err(|it| self.failed(location, &it))?;
        self.read(response.status(), response.body()).map_err(AttemptError::Permanent)
    }

    async fn exchange(&self, location: &Location) -> Result<Response<Bytes>, HttpError> {
        let (mut connection, host) = match location {
            Location::Unix(path) => (Connection::unix(path).await?, UNIX_HOST),
            Location::Tcp(authority) => (Connection::tcp(authority).await?, authority.as_str()),
        };
        let body =
            if self.arguments.is_null() { String::new() } else { self.arguments.to_string() };
        let body = Some((MEDIA_TYPE, body.into()));
        let mut request = http::request(Method::POST, host, self.path, body)?;
        request.headers_mut().insert(ACCEPT, HeaderValue::from_static(MEDIA_TYPE));
        connection.call(request, RESPONSE_BYTES_MAX).await
    }

    fn failed(&self, location: &Location, error: &HttpError) -> AttemptError {
        let at = match location {
            Location::Unix(path) => path.display().to_string(),
            Location::Tcp(authority) => authority.clone(),
        };
        match error {
            HttpError::Invalid(_) => AttemptError::Permanent(Error::internal(format!(
                "cannot build plugin request: {error}"
            ))),
            HttpError::TooLarge(limit) => AttemptError::Permanent(
                self.unavailable(format!("returned more than {limit} bytes")),
            ),
            // A response that is not HTTP will not improve on retry.
            HttpError::Broken(cause) if cause.is_parse() || cause.is_user() => {
                AttemptError::Permanent(
                    self.unavailable(format!("returned invalid HTTP at `{at}`: {error}")),
                )
            }
            HttpError::Connect(_) | HttpError::Broken(_) => AttemptError::Unreachable(
                self.unavailable(format!("cannot be reached at `{at}`: {error}")),
            ),
        }
    }

    /// Parses a response. The plugin's error is in a JSON field, or is the whole body.
    fn read(&self, status: StatusCode, body: &[u8]) -> Result<Value, Error> {
        let answer = serde_json::from_slice::<Value>(body);
        let refusal = answer.as_ref().ok().and_then(refusal).map(quoted);
        match (status, refusal, answer) {
            (StatusCode::NOT_FOUND, _, _) => Err(Error::not_implemented(format!(
                "plugin `{}` does not implement {}",
                self.plugin,
                self.path.trim_start_matches('/')
            ))),
            (_, Some(reason), _) => {
                Err(Error::forbidden(format!("plugin `{}`: {reason}", self.plugin)))
            }
            (StatusCode::OK, None, Ok(answer)) => Ok(answer),
            (StatusCode::OK, None, Err(error)) => {
                Err(self.unavailable(format!("returned invalid JSON for {}: {error}", self.path)))
            }
            (status, None, _) => {
                let text = String::from_utf8_lossy(body);
                // Report the error as `forbidden`, which is not retried: the plugin did respond, so
                // a retry would get the same error.
                Err(Error::forbidden(format!(
                    "plugin `{}` returned {status}: {}",
                    self.plugin,
                    quoted(text.trim())
                )))
            }
        }
    }

    fn unavailable(&self, what: impl std::fmt::Display) -> Error {
        Error::unavailable(format!("plugin `{}` {what}", self.plugin))
    }

    fn timeout_error(&self) -> Error {
        let seconds = self.config.timeouts.answer.as_secs_f32();
        self.unavailable(format!("did not answer {} within {seconds} s", self.path))
    }
}

/// Extracts the error text: `Err` from network drivers and failed responses, `Error` from IPAM
/// drivers.
fn refusal(answer: &Value) -> Option<&str> {
    ["Err", "Error"]
        .iter()
        .filter_map(|member| answer.get(member)?.as_str())
        .find(|reason| !reason.is_empty())
}

/// Truncates a plugin's text and puts it on one line.
fn quoted(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).take(QUOTED_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(status: u16, body: &str) -> Result<Value, Error> {
        let (arguments, config) = (&Value::Null, &ClientConfig::default());
        let call = Call { plugin: "blue", path: "/IpamDriver.RequestPool", arguments, config };
        call.read(StatusCode::from_u16(status).unwrap(), body.as_bytes())
    }

    #[test]
    fn either_error_field_fails_with_any_status() {
        let table = [
            (200, r#"{"Err":"no"}"#),
            (200, r#"{"Error":"no","PoolID":"x"}"#),
            (500, r#"{"Err":"no"}"#),
        ];
        for (status, body) in table {
            let error = read(status, body).unwrap_err();
            assert_eq!((error.kind, error.text.as_str()), (Kind::Forbidden, "plugin `blue`: no"));
        }
        assert!(read(200, r#"{"Err":"","Error":null}"#).is_ok());
    }

    #[test]
    fn response_without_an_error_field_is_quoted() {
        let error = read(500, "it\nbroke\n").unwrap_err();
        assert_eq!(error.kind, Kind::Forbidden);
        assert!(error.text.contains("500") && error.text.ends_with("it broke"), "{error}");
        assert_eq!(read(200, "<html>").unwrap_err().kind, Kind::Unavailable);
        let error = read(404, "page not found").unwrap_err();
        assert_eq!(error.kind, Kind::NotImplemented);
        assert!(error.text.contains("IpamDriver.RequestPool"), "{error}");
        assert!(read(500, &"x".repeat(5000)).unwrap_err().text.len() < 600);
    }
}
