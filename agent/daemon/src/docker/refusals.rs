//! Reports the refused calls of a Swarm leader. The engine only logs them, and leaves the tasks in
//! the state `New` without an error.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use serde_json::Value;
use weft_agent_client::engine::swarm::text;
use weft_agent_client::views::{Severity, Topic};
use weft_agent_diagnostics::doctor::swarm::{Refusal, Refused};
use weft_api::control::AgentError;
use weft_api::ipam::{GATEWAY, REQUEST_ADDRESS_TYPE};

use super::swarm::ENGINE_TIMEOUT;
use super::{Plugin, checked_id};
use crate::control::ErrorKind;
use crate::drivers::ipam_driver::GLOBAL_SPACE;

/// How long a refused plugin call stays in the diagnostics. The call is retried at least every
/// five minutes, so a lasting problem is reported without a gap.
const REPORTED_FOR: Duration = Duration::from_secs(330);
/// Maximum number of refusals that are kept. The oldest is dropped first.
const REFUSALS_MAX: usize = 16;

/// The leader's refused calls.
#[derive(Debug, Default)]
pub(super) struct Refusals {
    /// The recent refusals, oldest first, each with the time of its last repetition.
    recent: Mutex<VecDeque<(Instant, Refusal)>>,
    has_retriable: AtomicBool,
}

impl Refusals {
    /// Returns whether a valid call was refused since this method was last called.
    pub(super) fn take_retriable(&self) -> bool {
        self.has_retriable.swap(false, Ordering::Relaxed)
    }

    pub(super) fn set_retriable(&self) {
        self.has_retriable.store(true, Ordering::Relaxed);
    }

    fn recent(&self) -> MutexGuard<'_, VecDeque<(Instant, Refusal)>> {
        let mut all = self.recent.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|(at, _)| at.elapsed() < REPORTED_FOR);
        all
    }

    /// Stores a refusal. Returns `false` if an identical refusal was already stored.
    fn add(&self, refusal: Refusal) -> bool {
        let is_valid = refusal.error.kind() != ErrorKind::InvalidParameter;
        self.has_retriable.fetch_or(is_valid, Ordering::Relaxed);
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
    /// Returns the object that a call allocates, if the call is a Swarm leader's.
    async fn allocated_by(&self, path: &str, body: &[u8]) -> Option<Refused> {
        let request: Value = serde_json::from_slice(body).ok()?;
        match path.rsplit('.').next()? {
            "AllocateNetwork" => {
                let id = checked_id("NetworkID", request["NetworkID"].as_str()?).ok()?;
                let name = self.engine_name(id, ENGINE_TIMEOUT).await;
                Some(Refused::Network(name.unwrap_or_else(|| id.to_owned())))
            }
            "RequestPool" if request["AddressSpace"] == GLOBAL_SPACE => Some(Refused::Subnet),
            "RequestAddress" if text(&request["PoolID"]).starts_with(GLOBAL_SPACE) => {
                let is_gateway = request["Options"][REQUEST_ADDRESS_TYPE] == GATEWAY;
                Some(if is_gateway { Refused::Subnet } else { Refused::Address })
            }
            _ => None,
        }
    }

    /// Records a refused call for `weft doctor`, if it is a Swarm leader's. Also records an event,
    /// unless the leader is retrying a call that was already refused.
    pub(super) async fn report_refusal(&self, path: &str, body: &[u8], error: &AgentError) {
        let Some(refused) = self.allocated_by(path, body).await else { return };
        let network = match &refused {
            Refused::Network(name) => Some(name.clone()),
            Refused::Subnet | Refused::Address => None,
        };
        let subject = refused.to_string();
        if self.state.refusals.add(Refusal { refused, error: error.clone() }) {
            let (journal, text) = (&self.journal, format!("refused: {error}"));
            journal.record((Severity::Error, Topic::Network), network.as_deref(), &subject, &text);
        }
        self.state.wake.notify_one();
    }

    /// Lists the leader's recently refused calls.
    pub(crate) fn refusals(&self) -> Vec<Refusal> {
        self.state.refusals.recent().iter().map(|(_, refusal)| refusal.clone()).collect()
    }
}
