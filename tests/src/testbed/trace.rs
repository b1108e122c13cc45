//! `weft trace` on a test host.

pub use weft_agent_client::views::Trace;
use weft_agent_client::views::{TraceCode, TraceStatus};

use super::Host;

impl Host {
    /// Runs a trace, and checks that its exit code matches its result, and that no hint leads back
    /// to a command whose hint is a trace.
    ///
    /// # Errors
    /// The command printed no result. The error is its message.
    ///
    /// # Panics
    /// The exit code or a hint is wrong.
    pub fn try_trace(&self, from: &str, to: &str) -> Result<Trace, String> {
        let ran = self.weft(&["trace", from, to, "--json"]);
        let trace: Trace = serde_json::from_str(&ran.stdout).map_err(|_| ran.stderr.clone())?;
        assert_eq!(ran.code, i32::from(trace.report.fault.is_some()), "{ran:?}");
        // Without an agent, doctor never suggests a trace.
        let hops = trace.report.hops.iter();
        if hops.clone().all(|hop| hop.code != TraceCode::AgentStopped) {
            let again = format!("`weft trace {from} {to}`");
            for hint in hops.filter_map(|hop| hop.hint.as_deref()) {
                let circles = ["weft doctor", "weft service ls", "weft service inspect", &again];
                assert!(!circles.iter().any(|it| hint.contains(it)), "a circle of hints: {hint}");
            }
        }
        Ok(trace)
    }

    /// Runs a trace, and checks its status, the code of its fault, and that its verdict or the
    /// fault's hint has each of `words`.
    ///
    /// # Panics
    /// The result differs.
    #[track_caller]
    pub fn assert_cause(
        &self,
        ends: [&str; 2],
        expected: (TraceStatus, TraceCode),
        words: &[&str],
    ) {
        let ran = self.weft(&["trace", ends[0], ends[1], "--json"]);
        let trace: Trace = serde_json::from_str(&ran.stdout).expect(&ran.stderr);
        let fault = trace.report.fault.as_ref().unwrap_or_else(|| panic!("{trace:#?}"));
        let text = format!("{} {:?}", trace.report.verdict, fault.hint);
        assert_eq!((trace.status, fault.code), expected, "{text}");
        assert!(words.iter().all(|it| text.contains(it)) && !text.contains("doctor"), "{text}");
    }

    /// Runs a trace that must have a result.
    ///
    /// # Panics
    /// It has none.
    pub fn trace(&self, from: &str, to: &str) -> Trace {
        self.try_trace(from, to).unwrap_or_else(|error| panic!("{from} to {to}: {error}"))
    }
}
