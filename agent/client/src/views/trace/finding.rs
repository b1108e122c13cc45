//! A trace's findings.

use serde::{Deserialize, Serialize};
use weft_api::control::{HopState, TraceEnd};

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
    /// The condition.
    pub code: TraceCode,
    /// The object that has the condition.
    pub subject: Subject,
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
        for code in self.hops.iter().filter(|hop| hop.is_fault()).map(|hop| hop.code) {
            if !faults.contains(&code) {
                faults.push(code);
            }
        }
        for hop in self.hops.iter_mut().chain(&mut self.fault) {
            let code = hop.code;
            hop.explained_by =
                faults.iter().copied().filter(|cause| code.is_explained_by(*cause)).collect();
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::views::Trace;

    #[test]
    fn json_has_the_documented_fields() {
        let subject = json!({"kind": "container", "name": "web"});
        let hop = json!({
            "host": "h1", "hop": "way out", "state": "fault", "detail": "d", "hint": "h",
            "code": "network_internal", "subject": subject,
        });
        let documented = json!({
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
                "state": "fault", "detail": "d", "code": "network_internal", "subject": subject,
            }],
        });
        let trace: Trace = serde_json::from_value(documented.clone()).unwrap();
        assert_eq!(trace.report.hops[0].hop, HopKind::Egress);
        assert_eq!(trace.report.hops[0].code, TraceCode::NetworkInternal);
        assert_eq!(serde_json::to_value(trace).unwrap(), documented);
    }

    #[test]
    fn a_finding_of_a_later_release_is_decoded() {
        let later = json!({
            "host": "h1", "hop": "relay", "state": "fault", "detail": "d", "code": "relay_down",
            "subject": {"kind": "relay", "name": "r1"}, "explained_by": ["relay_full"], "age": 3,
        });
        let finding: TraceFinding = serde_json::from_value(later).unwrap();
        assert_eq!((finding.hop.id(), finding.code), ("relay", TraceCode::Unknown));
        assert_eq!(finding.explained_by, [TraceCode::Unknown]);
    }

    /// A trace selects its fault by the rank of the hop's kind.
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
