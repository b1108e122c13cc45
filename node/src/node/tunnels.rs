//! Publishes this node's tunnel record, and keeps its state for [mesh pairs](crate::mesh).

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use ipnetwork::IpNetwork;
use weft_api::{NodeId, Space, Write};
use weft_networkdb::{Fingerprint, Key, RecordError};
use weft_planner::wireguard::{Peer, PublicKey};

use super::Node;
use crate::effect::Effect;
use crate::mesh::endpoints::{self, Destination};
use crate::mesh::introduction::{self, LIFETIME, Refusal, Reply, Request};
use crate::mesh::{self, Contact, Settings, own_contact};
use crate::paths::Announcement;
use crate::records::{EncryptedEnd, Extension, Records};
use crate::state::mesh::{Introduced, Link, Mesh, Names, OwnEndpoints};
use crate::tunnel_ends;

/// The key of the resolved names in [`Space::Node`].
const NAMES_KEY: &[u8] = b"mesh names";

pub(super) fn restore_names(stored: &[(Space, Vec<u8>, Vec<u8>)]) -> Names {
    let names = stored.iter().find(|(space, key, _)| *space == Space::Node && key == NAMES_KEY);
    Names::restore(names.map(|(.., value)| &value[..]))
}

/// Continues with the endpoints that this node has published in an earlier run.
pub(super) fn restore_mesh(names: Names, records: &Records, id: NodeId) -> Mesh {
    let own = OwnEndpoints::restore(&records.mesh_endpoints(id));
    Mesh { own, names, announcement: records.announced_paths(id), ..Mesh::default() }
}

impl Node {
    /// Publishes this host's tunnel ports and key, once in each boot and whenever they change.
    ///
    /// # Errors
    /// The replicated database refused the record.
    pub fn publish_tunnel(
        &mut self,
        port: u16,
        (key, encrypted_port): ([u8; 32], u16),
        now: Instant,
    ) -> Result<(), RecordError> {
        let (state, mut extension) = (&self.state, Extension::new());
        extension.swarm_nodes_down.clone_from(&self.swarm_nodes_down);
        (extension.endpoints, extension.no_relay) = mesh::published(state);
        extension.paths.clone_from(&state.mesh.announcement);
        let boot = state.member(self.id).map(|own| own.boot).unwrap_or_default();
        let end = EncryptedEnd { key, port: encrypted_port, published_at: state.lamport() };
        let declaration = &self.voting.declaration;
        let writes =
            state.records.update_tunnel((self.id, boot), (port, end), declaration, extension);
        self.write(writes, now)
    }

    /// Updates this host's tunnel record, if it has published one. `what` names the new part.
    pub(super) fn republish_tunnel(&mut self, what: &str, now: Instant) {
        let own = self.state.records.tunnel(self.id);
        let Some((port, end)) = own.and_then(|it| Some((it.port, it.encrypted?))) else { return };
        if let Err(error) = self.publish_tunnel(port, (end.key, end.port), now) {
            self.outputs.push_back(Effect::Alarm(format!("cannot publish {what}: {error}")));
        }
    }

    /// Publishes the members that this manager's Swarm reports as down. Those with a live agent
    /// come first, because release 0.6.0 reads only what fits into the tunnel record, and only
    /// their tasks still look healthy.
    pub fn report_swarm_nodes_down(&mut self, down: &[NodeId], now: Instant) {
        let (live, others): (Vec<NodeId>, Vec<NodeId>) =
            down.iter().partition(|id| self.state.peers().state(**id, None).has_live_agent());
        let down = live.iter().chain(&others).map(NodeId::short).collect();
        if std::mem::replace(&mut self.swarm_nodes_down, down) != self.swarm_nodes_down {
            self.republish_tunnel("the Swarm nodes that are down", now);
        }
    }

    /// Returns the members that support encryption and the introduced peers, by public key, for the
    /// data path planner. The result has secrets, so the state cannot provide it.
    pub fn encrypted_peers(&self) -> BTreeMap<PublicKey, Peer> {
        let lent = self.lent_key.as_ref().map(|(key, _)| key);
        tunnel_ends::encrypted_peers(&self.state, self.db.key_ring(), lent)
    }

    /// Applies the settings for mesh pairs. The next tunnel record has them.
    pub fn configure_mesh(&mut self, settings: Settings) {
        self.state.mesh.own.set_configured(&settings.endpoints);
        self.state.mesh.settings = Some(settings);
    }

