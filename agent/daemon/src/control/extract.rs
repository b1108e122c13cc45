//! Request extractors that reject malformed requests with a descriptive error.

use axum::extract::{FromRequest, FromRequestParts, Path, Query, Request};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, header};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use serde::de::DeserializeOwned;
use weft_api::control::{AgentError, ErrorKind};

use crate::control::respond::Refusal;
use crate::control::server::Context;

/// A route's override of the default body size limit, in bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BodyBytes(pub(crate) usize);

/// A JSON body. An empty body without a `Content-Type` is treated as `{}`.
pub(crate) struct Body<T>(pub(crate) T);

impl<T: DeserializeOwned> FromRequest<Context> for Body<T> {
    type Rejection = Refusal;

    async fn from_request(request: Request, context: &Context) -> Result<Self, Refusal> {
        let (parts, body) = request.into_parts();
        let is_typed = check_type(&parts.headers)?;
        let own = parts.extensions.get::<BodyBytes>().map(|bytes| bytes.0);
        let limit = own.unwrap_or(context.limits.body_bytes);
        let read = Limited::new(body, limit).collect();
        let bytes = match tokio::time::timeout(context.limits.read, read).await {
            Ok(Ok(collected)) => collected.to_bytes(),
            Ok(Err(error)) => return Err(unreadable(&*error, limit)),
            Err(_) => {
                return Err(Refusal::with_status(
                    StatusCode::REQUEST_TIMEOUT,
                    AgentError::new(
                        ErrorKind::Timeout,
                        format!(
                            "the request body did not arrive within {} s",
                            context.limits.read.as_secs_f32()
                        ),
                    ),
                ));
            }
        };
        if !is_typed && !bytes.is_empty() {
            return Err(wrong_type("missing"));
        }
        let json: &[u8] = if is_typed { &bytes } else { b"{}" };
        serde_json::from_slice(json).map(Self).map_err(|error| {
            let (method, path) = (&parts.method, parts.uri.path());
            let text = format!("invalid request body for `{method} {path}`: {error}");
            AgentError::invalid(text).into()
        })
    }
}

fn check_type(headers: &HeaderMap) -> Result<bool, Refusal> {
    let Some(value) = headers.get(header::CONTENT_TYPE) else {
        return Ok(false);
    };
    let text = String::from_utf8_lossy(value.as_bytes());
    let essence = text.split(';').next().unwrap_or_default().trim();
    if essence.eq_ignore_ascii_case("application/json") {
        return Ok(true);
    }
    Err(wrong_type(&format!("`{essence}`")))
}

fn wrong_type(found: &str) -> Refusal {
    Refusal::with_status(
        StatusCode::UNSUPPORTED_MEDIA_TYPE,
        AgentError::invalid(format!(
            "the request body must be `application/json`, but its Content-Type is {found}"
        ))
        .with_hint("send the header `Content-Type: application/json`"),
    )
}

fn unreadable(error: &(dyn std::error::Error + 'static), limit: usize) -> Refusal {
    if error.is::<LengthLimitError>() {
        return Refusal::with_status(
            StatusCode::PAYLOAD_TOO_LARGE,
            AgentError::invalid(format!("the request body is larger than {limit} bytes")),
        );
    }
    AgentError::invalid("the request body is truncated").into()
}

/// The path parameters.
pub(crate) struct PathParams<T>(pub(crate) T);

impl<T: DeserializeOwned + Send> FromRequestParts<Context> for PathParams<T> {
    type Rejection = Refusal;

    async fn from_request_parts(parts: &mut Parts, context: &Context) -> Result<Self, Refusal> {
        if parts.uri.path().split('/').skip(1).any(str::is_empty) {
            return Err(AgentError::invalid(format!(
                "a name is missing in the path `{}`",
                parts.uri.path()
            ))
            .into());
        }
        match Path::<T>::from_request_parts(parts, context).await {
            Ok(Path(names)) => Ok(Self(names)),
            Err(_) => {
                Err(AgentError::invalid(format!("path `{}` is not valid UTF-8", parts.uri.path()))
                    .into())
            }
        }
    }
}

/// The query string.
pub(crate) struct QueryParams<T>(pub(crate) T);

impl<T: DeserializeOwned> FromRequestParts<Context> for QueryParams<T> {
    type Rejection = Refusal;

    async fn from_request_parts(parts: &mut Parts, context: &Context) -> Result<Self, Refusal> {
        match Query::<T>::from_request_parts(parts, context).await {
            Ok(Query(query)) => Ok(Self(query)),
            Err(error) => Err(AgentError::invalid(format!(
                "invalid query `?{}` for `{}`: {}",
                parts.uri.query().unwrap_or_default(),
                parts.uri.path(),
                error.body_text()
            ))
            .into()),
        }
    }
}

/// An empty query, for resources without parameters.
#[derive(Debug, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct NoParams {}
