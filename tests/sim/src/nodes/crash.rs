//! Crashes an agent at any step, and restarts it.

use std::time::{Duration, Instant};

use rand::Rng;
use weft_api::{Boot, NodeId};
use weft_networkdb::{KeyRing, StreamInput};
use weft_node::catalog::Catalog;
use weft_node::records::Declaration;
use weft_node::{Node, NodeConfig, RestoreError};
use weft_planner::{Host as OverlayHost, Planner};

use super::eviction::Record;
use super::host::{Identity, Process};
use super::invariant::Invariant;
use super::ledger::WriteCause;
use super::mutation::Mutation;
use super::{Event, Nodes};

/// The point at which an agent is killed (`kill -9`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Crash {
    /// Between two inputs.
    Now,
    /// The agent is killed between two inputs, and the disk loses the commits made since the agent
    /// last sent a packet or response.
    LosingUntold,
    /// The agent is killed before a disk commit, so nothing is written or sent.
    BeforeCommit,
    /// The agent is killed during a disk commit. The store discards the partial commit.
    Torn,
    /// The agent is killed after a disk commit, before it sends anything.
    AfterCommit,
    /// The agent is killed after a disk commit, once it has sent this many of the packets and
    /// responses that follow the commit.
    AfterSome(usize),
}

/// The point at which an agent crashes while it commits its writes and sends its outputs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CrashPoint {
    BeforeCommit,
    Torn,
    AfterCommit,
    AfterSome(usize),
}

/// The interval at which the kernel state is reconciled.
pub(super) const RECONCILE: Duration = Duration::from_secs(5);
/// How long a released address stays unused before it is allocated again. The delay is longer than
/// any `weft leave` takes.
pub(super) const REUSE_DELAY: Duration = Duration::from_secs(20);

impl Nodes {
    /// Crashes an agent, immediately or at its next commit. Its host's kernel keeps forwarding.
    pub fn crash(&mut self, host: usize, how: Crash) {
        self.crash_at(host, 0, how);
    }

    /// Crashes an agent after `after` more commits. Immediate kinds of crash ignore `after`.
    pub fn crash_at(&mut self, host: usize, after: u32, how: Crash) {
        self.note_on(host, format!("crash {how:?} after {after} commits"));
        let crash_point = match how {
            Crash::Now => {
                self.ledger.tally.crashes_between += 1;
                return self.kill(host);
            }
            Crash::LosingUntold => {
                self.lose_unannounced(host);
                return self.kill(host);
            }
            Crash::BeforeCommit => CrashPoint::BeforeCommit,
            Crash::Torn => CrashPoint::Torn,
            Crash::AfterCommit => CrashPoint::AfterCommit,
            Crash::AfterSome(count) => CrashPoint::AfterSome(count),
        };
        self.hosts[host].crash_point = Some((after, crash_point));
    }

    /// Returns the number of a host's commits, across all restarts.
    pub fn commits(&self, host: usize) -> u64 {
        self.hosts[host].commits
    }

    /// Restarts a member's agent from its disk.
    pub fn restart(&mut self, host: usize) {
        self.note_on(host, "restart");
        self.hosts[host].crash_point = None;
        let identity = self.hosts[host].identity;
        let Some(identity) = identity.filter(|_| self.hosts[host].is_joined()) else {
            return self.end_membership(host);
        };
        self.start(host, identity);
        let lost = self.lose_sandboxes(host);
        self.resume(host, &lost);
        self.drain(host);
    }

    /// Starts a crashed agent on a host that has lost its containers and its kernel state.
    pub fn reboot(&mut self, host: usize) {
        self.note_on(host, "reboot");
        self.hosts[host].boot_id.push('+');
        self.sweep(host);
        let Some(identity) = self.hosts[host].identity else { return };
        self.start(host, identity);
        let lost = self.hosts[host].endpoints().iter().map(|endpoint| endpoint.id).collect();
        self.resume(host, &lost);
        self.drain(host);
    }

    /// Ends a node's membership, and deletes its endpoints and stored state.
    pub(super) fn end_membership(&mut self, host: usize) {
        if self.hosts[host].process.is_some() {
            self.process_mut(host).planner.clear();
            self.program(host);
            // A real agent keeps running after its membership ends, and its next reconciliation
            // removes the kernel objects left from before its restarts. Run that reconciliation
            // here.
            self.repair_kernel(host, &[]);
        }
        let removals: Vec<_> = self.hosts[host].disk.records();
        for (space, key, _) in removals {
            self.write(host, weft_api::Write { space, key, value: None }, WriteCause::Undone);
        }
        self.hosts[host].identity = None;
        let is_stale = std::mem::take(&mut self.hosts[host].is_stale);
        self.drop_process(host);
        if is_stale {
            self.sweep(host);
        }
    }