    /// Sets the addresses of the host's uplink, and updates the tunnel record.
    pub(crate) fn set_local_addresses(&mut self, addresses: &[IpAddr], now: Instant) {
        if let Some(local) = endpoints::local(&self.state, addresses) {
            self.state.mesh.own.local = local;
            self.republish_tunnel("this node's endpoints", now);
        }
    }

    /// Sets the subnets of the host's interfaces.
    pub(crate) fn set_host_subnets(&mut self, subnets: Vec<IpNetwork>) {
        if self.state.mesh.subnets != subnets {
            self.state.mesh.subnets = subnets;
            self.outputs.extend(mesh::is_mesh_node(&self.state).then_some(Effect::TunnelEnds));
        }
    }

    /// Stores the addresses of an endpoint's DNS name.
    pub(crate) fn set_resolved(&mut self, name: &str, addresses: &[IpAddr]) {
        let Some(names) = endpoints::with_resolved(&self.state, name, addresses) else { return };
        let value = serde_json::to_vec(&names.0).expect("all keys are text");
        self.state.mesh.names = names;
        self.persist(Write { space: Space::Node, key: NAMES_KEY.to_vec(), value: Some(value) });
        self.outputs.push_back(Effect::TunnelEnds);
    }

    /// Publishes the result of [`Paths::announcement`](crate::paths::Paths::announcement).
    pub(crate) fn announce_paths(&mut self, announcement: Announcement, now: Instant) {
        self.state.mesh.announcement = announcement;
        self.republish_tunnel("this node's paths", now);
    }

    /// Derives WireGuard's pre-shared key from an operator's cluster key, and adds the member that
    /// has accepted it at `endpoint`. A locked-out mesh node needs that tunnel to be readmitted.
    pub fn lend_key(&mut self, key: &Key, peer: &Contact, endpoint: SocketAddr, now: Instant) {
        self.lent_key = Some((key.clone(), peer.node));
        self.add_introduced(peer, self.db.key_ring().primary().1.fingerprint(), now);
        let link = self.state.mesh.links.entry(peer.node).or_default();
        *link = Link { contact: Some(endpoint), epoch: link.epoch + 1 };
    }

    /// Undoes [`Self::lend_key`].
    pub fn return_key(&mut self) {
        if self.lent_key.take().is_some() {
            self.validate_introductions();
            self.outputs.push_back(Effect::TunnelEnds);
        }
    }

    /// Returns this node's introduction for a stream that `key` has authenticated. Returns `None`
    /// if this node has no WireGuard key yet, or has retired `key` since the handshake.
    pub fn introduction(&self, dialled: Destination, key: Fingerprint) -> Option<Request> {
        Some(Request { sender: Some(self.contact_for(key)?), dialled, resets: false })
    }

    /// Answers an introduction on a stream that `key` has authenticated. Returns `None` if this
    /// node has no WireGuard key yet, or has retired `key` since the handshake.
    pub fn handle_introduction(
        &mut self,
        request: &Request,
        key: Fingerprint,
        now: Instant,
    ) -> Option<Reply> {
        let (responder, Request { dialled, .. }) = (self.contact_for(key)?, request);
        let verdict = match &request.sender {
            Some(sender) => introduction::judge(&self.state, &self.db, &responder, sender),
            None => introduction::judge_new_node(&self.db),
        };
        let verdict = verdict.map(|()| endpoints::port_at(&self.state, &responder, dialled));
        let (Ok(_), Some(sender)) = (&verdict, &request.sender) else {
            return Some(Reply { responder, verdict, encrypts: false });
        };
        self.add_introduced(sender, key, now);
        self.state.mesh.links.entry(sender.node).or_default().epoch += u64::from(request.resets);
        if introduction::reveals_address(&self.state, &self.db, &responder, sender, dialled)
            && let Some(all) = endpoints::with_dialled(&self.state, &responder, dialled)
        {
            self.state.mesh.own.dialled = all;
            self.republish_tunnel("this node's endpoints", now);
        }
        Some(Reply { responder: own_contact(&self.state)?, verdict, encrypts: false })
    }

