//! Decides which of a service's backends receive new connections (ADR 88).
//!
//! Virtual IPs, published ports, DNS and all listings use [`Ranking`], so they cannot disagree.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::NodeId;

/// What a host knows about a backend. The order is from best to worst, and a backend with several
/// faults has the worst of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackendState {
    /// Its live agent reports it as usable.
    Healthy,
    /// Its container engine does not respond, so nothing would report a failure.
    EngineUnresponsive,
    /// Its host's kernel answers probes, but its agent is silent.
    AgentSilent,
    /// Its Docker health check has not passed yet.
    Starting,
    /// Its restart policy has restarted it, and its Docker health check has not passed since.
    Restarted,
    /// It has received its stop signal.
    Stopping,
    /// It is paused, so its clients wait.
    Paused,
    /// It is a task on a node that the Swarm reports as down, and may have been replaced.
    SwarmNodeDown,
    /// Its host does not answer probes. Gossip still reaches the agent, so this may be a false
    /// alarm.
    Unreachable,
    /// Neither its host nor its agent responds, or the host has rebooted.
    Offline,
    /// It was a service's only task, and the Swarm has replaced it because its node is down.
    Replaced,
    /// Its service is single, and belongs to another host.
    Standby,
    /// It has not passed the check of its service's port.
    PortCheckFailed,
    /// It fails its Docker health check.
    DockerUnhealthy,
    /// Its agent has not reported it as usable, as with a Swarm task that starts or stops. This
    /// also stands for the states of later releases.
    #[serde(other)]
    NotReady,
}

/// The preference for a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rank {
    /// Rank 1.
    Preferred = 1,
    /// Rank 2: the backend probably works, but nothing checks it.
    Unchecked = 2,
    /// Rank 3.
    LastResort = 3,
}

impl BackendState {
    /// Returns the rank that the state alone gives, or `None` if the backend gets no connections.
    pub const fn rank(self) -> Option<Rank> {
        match self {
            Self::Healthy => Some(Rank::Preferred),
            Self::EngineUnresponsive | Self::AgentSilent | Self::Starting | Self::Restarted => {
                Some(Rank::Unchecked)
            }
            Self::Stopping
            | Self::Paused
            | Self::SwarmNodeDown
            | Self::Unreachable
            | Self::Offline => Some(Rank::LastResort),
            Self::Replaced
            | Self::Standby
            | Self::PortCheckFailed
            | Self::DockerUnhealthy
            | Self::NotReady => None,
        }
    }

    /// Whether a fault of its host keeps the backend from being checked.
    const fn is_unwatched(self) -> bool {
        matches!(self, Self::EngineUnresponsive | Self::AgentSilent)
    }

    /// Whether the backend is healthy, or has no fault except that nothing checks it.
    pub const fn probably_works(self) -> bool {
        matches!(self.rank(), Some(Rank::Preferred | Rank::Unchecked))
    }
}

impl fmt::Display for BackendState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Healthy => "healthy",
            Self::EngineUnresponsive => "unchecked: Docker does not respond",
            Self::AgentSilent => "unchecked: agent does not respond",
            Self::Starting => "starting: awaits Docker's health check",
            Self::Restarted => "unchecked: restarted, and awaits Docker's health check",
            Self::Stopping => "stopping",
            Self::Paused => "paused",
            Self::SwarmNodeDown => "Swarm node is down",
            Self::Unreachable | Self::Offline => "unreachable",
            Self::Replaced => "replaced while its Swarm node was down",
            Self::Standby => "on standby: another host owns the service",
            Self::PortCheckFailed => "unhealthy: has not passed its port check",
            Self::DockerUnhealthy => "unhealthy: Docker's health check fails",
            Self::NotReady => "not ready",
        })
    }
}

/// The ranks of one service's backends, or of the containers that share one DNS name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ranking {
    best: Option<BackendState>,
    /// Most of the hosts that probably work are unchecked. That suggests a fault of the agents,
    /// such as a bad upgrade, and the few checked backends could not bear the whole load.
    are_most_unchecked: bool,
}

