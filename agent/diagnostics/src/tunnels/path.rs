//! What passes between this host and another: whether a full packet does, and if not, which does.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use weft_api::NodeId;

use super::Tunnels;
use super::frame::{Cutting, Frame, Kind, SIZE_MIN};
use super::socket::Sender;

/// Questions of one size before it counts as too large, and the time between them. With three
/// packets in ten lost, one in thirty goes unanswered five times.
const TRIES: u32 = 5;
const TRY_EVERY: Duration = Duration::from_millis(120);
/// How long an answer may take: more than twice around the earth.
const ANSWER_MAX: Duration = Duration::from_millis(900);
/// Sizes that are tried at once while the largest that passes is looked for.
const SIZES: usize = 16;

/// Whom to ask.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Peer {
    /// This node: the other one answers by its id.
    pub asker: NodeId,
    /// Where the other one's tunnels end.
    pub address: IpAddr,
}

/// What was found of the way there and back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Path {
    /// A packet of the size that was asked for passes, in this time.
    Whole(Duration),
    /// No more than this many octets pass in one piece.
    Narrow {
        /// Octets of the largest packet that passes.
        passes: usize,
        /// Larger ones pass in pieces.
        in_pieces: bool,
    },
    /// Nothing passes.
    Blocked(Fault),
}

/// Why a packet was not answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Nothing came back.
    Silence,
    /// The other host said that nobody listens at the port.
    Closed,
    /// A firewall on the way, or the other host's, said no.
    Rejected,
    /// This host's own firewall does not let it out.
    Forbidden,
    /// No route leads there.
    Unreachable,
    /// It is longer than this host's uplink takes.
    TooLong,
}

impl Fault {
    fn of(error: &io::Error) -> Self {
        use nix::errno::Errno;
        match error.raw_os_error().map(Errno::from_raw) {
            Some(Errno::ECONNREFUSED) => Self::Closed,
            Some(Errno::EHOSTUNREACH | Errno::EACCES) => Self::Rejected,
            Some(Errno::EPERM) => Self::Forbidden,
            Some(Errno::ENETUNREACH) => Self::Unreachable,
            Some(Errno::EMSGSIZE) => Self::TooLong,
            _ => Self::Silence,
        }
    }
}

impl Tunnels {
    /// Finds out what passes to a peer and back, up to packets of `size` octets.
    pub async fn explore(&self, peer: Peer, size: usize) -> Path {
        let mut full = pin!(self.insist(peer, size));
        let mut less = pin!(self.explore_below(peer, size));
        // What passes in place of a full packet is looked for while that is still waited for.
        tokio::select! {
            answer = &mut full => match answer {
                Ok(time) => Path::Whole(time),
                Err(_) => less.await,
            },
            path = &mut less => full.await.map_or(path, Path::Whole),
        }
    }

    /// Finds out what passes where packets of `size` octets do not.
    async fn explore_below(&self, peer: Peer, size: usize) -> Path {
        let small = size.min(SIZE_MIN * 2);
        let round_trip = match self.insist(peer, small).await {
            Ok(time) => time,
            Err(fault) => return Path::Blocked(fault),
        };
        // On a way that is whole the full packet is back by then, and nothing more is sent.
        tokio::time::sleep(TRY_EVERY * 2).await;
        let (passes, cut) = tokio::join!(
            self.largest(peer, small..size, round_trip),
            self.ask_often(peer, size, Cutting::Allowed)
        );
        // The kernel never cuts up what a tunnel sends over IPv6.
        Path::Narrow { passes, in_pieces: peer.address.is_ipv4() && cut.is_ok() }
    }

    /// Asks once with a packet of `size` octets that must not be cut up.
    ///
    /// # Errors
    /// Why there was no answer.
    pub async fn ask(&self, peer: Peer, size: usize) -> Result<Duration, Fault> {
        self.ask_once(peer, size, Cutting::Forbidden, ANSWER_MAX).await
    }

    async fn insist(&self, peer: Peer, size: usize) -> Result<Duration, Fault> {
        self.ask_often(peer, size, Cutting::Forbidden).await
    }

    /// Asks again and again, without waiting for one answer before the next question.
    async fn ask_often(
        &self,
        peer: Peer,
        size: usize,
        cutting: Cutting,
    ) -> Result<Duration, Fault> {
        let question = |number| async move {
            tokio::time::sleep(TRY_EVERY * number).await;
            self.ask_once(peer, size, cutting, ANSWER_MAX).await
        };
        let mut questions: FuturesUnordered<_> = (0..TRIES).map(question).collect();
        let mut why = Fault::Silence;
        while let Some(answer) = questions.next().await {
            match answer {
                Ok(time) => return Ok(time),
                // What was said tells more than silence.
                Err(Fault::Silence) => {}
                Err(fault) => why = fault,
            }
        }
        Err(why)
    }

    /// Narrows down the largest size that passes; the first of the range does, its end does not.
    async fn largest(
        &self,
        peer: Peer,
        range: std::ops::Range<usize>,
        round_trip: Duration,
    ) -> usize {
        let (mut passes, mut lost) = (range.start, range.end);
        let patience = (round_trip * 4 + TRY_EVERY).min(ANSWER_MAX);
        while lost - passes > 1 {
            let step = (lost - passes).div_ceil(SIZES + 1).max(1);
            let sizes = (1..=SIZES).map(|n| passes + n * step).take_while(|size| *size < lost);
            let questions = sizes.map(|size| async move {
                let ask = || self.ask_once(peer, size, Cutting::Forbidden, patience);
                let (one, other) = tokio::join!(ask(), ask());
                (size, one.or(other).is_ok())
            });
            let answers: Vec<_> = questions.collect::<FuturesUnordered<_>>().collect().await;
            let largest = answers.iter().filter(|(_, passed)| *passed).map(|(size, _)| *size).max();
            passes = largest.unwrap_or(passes);
            let least = answers.iter().map(|(size, _)| *size).filter(|size| *size > passes).min();
            lost = least.unwrap_or(lost);
        }
        passes
    }

    async fn ask_once(
        &self,
        peer: Peer,
        size: usize,
        cutting: Cutting,
        patience: Duration,
    ) -> Result<Duration, Fault> {
        let number = getrandom::u64().map(u64::to_ne_bytes).map_err(|_| Fault::Silence)?;
        let number = u64::from_be_bytes(number);
        let question = Frame { kind: Kind::Question, cutting, number, asker: peer.asker, size };
        let fault = |error: io::Error| Fault::of(&error);
        let to = SocketAddr::new(peer.address, self.port);
        let socket = Sender::open(self.local, cutting).and_then(|sender| sender.connect(to));
        let socket = socket.map_err(fault)?;
        let (answer, _expected) = self.expect(number);
        let asked_at = Instant::now();
        socket.send(&question.encode()).await.map_err(fault)?;
        // Nobody writes to this socket: what is read is what somebody has against the packet.
        let refusal = async {
            loop {
                match socket.recv(&mut [0]).await {
                    Err(error) if error.kind() != ErrorKind::WouldBlock => return fault(error),
                    Ok(_) | Err(_) => {}
                }
            }
        };
        tokio::select! {
            answered = answer => match answered {
                Ok(at) => Ok(at.saturating_duration_since(asked_at)),
                Err(_) => Err(Fault::Silence),
            },
            fault = refusal => Err(fault),
            () = tokio::time::sleep(patience) => Err(Fault::Silence),
        }
    }
}
