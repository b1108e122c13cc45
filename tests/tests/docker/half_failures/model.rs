//! Predicts the ranks of backends from the services reference, independently of the agent.

use std::time::Duration;

use weft_tests::failover::engines::{Backend, Fault, MANAGER, Mode};

use super::plan::Step;

/// An agent's restart of this length changes no rank. The reference promises 10 s.
pub(super) const RESTART: Duration = Duration::from_secs(9);
/// An existing UDP flow stays this long with a backend that may still work.
pub(super) const UDP_GRACE: Duration = Duration::from_secs(3);
/// The connections to a host are reset once it has not responded for this long.
pub(super) const HOST_LOST: Duration = Duration::from_secs(30);

/// The backends that a fault affects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    Host,
    Container,
}

/// What happens to a packet for a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Server {
    Responds,
    /// The kernel accepts connections, and the server does not run.
    Hangs,
    Unreachable,
    Exited,
}

/// A backend's condition, once Weft has detected it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Condition {
    /// 1 is the best rank. A backend without a rank gets no connections.
    pub(super) rank: Option<u8>,
    /// The states that a listing may show. An empty list allows any state but `healthy`.
    pub(super) states: &'static [&'static str],
    pub(super) server: Server,
}

pub(super) const HEALTHY: Condition =
    Condition { rank: Some(1), states: &["healthy"], server: Server::Responds };

/// The backends of a service, each with its condition.
#[derive(Debug, Clone)]
pub(super) struct Ranking(pub(super) Vec<(Backend, Condition)>);

impl Ranking {
    /// The backends of the best rank. The rule for a majority of unchecked hosts changes nothing
    /// here: a single host is a majority only if no other host has a backend.
    pub(super) fn selected(&self) -> Vec<&(Backend, Condition)> {
        let best = self.0.iter().filter_map(|(_, condition)| condition.rank).min();
        self.0.iter().filter(|(_, condition)| best.is_some() && condition.rank == best).collect()
    }

    pub(super) fn selects(&self, id: &str) -> bool {
        self.selected().iter().any(|(backend, _)| backend.id == id)
    }

    /// Whether a selected backend has a server in this state.
    pub(super) fn uses(&self, server: Server) -> bool {
        self.selected().iter().any(|(_, condition)| condition.server == server)
    }

    /// Whether every new request gets a response.
    pub(super) fn is_reliable(&self) -> bool {
        let selected = self.selected();
        !selected.is_empty() && selected.iter().all(|(_, it)| it.server == Server::Responds)
    }

    pub(super) fn condition(&self, id: &str) -> Condition {
        self.0.iter().find(|(backend, _)| backend.id == id).expect("a known backend").1
    }
}

pub(super) fn scope(fault: Fault) -> Scope {
    use Fault::{ContainerFrozen, ContainerGone, ContainerStopping, ServerFrozen, ServerGone};
    let own = [ContainerFrozen, ContainerGone, ContainerStopping, ServerFrozen, ServerGone];
    if own.contains(&fault) { Scope::Container } else { Scope::Host }
}

impl Step {
    /// The condition of the backends that the fault affects.
    pub(super) fn condition(&self) -> Condition {
        use Server::{Exited, Hangs, Responds, Unreachable};
        const CUT_OFF: &[&str] = &["unreachable", "offline", "swarm_node_down"];
        let (is_swarm, is_down) = (self.mode == Mode::Swarm, self.takes_node_down());
        if is_down && self.replaces_tasks() && self.service.hosts.len() == 1 {
            // The replaced task of a service with one replica counts as exited.
            return Condition { rank: None, states: &["replaced"], server: Exited };
        }
        let (rank, states, server): (_, &[&str], _) = match self.fault {
            Fault::KernelFrozen | Fault::KernelGone => (Some(3), CUT_OFF, Unreachable),
            Fault::TunnelFrozen | Fault::TunnelGone => (Some(3), &["unreachable"], Unreachable),
            Fault::AgentFrozen | Fault::AgentGone => (Some(2), &["agent_silent"], Responds),
            Fault::ProgramsFrozen if is_down => (Some(3), &["swarm_node_down"], Hangs),
            Fault::ProgramsFrozen => (Some(2), &["agent_silent"], Hangs),
            Fault::HeartbeatsLost => (Some(3), &["swarm_node_down"], Responds),
            Fault::EngineFrozen | Fault::EngineGone if is_down => {
                (Some(3), &["swarm_node_down"], Responds)
            }
            // The agent checks other containers itself, and needs the engine only for Swarm tasks.
            Fault::EngineGone if !is_swarm => return HEALTHY,
            Fault::EngineFrozen | Fault::EngineGone => {
                (Some(2), &["engine_unresponsive"], Responds)
            }
            Fault::ContainerFrozen => (Some(3), &["paused"], Hangs),
            Fault::ContainerGone => (None, &[], Exited),
            Fault::ContainerStopping if is_swarm => (None, &[], Responds),
            Fault::ContainerStopping => (Some(3), &["stopping"], Responds),
            // The port still listens, and its accept queue has room.
            Fault::ServerFrozen => (Some(1), &["healthy"], Hangs),
            // Weft does not check the ports of Swarm tasks.
            Fault::ServerGone if is_swarm => (Some(1), &["healthy"], Exited),
            Fault::ServerGone => (None, &["port_check_failed"], Exited),
        };
        Condition { rank, states, server }
    }

    /// The time within which Weft detects the fault. An earlier check could pass by accident.
    pub(super) fn detection_time(&self) -> Duration {
        let is_slow = self.stops_agent_only() || self.stops_engine() && !self.stops_kernel();
        Duration::from_secs(if is_slow { 15 } else { 2 })
    }

    pub(super) fn stops_agent_only(&self) -> bool {
        matches!(self.fault, Fault::AgentFrozen | Fault::AgentGone)
    }

    pub(super) fn stops_kernel(&self) -> bool {
        matches!(self.fault, Fault::KernelFrozen | Fault::KernelGone)
    }

    pub(super) fn stops_engine(&self) -> bool {
        let own = [Fault::EngineFrozen, Fault::EngineGone, Fault::ProgramsFrozen];
        self.stops_kernel() || own.contains(&self.fault)
    }

    pub(super) fn stops_manager(&self) -> bool {
        self.mode == Mode::Swarm && self.service.hosts[0] == MANAGER && self.stops_engine()
    }

    /// Whether the Swarm marks the node as down. Only a manager can do that.
    pub(super) fn takes_node_down(&self) -> bool {
        let is_silent = self.stops_engine() || self.fault == Fault::HeartbeatsLost;
        self.mode == Mode::Swarm && is_silent && !self.stops_manager()
    }

    /// Whether the Swarm starts replacements for the affected tasks during the fault.
    pub(super) fn replaces_tasks(&self) -> bool {
        let has_exited = self.mode == Mode::Swarm && self.fault == Fault::ContainerGone;
        has_exited || (self.takes_node_down() && !self.service.is_global)
    }

    /// Whether the affected servers, and so their connections, outlive the fault and its repair.
    pub(super) fn keeps_servers(&self) -> bool {
        use Fault::{ContainerGone, ContainerStopping, EngineGone, KernelGone, ServerGone};
        let restarts = [KernelGone, EngineGone, ContainerGone, ContainerStopping, ServerGone];
        !restarts.contains(&self.fault) && !self.takes_node_down()
    }
}
