//! Plugin calls recorded from a real engine, and a client that calls the plugin as an engine does.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;
use serde_json::{Map, Value};

/// Timeout for a response.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(40);

/// One recorded call.
#[derive(Debug, Clone, Deserialize)]
pub struct Call {
    /// The method, such as `NetworkDriver.Join`.
    pub path: String,
    /// The engine's request.
    pub req: Value,
    /// The response of the stub plugin that was used for the recording. It contains the stub's pool
    /// and options, which differ from Weft's.
    pub resp: Value,
}

/// Reads a transcript of `tests/fixtures/docker`.
///
/// # Panics
/// The transcript is missing or does not parse.
pub fn read(name: &str) -> Vec<Call> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/docker").join(name);
    let text = std::fs::read_to_string(&path).expect("a transcript");
    text.lines().map(|line| serde_json::from_str(line).expect("a recorded call")).collect()
}

/// The plugin's response.
#[derive(Debug, Clone)]
pub struct Reply {
    /// HTTP status, or 0 if the connection broke.
    pub status: u16,
    /// The body, or null if it is not JSON.
    pub body: Value,
}

impl Reply {
    /// The error message, if the call failed.
    pub fn error(&self) -> Option<&str> {
        ["Err", "Error"]
            .iter()
            .find_map(|member| self.body[member].as_str())
            .filter(|t| !t.is_empty())
    }
}

/// A simulated engine that calls the plugin.
#[derive(Debug)]
pub struct Caller {
    socket: PathBuf,
    /// Maps each value in the recorded responses to the value that Weft's plugin returned instead.
    learnt: BTreeMap<String, String>,
    /// The network options that the plugin returned.
    options: Map<String, Value>,
}

impl Caller {
    /// Creates an engine that calls the plugin at `socket`.
    pub fn new(socket: PathBuf) -> Self {
        let spaces = [("weftlocal", "weft-local"), ("weftglobal", "weft-global")];
        let learnt = spaces.map(|(stub, ours)| (stub.to_owned(), ours.to_owned())).into();
        Self { socket, learnt, options: Map::new() }
    }

    /// Copies the plugin responses that another simulated engine has received, except for pool ids.
    /// This imitates a Swarm, which distributes the leader's allocations to all nodes.
    pub fn learn_from(&mut self, other: &Self) {
        let is_pool_id = |stub: &str| stub.contains('/') && stub.starts_with("weftglobal");
        let shared = other.learnt.iter().filter(|(stub, _)| !is_pool_id(stub));
        self.learnt.extend(shared.map(|(stub, ours)| (stub.clone(), ours.clone())));
        self.options = other.options.clone();
    }

    /// Returns the value that Weft's plugin returned in place of the recorded value `stub`.
    pub fn learnt_as(&self, stub: &str) -> Option<String> {
        self.learnt.get(stub).cloned()
    }

    /// Sends a request as an engine does, and returns the response.
    pub fn post(&self, path: &str, body: &Value) -> Reply {
        let body = serde_json::to_vec(body).expect("JSON");
        let head = format!(
            "POST /{path} HTTP/1.1\r\nHost: plugin.moby.localhost\r\nContent-Length: {}\r\n\
             Accept: application/vnd.docker.plugins.v1.2+json\r\nConnection: close\r\n\r\n",
            body.len()
        );
        self.send(&[head.as_bytes(), &body].concat())
    }

    /// Sends raw bytes and reads the whole response.
    ///
    /// # Panics
    /// The connection to the socket fails.
    pub fn send(&self, bytes: &[u8]) -> Reply {
        let mut stream = UnixStream::connect(&self.socket).expect("the plugin's socket");
        stream.set_read_timeout(Some(ANSWER_TIMEOUT)).expect("a timeout");
        // A plugin that rejects a request early may not read all of it.
        let _ = stream.write_all(bytes);
        let _ = stream.shutdown(std::net::Shutdown::Write);
        let mut answer = Vec::new();
        let _ = stream.read_to_end(&mut answer);
        parse(&answer)
    }

    /// Replays a recorded call. Recorded values in the request are replaced by those that Weft's
    /// plugin has returned so far. The values in the new response are kept for later calls.
    ///
    /// # Panics
    /// The plugin returns an error, or omits a field that the stub returned.
    pub fn replay(&mut self, call: &Call) -> Value {
        let mut request = call.req.clone();
        self.translate(&mut request);
        let reply = self.post(&call.path, &request);
        let exchange = format!("{} {request} answered {reply:?}", call.path);
        assert_eq!((reply.status, reply.error()), (200, None), "{exchange}");
        for (member, stub) in call.resp.as_object().expect("an object") {
            let ours = &reply.body[member];
            // An engine treats an empty object and a missing one alike.
            let is_empty = stub.as_object().is_some_and(Map::is_empty);
            assert!(is_empty || !ours.is_null(), "`{member}` is missing: {exchange}");
            if let (Some(stub), Some(ours)) = (stub.as_str(), ours.as_str()) {
                self.learn(stub, ours);
            }
        }
        if call.path == "NetworkDriver.AllocateNetwork" {
            self.options = reply.body["Options"].as_object().expect("options").clone();
        }
        reply.body
    }

    fn learn(&mut self, stub: &str, ours: &str) {
        self.learnt.insert(stub.to_owned(), ours.to_owned());
        // Requests contain addresses without a prefix length, so also map the bare address.
        if let (Some((stub, _)), Some((ours, _))) = (stub.split_once('/'), ours.split_once('/'))
            && stub.parse::<std::net::IpAddr>().is_ok()
        {
            self.learnt.entry(stub.to_owned()).or_insert_with(|| ours.to_owned());
        }
    }

    fn translate(&self, value: &mut Value) {
        match value {
            Value::String(text) => {
                if let Some(ours) = self.learnt.get(text) {
                    text.clone_from(ours);
                }
            }
            Value::Array(values) => values.iter_mut().for_each(|value| self.translate(value)),
            Value::Object(map) => {
                map.values_mut().for_each(|value| self.translate(value));
                // Replace the recorded network options with those that the Swarm leader's plugin
                // returned, because a Swarm sends the leader's options to every node.
                if map.remove("weft.vni").is_some() {
                    map.extend(self.options.clone());
                }
            }
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }
}

fn parse(answer: &[u8]) -> Reply {
    let text = String::from_utf8_lossy(answer);
    let (head, body) = text.split_once("\r\n\r\n").unwrap_or((&text, ""));
    let status = head.split(' ').nth(1).and_then(|code| code.parse().ok()).unwrap_or(0);
    Reply { status, body: serde_json::from_str(body).unwrap_or(Value::Null) }
}
