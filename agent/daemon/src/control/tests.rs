//! Tests of server and client over a real Unix socket, with routes that only record their calls.

mod form;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use weft_agent_client::client::{Client, ClientError};
use weft_api::control::{
    AgentError, Answer, AttachmentKey, AttachmentRef, DetachRequest, ErrorKind, ForgetRequest,
    LeaveRequest, ListFilter, NetworkCreate, TableEvent, TableEventKind, TableValue, WatchLine,
    WatchQuery,
};

use super::extract::{Body, NoParams, PathParams as Path, QueryParams as Query};
use super::routes::routes;
use super::{Context, Server, ServerLimits};

/// How the recorder responds.
enum Behavior {
    Succeeding,
    Failing(AgentError),
    Stuck,
}

struct Recorder {
    behavior: Behavior,
    calls: Mutex<Vec<String>>,
    /// The sender of the last watch, so that a test can send events.
    watch: Mutex<Option<mpsc::Sender<WatchLine>>>,
}

impl Recorder {
    fn take_calls(&self) -> Vec<String> {
        std::mem::take(&mut self.calls.lock().unwrap())
    }

    async fn record<T>(&self, call: String, value: T) -> Answer<T> {
        self.calls.lock().unwrap().push(call);
        match &self.behavior {
            Behavior::Succeeding => Ok(value),
            Behavior::Failing(error) => Err(error.clone()),
            Behavior::Stuck => std::future::pending().await,
        }
    }

    async fn list(&self, call: String) -> Answer<Vec<()>> {
        self.record(call, Vec::new()).await
    }

    async fn watch(&self) -> Answer<mpsc::Receiver<WatchLine>> {
        let (sender, lines) = mpsc::channel(4);
        *self.watch.lock().unwrap() = Some(sender);
        self.record("watch".to_owned(), lines).await
    }
}

/// Returns routes with each kind of input and of response.
fn table(api: &Arc<Recorder>) -> Router<Context> {
    routes! { api;
        GET "/members" (Query(NoParams {})) => found(api.list("members".to_owned()));
        GET "/networks" (Query(ListFilter { name, partial_id }))
            => found(api.list(format!("networks {name:?} {partial_id:?}")));
        POST "/networks" (Body(NetworkCreate { name, .. })) => created(api.list(name));
        GET "/networks/{network}/endpoints" (Path(network)) => found(api.list(network));
        GET "/networks/{network}/watch" () => streamed(api.watch());
        POST "/cluster/leave" (Body(LeaveRequest { force }))
            => done(api.record(format!("leave {force}"), ()));
        POST "/cluster/forget" (Body(ForgetRequest { nodes, .. }))
            => found(api.list(nodes.concat()));
        POST "/detach" (Body(DetachRequest { endpoint }))
            => done(api.record(format!("detach {endpoint}"), ()));
        GET "/attachments" () => found(api.list("attachments".to_owned()));
        GET "/attachments/status" () => found(api.list("status".to_owned()));
        DELETE "/attachments/{network}/{container}/{ifname}" ()
            => done(api.record("delete".to_owned(), ()));
    }
}

/// A running server with its socket in a temporary directory.
struct Fixture {
    client: Client,
    recorder: Arc<Recorder>,
    stop: CancellationToken,
    server: JoinHandle<()>,
    started: watch::Sender<bool>,
    _directory: tempfile::TempDir,
}

fn fixture(behavior: Behavior, limits: ServerLimits) -> Fixture {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("weft.sock");
    let recorder =
        Arc::new(Recorder { behavior, calls: Mutex::default(), watch: Mutex::default() });
    let stop = CancellationToken::new();
    let server = Server::bind(&path, limits).unwrap();
    let (started, starting) = watch::channel(true);
    let server = tokio::spawn(server.run(table(&recorder), starting, stop.clone()));
    Fixture { client: Client::new(path), recorder, stop, server, started, _directory: directory }
}

fn event() -> TableEvent {
    TableEvent {
        event: TableEventKind::Create,
        network: weft_api::NetworkId::default(),
        table: "names".to_owned(),
        key: "k".to_owned(),
        value: Some(TableValue::Text("v".to_owned())),
        prev: None,
        owner: weft_api::NodeId::default(),
        decoded: std::collections::BTreeMap::new(),
    }
}

