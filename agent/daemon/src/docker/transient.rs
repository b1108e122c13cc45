//! Decides which failed calls are repeated instead of refused. Neither a Swarm nor Compose retries
//! a refused call (ADR 49).

use std::time::Duration;

use ipnetwork::IpNetwork;
use tokio::time::Instant;
use weft_agent_client::backoff::Backoff;
use weft_api::Definition;
use weft_api::control::{AgentError, MemberState, Retry};
use weft_node::State;
use weft_node::access::declarations;
use weft_node::services::{self, Service};
use weft_node::swarm::swarm_network_id;

use super::Plugin;
use super::deletions::Deletions;
use super::network_match::{has_name_or_subnet, is_created_by_docker};
use crate::control::ErrorKind;

/// No attempt starts later than this after the call arrived. An attempt can take ten seconds, and
/// an engine may give up after thirty.
pub(super) const RETRY_DURATION: Duration = Duration::from_secs(18);
/// The first delay between two attempts.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(200);
pub(super) const BACKOFF: Backoff = Backoff::new(RETRY_DELAY, Duration::from_millis(500));
/// The time for a label's ports to close, and for all nodes to detach from the network.
const LINGER_TIMEOUT: Duration = Duration::from_secs(8);

impl Plugin {
    /// Returns whether this node's view of the cluster is about to change: the node has not synced
    /// since its start, or a peer is silent but not yet declared failed.
    async fn is_settling(&self) -> bool {
        let read = self.core.read(|state| {
            !state.is_ready() || state.members().any(|member| member.state == MemberState::Suspect)
        });
        read.await.unwrap_or_default()
    }

    /// Returns whether the cause of an error may pass within seconds.
    pub(super) async fn is_transient(&self, error: &AgentError) -> bool {
        match retry_condition(error) {
            RetryCondition::Always => true,
            RetryCondition::WhileSettling => self.is_settling().await,
            RetryCondition::Never => false,
        }
    }
}

/// When a failed call is repeated.
#[derive(Debug, PartialEq, Eq)]
enum RetryCondition {
    Always,
    /// Only while this node's view of the cluster is about to change.
    WhileSettling,
    Never,
}

fn retry_condition(error: &AgentError) -> RetryCondition {
    match error.retry {
        Retry::Soon => RetryCondition::Always,
        Retry::No if error.kind() == ErrorKind::InvalidParameter => RetryCondition::Never,
        Retry::No => RetryCondition::WhileSettling,
    }
}

impl Deletions {
    /// Replaces an error with a transient one if it is caused by a network that all engines have
    /// removed. Such a network stays until its labels' ports close, and until this node learns that
    /// all peers have detached.
    pub(super) async fn await_lingering_network(
        &self,
        (name, pool): (Option<&str>, Option<IpNetwork>),
        error: AgentError,
    ) -> AgentError {
        if !matches!(error.kind(), ErrorKind::Conflict | ErrorKind::Forbidden) {
            return error;
        }
        let retiring = self.state.records().retiring();
        let lingering = self.core.read(move |state| {
            let all = state.definitions();
            all.filter(|one| may_linger(state, one, retiring.contains_key(&one.id)))
                .cloned()
                .collect()
        });
        let lingering: Vec<Definition> = lingering.await.unwrap_or_default();
        let Some(old) = lingering.iter().find(|one| has_name_or_subnet(one, name, pool)) else {
            return error;
        };
        let (id, deadline, mut backoff) = (old.id, Instant::now() + LINGER_TIMEOUT, BACKOFF);
        let is_unused = move |state: &State| {
            !state.endpoints().in_use(id) && state.attached(id).iter().all(|it| *it == state.id())
        };
        while let Some(left) = deadline.checked_duration_since(Instant::now())
            && self.core.wait_until(left, is_unused).await == Ok(true)
        {
            if self.networks.delete_if_unused(id).await == Ok(true) {
                return concurrent_change(&old.name);
            }
            backoff.wait().await;
        }
        error
    }
}

/// Returns whether standalone engines created a network that this node's engine does not use, and
/// this node has scheduled its deletion or labels have created a service in it.
fn may_linger(state: &State, network: &Definition, is_retiring: bool) -> bool {
    let is_labelled =
        |one: &Service| declarations::settings(state, network.id, &one.name.name).is_some();
    is_created_by_docker(network)
        && swarm_network_id(network).is_none()
        && !state.endpoints().is_held(network.id)
        && (is_retiring || services::of_network(state, network).iter().any(is_labelled))
}

/// Builds the error for a network that another operation is creating or deleting.
pub(super) fn concurrent_change(name: &str) -> AgentError {
    AgentError::transient(format!("network `{name}` is being modified concurrently"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer_calls::{RequestError, combine};
    use crate::runtime::errors::{cluster_full, stopping};

    #[test]
    fn the_wording_of_an_error_does_not_affect_its_retry() {
        let of_peer = combine(&[("h2".to_owned(), concurrent_change("blue"))]).unwrap_err();
        let transient_hint = concurrent_change("blue").hint.unwrap();
        for (error, expected) in [
            (concurrent_change("blue"), RetryCondition::Always),
            (of_peer.with_context("cannot publish"), RetryCondition::Always),
            (RequestError::Silent.into(), RetryCondition::Always),
            (stopping(), RetryCondition::WhileSettling),
            (cluster_full("the cluster is full".to_owned()), RetryCondition::WhileSettling),
            (AgentError::invalid("there is no option `x`"), RetryCondition::Never),
        ] {
            let appended = AgentError {
                message: format!("{} indeed", error.message),
                hint: Some(format!("{} indeed", error.hint.as_deref().unwrap_or_default())),
                ..error.clone()
            };
            let with_other_hint = error.clone().with_hint(&transient_hint);
            for variant in [error, appended, with_other_hint] {
                assert_eq!(retry_condition(&variant), expected, "{variant:?}");
            }
        }
    }
}