    /// Starts a host's agent from its disk. The agent gets the node id of `identity`, and the next
    /// value of its boot counter, which counts the agent's starts.
    pub(super) fn start(&mut self, host: usize, identity: Identity) {
        self.start_with(host, identity, Node::new);
    }

    /// Like [`Self::start`], with another constructor of the node.
    pub(super) fn start_with(
        &mut self,
        host: usize,
        identity: Identity,
        new: impl FnOnce(NodeConfig, Vec<Record>, Instant) -> Result<Node, RestoreError>,
    ) {
        let identity = Identity { boots: identity.boots + 1, ..identity };
        let mut seed = [0; 32];
        self.rng.fill_bytes(&mut seed);
        let mut nonce = self.rng.next_u64();
        if !self.unmarked.contains(&host) {
            nonce = weft_node::boot::boot_nonce(nonce, Some(&self.hosts[host].boot_id));
        }
        let config = NodeConfig {
            cluster: self.cluster,
            node: identity.node,
            boot: Boot { counter: identity.boots, nonce },
            name: format!("host-{host}"),
            advertise: self.hosts[host].addr,
            keys: KeyRing::new(1, self.hosts[host].token.clone()),
            seed,
            rest: if self.planted.is(Mutation::SkipsRest) { Duration::ZERO } else { REUSE_DELAY },
        };
        let mut planner = Planner::new(OverlayHost {
            node: identity.node,
            vtep: self.hosts[host].vtep(),
            vxlan_port: 4789,
            uplink_mtu: 1500,
        });
        planner.inherit_encryption(&self.hosts[host].kernel.observe());
        let records = self.hosts[host].disk.records();
        let mut node = match new(config, records, self.local(host)) {
            Ok(node) => node,
            Err(error) => {
                let what = format!("host {host} does not start: {error}");
                self.fail(Invariant::NoFault, what);
            }
        };
        if let Some(max) = self.records_max {
            node.set_records_max(max);
        }
        let forget_after_seconds = self.forget_after_seconds;
        if !self.stale_records.contains(&host) {
            let last = node.declaration_of(node.id());
            node.declare(Declaration { forget_after_seconds, ..last }, self.local(host));
        }
        let stored = std::mem::take(&mut self.hosts[host].stored_catalog);
        if self.hosts[host].id() == Some(identity.node) {
            node.restore_catalog(&Catalog::decode(&stored), self.local(host));
        }
        let now = self.now;
        let there = &mut self.hosts[host];
        there.identity = Some(identity);
        there.generation += 1;
        there.wake = None;
        there.process = Some(Process::new(node, planner));
        let generation = there.generation;
        self.publish_catalog(host);
        self.update_encryption(host);
        self.schedule(now + RECONCILE, Event::Reconcile { host, generation });
        // If the agent crashed right after storing a new network, the network exists although the
        // simulator never saw its creation. Record all stored networks for the invariant checks.
        let definitions: Vec<_> = self.node(host).db().definitions().cloned().collect();
        let is_outside = self.is_outside(host);
        for definition in definitions.into_iter().filter(|_| !is_outside) {
            let held = self.ledger.define(&definition);
            self.hold(held);
        }
    }

    pub(super) fn new_identity(&mut self) -> Identity {
        let mut id = [0; 16];
        self.rng.fill_bytes(&mut id);
        Identity { node: NodeId::from_bytes(id), boots: 0 }
    }

    pub(super) fn kill(&mut self, host: usize) {
        self.note_on(host, "crashes");
        self.ledger.tally.crashes += 1;
        self.drop_process(host);
    }

    pub(super) fn drop_process(&mut self, host: usize) {
        self.hosts[host].process = None;
        self.hosts[host].unannounced.clear();
        self.hosts[host].crash_point = None;
        self.hosts[host].stalled = None;
        self.hosts[host].generation += 1;
        for (peer, stream) in self.connections.drop_host(host) {
            self.schedule_input(peer, Duration::from_millis(1), StreamInput::Closed { stream });
        }
    }

    fn lose_unannounced(&mut self, host: usize) {
        let undo = std::mem::take(&mut self.hosts[host].unannounced);
        for write in undo.into_iter().rev() {
            self.ledger.tally.commits_lost += 1;
            self.write(host, write, WriteCause::Undone);
        }
        self.hosts[host].unannounced.clear();
    }
}
