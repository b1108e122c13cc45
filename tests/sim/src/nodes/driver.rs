//! Simulates the overlay driver. It plans the node's operations and applies them to the fake
//! kernel, immediately or after a delay. The node must not repeat an operation.

use std::path::PathBuf;
use std::time::Duration;

use weft_api::control::AgentError;
use weft_api::driver::TableEntry;
use weft_api::{EndpointId, Mac, NetworkId};
use weft_node::endpoints::{Done, Endpoint, Operation, OperationId, Outcome};
use weft_planner::{Addresses, DefaultRoute, Event as PeerEvent, PEER_TABLE, PlanError, Sandbox};

use super::invariant::Invariant;
use super::mutation::Mutation;
use super::{Event, Nodes};

/// Maximum delay of a driver operation.
const LATE_MS: u64 = 80;

impl Nodes {
    /// Starts a driver operation.
    pub(super) fn start_operation(&mut self, host: usize, id: OperationId, work: Operation) {
        if let Operation::MakeNetwork(definition) = &work {
            // Deleted entries may reappear when the node attaches to the network again, because it
            // may first sync with a peer that has missed the deletion.
            let network = definition.id;
            self.process_mut(host).deleted_keys.retain(|(of, _)| *of != network);
        }
        let repeats =
            self.planted.is(Mutation::RepeatsWork) && matches!(work, Operation::Join { .. });
        if repeats {
            self.perform(host, id, work.clone());
        }
        let late = self.odd_drivers && rand::RngExt::random_bool(&mut self.rng, 0.5);
        if !late {
            return self.perform(host, id, work);
        }
        self.ledger.tally.works_late += 1;
        let after = Duration::from_millis(rand::RngExt::random_range(&mut self.rng, 1..LATE_MS));
        let (at, generation) = (self.now + after, self.hosts[host].generation);
        self.schedule(at, Event::Operation { host, generation, id, work: Box::new(work) });
    }

    /// Performs an operation, and reports the outcome to the node.
    pub(super) fn perform(&mut self, host: usize, id: OperationId, work: Operation) {
        let forgets = self.forgets_to_answer(&work);
        let refuses = self.refuses(&work);
        let outcome = if refuses { Err(unable()) } else { self.drive(host, work) };
        self.program(host);
        let now = self.local(host);
        if !forgets {
            self.process_mut(host).node.worked(id, outcome, now);
        }
    }

    fn forgets_to_answer(&self, work: &Operation) -> bool {
        let planted = match work {
            Operation::MakeEndpoint { .. } => Mutation::NeverMakes,
            Operation::Join { .. } => Mutation::NeverJoins,
            Operation::Leave { .. } => Mutation::NeverLeaves,
            Operation::EndEndpoint { .. } => Mutation::NeverEnds,
            Operation::MakeNetwork(_)
            | Operation::EndNetwork(_)
            | Operation::LetGo(_)
            | Operation::Allocate { .. }
            | Operation::Publish { .. }
            | Operation::Unpublish { .. } => return false,
        };
        self.planted.is(planted)
    }

    /// Returns whether to fail this operation. Teardown operations never fail.
    fn refuses(&mut self, work: &Operation) -> bool {
        let makes = matches!(
            work,
            Operation::MakeNetwork(_) | Operation::MakeEndpoint { .. } | Operation::Join { .. }
        );
        let refuses = makes && self.odd_drivers && rand::RngExt::random_bool(&mut self.rng, 0.08);
        self.ledger.tally.works_refused += u64::from(refuses);
        refuses
    }

