//! Connects the node, the planner and the fake kernel, like the agent's dispatcher and executor.

use ipnetwork::IpNetwork;
use weft_api::{Definition, EndpointId, NetworkId, NodeId, Vni};
use weft_networkdb::{Cause, Change, TableEvent};
use weft_node::host_routes::{self, OwnRoutes};
use weft_planner::names;
use weft_planner::op::{KernelOp, Origin, Vxlan};
use weft_planner::wireguard::{Encryption, PublicKey, Secret};

use super::Nodes;
use super::invariant::{Check, Invariant, ensure};
use super::mutation::Mutation;

/// The port of encrypted tunnels, on each host.
const WIREGUARD_PORT: u16 = 51820;

impl Nodes {
    /// Returns the number of a network's FDB entries in a host's kernel.
    pub fn peers_programmed(&self, host: usize, network: NetworkId) -> usize {
        let observed = self.hosts[host].kernel.observe();
        let there = observed.namespaces.get(&names::namespace(network));
        there.into_iter().flat_map(|there| there.vxlans.values()).map(|v| v.fdb.len()).sum()
    }

    /// Removes a network's FDB entries without the agent's knowledge.
    pub fn damage_kernel(&mut self, host: usize, network: NetworkId) {
        let namespace = names::namespace(network);
        let kernel = &mut self.hosts[host].kernel;
        let observed = kernel.observe();
        let there = observed.namespaces.get(&namespace);
        for (device, vxlan) in there.into_iter().flat_map(|there| &there.vxlans) {
            for entry in vxlan.fdb.clone() {
                let (namespace, device) = (namespace.clone(), device.clone());
                let gone = kernel.apply(&KernelOp::RemoveFdb { namespace, device, entry });
                gone.expect("removal is idempotent");
            }
        }
    }

    /// Passes a change of a table entry to the planner, which computes the kernel operations.
    ///
    /// The database hides a node's entries when that node fails, and restores them when the node
    /// recovers. Both changes are ignored here, so the kernel keeps forwarding to the node.
    pub(super) fn table_event(&mut self, host: usize, event: &TableEvent) {
        match event.cause {
            Cause::Hidden | Cause::Returned => return,
            Cause::Written | Cause::Left | Cause::Superseded | Cause::Detached => {}
        }
        self.check_entry_stays_deleted(host, event);
        let planner = &mut self.process_mut(host).planner;
        // Ignore the error, because the planner itself counts the events that it rejects.
        drop(planner.event_notify(
            event.change,
            event.network,
            &event.table,
            &event.key,
            &event.value,
        ));
        if self.planted.is(Mutation::ReplaysRecord) && event.change == Change::Delete {
            let again = TableEvent { change: Change::Create, ..event.clone() };
            self.table_event(host, &again);
        }
    }

    /// Checks that a replicated table entry does not reappear after the node that wrote it has
    /// deleted it.
    fn check_entry_stays_deleted(&mut self, host: usize, event: &TableEvent) {
        // A running container's declaration may be removed and written again.
        if *event.table == *weft_node::DECLARATIONS_TABLE {
            return;
        }
        let id = (event.network, event.key.to_string());
        match (event.change, event.cause) {
            (Change::Delete, Cause::Written) if !self.ledger.restored.contains(&id.1) => {
                self.process_mut(host).deleted_keys.insert(id);
            }
            (Change::Create | Change::Update, _)
                if self.process(host).deleted_keys.contains(&id) =>
            {
                let what = format!("entry {} is back on host {host} after its delete", event.key);
                self.fail(Invariant::NothingResurrects, what);
            }
            (Change::Create | Change::Update | Change::Delete, _) => {}
        }
    }

    /// Applies the planner's pending operations.
    pub(super) fn program(&mut self, host: usize) {
        let now = self.elapsed();
        loop {
            let there = &mut self.hosts[host];
            let Some(process) = there.process.as_mut() else { return };
            let Some(op) = process.planner.poll_output() else { return };
            self.trace.add(host, now, format!("{op:?}").as_bytes());
            if let Some(op) = self.mutate_op(host, op) {
                self.apply(host, &op);
            }
        }
    }

    fn apply(&mut self, host: usize, op: &KernelOp) {
        if let Err(error) = self.hosts[host].kernel.apply(op) {
            let what = format!("kernel of host {host} refuses {op:?}: {error}");
            self.fail(Invariant::NoFault, what);
        }
        self.check_baseline(host);
        if let KernelOp::EnsureVxlan { namespace, vxlan } = op {
            self.check_vni_is_unique(host, namespace, vxlan.vni);
            self.check_tunnel_encryption(host, namespace, vxlan);
            self.check_no_plaintext(host);
        }
    }

    /// Checks that all VXLAN devices with the same VNI belong to the same network. Otherwise frames
    /// would cross between networks.
    fn check_vni_is_unique(&mut self, host: usize, namespace: &str, vni: Vni) {
        // A forced removal lets the successor reuse the VNIs that the removed node still uses.
        if self.is_outside(host) {
            return;
        }
        self.hosts[host].tunnels.insert(vni, namespace.to_owned());
        let other = self.hosts.iter().find_map(|there| {
            let of = there.tunnels.get(&vni).filter(|of| *of != namespace)?;
            Some((there.index, of.clone()))
        });
        if let Some((there, of)) = other {
            let what = format!(
                "VNI {vni} is {namespace}'s on host {host} and {of}'s on host {there}: frames cross"
            );
            self.fail(Invariant::NetworksApart, what);
        }
    }

