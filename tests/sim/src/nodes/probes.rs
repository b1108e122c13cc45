//! Runs each host's tunnel prober over the simulated network.

use std::time::Duration;

use weft_api::{Boot, Mac, NodeId};
use weft_collections::{SortedMap, SortedSet};
use weft_node::Observation;
use weft_node::reachability::{Reachability, Targets};

use super::Nodes;

const STEP: Duration = Duration::from_millis(25);

/// The probers of the agents, and the probe devices of the kernels.
#[derive(Debug, Default)]
pub struct Probers {
    agents: SortedMap<usize, (Boot, Reachability)>,
    /// Each host's index and FDB entries, which outlive its agent.
    kernels: SortedMap<NodeId, (usize, SortedSet<Mac>)>,
    /// The hosts whose tunnel port is blocked.
    pub blocked: SortedSet<usize>,
}

impl Probers {
    /// Removes a host's probe device, as a power loss does.
    pub fn power_off(&mut self, host: usize) {
        self.kernels.retain(|_, (index, _)| *index != host);
    }
}

impl Nodes {
    /// Like [`Self::run`], while all running agents probe their tunnels.
    pub fn run_probing(&mut self, probers: &mut Probers, span: Duration) {
        for _ in 0..span.as_millis() / STEP.as_millis() {
            self.run(STEP);
            for host in 0..self.len() {
                if self.runs(host) && !self.is_stalled(host) {
                    self.probe(host, probers);
                }
            }
        }
    }

    fn probe(&mut self, host: usize, Probers { agents, kernels, blocked }: &mut Probers) {
        let (now, node) = (self.local(host), self.node(host));
        let (peers, boot) =
            (Targets::of(node), node.db().member(node.id()).expect("a member").boot);
        let entries = peers.members.keys().map(|id| Targets::reply_mac(*id, peers.host_boot));
        kernels.insert(peers.own, (host, entries.collect()));
        agents.retain(|index, (known, _)| *index != host || *known == boot);
        let (_, prober) = agents.entry(host).or_insert_with(|| (boot, Reachability::new(1, now)));
        prober.set_targets(peers);
        for probe in prober.handle_timeout(now) {
            let Some((peer, entries)) = kernels.get(&probe.tunnel.node) else { continue };
            let passes = |from, to| self.reaches(from, to) && !blocked.contains(&to);
            if passes(host, *peer)
                && passes(*peer, host)
                && entries.contains(&probe.target.reply_mac)
            {
                prober.handle_reply(probe.id, true, now);
            }
        }
        self.process_mut(host).node.observe(Observation::Verdicts(prober.verdicts(now)), now);
        self.drain(host);
    }
}
