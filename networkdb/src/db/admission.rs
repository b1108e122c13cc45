//! Address probes that run before a node is admitted.
//!
//! A node id that appears at a new address belongs to a host that moved, or to a cloned disk. The
//! newcomer is a clone if another process with that id still answers at the previous address. The
//! newcomer checks this before it contacts any peer, and each peer checks again, because the
//! newcomer may be unable to reach the original. Peers do not gossip about the newcomer until the
//! check passes, so the original never learns of a clone.

use std::net::SocketAddr;
use std::time::Instant;

use weft_api::NodeId;
use weft_api::mesh::{is_global, is_mesh_address};
use weft_collections::{Shared, SortedMap};

use crate::db::NetworkDb;
use crate::membership::dialer::Target;
use crate::membership::identity::{Identity, Record, contradicts};
use crate::membership::join::JoinMessage;
use crate::membership::markers::Markers;
use crate::output::{JoinRefusal, Output, RolledBackBy, StreamId};
use crate::wire::Message;
use crate::wire::streams::Phase;

/// The start of the error text sent to a joining node whose advertised address is unreachable. The
/// text is part of the wire protocol.
const DIAL_BACK_FAILED: &str = "the cluster cannot connect to this node's advertised address";

/// The number of peers in the reply to an address probe.
const PRIVATE_PEERS_MAX: usize = 16;

/// A peer's `Hello` handshake message that this node has not answered yet.
#[derive(Debug)]
pub(super) struct Hello {
    pub(super) stream: StreamId,
    pub(super) identity: Identity,
    pub(super) members: Vec<Record>,
}

#[derive(Debug)]
enum Probe {
    /// Checks whether another process with this node's id still runs at this node's previous
    /// address.
    OwnPreviousAddress,
    /// Checks whether another process with the sender's node id still runs at the sender's previous
    /// address.
    PreviousAddress(Hello),
    /// Checks that the sender accepts connections at the address that it advertises.
    DialBack(Hello),
}

#[derive(Debug, Default)]
pub(super) struct Admission {
    /// The running address probes. Each has a stream in [`Phase::Probing`], so the stream limit
    /// also limits this map.
    probes: SortedMap<StreamId, Probe>,
    /// This node's address before the last restart, if the address has changed.
    moved_from: Option<SocketAddr>,
    /// Whether this node may still be a clone of another node. While true, this node neither dials
    /// nor admits peers.
    unverified: bool,
    dial_back: bool,
    /// The members whose last handshake was refused for their release, with the reasons.
    pub(super) refused: Shared<SortedMap<NodeId, &'static str>>,
    /// The name of the last node that failed the dial-back, and the cause.
    unreachable: Option<(String, String)>,
}

impl JoinRefusal {
    /// Returns the reason if the node at a join address answered but could not connect back to the
    /// joining node.
    pub fn dial_back_failure(&self) -> Option<&str> {
        let Self::Unreachable(reason) = self else { return None };
        reason.starts_with(DIAL_BACK_FAILED).then_some(reason)
    }
}

impl NetworkDb {
    /// Admits new and moved nodes only if a stream can be opened to their advertised address.
    ///
    /// A node that can only dial out, such as one behind NAT without port forwarding, keeps
    /// reporting that it is alive, but receives no proposals. Cluster-wide changes need every live
    /// node's acceptance, so that node would block them all.
    pub fn require_dial_back(&mut self) {
        self.admission.dial_back = true;
    }

    /// Returns, once, the name of the last node that was refused because its advertised address is
    /// unreachable, and the cause.
    pub fn take_failed_dial_back(&mut self) -> Option<(String, String)> {
        self.admission.unreachable.take()
    }

    /// Returns whether [`Self::take_failed_dial_back`] has a result.
    pub fn has_failed_dial_back(&self) -> bool {
        self.admission.unreachable.is_some()
    }

    /// Refuses the selected peers with `reason`, and drops their datagrams. Those that are members
    /// count as failed, whatever other peers report. Call it before the first input.
    pub fn exclude_peers(&mut self, is_excluded: fn(Markers) -> bool, reason: &'static str) {
        self.membership.exclusion = Some((is_excluded, reason));
    }

