//! The commands that operators and runtimes send to an agent.

use ipnetwork::IpNetwork;
use weft_api::{EndpointId, NetworkId, NodeId};
use weft_ipam::{BlockPool, ClusterPools};
use weft_networkdb::Reach;
use weft_node::endpoints::{End, Endpoint};

use super::Nodes;
use super::calls::EndpointRequest;
use super::host::Proposed;
use super::mutation::Mutation;

/// VNIs of a simulated cluster.
const VNIS: std::ops::RangeInclusive<u32> = 1000..=1999;
/// The default IPv4 address range of a simulated cluster, and the prefix length of the subnets
/// taken from it. The subnets are small, so that runs exhaust them.
const POOL4: (&str, u8) = ("10.128.0.0/20", 28);
const POOL6: (&str, u8) = ("fd00:1::/56", 64);

impl Nodes {
    /// Returns the pools of a simulated cluster.
    pub fn pools() -> ClusterPools {
        let blocks = |(pool, block_prefix): (&str, u8)| BlockPool {
            pool: pool.parse().expect("a constant"),
            block_prefix,
        };
        ClusterPools { vnis: VNIS, default4: blocks(POOL4), default6: blocks(POOL6) }
    }

    /// `weft init`.
    pub fn init(&mut self, host: usize) {
        self.note_on(host, "init");
        let identity = self.new_identity();
        self.start(host, identity);
        let now = self.local(host);
        let pools = ClusterPools { vnis: self.vnis.clone(), ..Self::pools() };
        let has_quorum = self.starts_with_quorum && !self.planted.is(Mutation::SkipsQuorum);
        let process = self.process_mut(host);
        process.is_resumed = true;
        process.writes.push(super::host::Host::joined_mark());
        process.node.found_cluster(&pools, now);
        if has_quorum {
            self.enable_quorum(host);
        }
        self.drain(host);
        // The operator has received the response, so a simulated crash must not lose the disk
        // writes made so far. Discard the writes that would undo them.
        self.hosts[host].unannounced.clear();
    }

    /// Simulates `weft join` on `host`, which contacts the hosts in `seeds`.
    pub fn join(&mut self, host: usize, seeds: &[usize]) {
        self.note_on(host, format!("join through {seeds:?}"));
        if self.is_split() {
            self.ledger.tally.joins_in_splits += 1;
        }
        // Relax the invariants if the host joins through a node that was removed with
        // `weft forget`. The cluster never learns which nodes the removed node admits, or which
        // address ranges it transfers.
        let mut ids = seeds.iter().filter_map(|seed| self.hosts[*seed].id());
        let any_forgotten = ids.any(|id| self.ledger.forgotten.contains(&id));
        self.ledger.allowance.forced |= any_forgotten;
        if let Some(seed) = seeds.iter().find(|seed| self.runs(**seed)) {
            self.hosts[host].token = self.node(*seed).db().key_ring().primary().1.clone();
        }
        let seeds: Vec<_> = seeds.iter().map(|seed| self.hosts[*seed].addr).collect();
        let identity = self.new_identity();
        self.start(host, identity);
        let now = self.local(host);
        let process = self.process_mut(host);
        process.is_resumed = true;
        process.node.with_db(now, |db| db.join(&seeds, now));
        self.drain(host);
    }

    /// Detaches all endpoints, then runs `weft leave`.
    ///
    /// Detaching comes first because a leaving node cannot transfer addresses that are in use.
    /// Refused if the cluster has other members and none is reachable.
    pub fn leave(&mut self, host: usize) {
        if self.node(host).is_cut_off() {
            return self.note_on(host, "leave refused: no other member answers");
        }
        self.note_on(host, "leave");
        let process = self.process_mut(host);
        process.leaves = true;
        for endpoint in process.node.close() {
            self.end(host, endpoint, End::Always);
        }
        self.leave_when_empty(host);
        self.drain(host);
    }

