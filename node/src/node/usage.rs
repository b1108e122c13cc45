//! Tracks the networks that this node is attached to: for endpoints, for container engines that use
//! them, and briefly after the last container exits.
//!
//! Runtimes often stop one container and immediately start the next. Tearing down the network and
//! detaching from it between the two containers would take far longer than the stop or the start.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use weft_api::NetworkId;

use crate::endpoints::{
    Answer, AttachedFor, Call, DriverState, Hold, Operation, Outcome, Refusal, Reply, Usage, User,
};
use crate::node::Node;
use crate::node::in_flight::{Due, Subject};

/// How long a network is kept after a container exits.
const LINGER_TIME: Duration = Duration::from_secs(2);

impl Node {
    /// Records that a container engine uses a network. The node then stays attached to the network
    /// until `release_hold`. With `AttachedFor::Endpoints`, it is attached only while the network
    /// has local endpoints.
    pub fn hold_network(&mut self, hold: Hold, call: Call, now: Instant) {
        let (network, engine_network) = (hold.network, hold.engine_network.clone());
        if self.state.endpoints.is_closed {
            self.answer(Some(call), Err(Refusal::Leaving));
        } else if hold.attached_for == AttachedFor::Endpoints {
            self.persist(hold.to_write());
            self.state.endpoints.put_hold(hold);
            self.answer(Some(call), Ok(Reply::Done));
        } else {
            // Record the container engine's use of the network first, so that the node is not
            // detached while the driver creates the network.
            self.state.endpoints.put_hold(hold);
            self.ensure_known(network, User::Engine(engine_network, Some(call)), now);
        }
        self.settle(now);
    }

    /// Updates the record that a container engine uses a network. Does nothing if there is no such
    /// record.
    pub(crate) fn renew_hold(&mut self, hold: Hold) {
        let known = self.state.endpoints.hold(&hold.engine_network);
        if known.is_some_and(|known| known.network == hold.network) {
            self.persist(hold.to_write());
            self.state.endpoints.put_hold(hold);
        }
    }

    /// Records that a container engine no longer uses a network, and detaches from the network if
    /// nothing else on this node uses it.
    pub fn release_hold(&mut self, engine_network: &str, call: Call, now: Instant) {
        match self.state.endpoints.remove_hold(engine_network) {
            None => self.answer(Some(call), Ok(Reply::Done)),
            Some(hold) => {
                self.persist(Hold::removal(engine_network));
                self.detach_if_unused(hold.network, Some(call), Ok(Reply::Done), now);
            }
        }
        self.settle(now);
    }

    /// Keeps this node attached to the networks that its host forwards traffic into. Also retries
    /// any of these networks that the driver could not create. The set is not stored on disk.
    pub(crate) fn forward_into(&mut self, mut networks: BTreeSet<NetworkId>, now: Instant) {
        if self.state.endpoints.is_closed {
            networks.clear();
        }
        let before =
            std::mem::replace(&mut self.state.endpoints.forwarded, networks.clone().into());
        for network in before.difference(&networks) {
            self.detach_if_unused(*network, None, Ok(Reply::Done), now);
        }
        for network in networks {
            self.ensure_known(network, User::Host, now);
        }
        self.settle(now);
    }

    /// Detaches from a network that is about to be deleted. Fails if it has local endpoints.
    pub fn abandon_network(&mut self, network: NetworkId, call: Call, now: Instant) {
        let endpoints = self.state.endpoints.of_network(network).count();
        if endpoints > 0 {
            self.answer(Some(call), Err(Refusal::InUse(network, endpoints)));
        } else {
            self.delete_orphans_of(network, now);
            self.detach_if_unused(network, Some(call), Ok(Reply::Done), now);
        }
        self.settle(now);
    }

    /// Detaches from a network if this node does not use it. Called, for example, after a user
    /// deletes the last table entry that they wrote manually.
    pub fn spare_network(&mut self, network: NetworkId, now: Instant) {
        self.detach_if_unused(network, None, Ok(Reply::Done), now);
        self.settle(now);
    }

    /// Ensures that the driver has created a network, and then notifies `user`.
    pub(crate) fn ensure_known(&mut self, network: NetworkId, user: User, now: Instant) {
        match self.knows_network(network, user.clone(), now) {
            Ok(true) => self.notify_user(user, Ok(()), now),
            Ok(false) => {}
            Err(refusal) => self.notify_user(user, Err(refusal), now),
        }
    }

    /// Whether the driver has created a network. If not, starts the creation and notifies `user`
    /// later.
    pub(crate) fn knows_network(
        &mut self,
        network: NetworkId,
        user: User,
        now: Instant,
    ) -> Result<bool, Refusal> {
        match self.state.endpoints.usages.get_mut(&network) {
            Some(usage) if usage.known == DriverState::Created => return Ok(true),
            Some(usage) => {
                usage.waiting.push(user);
                return Ok(false);
            }
            None => {}
        }
        let definition = self.db.definition(network).ok_or(Refusal::NoNetwork(network))?;
        let mut definition = Box::new(definition.clone());
        self.follow_name(&mut definition);
        self.db.attach(network, now).map_err(Refusal::Table)?;
        let (known, waiting) = (DriverState::Creating, vec![user]);
        let usage = Usage { known, waiting, kept_until: None, pending_answers: Vec::new() };
        self.state.endpoints.usages.insert(network, usage);
        self.start_operation(Subject::Network(network), Operation::MakeNetwork(definition));
        Ok(false)
    }

