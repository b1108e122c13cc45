//! Tests of malformed requests, sent as raw bytes.

use std::time::Duration;

use http_body_util::{BodyExt, Full};
use hyper::Request;
use hyper::body::Bytes;
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use weft_agent_client::client::release;
use weft_api::control::{AgentError, ErrorKind};

use super::{Behavior, Fixture, ServerLimits, fixture};
use crate::control::routes;

/// Sends `text` and reads until the server closes. Returns the status code and the error.
async fn exchange(fixture: &Fixture, text: &str) -> (u16, AgentError) {
    let mut stream = UnixStream::connect(fixture.client.socket()).await.unwrap();
    stream.write_all(text.as_bytes()).await.unwrap();
    let mut answer = String::new();
    let read = stream.read_to_string(&mut answer);
    tokio::time::timeout(Duration::from_secs(20), read).await.unwrap().unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or_else(|| panic!("{answer:?}"));
    assert!(head.contains(&format!("{}: {}", release::HEADER, release::VERSION)), "{head}");
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    (status, serde_json::from_str(body).unwrap_or_else(|_| panic!("{answer}")))
}

fn post(path: &str, headers: &str, body: &str) -> String {
    format!(
        "POST {path} HTTP/1.1\r\nHost: weft\r\nConnection: close\r\nContent-Length: {}\r\n{headers}\r\n{body}",
        body.len()
    )
}

const JSON: &str = "Content-Type: application/json\r\n";

#[tokio::test]
async fn malformed_requests_are_rejected_before_the_api() {
    let limits = ServerLimits { body_bytes: 1000, ..ServerLimits::default() };
    let fixture = fixture(Behavior::Succeeding, limits);
    let get =
        |path: &str| format!("GET {path} HTTP/1.1\r\nHost: weft\r\nConnection: close\r\n\r\n");
    let big = format!("{{\"name\":\"{}\"}}", "x".repeat(2000));
    let rows = [
        (post("/networks", JSON, "{"), 400, "EOF"),
        (post("/networks", JSON, "{} {}"), 400, "missing field `name`"),
        (post("/networks", JSON, "{\"name\":\"a\"} x"), 400, "trailing"),
        (post("/networks", JSON, "{\"name\":7}"), 400, "expected a string"),
        (post("/networks", JSON, "{\"name\":\"a\",\"color\":1}"), 400, "unknown field `color`"),
        (post("/networks", JSON, "{\"name\":\"a\",\"name\":\"b\"}"), 400, "duplicate field"),
        (post("/networks", JSON, ""), 400, "EOF"),
        (post("/networks", "", ""), 400, "missing field `name`"),
        (post("/networks", "", "{\"name\":\"a\"}"), 415, "Content-Type"),
        (post("/networks", "Content-Type: text/plain\r\n", "{}"), 415, "`text/plain`"),
        (post("/networks", JSON, &big), 413, "1000 bytes"),
        (post("/members", JSON, "{}"), 405, "`POST` is not allowed on `/members`"),
        (post("/cluster/leave", JSON, "{\"froce\":true}"), 400, "unknown field `froce`"),
        (post("/cluster/forget", JSON, "{}"), 400, "missing field `nodes`"),
        (get("/network"), 404, "`/network` is not a resource"),
        (get("/networks?nmae=a"), 400, "unknown field `nmae`"),
        (get("/networks?name=a&name=b"), 400, "`?name=a&name=b`"),
        (get("/members?all=1"), 400, "unknown field `all`"),
        (get("/networks/%ff/endpoints"), 400, "UTF-8"),
        (get("/networks//endpoints"), 400, "a name is missing"),
    ];
    for (request, status, words) in rows {
        let (found, error) = exchange(&fixture, &request).await;
        assert_eq!(found, status, "{request}: {error:?}");
        assert!(error.message.contains(words), "{request}: {error:?}");
    }
    assert!(fixture.recorder.take_calls().is_empty());
}

/// A command of 0.6.0 reads no header, and prints the hint.
#[tokio::test]
async fn a_request_without_a_route_gets_the_agents_release() {
    let fixture = fixture(Behavior::Succeeding, ServerLimits::default());
    for path in ["/cluster/join-mesh", "/members"] {
        let (_, error) = exchange(&fixture, &post(path, JSON, "{}")).await;
        assert!(error.hint.unwrap().contains(release::VERSION), "{path}");
    }
}

#[tokio::test]
async fn content_type_may_have_a_charset() {
    let fixture = fixture(Behavior::Failing(AgentError::not_found("x")), ServerLimits::default());
    let typed = "Content-Type: Application/JSON; charset=utf-8\r\n";
    let (status, _) = exchange(&fixture, &post("/detach", typed, "{\"endpoint\":\"a\"}")).await;
    assert_eq!(status, 404);
    assert_eq!(fixture.recorder.take_calls(), ["detach a"]);
}

#[tokio::test]
async fn incomplete_body_times_out() {
    let limits = ServerLimits { read: Duration::from_millis(50), ..ServerLimits::default() };
    let fixture = fixture(Behavior::Succeeding, limits);
    let whole = post("/detach", JSON, "{\"endpoint\":\"a\"}");
    let (status, error) = exchange(&fixture, &whole[..whole.len() - 5]).await;
    assert_eq!(status, 408);
    assert_eq!(error.kind(), ErrorKind::Timeout);
    assert!(fixture.recorder.take_calls().is_empty());
}

#[tokio::test]
async fn incomplete_headers_time_out() {
    let limits = ServerLimits { read: Duration::from_millis(50), ..ServerLimits::default() };
    let fixture = fixture(Behavior::Succeeding, limits);
    let mut stream = UnixStream::connect(fixture.client.socket()).await.unwrap();
    stream.write_all(b"POST /detach HTTP/1.1\r\nHo").await.unwrap();
    let mut answer = Vec::new();
    let read = stream.read_to_end(&mut answer);
    tokio::time::timeout(Duration::from_secs(20), read).await.unwrap().unwrap();
    assert!(fixture.recorder.take_calls().is_empty());
}

#[tokio::test]
async fn non_http_bytes_do_not_affect_the_next_client() {
    let fixture = fixture(Behavior::Succeeding, ServerLimits::default());
    let mut stream = UnixStream::connect(fixture.client.socket()).await.unwrap();
    stream.write_all(&[0xff; 300]).await.unwrap();
    drop(stream);
    assert!(fixture.client.members().await.is_ok());
}

#[tokio::test]
async fn unauthorized_client_is_rejected_on_every_path() {
    let router = TowerToHyperService::new(routes::closed());
    for path in ["/status", "/cluster/token", "/nothing"] {
        let request = Request::get(path).body(Full::new(Bytes::new())).unwrap();
        let response = router.call(request).await.unwrap();
        assert_eq!(response.status(), 403);
        assert_eq!(response.headers()[release::HEADER], release::VERSION);
        let body = response.into_body().collect().await.unwrap().to_bytes();
        let error: AgentError = serde_json::from_slice(&body).unwrap();
        assert_eq!(error.kind(), ErrorKind::Forbidden);
    }
}