    fn drive(&mut self, host: usize, work: Operation) -> Outcome {
        let is_outdated = self.planted.is(Mutation::CreatesFromOldDefinition);
        let first = if let Operation::MakeNetwork(definition) = &work {
            self.ledger.defined.get(&definition.id).filter(|_| is_outdated).cloned()
        } else {
            None
        };
        let planner = &mut self.process_mut(host).planner;
        match work {
            Operation::MakeNetwork(definition) => {
                let definition = first.unwrap_or(*definition);
                let made = planner.create_network(&definition);
                self.must(host, "create a network", made);
                self.replay_peer_entries(host, definition.id);
            }
            Operation::EndNetwork(network) => {
                let ended = planner.delete_network(network);
                self.must(host, "delete a network", ended);
            }
            // Ignore the result of releasing the network's devices, because no caller waits for it.
            Operation::LetGo(network) => drop(planner.release_network(network)),
            Operation::MakeEndpoint { endpoint, .. } => {
                let addresses = addresses(&endpoint);
                let made = planner.create_endpoint(endpoint.network, endpoint.id, addresses);
                return made.map(|()| Done::Made(endpoint.mac)).map_err(refused);
            }
            Operation::EndEndpoint { network, endpoint } => {
                // The planner does not know the endpoint if it rejected the endpoint's creation, or
                // if the endpoint has not been restored since a restart. Neither case is an error.
                let ended = planner.delete_endpoint(network, endpoint);
                if !matches!(ended, Err(PlanError::NoEndpoint(_) | PlanError::NoNetwork(_))) {
                    self.must(host, "delete an endpoint", ended);
                }
            }
            Operation::Join { endpoint, sandbox, .. } => {
                self.process_mut(host).vanished.remove(&endpoint.id);
                let planner = &mut self.process_mut(host).planner;
                let place = Sandbox {
                    path: PathBuf::from(&sandbox.key),
                    ifname: sandbox.ifname.clone(),
                    default_route: DefaultRoute::Gateway,
                    routes: Vec::new(),
                };
                let joined = planner.join(endpoint.network, endpoint.id, place);
                let value = self.must(host, "join an endpoint", joined);
                let (table, key) = (PEER_TABLE.to_owned(), endpoint.id.to_string());
                let forgets = self.planted.is(Mutation::ForgetsEntry);
                let entry = (!forgets).then_some(TableEntry { table, key, value });
                return Ok(Done::Joined(sandbox, entry.into_iter().collect()));
            }
            Operation::Leave { network, endpoint, keep } => {
                if keep {
                    let kept = planner.retain_network(network);
                    self.must(host, "keep a network", kept);
                }
                let process = self.process_mut(host);
                let left = process.planner.leave(network, endpoint);
                // If the sandbox vanished, the driver has already detached the endpoint, so this
                // second detach is allowed to fail.
                if !process.vanished.remove(&endpoint) {
                    self.must(host, "remove an endpoint from its sandbox", left);
                }
            }
            Operation::Allocate { .. }
            | Operation::Publish { .. }
            | Operation::Unpublish { .. } => {
                let what = format!("host {host} requests an operation that is not simulated");
                self.fail(Invariant::NoFault, what);
            }
        }
        Ok(Done::Whole)
    }

    /// Unwraps the result of the planner, which computes kernel operations. An error fails the run,
    /// because it means that the node's request contradicts its earlier requests.
    fn must<T>(&self, host: usize, what: &str, outcome: Result<T, PlanError>) -> T {
        outcome.unwrap_or_else(|error| {
            let what = format!("host {host} cannot {what}: {error}");
            self.fail(Invariant::AskedOnce, what)
        })
    }

    /// Passes a network's existing peer entries to the planner.
    fn replay_peer_entries(&mut self, host: usize, network: NetworkId) {
        let entries = if self.planted.is(Mutation::SkipsStoredEntries) {
            self.node(host).db().walk_counting(network, PEER_TABLE)
        } else {
            self.node(host).driver_entries(network, PEER_TABLE)
        };
        let process = self.process_mut(host);
        for entry in entries {
            let (event, table) = (PeerEvent::Create, PEER_TABLE);
            // Ignore the error, because the planner itself counts the events that it rejects.
            drop(process.planner.event_notify(event, network, table, &entry.key, &entry.value));
        }
    }

    /// Removes an endpoint's sandbox and interface, as if its container had been killed.
    pub fn vanish(&mut self, host: usize, id: EndpointId) {
        let endpoint = self.node(host).endpoints().get(id).cloned();
        let Some((network, sandbox)) = endpoint.and_then(|e| Some((e.network, e.sandbox?))) else {
            return;
        };
        self.note_on(host, format!("the sandbox of {} vanishes", id.short()));
        self.ledger.tally.vanished += 1;
        // The driver detects that the sandbox is missing, and detaches the endpoint from it without
        // being asked.
        if self.process_mut(host).planner.leave(network, id).is_ok() {
            self.process_mut(host).vanished.insert(id);
            self.program(host);
            let now = self.local(host);
            self.process_mut(host).node.sandbox_vanished(id, sandbox.key, now);
            self.drain(host);
        }
    }
}

fn addresses(endpoint: &Endpoint) -> Addresses {
    Addresses {
        v4: endpoint.address,
        v6: endpoint.address_ipv6,
        mac: endpoint.mac.unwrap_or(Mac::from_bytes([0; 6])),
        stamp: endpoint.stamp,
        replaces: None,
    }
}

fn unable() -> AgentError {
    AgentError::forbidden("the kernel has no room")
}

fn refused(error: PlanError) -> AgentError {
    AgentError::forbidden(error.to_string())
}