    /// Returns why a peer's release is too old for this cluster.
    pub(super) fn refuses_release(&self, peer: &Identity) -> Option<&'static str> {
        self.membership.exclusion_of(Markers::of(peer))
    }

    /// Like [`Self::refuses_release`], and records that a member runs an excluded release. A
    /// stranger does not become a member, and a peer at another address may be a clone.
    pub(super) fn check_release(&mut self, peer: &Identity) -> Option<&'static str> {
        let member = self.membership.roster().get(peer.node);
        let is_member = member.is_some_and(|member| member.addr == peer.addr);
        let refusal = self.refuses_release(peer);
        if is_member && refusal.is_some() {
            self.membership.note_excluded(peer);
        }
        match refusal.filter(|_| is_member) {
            Some(reason) => self.admission.refused.insert(peer.node, reason),
            None if self.admission.refused.contains_key(&peer.node) => {
                self.admission.refused.remove(&peer.node)
            }
            None => None,
        };
        refusal
    }

    /// Returns whether this node started at a new address and has not ruled out being a clone.
    pub fn is_verifying_move(&self) -> bool {
        self.admission.unverified
    }

    /// Dials each address once, to find peers that moved. Unlike a join, this reports no result.
    pub fn dial_seeds(&mut self, seeds: &[SocketAddr], now: Instant) {
        for seed in seeds {
            self.dialer.want(Target::Seed(*seed), now);
        }
        self.dial(now);
    }

    /// Stores this node's address.
    ///
    /// If the address has changed, first checks that no node with this id still runs at the old
    /// address. The new address is stored only after that check, so that a clone that crashes
    /// during the check repeats it at the next start.
    pub(super) fn verify_own_address(&mut self, stored: Option<SocketAddr>, now: Instant) {
        self.admission.moved_from = stored.filter(|addr| *addr != self.config.advertise);
        match self.admission.moved_from {
            Some(previous) => {
                self.admission.unverified = true;
                self.start_probe(previous, Probe::OwnPreviousAddress, now);
            }
            None => self.accept_own_address(),
        }
    }

    fn accept_own_address(&mut self) {
        self.admission.unverified = false;
        self.writes.extend(self.membership.roster().write(self.config.node));
    }

    fn yield_to_original(&mut self, original: &Identity) {
        self.told_by = Some(original.addr);
        self.roll_back(RolledBackBy::Boot(original.boot));
    }

    /// Answers a hello that carries this node's own id.
    pub(super) fn refuse_own_id(&mut self, sender: &Identity) -> JoinRefusal {
        let own = self.config.boot;
        if sender.boot == own {
            return JoinRefusal::Unreachable(
                "the join address belongs to this node itself".to_owned(),
            );
        }
        if self.admission.moved_from == Some(sender.addr) {
            self.yield_to_original(sender);
            return JoinRefusal::Unreachable(
                "the node at the join address is a clone of this node".to_owned(),
            );
        }
        if sender.addr == self.config.advertise && contradicts(sender.boot, own) {
            self.roll_back(RolledBackBy::Boot(sender.boot));
        }
        JoinRefusal::RolledBack(own)
    }

    /// Returns a peer's previously known address, if the peer has a new address and a process with
    /// its id may still run at the previous address.
    pub(super) fn previous_address(&self, peer: &Identity) -> Option<SocketAddr> {
        let roster = self.membership.roster();
        let known = roster.get(peer.node)?;
        let may_run = roster.answers(peer.node) || roster.is_unheard(peer.node);
        (may_run && known.addr != peer.addr).then_some(known.addr)
    }

    pub(super) fn on_hello(&mut self, hello: Hello, now: Instant) {
        if let Err(refusal) = self.judge(&hello.identity, &hello.members) {
            return self.refuse_hello(hello.stream, refusal);
        }
        self.streams.set(hello.stream, Phase::Held, now);
        match self.previous_address(&hello.identity) {
            Some(previous) => self.start_probe(previous, Probe::PreviousAddress(hello), now),
            None => self.dial_back(hello, now),
        }
    }

    fn dial_back(&mut self, hello: Hello, now: Instant) {
        let Identity { node, addr, .. } = hello.identity;
        let is_new = self.membership.roster().get(node).is_none_or(|known| known.addr != addr);
        if self.admission.dial_back && is_new {
            self.start_probe(addr, Probe::DialBack(hello), now);
        } else {
            self.admit(hello, now);
        }
    }

    /// Checks again whether to admit the sender, because membership may have changed during an
    /// address probe, and then answers the hello.
    fn admit(&mut self, Hello { stream, identity, members }: Hello, now: Instant) {
        if self.streams.phase(stream).is_none() {
            return;
        }
        match self.judge(&identity, &members) {
            Ok(()) => self.welcome(stream, identity, members, now),
            Err(refusal) => self.refuse_hello(stream, refusal),
        }
    }

    pub(super) fn refuse_hello(&mut self, stream: StreamId, refusal: JoinRefusal) {
        self.counters.joins_refused += 1;
        self.reply_and_close(stream, JoinMessage::Refused(refusal));
    }

    pub(super) fn answer_probe(&mut self, stream: StreamId) {
        let Some(source) = self.streams.source(stream) else { return };
        let records = [self.membership.own_record()].into_iter().chain(self.private_peers());
        let mesh_node =
            self.members().find(|it| is_mesh_address(it.addr.ip()) && !it.state.is_gone());
        let records = records.chain(mesh_node.and_then(|it| self.membership.record(it.id)));
        let records = JoinMessage::Members(records.collect());
        self.put_frame(stream, &Message::Join(records));
        self.reply_and_close(stream, JoinMessage::SeenAt(source));
    }

    /// Lists some direct peers with private addresses, if this node has a public one. A new node
    /// that reaches this node may not reach them.
    fn private_peers(&self) -> impl Iterator<Item = Record> {
        let is_public = is_global(self.config.advertise.ip());
        let peers = self.membership.alive().filter(move |peer| {
            let address = peer.addr.ip();
            is_public
                && !is_global(address)
                && !is_mesh_address(address)
                && self.is_in_contact(peer.id)
        });
        peers.filter_map(|peer| self.membership.record(peer.id)).take(PRIVATE_PEERS_MAX)
    }

    fn reply_and_close(&mut self, stream: StreamId, reply: JoinMessage) {
        if self.streams.remove(stream).is_some() {
            self.put_frame(stream, &Message::Join(reply));
            self.outputs.push_back(Output::CloseStream { stream });
        }
    }

    fn start_probe(&mut self, to: SocketAddr, probe: Probe, now: Instant) {
        let stream = self.streams.open(Phase::Probing, now);
        self.admission.probes.insert(stream, probe);
        self.outputs.push_back(Output::OpenStream { stream, to });
    }

    pub(super) fn on_probe_connected(&mut self, stream: StreamId, now: Instant) {
        let node: NodeId = match self.admission.probes.get(&stream) {
            Some(Probe::OwnPreviousAddress) => self.config.node,
            Some(Probe::PreviousAddress(hello)) => hello.identity.node,
            // This probe only checks that the address is reachable, which the completed handshake
            // has proved, so send no request. This works with peers of every release.
            Some(Probe::DialBack(_)) | None => return self.on_probe_reply(stream, &[], now),
        };
        self.put_frame(stream, &Message::Join(JoinMessage::WhoIs(node)));
    }

    pub(super) fn on_probe_reply(&mut self, stream: StreamId, reply: &[Record], now: Instant) {
        self.streams.remove(stream);
        self.outputs.push_back(Output::CloseStream { stream });
        self.finish_probe(stream, Ok(reply), now);
    }

    /// Acts on the reply to a probe, or on the reason why there is none.
    pub(super) fn finish_probe(
        &mut self,
        stream: StreamId,
        reply: Result<&[Record], &str>,
        now: Instant,
    ) {
        let responder = reply.unwrap_or_default().first().map(Record::id);
        // A reply reveals a clone only if it has the same node id but comes from another process (a
        // different `boot`). A host with two addresses also answers at its previous address, but
        // from the same process.
        let original_of = |newcomer: &Identity| {
            responder.filter(|other| other.node == newcomer.node && other.boot != newcomer.boot)
        };
        match self.admission.probes.remove(&stream) {
            Some(Probe::OwnPreviousAddress) => match original_of(self.membership.identity()) {
                Some(original) => self.yield_to_original(original),
                None => self.accept_own_address(),
            },
            Some(Probe::PreviousAddress(hello)) => match original_of(&hello.identity) {
                Some(original) => {
                    self.refuse_hello(hello.stream, JoinRefusal::RolledBack(original.boot));
                }
                None => self.dial_back(hello, now),
            },
            Some(Probe::DialBack(hello)) => match reply {
                Ok(_) => self.admit(hello, now),
                Err(error) => {
                    // Only the caller's errors name the address. A timeout in this crate does not.
                    let address = format!("`{}`: ", hello.identity.addr);
                    let cause = format!("{address}{}", error.trim_start_matches(&address));
                    let reason = format!("{DIAL_BACK_FAILED}: {cause}");
                    self.admission.unreachable = Some((hello.identity.name, cause));
                    self.refuse_hello(hello.stream, JoinRefusal::Unreachable(reason));
                }
            },
            None => {}
        }
    }
}
