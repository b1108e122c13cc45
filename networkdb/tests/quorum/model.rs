//! The model: hosts that can restart at any time, and a network that keeps every packet.
//!
//! A packet can be delivered at any later time, repeatedly or never. That covers loss, duplication,
//! reordering, partitions and dead hosts. A crash before a commit equals a loss and a restart.

use std::sync::Mutex;

use stateright::{Checker, HasDiscoveries, Model, Property};
use weft_networkdb::quorum::{Change, Decision, Epoch};

use crate::host::{Host, id};
use crate::properties;
use crate::scenarios::Scenario;
use crate::transitions::{Input, Transitions};

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct State {
    pub(crate) hosts: Vec<usize>,
    /// Every decision that any host has ever output.
    pub(crate) decisions: Vec<usize>,
    packets: Vec<usize>,
    started_requests: Vec<usize>,
}

/// Adds a number to a sorted set, and returns whether it is new.
fn insert(set: &mut Vec<usize>, number: usize) -> bool {
    set.binary_search(&number).map_err(|at| set.insert(at, number)).is_err()
}

pub(crate) struct Cluster {
    pub(crate) scenario: Scenario,
    pub(crate) transitions: Mutex<Transitions>,
}

impl Model for Cluster {
    type State = State;
    type Action = (usize, Input);

    fn init_states(&self) -> Vec<State> {
        let (mut state, mut all) = (State::default(), self.transitions.lock().unwrap());
        let epoch = Epoch { number: 1, ..Epoch::default() };
        let voters = (0..self.scenario.voters).map(id).collect();
        let first = Decision { epoch, author: id(0), change: Change::Enable, voters };
        for node in 0..self.scenario.nodes {
            let mut host = Host::new(id(node));
            if self.scenario.voters > 0 {
                insert(&mut state.decisions, all.decisions.number(first.clone()));
                host.decisions.insert(epoch, first.clone());
                host.restart();
            }
            state.hosts.push(all.hosts.number(host));
        }
        vec![state]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Self::Action>) {
        let mut all = self.transitions.lock().unwrap();
        actions.extend((0..state.hosts.len()).map(|node| (node, Input::Restart)));
        for (request, (node, _)) in self.scenario.requests.iter().enumerate() {
            if !state.started_requests.contains(&request) {
                actions.push((*node, Input::Request(request)));
            }
        }
        actions.extend(state.packets.iter().map(|one| (all.recipient(*one), Input::Packet(*one))));
        actions.retain(|&(node, input)| {
            all.get(&self.scenario, state.hosts[node], input).host != state.hosts[node]
        });
    }

    fn next_state(&self, state: &State, (node, input): Self::Action) -> Option<State> {
        let (mut next, mut all) = (state.clone(), self.transitions.lock().unwrap());
        let step = all.get(&self.scenario, state.hosts[node], input).clone();
        next.hosts[node] = step.host;
        if let Input::Request(request) = input {
            insert(&mut next.started_requests, request);
        }
        for decision in &step.decisions {
            insert(&mut next.decisions, *decision);
        }
        // A delivery that leaves its recipient unchanged can only add packets, which disables no
        // action. So making all such deliveries at once hides no behaviour.
        let mut pending = state.packets.clone();
        pending.retain(|packet| all.recipient(*packet) == node);
        pending.extend(step.packets.iter().filter(|one| insert(&mut next.packets, **one)));
        while let Some(packet) = pending.pop() {
            let host = next.hosts[all.recipient(packet)];
            let step = all.get(&self.scenario, host, Input::Packet(packet));
            if step.host == host {
                pending.extend(step.packets.iter().filter(|one| insert(&mut next.packets, **one)));
            }
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut all = properties::all();
        all.retain(|one| self.scenario.bug.is_none_or(|bug| bug.violates() == one.name));
        all
    }
}

/// Visits every reachable state. The error names a violated property and lists the steps to it.
pub(crate) fn check(scenario: Scenario) -> Result<(), String> {
    let cluster = Cluster { scenario, transitions: Mutex::default() };
    let checker = cluster.checker().finish_when(HasDiscoveries::AnyFailures).spawn_dfs().join();
    eprintln!("{} states", checker.unique_state_count());
    let mut found = checker.discoveries();
    let has_progress = found.remove(properties::PROGRESS).is_some();
    let Some((property, path)) = found.into_iter().min_by_key(|(name, _)| *name) else {
        return if has_progress { Ok(()) } else { Err("too few decisions".to_owned()) };
    };
    let Cluster { scenario, transitions } = checker.model();
    let packets = &transitions.lock().unwrap().packets.values;
    let steps = path.into_actions().into_iter().map(|(node, input)| match input {
        Input::Restart => format!("\n{node} restarts"),
        Input::Request(request) => format!("\n{node} starts {:?}", scenario.requests[request].1),
        Input::Packet(packet) => format!("\n{node} receives {:?}", packets[packet]),
    });
    Err(format!("violated: {property}{}", steps.collect::<String>()))
}