    /// Handles the reply to `request`, from a stream that `key` has authenticated.
    ///
    /// # Errors
    /// The responder has refused this node, or this node refuses the responder.
    pub fn handle_introduction_reply(
        &mut self,
        request: &Request,
        Reply { responder, verdict, .. }: &Reply,
        key: Fingerprint,
        now: Instant,
    ) -> Result<(), Refusal> {
        // The node may have taken a new identity since it sent the request.
        let sent = request.sender.as_ref().map(|it| (it.node, it.boot));
        let own = self.contact_for(key).filter(|own| sent == Some((own.node, own.boot)));
        introduction::check_peer(&self.state, &self.db, &own.ok_or(Refusal::Busy)?, responder)
            .map_err(|_| Refusal::Conflict)?;
        if *verdict == Err(Refusal::Forgotten) {
            self.with_db(now, |db| db.handle_removal_report(responder.node, responder.address));
        }
        let (port, dialled) = (verdict.clone()?, &request.dialled);
        introduction::check_room(&self.state, responder.node)?;
        self.add_introduced(responder, key, now);
        // The name has just worked at this address.
        let is_unresolved = |name: &&String| !self.state.mesh.names.0.contains_key(*name);
        if let Some(name) = dialled.name.as_ref().filter(is_unresolved) {
            self.set_resolved(name, &[dialled.address.ip()]);
        }
        let link = self.state.mesh.links.entry(responder.node).or_default();
        // Without an endpoint, this node waits for the responder's handshake.
        let contact = SocketAddr::new(dialled.address.ip(), port);
        link.contact = (!dialled.is_forwarded()).then_some(contact);
        link.epoch += u64::from(request.resets);
        Ok(())
    }

    /// Starts the handshake with an introduced peer. Call it once the data path has the peer.
    pub(crate) fn greet(&mut self, peer: &Contact, now: Instant) {
        let is_known = self.db.member(peer.node).is_some_and(|it| it.addr == peer.address);
        self.db.redial(now);
        if !is_known {
            self.db.dial_seeds(&[peer.address], now);
        }
        self.settle(now);
    }

    pub(super) fn introductions_due(&self) -> Option<Instant> {
        self.state.mesh.introduced.values().map(|it| it.expires).min()
    }

    /// Removes the introduced peers that have not become members in time.
    pub(super) fn expire_introductions(&mut self, now: Instant) {
        if self.introductions_due().is_none_or(|due| now < due) {
            return;
        }
        let (db, Mesh { introduced, links, .. }) = (&self.db, &mut *self.state.mesh);
        introduced.retain(|_, it| now < it.expires);
        let is_member = |id: NodeId| db.member(id).is_some_and(|it| !it.state.is_gone());
        links.retain(|id, _| introduced.contains_key(id) || is_member(*id));
        self.outputs.push_back(Effect::TunnelEnds);
    }

    /// Follows the removals, evictions and key retirements that void introductions.
    pub(super) fn validate_introductions(&mut self) {
        let db = &self.db;
        // An evicted host has only keys that this node has too. So a member that accepts another
        // key belongs to the cluster, even if it joined after an eviction that this node has never
        // seen end.
        let lent = self.lent_key.as_ref().filter(|(key, _)| !db.key_ring().contains(key));
        let is_inviter = |node| lent.is_some_and(|(_, inviter)| *inviter == node);
        let is_valid = |it: &Introduced| {
            mesh::find_key(db.key_ring(), it.key).is_some()
                && (is_inviter(it.contact.node) || !db.is_excluded_by_eviction(it.contact.node))
                && !db.standing(it.contact.node).is_some_and(|state| state.is_gone())
        };
        if self.state.mesh.introduced.values().any(|it| it.is_valid != is_valid(it)) {
            self.state.mesh.introduced.values_mut().for_each(|it| it.is_valid = is_valid(it));
        }
    }

    fn contact_for(&self, key: Fingerprint) -> Option<Contact> {
        mesh::find_key(self.db.key_ring(), key).and_then(|_| own_contact(&self.state))
    }

    fn add_introduced(&mut self, contact: &Contact, key: Fingerprint, now: Instant) {
        let (contact, expires) = (contact.clone(), now + LIFETIME);
        let node = contact.node;
        self.state
            .mesh
            .introduced
            .insert(node, Introduced { contact, key, expires, is_valid: true });
        self.validate_introductions();
        self.outputs.push_back(Effect::TunnelEnds);
    }
}
