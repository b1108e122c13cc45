//! `weft trace` on a test host.

use serde::Deserialize;
use weft_agent_client::views::{Backend, Port, TraceStatus};
use weft_api::control::TraceReport;

use super::Host;

/// The JSON of `weft trace`, with the report in its released shape.
#[derive(Debug, Clone, Deserialize)]
pub struct Trace {
    /// The hops, the fault and the verdict.
    #[serde(flatten)]
    pub report: TraceReport,
    /// The overall result.
    pub status: TraceStatus,
    /// The tested port.
    pub port: Option<Port>,
    /// The result at each address.
    pub backends: Vec<Backend>,
}

impl Host {
    /// Runs a trace, and checks that its exit code matches its result.
    ///
    /// # Errors
    /// The command printed no result. The error is its message.
    ///
    /// # Panics
    /// The exit code is wrong.
    pub fn try_trace(&self, from: &str, to: &str) -> Result<Trace, String> {
        let ran = self.weft(&["trace", from, to, "--json"]);
        let trace: Trace = serde_json::from_str(&ran.stdout).map_err(|_| ran.stderr.clone())?;
        assert_eq!(ran.code, i32::from(trace.report.fault.is_some()), "{ran:?}");
        Ok(trace)
    }

    /// Runs a trace that must have a result.
    ///
    /// # Panics
    /// It has none.
    pub fn trace(&self, from: &str, to: &str) -> Trace {
        self.try_trace(from, to).unwrap_or_else(|error| panic!("{from} to {to}: {error}"))
    }
}
