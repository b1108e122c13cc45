//! Between the node, the planner and the fake kernel, as the agent's dispatch and executor are.

use ipnetwork::IpNetwork;
use weft_api::{Definition, NetworkId, NodeId, Vni};
use weft_networkdb::{Cause, Change, TableEvent};
use weft_node::tunnel_ends;
use weft_overlay::names;
use weft_overlay::op::{KernelOp, Origin, Vxlan};
use weft_overlay::wireguard::{Encryption, PublicKey, Secret};

use super::Nodes;
use super::invariant::{Check, Invariant, ensure};
use super::mutation::Mutation;

/// The port of encrypted tunnels, on each host.
const WIREGUARD_PORT: u16 = 51820;

impl Nodes {
    /// Returns to how many peers a host's kernel sends frames of a network.
    pub fn peers_programmed(&self, host: usize, network: NetworkId) -> usize {
        let observed = self.hosts[host].kernel.observe();
        let there = observed.namespaces.get(&names::namespace(network));
        there.into_iter().flat_map(|there| there.vxlans.values()).map(|v| v.fdb.len()).sum()
    }

    /// Removes a network's FDB entries behind the agent's back.
    pub fn damage_kernel(&mut self, host: usize, network: NetworkId) {
        let namespace = names::namespace(network);
        let kernel = &mut self.hosts[host].kernel;
        let observed = kernel.observe();
        let there = observed.namespaces.get(&namespace);
        for (device, vxlan) in there.into_iter().flat_map(|there| &there.vxlans) {
            for entry in vxlan.fdb.clone() {
                let (namespace, device) = (namespace.clone(), device.clone());
                let gone = kernel.apply(&KernelOp::RemoveFdb { namespace, device, entry });
                gone.expect("what is absent is removed, too");
            }
        }
    }

    /// A failed owner's data path stays: what is hidden or returns changes nothing.
    pub(super) fn table_event(&mut self, host: usize, event: &TableEvent) {
        match event.cause {
            Cause::Hidden | Cause::Returned => return,
            Cause::Written | Cause::Left | Cause::Superseded | Cause::Detached => {}
        }
        self.watch_the_dead(host, event);
        let planner = &mut self.process_mut(host).planner;
        // The planner counts what it refuses.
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

    /// What an owner deleted stays deleted.
    fn watch_the_dead(&mut self, host: usize, event: &TableEvent) {
        let id = (event.network, event.key.to_string());
        match (event.change, event.cause) {
            (Change::Delete, Cause::Written) if !self.ledger.taken_up.contains(&id.1) => {
                self.process_mut(host).buried.insert(id);
            }
            (Change::Create | Change::Update, _) if self.process(host).buried.contains(&id) => {
                let what = format!("entry {} is back on host {host} after its delete", event.key);
                self.break_off(Invariant::NothingResurrects, what);
            }
            (Change::Create | Change::Update | Change::Delete, _) => {}
        }
    }

    /// Carries out what the planner wants.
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
            self.break_off(Invariant::NoFault, what);
        }
        if let KernelOp::EnsureVxlan { namespace, vxlan } = op {
            self.tunnel_is_its_networks(host, namespace, vxlan.vni);
            self.tunnel_hides_what_it_must(host, vxlan);
        }
    }

    /// All tunnels of one VNI are in namespaces of one network: what one sends another takes in.
    fn tunnel_is_its_networks(&mut self, host: usize, namespace: &str, vni: Vni) {
        self.hosts[host].tunnels.insert(vni, namespace.to_owned());
        let other = self.hosts.iter().find_map(|there| {
            let of = there.tunnels.get(&vni).filter(|of| *of != namespace)?;
            Some((there.index, of.clone()))
        });
        if let Some((there, of)) = other {
            let what = format!(
                "VNI {vni} is {namespace}'s on host {host} and {of}'s on host {there}: frames cross"
            );
            self.break_off(Invariant::NetworksApart, what);
        }
    }

    /// What leaves by a device of an encrypted network never leaves in plain text.
    fn tunnel_hides_what_it_must(&mut self, host: usize, vxlan: &Vxlan) {
        let of = self.ledger.vnis.get(&vxlan.vni).and_then(|id| self.ledger.defined.get(id));
        if of.is_some_and(Definition::is_encrypted) && vxlan.origin != Origin::Wireguard {
            let what = format!("host {host} sends VNI {} in plain text", vxlan.vni);
            self.break_off(Invariant::EncryptedStaysSo, what);
        }
    }

    /// Tells the planner the keys of this node and of the others.
    pub(super) fn tell_tunnel_ends(&mut self, host: usize) {
        let private = Secret::from_bytes([1; 32]);
        let process = self.process_mut(host);
        let peers = tunnel_ends::encrypted_peers(&process.node);
        process.planner.set_encryption(Encryption { private, port: WIREGUARD_PORT, peers });
        self.program(host);
    }

    /// Tells the cluster this node's key.
    pub(super) fn publish_tunnel_end(&mut self, host: usize) {
        let now = self.local(host);
        let node = &mut self.process_mut(host).node;
        let end = (key_of(node.id()), WIREGUARD_PORT);
        if let Err(error) = tunnel_ends::publish(node, 4789, end, now) {
            let what = format!("host {host} cannot tell its end of tunnels: {error}");
            self.break_off(Invariant::NoFault, what);
        }
    }

    /// Every host that encrypts knows the keys of all others.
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

    /// Compares the kernel with the plan, and repairs it.
    pub(super) fn reconcile(&mut self, host: usize) {
        let there = &mut self.hosts[host];
        let Some(process) = there.process.as_mut().filter(|process| process.is_resumed) else {
            return;
        };
        let repair = process.planner.reconcile(&there.kernel.observe(), process.knowledge);
        for op in repair.ops {
            if let Some(op) = self.mutate_op(host, op) {
                self.apply(host, &op);
            }
        }
    }

    /// What a membership that ended left in the kernel goes, as at the next start of an agent.
    pub(super) fn sweep(&mut self, host: usize) {
        let kernel = &mut self.hosts[host].kernel;
        for name in kernel.observe().namespaces.into_keys() {
            let gone = kernel.apply(&KernelOp::RemoveNamespace { name });
            gone.expect("what is absent is removed, too");
        }
        kernel.apply(&KernelOp::RemoveWireguard).expect("what is absent is removed, too");
    }

    /// Tells the cluster a route of this host, which default pools must not overlap.
    pub(super) fn publish_routes(&mut self, host: usize) {
        let now = self.local(host);
        let third = u8::try_from(host % 250).unwrap_or_default();
        let route = IpNetwork::new(std::net::Ipv4Addr::new(10, 128, third % 16, 0).into(), 28);
        let routes = vec![route.expect("a prefix of IPv4")];
        let node = &mut self.process_mut(host).node;
        if let Err(error) = weft_node::host_routes::publish(node, &routes, now) {
            let what = format!("host {host} cannot tell its routes: {error}");
            self.break_off(Invariant::NoFault, what);
        }
    }
}

/// A node's public key; nobody here computes with it.
fn key_of(node: NodeId) -> [u8; 32] {
    let mut key = [0; 32];
    key[..16].copy_from_slice(node.as_bytes());
    key
}