    /// Continues a pending `weft leave` once the host has no endpoints. A leaving node cannot
    /// transfer addresses that are in use to its peers.
    pub(super) fn leave_when_empty(&mut self, host: usize) {
        let now = self.local(host);
        let is_planted = self.planted.is(Mutation::LeavesWithoutHandOver);
        let process = self.process_mut(host);
        if !process.leaves || !process.node.endpoints().is_empty() {
            return;
        }
        process.leaves = false;
        if is_planted {
            process.node.with_db(now, |db| db.leave(now));
        } else {
            process.node.leave(now);
        }
    }

    /// `weft forget`, for hosts whose agents are permanently stopped.
    pub fn forget(&mut self, host: usize, victims: &[usize], reach: Reach) {
        self.note_on(host, format!("forget {victims:?} {reach:?}"));
        let ids = victims.iter().filter_map(|victim| self.hosts[*victim].id()).collect();
        self.forget_nodes(host, ids, reach);
    }

    /// `weft forget` by node id, which also works for nodes whose disks are lost.
    pub(super) fn forget_nodes(&mut self, host: usize, ids: Vec<NodeId>, reach: Reach) {
        let now = self.local(host);
        let victims = ids.clone();
        let process = self.process_mut(host);
        if !process.node.ipam().knows_owners() {
            return self.note_on(host, "has not synced address ownership yet");
        }
        let proposal = process.node.forget(ids, reach, now);
        process.proposals.insert(proposal, Proposed::Forget(victims));
        self.drain(host);
    }

    /// `weft network create`, with an optional subnet.
    pub fn create(&mut self, host: usize, name: &str, pool: Option<IpNetwork>) {
        self.note_on(host, format!("create {name} {pool:?}"));
        self.define(host, name, pool);
        self.drain(host);
    }

    /// `weft network rm`. Refused if this host has an endpoint in the network.
    pub fn delete(&mut self, host: usize, network: NetworkId) {
        self.note_on(host, format!("delete {}", network.short()));
        self.undefine(host, network);
        self.drain(host);
    }

    /// Requests an endpoint as an operator, a CNI runtime or an engine.
    ///
    /// One request in four asks for the last released address, like a container that moves or
    /// restarts. The request is refused if the network is unknown, or is frozen (closed to new
    /// endpoints because it conflicts with another network).
    pub fn attach(&mut self, host: usize, network: NetworkId) {
        let mut id = [0; 16];
        rand::Rng::fill_bytes(&mut self.rng, &mut id);
        let endpoint = EndpointId::from_bytes(id);
        let is_fixed = id[0].is_multiple_of(4);
        let wanted = self.ledger.last_freed(network).filter(|_| is_fixed);
        let fixed = wanted.map(|address| format!(" as {address}")).unwrap_or_default();
        self.note_on(host, format!("attach {} to {}{fixed}", endpoint.short(), network.short()));
        let asked = self.elapsed();
        self.request_endpoint(
            host,
            EndpointRequest { id: endpoint, network, named: wanted, asked },
        );
        self.drain(host);
    }

    /// Deletes an endpoint.
    pub fn detach(&mut self, host: usize, endpoint: EndpointId) {
        self.note_on(host, format!("detach {}", endpoint.short()));
        self.end(host, endpoint, End::Always);
        self.drain(host);
    }

    /// Returns a host's endpoints and their networks.
    pub fn endpoints(&self, host: usize) -> Vec<(EndpointId, NetworkId)> {
        let process = self.hosts[host].process.as_ref();
        let endpoints = process.into_iter().flat_map(|process| process.node.endpoints().all());
        endpoints.map(|Endpoint { id, network, .. }| (*id, *network)).collect()
    }

    /// Returns the addresses of a host's endpoints.
    pub fn addresses(&self, host: usize) -> Vec<IpNetwork> {
        self.node(host).endpoints().all().filter_map(|endpoint| endpoint.address).collect()
    }

    /// Returns the active network with this name on a host.
    pub fn network_named(&self, host: usize, name: &str) -> Option<NetworkId> {
        self.node(host).db().definition_by_name(name).map(|definition| definition.id)
    }
}
