//! A trace's findings. Their JSON is that of the released [`TraceHop`] and [`TraceReport`], with
//! further fields that release 0.5.0 ignores and does not send.

use serde::{Deserialize, Serialize};
use weft_api::control::{HopState, TraceEnd, TraceHop, TraceReport};

use super::{HopKind, TraceCode};
use crate::views::Subject;

/// The result of one check along the path. `detail` and `hint` are for people: decisions use the
/// other fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraceFinding {
    /// The name of the host that the finding is attributed to.
    pub host: String,
    /// The checked component.
    pub hop: HopKind,
    /// The outcome of the check.
    pub state: HopState,
    /// A description of the finding.
    pub detail: String,
    /// The suggested fix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
    /// The condition. `None` from release 0.5.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<TraceCode>,
    /// The object that has the condition. `None` from release 0.5.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<Subject>,
    /// The faults in the same report that explain this finding. See [`PathReport::link_causes`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub explained_by: Vec<TraceCode>,
}

impl TraceFinding {
    /// Whether the check found a fault.
    pub fn is_fault(&self) -> bool {
        self.state == HopState::Fault
    }
}

/// The findings along one path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathReport {
    /// The source.
    pub from: TraceEnd,
    /// The destination.
    pub to: TraceEnd,
    /// The findings, in the order in which a packet and then its reply pass the components.
    pub hops: Vec<TraceFinding>,
    /// Whether the probes got a reply. `None` if no probe could be sent.
    pub passes: Option<bool>,
    /// The round-trip time, in microseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub round_trip_us: Option<u64>,
    /// The finding to investigate first. `None` if there is no fault.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault: Option<TraceFinding>,
    /// A summary for people.
    pub verdict: String,
}

impl PathReport {
    /// Sets each finding's `explained_by`. The report must be complete, because the result depends
    /// on which faults it contains.
    pub fn link_causes(&mut self) {
        let mut faults = Vec::new();
        for code in self.hops.iter().filter(|hop| hop.is_fault()).filter_map(|hop| hop.code) {
            if !faults.contains(&code) {
                faults.push(code);
            }
        }
        for hop in self.hops.iter_mut().chain(&mut self.fault) {
            let Some(code) = hop.code else { continue };
            hop.explained_by =
                faults.iter().copied().filter(|cause| code.is_explained_by(*cause)).collect();
        }
    }
}

impl From<TraceFinding> for TraceHop {
    fn from(TraceFinding { host, hop, state, detail, hint, .. }: TraceFinding) -> Self {
        Self { host, hop: hop.into(), state, detail, hint }
    }
}

impl From<TraceHop> for TraceFinding {
    fn from(TraceHop { host, hop, state, detail, hint }: TraceHop) -> Self {
        let (code, subject, explained_by) = (None, None, Vec::new());
        Self { host, hop: hop.into(), state, detail, hint, code, subject, explained_by }
    }
}

impl From<PathReport> for TraceReport {
    fn from(report: PathReport) -> Self {
        let PathReport { from, to, hops, passes, round_trip_us, fault, verdict } = report;
        let hops = hops.into_iter().map(Into::into).collect();
        Self { from, to, hops, passes, round_trip_us, fault: fault.map(Into::into), verdict }
    }
}

impl From<TraceReport> for PathReport {
    fn from(report: TraceReport) -> Self {
        let TraceReport { from, to, hops, passes, round_trip_us, fault, verdict } = report;
        let hops = hops.into_iter().map(Into::into).collect();
        Self { from, to, hops, passes, round_trip_us, fault: fault.map(Into::into), verdict }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::views::{SubjectKind, Trace};

    /// The response of `POST /cluster/trace` in release 0.5.0.
    fn released() -> Value {
        let hop =
            json!({"host": "h1", "hop": "way out", "state": "fault", "detail": "d", "hint": "h"});
        json!({
            "from": {"name": "web", "addresses": ["10.64.0.2"], "host": "h1", "network": "blue"},
            "to": {"name": "192.0.2.7", "addresses": ["192.0.2.7"]},
            "hops": [hop],
            "passes": false,
            "fault": hop,
            "verdict": "v",
            "status": "failed",
            "port": {"number": 80, "protocol": "tcp"},
            "backends": [{
                "name": "192.0.2.7", "host": null, "address": "192.0.2.7", "outcome": "dropped",
                "state": "fault", "detail": "d",
            }],
        })
    }

    #[test]
    fn a_trace_of_release_0_5_passes_through_unchanged() {
        let trace: Trace = serde_json::from_value(released()).unwrap();
        assert_eq!(trace.report.hops[0].hop, HopKind::Egress);
        assert_eq!(serde_json::to_value(trace).unwrap(), released());
    }

    #[test]
    fn a_code_and_a_subject_are_the_only_new_fields() {
        let mut trace: Trace = serde_json::from_value(released()).unwrap();
        trace.report.hops[0].code = Some(TraceCode::NetworkInternal);
        trace.report.hops[0].subject = Some(Subject::new(SubjectKind::Container, "web"));
        let mut expected = released();
        expected["hops"][0]["code"] = json!("network_internal");
        expected["hops"][0]["subject"] = json!({"kind": "container", "name": "web"});
        assert_eq!(serde_json::to_value(&trace).unwrap(), expected);
        assert_eq!(serde_json::from_value::<TraceReport>(expected).unwrap(), trace.report.into());
    }

    #[test]
    fn a_finding_of_a_later_release_is_decoded() {
        let later = json!({
            "host": "h1", "hop": "relay", "state": "fault", "detail": "d", "code": "relay_down",
            "subject": {"kind": "relay", "name": "r1"}, "explained_by": ["relay_full"], "age": 3,
        });
        let finding: TraceFinding = serde_json::from_value(later).unwrap();
        assert_eq!((finding.hop.id(), finding.code), ("relay", Some(TraceCode::Unknown)));
        assert_eq!(finding.explained_by, [TraceCode::Unknown]);
    }

    /// A trace selects its fault by rank, because release 0.5.0 sends no codes.
    #[test]
    fn a_cause_ranks_before_its_effects() {
        for effect in TraceCode::ALL {
            for cause in TraceCode::ALL.iter().filter(|cause| effect.is_explained_by(**cause)) {
                let [cause_rank, effect_rank] = [cause, effect].map(|it| it.hop().cause_rank());
                assert!(cause_rank < effect_rank, "{cause:?} explains {effect:?}");
            }
        }
    }
}
