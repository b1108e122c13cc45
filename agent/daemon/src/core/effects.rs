//! Applies the outputs (`Effect`s) of the `Node` once its disk writes are committed: sends packets,
//! responses and events.

use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd;

use nix::libc::{in_addr, in_pktinfo, in6_addr, in6_pktinfo};
use nix::sys::socket::{ControlMessage, MsgFlags, SockaddrStorage, sendmsg};
use tokio::net::UdpSocket;
use weft_agent_client::views::{Severity, Topic};
use weft_api::control::AgentError;
use weft_networkdb::{Member, MemberEvent, TableEvent};
use weft_node::Effect;
use weft_node::endpoints::{Operation, OperationId};
use weft_node::release::{self, UNSUPPORTED, UPGRADE_PATH};

use super::calls::Decision;
use super::{Core, CoreEvent, quorum};

impl Core {
    pub(super) fn apply_effect(&mut self, effect: Effect) {
        match effect {
            Effect::Persist(write) => self.writes.push(write),
            Effect::Datagram { to, bytes } => {
                // A datagram is dropped if the socket cannot accept it now.
                if send_datagram(self, &bytes, to).is_err() {
                    self.count("datagrams_not_sent");
                }
            }
            Effect::OpenStream { stream, to } => self.streams.open(stream, to),
            Effect::StreamFrame { stream, bytes } => self.streams.send(stream, bytes),
            Effect::CloseStream { stream } => self.streams.close(stream),
            Effect::Table(event) => self.pending_events.push(CoreEvent::Table(event)),
            Effect::Watch { id, event } => self.notify_watcher(id, event),
            Effect::Member(event) => {
                log_member(self.node.as_ref(), &event);
                for alarm in ended_alarms(self.node.as_ref(), &event).into_iter().flatten() {
                    self.local.alarms.remove(&alarm);
                }
                self.pending_events.push(CoreEvent::Member(event));
            }
            Effect::Proposal { id, outcome, asked } => {
                if let Some(waiting) = self.proposals.remove(&id) {
                    drop(waiting.send(Decision { outcome, asked }));
                }
            }
            Effect::Granted { ticket, result } => {
                if let Some(waiting) = self.tickets.remove(&ticket.0) {
                    drop(waiting.send(result));
                }
            }
            Effect::TunnelEnds => {
                if self.pending_events.last() != Some(&CoreEvent::TunnelEnds) {
                    self.pending_events.push(CoreEvent::TunnelEnds);
                }
            }
            Effect::Defined(definition) => self.pending_events.push(CoreEvent::Defined(definition)),
            Effect::Deleted(network) => self.pending_events.push(CoreEvent::Deleted(network)),
            Effect::Joined => self.answer_join(),
            Effect::JoinFailed(refusal) => self.join_failed(refusal),
            Effect::HandedOver(unacknowledged) => self.handed_over(&unacknowledged),
            Effect::Left => self.left(),
            Effect::Ready => {
                tracing::info!("cluster state is synced with every live member");
                self.pending_events.push(CoreEvent::Ready);
            }
            Effect::RolledBack(reason) => self.rolled_back(reason),
            Effect::Removed { nodes, evidence, successor } => {
                quorum::report(self, &nodes, evidence, successor);
            }
            Effect::Keys(ring) => self.use_keys(ring),
            Effect::PeerMessage { from, bytes } => {
                // Messages may be dropped. A sender that needs a response retries or gives up.
                if let Some(peer_message_sender) = &self.peer_message_sender {
                    drop(peer_message_sender.try_send((from, bytes)));
                }
            }
            Effect::Alarm(alarm) => {
                tracing::warn!(%alarm, "alarm");
                if !self.local.alarms.contains_key(&alarm) {
                    let text = format!("raised an alarm: {alarm}");
                    self.journal.record((Severity::Error, Topic::Agent), None, "the agent", &text);
                }
                *self.local.alarms.entry(alarm).or_default() += 1;
            }
            Effect::Operation { id, operation } => self.start_operation(id, operation),
            Effect::Answered { call, answer } => {
                if let Some(waiting) = self.answers.remove(&call) {
                    drop(waiting.send(*answer));
                }
            }
            Effect::Overflow(bound) => {
                let counter = format!("overflow_{bound}");
                tracing::warn!(counter, "a gossip or table limit was reached, so data was dropped");
                self.count(&counter);
            }
        }
    }

