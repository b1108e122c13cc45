//! Turns the state of a Swarm into the steps and warnings of a move, or into a refusal. Nothing
//! here does I/O. The same rules start, resume and reverse a move.

mod addresses;
mod concern;
mod containers;
mod services;
mod start;
#[cfg(test)]
mod tests;

use weft_agent_client::docker_names::ADOPTION;
use weft_agent_client::failure::Failure;

pub(crate) use self::concern::{Concerns, Kind, list};
pub(crate) use self::start::{Missing, Start, Status};
use super::swarm::{Driver, Network, NetworkSpec, Record, ServiceSpec, Swarm};

/// What the operator has asked for.
#[derive(Debug, Clone)]
pub struct Request {
    /// The network's name.
    pub network: String,
    /// The driver to which the network moves.
    pub target: Driver,
    /// Whether to override the refusals about services.
    pub is_forced: bool,
}

/// A step of a move. Each step changes only what is still missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    SaveRecord,
    StopServices,
    DisconnectContainers,
    /// An engine cannot create the new network while it has a container in the old one.
    AwaitStopped,
    DetachServices,
    RemoveNetwork,
    CreateNetwork,
    /// Makes the Swarm skip this many addresses, so that it assigns no fixed address to another.
    SkipAddresses(u32),
    ConnectFixedContainers,
    StartServices,
    ConnectContainers,
    AwaitServices,
    /// Removes the remaining changes from the services. See [`Start::last_spec`].
    ReleaseServices,
    /// A container may exit until the services run, and the engine can fail to restart it.
    RestartContainers,
    /// Removes the service that has skipped the addresses.
    RemovePlaceholder,
    RemoveRecord,
}

impl Step {
    /// Whether the services can use the new network by this step.
    pub(crate) fn follows_replacement(self) -> bool {
        match self {
            Self::SaveRecord
            | Self::StopServices
            | Self::DisconnectContainers
            | Self::AwaitStopped
            | Self::DetachServices
            | Self::RemoveNetwork
            | Self::CreateNetwork => false,
            Self::SkipAddresses(_)
            | Self::ConnectFixedContainers
            | Self::StartServices
            | Self::ConnectContainers
            | Self::AwaitServices
            | Self::ReleaseServices
            | Self::RestartContainers
            | Self::RemovePlaceholder
            | Self::RemoveRecord => true,
        }
    }
}

/// The update that stops a service.
#[derive(Debug, Clone)]
pub(crate) struct Stop {
    pub service_id: String,
    /// The specification that the plan has examined.
    pub planned: ServiceSpec,
    pub stopped: ServiceSpec,
}

/// The work that remains to move a network.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    pub target: Driver,
    pub record: Record,
    /// The network to remove.
    pub old: Option<Network>,
    pub new: NetworkSpec,
    pub stops: Vec<Stop>,
    /// The ids of the containers to disconnect, each with the network's name or id.
    pub disconnects: Vec<(String, String)>,
    /// The names of the services that start again.
    pub restarted: Vec<String>,
    pub steps: Vec<Step>,
    pub concerns: Concerns,
}

impl Plan {
    /// Returns `None` if the move is complete. Fails if the request concerns the wrong network or
    /// host. All other refusals are among the plan's concerns.
    pub(crate) fn new(swarm: &Swarm, request: &Request) -> Result<Option<Self>, Failure> {
        let target = request.target;
        let Some(mut record) = record(swarm, request)? else { return Ok(None) };
        // The operator need not repeat --force after an interruption.
        record.is_forced =
            target == Driver::Overlay && (request.is_forced || record.is_forced && record.is_undo);
        record.is_undo = target == Driver::Overlay;
        let old = swarm.network.clone().filter(|it| needs_replacement(swarm, it, &record, target));
        let new = match target {
            Driver::Weft => record.overlay.adopted(swarm.encrypts_by_default),
            Driver::Overlay => record.overlay.undone(),
        };
        let mut plan = Self {
            target,
            concerns: Concerns::new(record.is_forced),
            record,
            old,
            new,
            stops: Vec::new(),
            disconnects: Vec::new(),
            restarted: Vec::new(),
            steps: Vec::new(),
        };
        let has_ipv6_subnet = plan.new.subnets.iter().any(|subnet| subnet.is_ipv6());
        if target == Driver::Weft && plan.new.has_ipv6 && !has_ipv6_subnet {
            plan.concerns.add(Kind::NoIpv6Subnet, &request.network, "");
        }
        services::examine(swarm, &mut plan);
        containers::examine(swarm, &mut plan);
        let skipped = addresses::to_skip(swarm, &mut plan);
        plan.steps = steps(swarm, plan.old.is_some(), skipped);
        Ok(Some(plan))
    }

    /// Plans the return to the network from which a failed run has started. Nothing is refused,
    /// because the services are already stopped.
    pub(crate) fn recovery(swarm: &Swarm, failed: &Self) -> Result<Option<Self>, Failure> {
        let network = failed.new.name.clone();
        let request = Request { network, target: failed.origin(), is_forced: false };
        let Some(mut plan) = Self::new(swarm, &request)? else { return Ok(None) };
        // If the recovery fails too, the hints repeat the operator's command.
        plan.record.is_undo = failed.record.is_undo;
        plan.record.is_forced = failed.record.is_forced;
        let was_undone = failed.old.as_ref().is_some_and(|old| old.is_undone);
        if plan.target == Driver::Overlay && !was_undone {
            // Doctor must not take this overlay for the result of a deliberate --undo.
            plan.new = plan.record.overlay.clone();
        }
        Ok(Some(plan))
    }

