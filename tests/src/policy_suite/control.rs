//! Requests to the control socket, in plain JSON so that any release can be tested.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use super::Round;
use super::model::{FlowKey, Policy, Verdict};
use crate::testbed::PATIENCE;

pub(super) type Counts = BTreeMap<(FlowKey, Verdict), u64>;

/// Reads a list of flows.
pub(super) fn counts(flows: &Value) -> Counts {
    let read = |flow: &Value| {
        let text = |field: &str| flow[field].as_str().expect("a text").to_owned();
        let verdict = Verdict::deserialize(&flow["verdict"]).expect("a verdict");
        let key = ["source", "destination", "port"].map(text);
        ((key, verdict), flow["count"].as_u64().expect("a count"))
    };
    flows.as_array().into_iter().flatten().map(read).collect()
}

impl Round<'_> {
    async fn send(&self, node: usize, target: &str, body: &Value) -> Result<Value, String> {
        let socket = self.hosts[node].client.socket();
        let mut stream = UnixStream::connect(socket).await.expect("the control socket");
        let (body, mut response) = (body.to_string(), String::new());
        let headers = format!("Content-Type: application/json\r\nContent-Length: {}", body.len());
        let request = format!("{target} HTTP/1.0\r\nHost: weft\r\n{headers}\r\n\r\n{body}");
        stream.write_all(request.as_bytes()).await.expect("a request");
        let read = tokio::time::timeout(4 * PATIENCE, stream.read_to_string(&mut response));
        read.await.expect("a response in time").expect("a response");
        let (head, body) = response.split_once("\r\n\r\n").expect("an HTTP response");
        let is_ok = head.split(' ').nth(1).is_some_and(|status| status.starts_with('2'));
        if is_ok { Ok(serde_json::from_str(body).expect("JSON")) } else { Err(body.to_owned()) }
    }

    /// Sends a request, and repeats it if a busy node took no part in it.
    pub(super) async fn call(
        &self,
        node: usize,
        target: &str,
        body: Value,
    ) -> Result<Value, String> {
        let mut response = Value::Null;
        for _ in 0..5 {
            response = self.send(node, target, &body).await?;
            if response["pending"][0].is_null() && response["missing"][0].is_null() {
                return Ok(response);
            }
        }
        Err(response.to_string())
    }

    /// Like `call`, for a request that must succeed. A failure is reported.
    pub(super) async fn request(&self, target: &str, body: Value) -> Option<Value> {
        let response = self.call(self.node, target, body).await;
        response.inspect_err(|error| self.note("a request fails", target, error)).ok()
    }

    pub(super) async fn apply(&self, policy: &Policy) -> Option<()> {
        self.request("POST /policies", json!({"policy": policy})).await.map(drop)
    }

    pub(super) async fn flows(&self) -> Option<Counts> {
        let target = format!("GET /flows?network={}", self.scene.network);
        Some(counts(&self.request(&target, Value::Null).await?["items"]))
    }

    /// Removes the network's policies, and with them its flows.
    pub(super) async fn remove_policies(&self) {
        let network = &self.scene.network;
        let all = self.request("GET /policies", Value::Null).await.unwrap_or_default();
        for policy in all.as_array().into_iter().flatten().filter(|it| it["network"] == *network) {
            let name = policy["name"].as_str().expect("a name");
            self.request(&format!("DELETE /networks/{network}/policies/{name}"), Value::Null).await;
        }
    }
}
