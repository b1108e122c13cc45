//! Runs the production code once for each pair of a host's state and an input, and caches the
//! result. A state of the model is then a few small numbers.

#![expect(clippy::disallowed_types, reason = "the hash maps are never iterated")]

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

use weft_networkdb::quorum::{
    Body, Change, DEMOTION_DELAY, Decision, Health, Member, Members, Rank,
};

use crate::bugs::Bug;
use crate::host::{Host, LIVE, Packet, all_live, id, index};
use crate::scenarios::{Request, Scenario};

/// Numbers distinct values.
pub(crate) struct Interner<T> {
    pub(crate) values: Vec<T>,
    numbers: HashMap<T, usize>,
}

impl<T> Default for Interner<T> {
    fn default() -> Self {
        Self { values: Vec::new(), numbers: HashMap::new() }
    }
}

impl<T: Clone + Eq + Hash> Interner<T> {
    pub(crate) fn number(&mut self, value: T) -> usize {
        *self.numbers.entry(value).or_insert_with_key(|value| {
            self.values.push(value.clone());
            self.values.len() - 1
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Input {
    Restart,
    /// A position in the scenario's requests.
    Request(usize),
    Packet(usize),
}

pub(crate) struct Transition {
    pub(crate) host: usize,
    pub(crate) packets: Vec<usize>,
    pub(crate) decisions: Vec<usize>,
}

#[derive(Default)]
pub(crate) struct Transitions {
    pub(crate) hosts: Interner<Host>,
    pub(crate) packets: Interner<Packet>,
    pub(crate) decisions: Interner<Decision>,
    /// By the host's state, then by input.
    cache: Vec<Vec<Option<Arc<Transition>>>>,
}

impl Transitions {
    pub(crate) fn recipient(&self, packet: usize) -> usize {
        index(self.packets.values[packet].to)
    }

    pub(crate) fn get(&mut self, of: &Scenario, host: usize, input: Input) -> &Arc<Transition> {
        let column = match input {
            Input::Restart => 0,
            Input::Request(request) => 1 + request,
            Input::Packet(packet) => 1 + of.requests.len() + packet,
        };
        self.cache.resize(self.hosts.values.len(), Vec::new());
        if self.cache[host].len() <= column {
            self.cache[host].resize(column + 1, None);
        }
        if self.cache[host][column].is_none() {
            self.cache[host][column] = Some(Arc::new(self.run(of, host, input)));
        }
        self.cache[host][column].as_ref().unwrap()
    }

    fn run(&mut self, scenario: &Scenario, host: usize, input: Input) -> Transition {
        let mut host = self.hosts.values[host].clone();
        let node = index(host.id);
        let view = |change: Option<&Change>| worst_view(scenario, node, change);
        match input {
            Input::Restart => {
                scenario.bug.inspect(|bug| bug.damage_disk(&mut host));
                host.restart();
            }
            Input::Request(request) => match &scenario.requests[request].1 {
                Request::Propose(change) => {
                    // A refusal changes nothing, so the model repeats the request later.
                    let _ = host.quorum.propose(change.clone(), &view(Some(change)));
                }
                Request::Automatic(failed) => {
                    let mut members = view(None);
                    for peer in *failed {
                        let member = members.0.get_mut(&id(*peer)).unwrap();
                        member.health = Health::Failed(DEMOTION_DELAY);
                        if scenario.bug == Some(Bug::FailedVoterLosesRank) {
                            member.rank = Rank::Disposable;
                        }
                    }
                    if let Some(change) = members.next_change(host.quorum.history(), host.id) {
                        host.quorum.propose(change, &members).unwrap();
                    }
                }
                Request::Resume => host.quorum.resume(&view(None)),
            },
            Input::Packet(packet) => {
                let mut packet = self.packets.values[packet].clone();
                scenario.bug.inspect(|bug| bug.damage_delivery(&mut packet, &host));
                let members = if let Body::Prepare { change, .. } = &packet.message.body {
                    view(change.as_ref())
                } else {
                    view(None)
                };
                host.quorum.handle_message(packet.from, packet.message, &members);
            }
        }
        let (packets, decisions) = host.commit();
        drop_unused_vote(&mut host);
        Transition {
            host: self.hosts.number(host),
            packets: packets.into_iter().map(|one| self.packets.number(one)).collect(),
            decisions: decisions.into_iter().map(|one| self.decisions.number(one)).collect(),
        }
    }
}

/// Merges states that differ only in a stored vote that a restart ignores.
fn drop_unused_vote(host: &mut Host) {
    let (mut with, mut without) = (host.clone(), Host { vote: None, ..host.clone() });
    with.restart();
    without.restart();
    if with.quorum == without.quorum {
        host.vote = None;
    }
}

/// A failure detector that reports a peer as failed whenever that helps a change to pass.
fn worst_view(scenario: &Scenario, node: usize, change: Option<&Change>) -> Members {
    let known = (0..scenario.nodes).filter(|peer| !scenario.unknown.contains(&(node, *peer)));
    let mut members = all_live(known);
    let disposable = Member { rank: Rank::Disposable, ..LIVE };
    members.0.extend(scenario.disposable.iter().map(|peer| (id(*peer), disposable)));
    if !matches!(change, Some(Change::Leave(_) | Change::Promote(_))) {
        let gone = Member { health: Health::Gone, ..LIVE };
        members.0.extend(scenario.departing.iter().map(|peer| (id(*peer), gone)));
    }
    let failed = match change {
        Some(Change::Demote(old) | Change::Replace { old, .. }) => vec![*old],
        Some(Change::Remove { targets, .. }) => targets.iter().copied().collect(),
        Some(Change::Enable | Change::Reelect { .. } | Change::Promote(_) | Change::Leave(_))
        | None => Vec::new(),
    };
    for peer in failed.into_iter().filter(|peer| *peer != id(node)) {
        members.0.entry(peer).or_insert(LIVE).health = Health::Failed(DEMOTION_DELAY);
    }
    members
}