    /// Checks that an encrypted network's VXLAN device never sends plaintext.
    fn check_tunnel_encryption(&mut self, host: usize, namespace: &str, vxlan: &Vxlan) {
        let of = self.ledger.vnis.get(&vxlan.vni).and_then(|id| self.ledger.defined.get(id));
        // A host that missed an eviction can have another network with the same VNI.
        let of = of.filter(|it| !self.is_outside(host) || names::namespace(it.id) == namespace);
        if of.is_some_and(Definition::is_encrypted) && vxlan.origin != Origin::Wireguard {
            let what = format!("host {host} sends VNI {} in plain text", vxlan.vni);
            self.fail(Invariant::EncryptedStaysSo, what);
        }
    }

    /// Passes this node's and its peers' encryption keys to the planner.
    pub(super) fn update_encryption(&mut self, host: usize) {
        let private = Secret::from_bytes([1; 32]);
        let process = self.process_mut(host);
        let peers = process.node.encrypted_peers();
        process.planner.set_encryption(Encryption { private, port: WIREGUARD_PORT, peers });
        self.program(host);
    }

    /// Publishes this node's public key.
    pub(super) fn publish_tunnel_end(&mut self, host: usize) {
        if self.stale_records.contains(&host) {
            return;
        }
        let now = self.local(host);
        let node = &mut self.process_mut(host).node;
        let end = (key_of(node.id()), WIREGUARD_PORT);
        if let Err(error) = node.publish_tunnel(4789, end, now) {
            let what = format!("host {host} cannot publish its tunnel endpoint: {error}");
            self.fail(Invariant::NoFault, what);
        }
    }

    /// Checks that every host that encrypts has the keys of all other hosts.
    pub(super) fn keys_are_known(&self) -> Check {
        let members: Vec<usize> = self.members().collect();
        for &host in &members {
            let Some(device) = self.hosts[host].kernel.observe().wireguard else { continue };
            for other in members.iter().filter(|other| **other != host) {
                let key = PublicKey::from_bytes(key_of(self.node(*other).id()));
                let peer = device.device.encryption.peers.get(&key);
                let vtep = self.hosts[*other].vtep();
                ensure(
                    peer.is_some_and(|peer| peer.vtep == vtep),
                    Invariant::KernelAsPlanned,
                    || format!("host {host} encrypts, and has no key of host {other}"),
                )?;
            }
        }
        Ok(())
    }

    /// Compares a host's kernel with the planner's desired state, and repairs any differences.
    pub(super) fn reconcile(&mut self, host: usize) {
        if let Some(process) = self.hosts[host].process.as_ref().filter(|it| it.is_resumed) {
            self.repair_kernel(host, &Vec::from_iter(process.node.endpoints().unrestored()));
        }
    }

    /// Makes the kernel match the plan, except for the devices of these endpoints.
    pub(super) fn repair_kernel(&mut self, host: usize, unrestored: &[(NetworkId, EndpointId)]) {
        let observed = self.hosts[host].kernel.observe();
        let process = self.process_mut(host);
        let compared = process.planner.without_unrestored(&observed, unrestored);
        let repair = process.planner.reconcile(&compared, process.knowledge);
        for op in repair.ops {
            if let Some(op) = self.mutate_op(host, op) {
                self.apply(host, &op);
            }
        }
    }

    /// Removes Weft's kernel state from a host that is no longer a member, as the agent would at
    /// its next start.
    pub(super) fn sweep(&mut self, host: usize) {
        self.hosts[host].stored_catalog.clear();
        let kernel = &mut self.hosts[host].kernel;
        for name in kernel.observe().namespaces.into_keys() {
            let gone = kernel.apply(&KernelOp::RemoveNamespace { name });
            gone.expect("removal is idempotent");
        }
        kernel.apply(&KernelOp::RemoveWireguard).expect("removal is idempotent");
    }

    /// Announces one of the host's own routes to the cluster. Subnets that are chosen automatically
    /// must not overlap that route.
    pub(super) fn publish_routes(&mut self, host: usize) {
        let now = self.local(host);
        let third = u8::try_from(host % 250).unwrap_or_default();
        let route = IpNetwork::new(std::net::Ipv4Addr::new(10, 128, third % 16, 0).into(), 28);
        let on_link = [route.expect("a prefix of IPv4")].into();
        let routes = OwnRoutes { on_link, ..OwnRoutes::default() };
        let node = &mut self.process_mut(host).node;
        if let Err(error) = node.write(host_routes::publish(node, &routes), now) {
            let what = format!("host {host} cannot publish its routes: {error}");
            self.fail(Invariant::NoFault, what);
        }
    }
}

/// A placeholder for a node's public key. The simulator never uses it for encryption.
fn key_of(node: NodeId) -> [u8; 32] {
    let mut key = [0; 32];
    key[..16].copy_from_slice(node.as_bytes());
    key
}