impl Ranking {
    /// Ranks backends, each given by its node and its state.
    pub fn of(backends: &mut dyn Iterator<Item = (NodeId, BackendState)>) -> Self {
        let (mut best, mut hosts) = (None::<BackendState>, Vec::new());
        for (node, state) in backends.filter(|(_, state)| state.rank().is_some()) {
            best = Some(best.map_or(state, |best| best.min(state)));
            if state.probably_works() {
                hosts.push((node, state.is_unwatched()));
            }
        }
        let mut are_most_unchecked = false;
        if hosts.iter().any(|(_, is_unchecked)| *is_unchecked) {
            // A host with a healthy backend counts as checked.
            hosts.sort_unstable();
            hosts.dedup_by_key(|(node, _)| *node);
            let unchecked = hosts.iter().filter(|(_, is_unchecked)| *is_unchecked).count();
            are_most_unchecked = unchecked * 2 > hosts.len();
        }
        Self { best, are_most_unchecked }
    }

    /// Returns the rank of a backend in this state, or `None` if it gets no connections.
    pub fn rank(self, state: BackendState) -> Option<Rank> {
        let rank = state.rank()?;
        let is_promoted = state.is_unwatched() && self.are_most_unchecked;
        Some(if is_promoted { Rank::Preferred } else { rank })
    }

    /// Whether a backend in this state receives new connections: it has the best rank, and in the
    /// last resort also the best state.
    pub fn selects(self, state: BackendState) -> bool {
        self.best.is_some_and(|best| {
            best == state || (state.probably_works() && self.rank(state) == self.rank(best))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::BackendState::*;
    use super::*;

    /// Returns the positions of the selected backends, each given by its host and its state.
    fn selected(backends: &[(u8, BackendState)]) -> Vec<usize> {
        let mut all =
            backends.iter().map(|(host, state)| (NodeId::from_bytes([*host; 16]), *state));
        let ranking = Ranking::of(&mut all);
        (0..backends.len()).filter(|index| ranking.selects(backends[*index].1)).collect()
    }

    #[test]
    fn new_connections_go_to_the_best_rank_that_has_a_backend() {
        assert_eq!(selected(&[(1, Healthy), (2, AgentSilent), (3, Paused)]), [0]);
        assert_eq!(selected(&[(1, EngineUnresponsive), (2, AgentSilent), (3, Stopping)]), [0, 1]);
        assert_eq!(selected(&[(1, PortCheckFailed), (2, Paused), (3, Paused)]), [1, 2]);
    }

    #[test]
    fn starting_backends_do_not_count_as_a_fault_of_most_hosts() {
        assert_eq!(selected(&[(1, Healthy), (2, Starting), (3, Restarted)]), [0]);
        assert_eq!(selected(&[(1, Healthy), (2, Starting), (3, AgentSilent)]), [0]);
        assert_eq!(selected(&[(1, Starting), (2, AgentSilent), (3, AgentSilent)]), [1, 2]);
        assert_eq!(selected(&[(1, Starting), (2, Stopping)]), [0]);
    }

    #[test]
    fn the_last_resort_prefers_the_backends_that_are_most_likely_to_respond() {
        let order = [Stopping, Paused, SwarmNodeDown, Unreachable, Offline];
        for first in 0..order.len() {
            assert_eq!(selected(&Vec::from_iter((0..).zip(order[first..].iter().copied()))), [0]);
        }
    }

    #[test]
    fn a_backend_that_failed_its_check_is_never_selected() {
        assert!(selected(&[(1, PortCheckFailed), (2, DockerUnhealthy), (3, NotReady)]).is_empty());
    }

    #[test]
    fn unchecked_backends_stay_in_use_only_on_most_of_the_reachable_hosts() {
        assert_eq!(selected(&[(1, Healthy), (2, AgentSilent), (3, AgentSilent)]), [0, 1, 2]);
        assert_eq!(selected(&[(1, Healthy), (2, AgentSilent), (2, AgentSilent)]), [0]);
        assert_eq!(selected(&[(1, Healthy), (2, AgentSilent), (3, Offline)]), [0]);
        assert_eq!(selected(&[(1, Healthy), (1, EngineUnresponsive), (2, AgentSilent)]), [0]);
    }

    #[test]
    fn a_state_of_a_later_release_gets_no_connections() {
        assert_eq!(serde_json::from_str::<BackendState>(r#""quarantined""#).unwrap(), NotReady);
    }
}