    fn start_operation(&mut self, id: OperationId, operation: Box<Operation>) {
        if self.operations.push(self.membership, id, operation) {
            return;
        }
        self.count("overflow_driver_operations");
        if let Some(node) = &mut self.node {
            let error = AgentError::unavailable("too many driver operations are in progress")
                .with_hint("retry later, and check whether a third-party plugin is responding");
            node.worked(id, Err(error), std::time::Instant::now());
        }
    }

    /// Adds one to a counter of `weft status`.
    pub(super) fn count(&mut self, name: &str) {
        match self.counters.get_mut(name) {
            Some(count) => *count += 1,
            None => drop(self.counters.insert(name.to_owned(), 1)),
        }
    }

    fn notify_watcher(&mut self, id: weft_networkdb::WatchId, event: TableEvent) {
        let Some(watcher) = self.watches.get(&id) else { return };
        if watcher.try_send(event).is_err() {
            // The watcher is slow or gone. Closing the channel signals that it missed events.
            self.watches.remove(&id);
            if let Some(node) = &mut self.node {
                node.with_db(std::time::Instant::now(), |db| db.unwatch(id));
            }
        }
    }
}

/// Logs a membership change.
fn log_member(node: Option<&weft_node::Node>, event: &MemberEvent) {
    let (member, state) = match event {
        MemberEvent::Up(member) => (member.id, "alive"),
        MemberEvent::Renamed(member) => (member.id, "renamed"),
        MemberEvent::Failed(id) => (*id, "failed"),
        MemberEvent::Left(id) => (*id, "left"),
        MemberEvent::Forgotten(id) => (*id, "forgotten"),
    };
    let name = node.map_or_else(|| member.short(), |n| n.member_name(member));
    tracing::info!(member = name, id = member.short(), state, "member changed");
    let is_unsupported = |node: &weft_node::Node| {
        node.member(member).is_some_and(|one| release::is_unsupported_member(node, one))
    };
    if node.is_some_and(is_unsupported) {
        tracing::warn!(
            member = name,
            "the member last ran {UNSUPPORTED}, and is refused until its upgrade; upgrade it \
             {UPGRADE_PATH}, or remove it with `weft forget`"
        );
    }
}

fn send_datagram(core: &Core, bytes: &[u8], to: SocketAddr) -> io::Result<usize> {
    let routes = &core.streams.routes;
    if !routes.is_tunnelled(to.ip()) {
        return send_from(&core.udp, routes.source, bytes, to);
    }
    let tunnel = routes.tunnel.borrow();
    let port = tunnel.as_ref().ok_or(io::ErrorKind::NetworkUnreachable)?;
    send_from(&port.udp, Some(port.address), bytes, to)
}

/// Sends without waiting. The socket keeps its wildcard address, so that it receives on all of the
/// host's addresses and can be bound before the host has `source`.
pub(crate) fn send_from(
    socket: &UdpSocket,
    source: Option<IpAddr>,
    bytes: &[u8],
    to: SocketAddr,
) -> io::Result<usize> {
    let send = |source: ControlMessage<'_>| {
        let (data, to) = ([IoSlice::new(bytes)], SockaddrStorage::from(to));
        Ok(sendmsg(socket.as_raw_fd(), &data, &[source], MsgFlags::empty(), Some(&to))?)
    };
    match source.filter(|source| source.is_ipv4() == to.is_ipv4()) {
        Some(IpAddr::V4(source)) => send(ControlMessage::Ipv4PacketInfo(&in_pktinfo {
            ipi_ifindex: 0,
            ipi_spec_dst: in_addr { s_addr: u32::from_ne_bytes(source.octets()) },
            ipi_addr: in_addr { s_addr: 0 },
        })),
        Some(IpAddr::V6(source)) => send(ControlMessage::Ipv6PacketInfo(&in6_pktinfo {
            ipi6_ifindex: 0,
            ipi6_addr: in6_addr { s6_addr: source.octets() },
        })),
        None => socket.try_send_to(bytes, to),
    }
}

/// Returns the alarms about a locked-out member that has returned or is gone.
fn ended_alarms(node: Option<&weft_node::Node>, event: &MemberEvent) -> Option<[String; 2]> {
    let (MemberEvent::Up(Member { id, .. }) | MemberEvent::Left(id) | MemberEvent::Forgotten(id)) =
        event
    else {
        return None;
    };
    Some(node?.lockout_alarms(*id))
}
