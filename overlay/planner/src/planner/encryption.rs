//! Plans the WireGuard device, and moves running networks into it (ADR 99). None ever moves back.

use std::borrow::Cow;
use std::collections::BTreeSet;

use weft_api::{Definition, EndpointId, NetworkId};
use weft_collections::SortedSet;

use super::Planner;
use crate::error::PlanError;
use crate::names;
use crate::network::Network;
use crate::observed::{Observed, ObservedNamespace};
use crate::op::{KernelOp, Origin, Place};
use crate::wireguard::{self, Encryption, PublicKey, Wireguard};

/// What `weft network encrypt` requires of the data path.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EncryptionPlan {
    /// Whether to have the WireGuard device even without an encrypted network.
    pub is_preparing: bool,
    /// The networks to encrypt, even if their definitions say otherwise. It may list a network
    /// before its creation.
    pub networks: Vec<NetworkId>,
}

#[derive(Debug, Default)]
pub(super) struct Switch {
    plan: EncryptionPlan,
    /// The namespaces of the networks that an earlier process has encrypted.
    inherited: SortedSet<String>,
}

impl Switch {
    pub(super) fn applied_to<'a>(&self, definition: &'a Definition) -> Cow<'a, Definition> {
        let mut definition = Cow::Borrowed(definition);
        if self.plan.networks.contains(&definition.id)
            || self.inherited.contains(&names::namespace(definition.id))
        {
            Definition::ENCRYPTED_OVERLAY.clone_into(&mut definition.to_mut().driver);
        }
        definition
    }
}

fn has_tunnel(namespace: &ObservedNamespace, origin: Origin) -> bool {
    namespace.vxlans.values().any(|device| device.shape.origin == origin)
}

impl Planner {
    /// Sets this node's keys and peers for encrypted networks.
    pub fn set_encryption(&mut self, encryption: Encryption) {
        if self.encryption.as_ref() == Some(&encryption) {
            return;
        }
        let moved = wireguard::moved(self.encryption.as_ref(), &encryption);
        self.encryption = Some(encryption);
        self.ops.extend(self.ensure_wireguard(moved));
        self.plan_all_hosts();
    }

    /// The desired WireGuard device. It is kept while any encrypted network exists, because a new
    /// device has no sessions and cannot decrypt packets until the peers repeat the handshake.
    pub(super) fn wireguard(&self) -> Option<Wireguard> {
        let encryption = self.encryption.as_ref().filter(|_| self.has_wireguard)?;
        Some(Wireguard::new(encryption, &self.host))
    }

    pub(super) fn ensure_wireguard(&self, moved: BTreeSet<PublicKey>) -> Option<KernelOp> {
        let device = Box::new(self.wireguard()?);
        Some(KernelOp::EnsureWireguard { device, moved })
    }

    /// Keeps the networks encrypted whose devices already are, even if the state file was restored
    /// from before their change. Call it before creating networks.
    pub fn inherit_encryption(&mut self, observed: &Observed) {
        let encrypted = observed.namespaces.iter().filter(|it| has_tunnel(it.1, Origin::Wireguard));
        self.switch.inherited = encrypted.map(|(name, _)| name.clone()).collect();
    }

    /// Replaces the plan, and encrypts its networks.
    pub fn set_encryption_plan(&mut self, plan: EncryptionPlan) {
        if plan.is_preparing {
            self.start_wireguard();
        }
        for id in &plan.networks {
            self.encrypt(*id);
        }
        self.switch.plan = plan;
        self.release_wireguard();
    }

    /// The MTU falls together with the switch. If it fell earlier, an interrupted change would
    /// leave hosts with different MTUs, which drop each other's large packets.
    fn encrypt(&mut self, id: NetworkId) {
        let Some(network) = self.networks.get_mut(&id).filter(|it| !it.encrypted) else { return };
        network.encrypt(&self.host);
        if !network.is_built() {
            return;
        }
        self.start_wireguard();
        let (network, ops) = (&self.networks[&id], &mut self.ops);
        // The removal comes first, so that any later failure stops the traffic.
        ops.extend(network.segments.iter().map(|segment| KernelOp::RemoveLink {
            place: Place::Network(network.namespace.clone()),
            name: segment.vxlan.name.clone(),
        }));
        ops.extend(network.build().chain(network.program_peers()));
        ops.extend(network.joined().filter_map(|(id, ..)| network.ensure_endpoint(id)));
    }

    /// Sets whether to have the WireGuard device even without a local encrypted network.
    pub fn hold_wireguard(&mut self, holds: bool) {
        self.holds_wireguard = holds;
        if holds {
            self.start_wireguard();
        }
        self.release_wireguard();
    }

    fn start_wireguard(&mut self) {
        if !std::mem::replace(&mut self.has_wireguard, true) {
            self.ops.extend(self.ensure_wireguard(BTreeSet::new()));
        }
    }

    /// Plans the WireGuard device again, if it is needed.
    pub fn retry_wireguard(&mut self) {
        self.ops.extend(self.ensure_wireguard(BTreeSet::new()));
    }

    /// Removes the WireGuard device if nothing needs it.
    pub(super) fn release_wireguard(&mut self) {
        let is_needed = self.holds_wireguard
            || self.switch.plan.is_preparing
            || self.networks.values().any(|it| it.encrypted);
        if !is_needed && std::mem::take(&mut self.has_wireguard) {
            self.ops.push_back(KernelOp::RemoveWireguard);
        }
    }

    /// Checks that this host could have a network if it were encrypted.
    ///
    /// # Errors
    /// The network's MTU is too large for the uplink, or the remaining MTU is too small.
    pub fn check_encryption(&self, definition: &Definition) -> Result<(), PlanError> {
        let driver = Definition::ENCRYPTED_OVERLAY.to_owned();
        Network::new(&Definition { driver, ..definition.clone() }, &self.host).map(drop)
    }

    /// Returns the MTU of a network once it is encrypted, and the operations that would apply it to
    /// the joined endpoints.
    pub fn mtu_changes(&self, id: NetworkId) -> Option<(u32, Vec<(EndpointId, KernelOp)>)> {
        let network = self.networks.get(&id)?;
        let ops = network.joined().filter_map(|(id, ..)| Some((id, network.ensure_endpoint(id)?)));
        Some((network.encrypted_mtu(&self.host).ok()?, ops.collect()))
    }

    /// Returns whether a network has no unencrypted tunnel in the kernel, will get none, and has
    /// all its encrypted ones.
    pub fn has_switched(&self, id: NetworkId, observed: &Observed) -> bool {
        let there = observed.namespaces.get(&names::namespace(id));
        let is_complete = |network: &Network| {
            let devices = there.map_or(0, |there| there.vxlans.len());
            network.encrypted && (!network.is_built() || devices >= network.segments.len())
        };
        !there.is_some_and(|there| has_tunnel(there, Origin::Host))
            && self.networks.get(&id).is_none_or(is_complete)
    }
}