    /// Returns the driver from which the run starts.
    pub(crate) fn origin(&self) -> Driver {
        // Without an old network, an earlier run has removed it.
        self.old.as_ref().map_or(Driver::Overlay, Network::driver)
    }

    /// Whether the Swarm needs the leader's agent to free the old network's subnet.
    pub(crate) fn needs_leader(&self) -> bool {
        self.old.as_ref().is_some_and(|old| old.driver() == Driver::Weft && old.is_allocated())
    }

    /// Returns all refusals as one failure.
    pub(crate) fn refusal(&self) -> Option<Failure> {
        let refusal = self.concerns.refusal(self.target == Driver::Overlay)?;
        let updates = [Kind::UpdateRunning, Kind::UpdatePaused, Kind::RollbackUnfinished];
        if self.origin() != Driver::Weft || !updates.iter().any(|it| self.concerns.refuses(*it)) {
            return Some(refusal);
        }
        let hint = format!(
            "start any Weft agent that is down, because no task starts without it; then {}",
            refusal.hint().unwrap_or_default()
        );
        Some(refusal.with_hint(hint))
    }

    pub(crate) fn is_resumed(&self) -> bool {
        self.record.version.is_some()
    }

    /// Describes the move for the operator.
    pub(crate) fn summary(&self) -> String {
        let NetworkSpec { name, driver, .. } = &self.new;
        let subnets = list(self.new.subnets.iter().map(ToString::to_string).collect());
        let mode = if self.new.is_encrypted() { "encrypted" } else { "unencrypted" };
        let services = list(self.restarted.clone());
        let containers = list(self.record.containers.values().map(|it| it.name.clone()).collect());
        // A rough estimate: Swarm's own delays, and the time to stop and start a small container.
        let downtime_s = 6 + (self.restarted.len() + self.disconnects.len()) / 2;
        format!(
            "plan: move `{name}` ({subnets}, {mode}) to the driver `{driver}`\n\
             - restart these services: {services}\n\
             - reconnect these containers: {containers}\n\
             expected downtime: about {downtime_s} s, more if applications stop or start slowly"
        )
    }

    /// Returns the change that the stack's file needs, if a stack defines the network.
    pub(crate) fn stack_file_advice(&self) -> Option<String> {
        let stack = self.new.stack.as_ref()?;
        Some(match self.target {
            Driver::Weft => format!(
                "add these lines to the file of the stack `{stack}`, or a deployment after \
                 `docker stack rm` creates Docker's overlay again:\n{}",
                self.new.stack_file_lines()?
            ),
            Driver::Overlay => format!(
                "if the file of the stack `{stack}` selects Weft's driver for this network, \
                 remove that line, and restore the network's former `driver_opts`"
            ),
        })
    }
}

/// Returns the record of the unfinished move, or a new one. Returns `None` if the network already
/// has the requested driver.
fn record(swarm: &Swarm, request: &Request) -> Result<Option<Record>, Failure> {
    let name = &request.network;
    if let Some(record) = &swarm.record {
        let (moving, host) = (&record.overlay.name, &record.host);
        // Only the first run's host can connect its containers.
        let is_elsewhere = *host != swarm.host
            && swarm.nodes.iter().any(|it| it.is_manager && !it.is_down && it.name == *host);
        if moving != name || is_elsewhere {
            return Err(Failure::failed(format!("a move is unfinished: {moving}"))
                .with_hint(format!("run `{}` on `{host}`", record.command())));
        }
        return Ok(Some(record.clone()));
    }
    let is_movable = |it: &&Network| {
        !it.is_special && (it.driver() == Driver::Weft || it.spec.driver == "overlay")
    };
    let Some(network) = swarm.network.as_ref().filter(is_movable) else {
        return Err(Failure::failed(format!("`{name}` is not an overlay that Weft can replace"))
            .with_hint("use a name from `docker network ls`, without --ingress or --config-from"));
    };
    let overlay = match (network.driver(), &network.original) {
        (driver, _) if driver == request.target => return Ok(None),
        (Driver::Overlay, _) => &network.spec,
        (Driver::Weft, Some(original)) => original,
        (Driver::Weft, None) => {
            return Err(Failure::failed(format!("`{name}` was created with Weft's driver"))
                .with_hint("deploy its services with an overlay of another name"));
        }
    };
    Ok(Some(Record::new(overlay.clone(), &swarm.host)))
}

fn needs_replacement(swarm: &Swarm, network: &Network, record: &Record, target: Driver) -> bool {
    // A platform can create its own overlay while the network is missing.
    let is_foreign = target == Driver::Overlay && !network.spec.is_like(&record.overlay);
    network.driver() != target || is_foreign || addresses::is_given_away(swarm, record)
}

fn steps(swarm: &Swarm, has_old_network: bool, skipped: u32) -> Vec<Step> {
    let mut steps = vec![Step::SaveRecord];
    if has_old_network {
        steps.extend([
            Step::StopServices,
            Step::DisconnectContainers,
            Step::AwaitStopped,
            Step::DetachServices,
            Step::RemoveNetwork,
        ]);
    }
    if has_old_network || !swarm.network.as_ref().is_some_and(Network::is_allocated) {
        steps.push(Step::CreateNetwork);
    }
    steps.extend([
        Step::SkipAddresses(skipped),
        Step::ConnectFixedContainers,
        Step::StartServices,
        Step::ConnectContainers,
        Step::AwaitServices,
        Step::ReleaseServices,
        Step::RestartContainers,
        Step::RemovePlaceholder,
        Step::RemoveRecord,
    ]);
    steps
}

/// Whether a service is the temporary one that makes the Swarm skip addresses.
pub(crate) fn is_placeholder(spec: &ServiceSpec) -> bool {
    spec.name == ADOPTION && spec.image == ADOPTION
}
