//! The HTTP/1.1 client for the control socket, the Docker Engine and third-party plugins.

use std::io;
use std::path::Path;

use bytes::{BufMut, Bytes, BytesMut};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::{Method, Response, header};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};

/// The media type of JSON.
pub const JSON: &str = "application/json";

/// A request whose body is in memory.
pub type Request = hyper::Request<Full<Bytes>>;

/// Why a request got no complete response.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// The target or a header is invalid. Nothing was sent.
    #[error(transparent)]
    Invalid(#[from] hyper::http::Error),
    /// No connection was opened. Nothing was sent.
    #[error(transparent)]
    Connect(io::Error),
    /// The connection failed, or the response is not HTTP. The server may have run the request.
    #[error(transparent)]
    Broken(#[from] hyper::Error),
    /// The response's body exceeds this limit. The server has run the request.
    #[error("the response has more than {0} bytes")]
    TooLarge(usize),
}

/// A connection to a server. Its task exits once it and the last response's body are dropped.
#[derive(Debug)]
pub struct Connection(http1::SendRequest<Full<Bytes>>);

impl Connection {
    /// Connects to a Unix socket.
    pub async fn unix(path: &Path) -> Result<Self, HttpError> {
        Self::over(UnixStream::connect(path).await.map_err(HttpError::Connect)?).await
    }

    /// Connects to `HOST:PORT`.
    pub async fn tcp(authority: &str) -> Result<Self, HttpError> {
        Self::over(TcpStream::connect(authority).await.map_err(HttpError::Connect)?).await
    }

    async fn over(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    ) -> Result<Self, HttpError> {
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        // The task's error also reaches the caller, through the response.
        tokio::spawn(connection);
        Ok(Self(sender))
    }

    /// Whether the connection has failed, or the server has closed it.
    pub fn is_closed(&self) -> bool {
        self.0.is_closed()
    }

    /// Sends a request, and returns before the response's body is read.
    pub async fn send(&mut self, request: Request) -> Result<Response<Incoming>, HttpError> {
        self.0.ready().await?;
        Ok(self.0.send_request(request).await?)
    }

    /// Sends a request, and reads a response whose body has at most `bytes_max` bytes.
    pub async fn call(
        &mut self,
        request: Request,
        bytes_max: usize,
    ) -> Result<Response<Bytes>, HttpError> {
        collect(self.send(request).await?, bytes_max).await
    }
}

/// Builds a request. `target` is percent-encoded, and `body` starts with its media type.
pub fn request(
    method: Method,
    host: &str,
    target: &str,
    body: Option<(&str, Bytes)>,
) -> Result<Request, HttpError> {
    let head = hyper::Request::builder().method(method).uri(target).header(header::HOST, host);
    Ok(match body {
        Some((media_type, bytes)) => {
            head.header(header::CONTENT_TYPE, media_type).body(Full::new(bytes))?
        }
        None => head.body(Full::default())?,
    })
}

/// Reads a response's body of at most `bytes_max` bytes.
pub async fn collect(
    response: Response<Incoming>,
    bytes_max: usize,
) -> Result<Response<Bytes>, HttpError> {
    let ((head, mut body), mut bytes) = (response.into_parts(), BytesMut::new());
    while let Some(frame) = body.frame().await {
        let Ok(data) = frame?.into_data() else { continue };
        if bytes.len() + data.len() > bytes_max {
            return Err(HttpError::TooLarge(bytes_max));
        }
        bytes.put(data);
    }
    Ok(Response::from_parts(head, bytes.freeze()))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    /// Calls a server that sends these bytes and disconnects. The body's limit is four bytes.
    async fn call(response: &'static str) -> Result<Bytes, HttpError> {
        let (client, mut server) = UnixStream::pair().unwrap();
        tokio::spawn(async move {
            let mut received = Vec::new();
            while !received.ends_with(b"\r\n\r\n") {
                received.push(server.read_u8().await.unwrap());
            }
            server.write_all(response.as_bytes()).await.unwrap();
        });
        let request = request(Method::GET, "weft", "/", None)?;
        Ok(Connection::over(client).await?.call(request, 4).await?.into_body())
    }

    #[tokio::test]
    async fn a_body_is_read_in_each_framing() {
        for response in [
            "HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nbody",
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nbo\r\n2\r\ndy\r\n0\r\n\r\n",
            "HTTP/1.1 200 OK\r\n\r\nbody",
        ] {
            assert_eq!(call(response).await.unwrap(), "body", "{response}");
        }
    }

    #[tokio::test]
    async fn a_truncated_or_malformed_response_is_an_error() {
        for response in ["", "SSH-2.0\r\n\r\n", "HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nbo"] {
            assert_matches!(call(response).await, Err(HttpError::Broken(_)), "{response}");
        }
    }

    #[tokio::test]
    async fn a_body_beyond_the_limit_is_an_error() {
        let response = "HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nbody!";
        assert_matches!(call(response).await, Err(HttpError::TooLarge(4)));
    }
}