#[tokio::test]
async fn arguments_with_reserved_characters_reach_the_operation() {
    let Fixture { client, recorder, .. } = &fixture(Behavior::Succeeding, ServerLimits::default());
    let filter = ListFilter { name: Some("a&b c".to_owned()), partial_id: Some("0f".to_owned()) };
    client.networks(&filter).await.unwrap();
    client.endpoints(Some("blue/1?"), &ListFilter::default()).await.unwrap();
    client.leave(&LeaveRequest { force: true }).await.unwrap();
    let expected = [r#"networks Some("a&b c") Some("0f")"#, "blue/1?", "leave true"];
    assert_eq!(recorder.take_calls(), expected);
}

#[tokio::test]
async fn every_kind_of_response_preserves_every_error_kind() {
    for kind in ErrorKind::ALL {
        let error = AgentError::new(kind, "network `blue` is full").with_hint("remove some");
        let Fixture { client, .. } =
            &fixture(Behavior::Failing(error.clone()), ServerLimits::default());
        let errors = [
            client.members().await.unwrap_err(),
            client.create_network(&NetworkCreate::named("blue")).await.unwrap_err(),
            client.leave(&LeaveRequest::default()).await.unwrap_err(),
            client.watch("blue", &WatchQuery::default()).await.unwrap_err(),
        ];
        for found in errors {
            let ClientError::Refused(found) = found else { panic!("{found:?}") };
            assert_eq!(found, error);
        }
    }
}

#[tokio::test]
async fn an_operation_that_takes_too_long_is_a_timeout() {
    let limits = ServerLimits { operation: Duration::from_millis(20), ..ServerLimits::default() };
    let fixture = fixture(Behavior::Stuck, limits);
    match fixture.client.members().await {
        Err(ClientError::Refused(error)) => assert_eq!(error.kind(), ErrorKind::Timeout),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_watch_delivers_each_event_when_it_happens_and_ends_in_order() {
    let fixture = fixture(Behavior::Succeeding, ServerLimits::default());
    let mut watch = fixture.client.watch("blue", &WatchQuery::default()).await.unwrap();
    let sender = fixture.recorder.watch.lock().unwrap().take().unwrap();
    for _ in 0..3 {
        sender.send(WatchLine::Event(event())).await.unwrap();
        assert_eq!(watch.next().await.unwrap(), Some(event()));
    }
    drop(sender);
    assert_eq!(watch.next().await.unwrap(), None);
}

#[tokio::test]
async fn startup_rejects_cni_requests_and_delays_others() {
    let fixture = fixture(Behavior::Succeeding, ServerLimits::default());
    fixture.started.send_replace(false);
    let key = AttachmentKey { container_id: "c1".to_owned(), ifname: "eth0".to_owned() };
    let of = AttachmentRef { network: "blue".to_owned(), configuration: "pods".to_owned(), key };
    let refused = [
        fixture.client.delete_attachment(&of).await.err(),
        fixture.client.attachment_status(None).await.err(),
    ];
    for error in refused {
        match error {
            Some(ClientError::Refused(error)) => assert_eq!(error.kind(), ErrorKind::Unavailable),
            other => panic!("{other:?}"),
        }
    }
    let client = fixture.client.clone();
    let waiting = tokio::spawn(async move { client.members().await });
    // This call outlasts the CNI startup timeout.
    let second = fixture.client.attachments(None).await;
    assert!(second.is_err() && fixture.recorder.take_calls().is_empty());
    assert!(!waiting.is_finished());
    fixture.started.send_replace(true);
    waiting.await.unwrap().unwrap();
    fixture.client.delete_attachment(&of).await.unwrap();
    assert_eq!(fixture.recorder.take_calls().len(), 2);
}

#[tokio::test]
async fn a_watch_that_fell_behind_ends_with_the_reason() {
    let fixture = fixture(Behavior::Succeeding, ServerLimits::default());
    let mut watch = fixture.client.watch("blue", &WatchQuery::default()).await.unwrap();
    let sender = fixture.recorder.watch.lock().unwrap().take().unwrap();
    let reason = AgentError::unavailable("the watcher fell behind");
    sender.send(WatchLine::Error(reason.clone())).await.unwrap();
    match watch.next().await {
        Err(ClientError::Refused(error)) => assert_eq!(error, reason),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn watch_ends_when_client_disconnects() {
    let fixture = fixture(Behavior::Succeeding, ServerLimits::default());
    let watch = fixture.client.watch("blue", &WatchQuery::default()).await.unwrap();
    let sender = fixture.recorder.watch.lock().unwrap().take().unwrap();
    drop(watch);
    tokio::time::timeout(Duration::from_secs(10), sender.closed()).await.unwrap();
}

#[tokio::test]
async fn a_stop_ends_watches_and_removes_the_socket() {
    let fixture = fixture(Behavior::Succeeding, ServerLimits::default());
    let mut watch = fixture.client.watch("blue", &WatchQuery::default()).await.unwrap();
    fixture.stop.cancel();
    assert!(matches!(watch.next().await, Err(ClientError::Refused(_))));
    fixture.server.await.unwrap();
    assert!(!fixture.client.socket().exists());
    match fixture.client.members().await {
        Err(error @ ClientError::Socket { .. }) => {
            assert!(error.to_string().starts_with("no agent runs here"), "{error}");
            assert!(error.hint().unwrap().contains("weft agent"));
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn stale_socket_reports_that_no_agent_runs() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("weft.sock");
    drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
    let error = Client::new(path).status().await.unwrap_err();
    assert!(error.to_string().contains("no process listens"), "{error}");
}
