//! Reports the refused calls of a Swarm leader. The engine only logs them, and leaves the tasks in
//! the state `New` without an error.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use weft_agent_client::views::{Severity, Topic};
use weft_agent_diagnostics::doctor::swarm::{Refusal, Refused};
use weft_api::control::ControlError;

use super::Plugin;

/// How long a refused plugin call stays in the diagnostics. The Swarm leader retries a failed call
/// every five minutes, so a lasting problem is reported without a gap.
const REPORTED_FOR: Duration = Duration::from_secs(330);
/// Maximum number of refusals that are kept. The oldest is dropped first.
const REFUSALS_MAX: usize = 16;

/// The recent refusals, oldest first, each with the time of its last repetition.
#[derive(Debug, Default)]
pub(super) struct Refusals(Mutex<VecDeque<(Instant, Refusal)>>);

impl Refusals {
    fn recent(&self) -> MutexGuard<'_, VecDeque<(Instant, Refusal)>> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|(at, _)| at.elapsed() < REPORTED_FOR);
        all
    }

    /// Stores a refusal. Returns `false` if an identical refusal was already stored.
    fn add(&self, refusal: Refusal) -> bool {
        let mut all = self.recent();
        let earlier = all.iter().position(|(_, other)| *other == refusal);
        if let Some(index) = earlier.or((all.len() >= REFUSALS_MAX).then_some(0)) {
            all.remove(index);
        }
        all.push_back((Instant::now(), refusal));
        earlier.is_none()
    }
}

impl Plugin {
    /// Records a refused call of the Swarm leader for `weft doctor`. Also records an event, unless
    /// the leader is retrying a call that was already refused.
    pub(super) fn report_refusal(&self, refused: Refused, error: &ControlError) {
        let network = match &refused {
            Refused::Network(name) => Some(name.clone()),
            Refused::Subnet | Refused::Address => None,
        };
        let subject = refused.to_string();
        if self.state.refusals.add(Refusal { refused, error: error.clone() }) {
            let (journal, text) = (&self.journal, format!("refused: {error}"));
            journal.record((Severity::Error, Topic::Network), network.as_deref(), &subject, &text);
        }
    }

    /// Lists the leader's recently refused calls.
    pub(crate) fn refusals(&self) -> Vec<Refusal> {
        self.state.refusals.recent().iter().map(|(_, refusal)| refusal.clone()).collect()
    }
}
