//! Decides whether the Swarm of a network still exists (ADR 78).
//!
//! Several Swarms can share a cluster, and none can read another's store. The members' declarations
//! distinguish a Swarm that was rebuilt from one whose managers are only unreachable.

use weft_agent_client::docker_networks::{SWARM_OPTION, is_provisioned};
use weft_agent_client::engine::swarm::SwarmNode;
use weft_agent_client::failed_nodes::abridged;
use weft_api::Definition;
use weft_api::control::AgentError;
use weft_networkdb::Member;
use weft_node::State;
use weft_node::records::EngineRole;

use super::SwarmIdentity;
use crate::engine::Snapshot;

/// What remains of a Swarm.
#[derive(Debug, Default)]
pub struct Remnants {
    /// The names of its live members.
    live: Vec<String>,
    pub(super) has_live_manager: bool,
    /// The names of its failed managers.
    failed: Vec<String>,
    /// One of its hosts has moved to another Swarm, and no manager has outlasted that move.
    pub(super) is_replaced: bool,
}

impl Remnants {
    /// Looks for the Swarm of a network. `moved` has the nodes of this manager's different Swarm,
    /// whose own declarations may lag.
    pub fn of(state: &State, network: &Definition, moved: &[SwarmNode]) -> Self {
        let swarm = network.options.get(SWARM_OPTION).map(String::as_str);
        let attached = state.attached(network.id);
        // A stored network may not name its Swarm.
        let is_user = |member: &Member| {
            member.id == network.stamp.node
                || (swarm.is_none() && member.state.is_live() && attached.contains(&member.id))
        };
        Self::collect(state, swarm, moved, &is_user)
    }

    pub(super) fn of_swarm(state: &State, swarm: &str) -> Self {
        Self::collect(state, Some(swarm), &[], &|_| false)
    }

    /// `is_user` decides for the members whose Swarm cannot be compared.
    fn collect(
        state: &State,
        swarm: Option<&str>,
        moved: &[SwarmNode],
        is_user: &dyn Fn(&Member) -> bool,
    ) -> Self {
        let mut found = Self::default();
        for member in state.members().filter(|member| !member.state.is_gone()) {
            // The status of an earlier run of the agent may be outdated.
            let is_current = state.has_current_record(member);
            let status = is_current.then(|| state.declaration_of(member.id));
            let status = status.unwrap_or_default().engine;
            if status.role == Some(EngineRole::Standalone) {
                continue;
            }
            let is_member = match swarm.zip(SwarmIdentity::of(state, member.id)) {
                Some((swarm, own)) => {
                    // A failed member could not withdraw this evidence.
                    found.is_replaced |=
                        member.state.is_live() && status.previous_swarm.as_deref() == Some(swarm);
                    own.swarm == swarm
                }
                None => is_user(member),
            };
            // A Swarm keeps listing the nodes that have left it, as down.
            let mut listed = moved.iter().filter(|one| one.is_ready || swarm.is_none());
            let has_moved =
                listed.any(|one| one.address == Some(member.addr.ip()) || one.name == member.name);
            // A member that has declared no role may be a manager.
            let is_manager = status.role != Some(EngineRole::Worker);
            match (is_member, has_moved) {
                (false, _) => {}
                // A new host can have a failed member's name or address.
                (true, true) => found.is_replaced |= member.state.is_live(),
                (true, false) if member.state.is_live() => {
                    found.live.push(format!("`{}`", member.name));
                    found.has_live_manager |= is_manager;
                }
                (true, false) => {
                    if is_manager {
                        found.failed.push(format!("`{}`", member.name));
                    }
                }
            }
        }
        found
    }

    /// Returns whether the Swarm has no manager, and none is expected to return.
    fn is_lost(&self) -> bool {
        !self.has_live_manager && (self.is_replaced || self.failed.is_empty())
    }

    /// Returns whether the Swarm is lost, and its last live worker has left it.
    pub fn is_gone(&self) -> bool {
        self.is_lost() && self.live.is_empty()
    }

    /// Returns whether another Swarm may replace the network `name`, or `false` if its own Swarm
    /// keeps it. `forget` is the hint that removes the failed nodes.
    ///
    /// # Errors
    /// The operator must decide. A new network under another name would evade the policies.
    pub fn may_replace(&self, name: &str, forget: &str) -> Result<bool, AgentError> {
        if self.is_gone() || (self.has_live_manager && !self.is_replaced) {
            return Ok(self.is_gone());
        }
        let (cause, hint) = if self.live.is_empty() {
            (format!("whose managers have failed ({})", abridged(&self.failed)), forget.to_owned())
        } else {
            let hosts = abridged(&self.live);
            let hint = format!(
                "if that Swarm is lost, run `docker swarm leave --force` on {hosts}, and join \
                 this Swarm"
            );
            (format!("which still includes {hosts}"), hint)
        };
        Err(AgentError::conflict(format!("network `{name}` belongs to another Swarm, {cause}"))
            .with_hint(format!("{hint}; otherwise use another name and subnet")))
    }
}

/// Returns whether a network belongs to a Swarm that no longer exists.
pub fn is_abandoned(state: &State, network: &Definition) -> bool {
    state.is_ready()
        && network.options.contains_key(SWARM_OPTION)
        && Remnants::of(state, network, &[]).is_lost()
}

/// Lists the abandoned networks. Each item has the name, whether the network has `--docker`, and
/// whether this engine has another driver's network of that name.
pub fn abandoned_networks(state: &State, engine: &Snapshot) -> Vec<(String, bool, bool)> {
    let abandoned = state.definitions().filter(|one| is_abandoned(state, one));
    let described = abandoned.map(|Definition { name, options, .. }| {
        let mut listed = engine.networks.get().into_iter().flat_map(|all| all.iter());
        let is_taken =
            listed.any(|it| it.name == *name && !it.driver.is_empty() && it.target().is_none());
        (name.clone(), is_provisioned(options), is_taken)
    });
    described.collect()
}
