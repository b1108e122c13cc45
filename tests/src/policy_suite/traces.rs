//! Compares `weft trace` with the verdicts of real paths.

use futures_util::future::join_all;
use rand_chacha::ChaCha8Rng;
use serde_json::Value;
use tokio::process::Command;

use super::Round;
use super::generator::sample;
use super::model::Model;
use super::scene::{Kind, Path};

/// A trace has short timeouts, so a busy machine can make it report a loss.
const ATTEMPTS: usize = 3;

impl Round<'_> {
    pub(super) async fn compare_traces(
        &self,
        rng: &mut ChaCha8Rng,
        model: &Model<'_>,
        count: usize,
    ) {
        let paths = sample(rng, self.nameable_paths().filter(|path| path.has_replies), count);
        join_all(paths.into_iter().map(|path| self.compare_trace(model, path))).await;
    }

    async fn compare_trace(&self, model: &Model<'_>, path: &Path) {
        let client = &self.scene.parties[path.client];
        let is_outside = client.kind == Kind::Outside;
        let from = if is_outside { path.source.to_string() } else { client.name.clone() };
        let to = path.name.as_ref().map_or(path.to.to_string(), |it| format!("{it}:{}", path.port));
        let to = if path.is_tcp { to } else { format!("{to}/udp") };
        let host = &self.hosts[self.scene.node_for(path, self.node)];
        let expected = match path.servers.iter().filter(|it| model.passes(path, **it)).count() {
            0 => "failed",
            passing if passing < path.servers.len() => "degraded",
            _ => "ok",
        };
        self.log.borrow_mut().push(format!("trace {from} {to}"));

        for attempt in 1..=ATTEMPTS {
            let mut command = Command::from(host.command(&["trace", &from, &to, "--json"]));
            let output = command.output().await.expect("weft starts");
            let trace: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
            let (status, verdict) = (&trace["status"], trace["verdict"].to_string());
            let kind = match status.as_str() {
                None => "`trace` refuses a path",
                Some("unknown") => return self.report.count("uncertain traces", 1),
                Some(status) if status != expected => "`trace` gives another verdict",
                _ if expected == "ok" || verdict.contains("policy `") => {
                    return self.report.count("certain traces", 1);
                }
                _ => "`trace` does not name the policy",
            };
            let error = String::from_utf8_lossy(&output.stderr);
            let detail = format!("{expected}, but on {} {status}: {verdict} {error}", host.name);
            if attempt == ATTEMPTS || status == "ok" {
                return self.disagree(kind, path, detail.trim());
            }
            eprintln!("seed {}: repeating a trace: {}", self.seed, detail.trim());
            self.report.count("repeated traces", 1);
        }
    }
}