    /// Keeps a network for `LINGER_TIME` after a container exits, in case another container starts.
    /// Returns `false` if the driver has not created the network.
    pub(crate) fn linger(&mut self, network: NetworkId, now: Instant) -> bool {
        let usage = self.state.endpoints.usages.get_mut(&network);
        let Some(usage) = usage.filter(|usage| usage.known == DriverState::Created) else {
            return false;
        };
        let until = now + LINGER_TIME;
        usage.kept_until = Some(until);
        self.in_flight.due.insert((until, Due::Network(network)));
        true
    }

    /// Detaches from a network unless it is in use, and then sends `answer`.
    pub(crate) fn detach_if_unused(
        &mut self,
        network: NetworkId,
        call: Option<Call>,
        answer: Answer,
        now: Instant,
    ) {
        let in_use = self.state.endpoints.in_use(network);
        let Some(usage) = self.state.endpoints.usages.get_mut(&network) else {
            if !in_use {
                self.detach(network, now);
            }
            return self.answer(call, answer);
        };
        usage.pending_answers.extend(call.map(|call| (call, answer)));
        if in_use {
            let pending_answers = std::mem::take(&mut usage.pending_answers);
            return pending_answers
                .into_iter()
                .for_each(|(call, answer)| self.answer(Some(call), answer));
        }
        if usage.known == DriverState::Created {
            usage.known = DriverState::Deleting;
            self.start_operation(Subject::Network(network), Operation::EndNetwork(network));
        }
    }

    pub(crate) fn network_operation_done(
        &mut self,
        network: NetworkId,
        outcome: Outcome,
        now: Instant,
    ) {
        let Some(usage) = self.state.endpoints.usages.get_mut(&network) else { return };
        let waiting = std::mem::take(&mut usage.waiting);
        match (usage.known, outcome) {
            (DriverState::Creating, Ok(_)) => {
                usage.known = DriverState::Created;
                waiting.into_iter().for_each(|user| self.notify_user(user, Ok(()), now));
                // The endpoints and engines that needed the network may have gone away while the
                // driver was creating it.
                self.detach_if_unused(network, None, Ok(Reply::Done), now);
            }
            (DriverState::Creating, Err(error)) => {
                self.forget_usage(network);
                let refusal = Refusal::Driver(error);
                for user in waiting {
                    self.notify_user(user, Err(refusal.clone()), now);
                }
            }
            (DriverState::Created, _) => {}
            (DriverState::Deleting, _) => {
                self.forget_usage(network);
                if waiting.is_empty() {
                    return self.detach(network, now);
                }
                waiting.into_iter().for_each(|user| self.ensure_known(network, user, now));
            }
        }
    }

    fn forget_usage(&mut self, network: NetworkId) {
        let usage = self.state.endpoints.usages.remove(&network);
        for (call, answer) in usage.into_iter().flat_map(|usage| usage.pending_answers) {
            self.answer(Some(call), answer);
        }
    }

    /// Reports the result of the driver's network creation to an endpoint or container engine that
    /// waits for it.
    fn notify_user(&mut self, user: User, known: Result<(), Refusal>, now: Instant) {
        match user {
            User::Endpoint(id) => {
                self.wake_endpoint(id);
                if let Err(refusal) = known {
                    self.roll_back(id, refusal);
                }
            }
            User::Host => {}
            User::Engine(engine_network, call) => {
                let Some(hold) = self.state.endpoints.hold(&engine_network).cloned() else {
                    return self.answer(call, Ok(Reply::Done));
                };
                match known {
                    // No caller is waiting, so the network is being restored after an agent
                    // restart. Keep the record that the container engine uses the network even if
                    // the driver failed, because the engine still has the network.
                    known if call.is_none() => self.hold_restored(&hold, known.err()),
                    Ok(()) => {
                        self.persist(hold.to_write());
                        self.answer(call, Ok(Reply::Done));
                    }
                    Err(refusal) => {
                        self.state.endpoints.remove_hold(&engine_network);
                        self.detach_if_unused(hold.network, call, Err(refusal), now);
                    }
                }
            }
        }
    }

    /// Detaches from a network, unless this node still has table entries in it, such as entries
    /// that a user wrote manually.
    fn detach(&mut self, network: NetworkId, now: Instant) {
        if !self.db.has_own_entries(network) {
            #[expect(clippy::disallowed_methods, reason = "it fails only if already detached")]
            drop(self.db.detach(network, now));
        }
    }

    /// Handles the end of the time for which a network is kept after a container exits.
    pub(crate) fn end_lingering(&mut self, network: NetworkId, now: Instant) {
        let Some(usage) = self.state.endpoints.usages.get_mut(&network) else { return };
        if usage.kept_until.take_if(|until| *until <= now).is_none() {
            return;
        }
        if self.state.endpoints.in_use(network) {
            self.notify_driver(Operation::LetGo(network));
        } else {
            self.detach_if_unused(network, None, Ok(Reply::Done), now);
        }
    }
}
