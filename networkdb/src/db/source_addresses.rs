//! The addresses from which peers send, where they differ from the advertised ones (ADR 70).
//!
//! An address is learned only from a stream that the peer opened, because the TCP and Noise
//! handshakes cannot be replayed. An eavesdropper could deliver a copy of a datagram before the
//! original, so a datagram only causes a request for a stream. Each peer is asked at least once,
//! because NAT can give its replies the advertised address, and its own connections another one.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use weft_api::{Boot, NodeId, Space, Write};
use weft_collections::{Shared, SortedMap};

use crate::output::{Member, RestoreError};
use crate::wire::codec;

/// The key in [`Space::Node`]. Earlier releases ignore unknown keys in that space.
const STORE_KEY: &[u8] = b"source addresses";
/// Maximum number of learned addresses per peer. The oldest is dropped.
const ADDRESSES_MAX: usize = 8;
/// The interval between requests to one peer doubles from the first to the second value.
const REQUEST_INTERVALS: [Duration; 2] = [Duration::from_millis(200), Duration::from_secs(30)];
/// How long a node that has just been upgraded learns, once it has contacted all its peers.
const FIRST_LEARNING: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Learned {
    node: NodeId,
    /// The peer's advertised address. The sources are void once the peer has moved.
    advertised: IpAddr,
    /// The run of the peer's agent that used the sources.
    boot: Boot,
    sources: Vec<IpAddr>,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct SourceAddresses {
    learned: Shared<SortedMap<NodeId, Learned>>,
    /// The time before which a peer gets no further request, and the last interval.
    requests: Shared<SortedMap<NodeId, (Instant, Duration)>>,
    /// `false` while peers that joined under an earlier release may have unknown sources.
    is_complete: bool,
    complete_at: Option<Instant>,
    is_changed: bool,
}

impl SourceAddresses {
    pub(crate) fn restore(records: &[(Space, Vec<u8>, Vec<u8>)]) -> Result<Self, RestoreError> {
        let stored =
            records.iter().find(|(space, key, _)| *space == Space::Node && key == STORE_KEY);
        let Some((_, _, value)) = stored else { return Ok(Self::default()) };
        let learned: Vec<Learned> = codec::decode(value)
            .map_err(|_| RestoreError::Undecodable { what: "source addresses" })?;
        let learned = SortedMap::from_iter(learned.into_iter().map(|one| (one.node, one))).into();
        Ok(Self { learned, is_complete: true, ..Self::default() })
    }

    pub(crate) const fn is_complete(&self) -> bool {
        self.is_complete
    }

    pub(crate) fn is_unchanged_since(&self, earlier: &Self) -> bool {
        self.is_complete == earlier.is_complete && self.learned.is_unchanged_since(&earlier.learned)
    }

    /// `None` if the peer has opened no stream since it has its address.
    fn learned(&self, peer: &Member) -> Option<&Learned> {
        self.learned.get(&peer.id).filter(|it| it.advertised == peer.addr.ip())
    }

    /// Returns a peer's learned addresses, and its advertised address.
    pub(crate) fn of(&self, peer: &Member) -> impl Iterator<Item = IpAddr> {
        let learned = self.learned(peer).into_iter().flat_map(|it| it.sources.iter().copied());
        learned.chain([peer.addr.ip()])
    }

    /// Returns whether a stream from the peer has shown its sources, and `source` is one of them.
    pub(crate) fn is_verified(&self, peer: &Member, source: IpAddr) -> bool {
        self.learned(peer).is_some() && self.of(peer).any(|known| known == source)
    }

    /// Records the source of a stream on which the peer has identified itself. A restart of the
    /// peer ends its earlier sources, which may belong to other machines by now.
    pub(crate) fn on_stream(&mut self, peer: &Member, source: IpAddr) {
        let (advertised, known) = (peer.addr.ip(), self.learned(peer));
        let is_outdated = known.is_some_and(|it| it.boot != peer.boot && !it.sources.is_empty());
        if self.is_verified(peer, source) && !is_outdated {
            return;
        }
        let all = [source].into_iter().chain(self.of(peer).filter(|_| !is_outdated));
        let sources = all.filter(|it| *it != advertised).take(ADDRESSES_MAX).collect();
        let learned = Learned { node: peer.id, advertised, boot: peer.boot, sources };
        self.learned.insert(peer.id, learned);
        self.requests.remove(&peer.id);
        self.is_changed = true;
    }

    /// Returns whether a peer may be asked for a stream now, and if so, delays the next request.
    pub(crate) fn take_request(&mut self, peer: NodeId, now: Instant) -> bool {
        let last = self.requests.get(&peer);
        if last.is_some_and(|(next, _)| now < *next) {
            return false;
        }
        let [first, longest] = REQUEST_INTERVALS;
        let interval = last.map_or(first, |(_, interval)| longest.min(*interval * 2));
        self.requests.insert(peer, (now + interval, interval));
        true
    }

    /// Drops the addresses of a node that was removed long ago.
    pub(crate) fn remove(&mut self, node: NodeId) {
        self.requests.remove(&node);
        self.is_changed |= self.learned.remove(&node).is_some();
    }

    /// Ends the first learning when it is due, and returns the write of any change.
    pub(crate) fn poll_write(
        &mut self,
        (is_alone, is_ready): (bool, bool),
        now: Instant,
    ) -> Option<Write> {
        if !self.is_complete {
            let is_due = is_ready && now >= *self.complete_at.get_or_insert(now + FIRST_LEARNING);
            self.is_complete = is_alone || is_due;
            self.is_changed = self.is_complete;
        }
        if !std::mem::take(&mut self.is_changed) {
            return None;
        }
        let value = codec::encode(&self.learned.values().collect::<Vec<_>>()).ok()?;
        Some(Write { space: Space::Node, key: STORE_KEY.to_vec(), value: Some(value) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::MemberState;

    #[expect(clippy::disallowed_methods, reason = "a test needs one instant to count from")]
    fn epoch() -> Instant {
        Instant::now()
    }

    fn ip(last: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, last])
    }

    fn peer(last: u8) -> Member {
        let (id, addr) = (NodeId::from_bytes([1; 16]), (ip(last), 7950).into());
        Member { id, boot: Boot::default(), name: "b".to_owned(), addr, state: MemberState::Alive }
    }

    fn restored(write: Write) -> SourceAddresses {
        SourceAddresses::restore(&[(write.space, write.key, write.value.unwrap())]).unwrap()
    }

    #[test]
    fn a_peer_needs_a_stream_for_each_source_and_gets_few_requests() {
        let (mut sources, start) = (SourceAddresses::default(), epoch());
        assert!(!sources.is_verified(&peer(1), ip(1)));
        sources.on_stream(&peer(1), ip(1));
        assert!(sources.is_verified(&peer(1), ip(1)) && !sources.is_verified(&peer(1), ip(9)));
        let times = (0..60_000).map(|ms| start + Duration::from_millis(ms));
        assert_eq!(times.filter(|now| sources.take_request(peer(1).id, *now)).count(), 9);
    }

    #[test]
    fn learned_addresses_are_stored_and_limited_and_end_with_a_move_restart_or_removal() {
        let (mut sources, now) = (SourceAddresses::default(), epoch());
        (10..30).for_each(|last| sources.on_stream(&peer(1), ip(last)));
        let mut sources = restored(sources.poll_write((true, false), now).unwrap());
        assert!(sources.of(&peer(1)).eq((22..30).rev().chain([1]).map(ip)));
        assert!(sources.of(&peer(2)).eq([ip(2)]));
        assert_eq!(sources.poll_write((false, true), now), None);
        let restarted = Member { boot: Boot { counter: 2, nonce: 0 }, ..peer(1) };
        sources.on_stream(&restarted, ip(25));
        assert!(sources.of(&restarted).eq([ip(25), ip(1)]));
        sources.remove(peer(1).id);
        assert!(restored(sources.poll_write((false, true), now).unwrap()).of(&peer(1)).eq([ip(1)]));
    }

    #[test]
    fn only_the_first_start_with_peers_has_a_learning_period() {
        let (mut sources, now) = (SourceAddresses::default(), epoch());
        sources.on_stream(&peer(1), ip(9));
        for (is_ready, seconds) in [(false, 0), (false, 10), (true, 10), (true, 12)] {
            let now = now + Duration::from_secs(seconds);
            assert!(sources.poll_write((false, is_ready), now).is_none() && !sources.is_complete());
        }
        let write = sources.poll_write((false, true), now + Duration::from_secs(13));
        let sources = restored(write.unwrap());
        assert!(sources.is_complete() && sources.of(&peer(1)).eq([ip(9), ip(1)]));
    }
}
