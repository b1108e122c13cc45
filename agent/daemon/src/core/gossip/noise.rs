//! Framed streams between agents: Noise (`NNpsk0` with the cluster key) over TCP.
//!
//! ```text
//! hello   "WEFT" | version u8 | cluster id 16 | key id u8 | Noise message 1 (48)
//! reply   0 u8 | Noise message 2 (48)          or one byte that says why not
//! then    length u16 | Noise message           (at most 65,535 bytes each)
//! frame   length u32 | bytes                   (inside, over as many messages as it takes)
//! ```
//! A rejection is one byte, shorter than any hello, so it gives an unauthenticated sender no
//! amplification.
//!
//! A stream that carries an introduction (ADR 101) has the version 3, which 0.5.0 refuses.
//!
//! The hello's key id selects the key to try first. A join token has no key id, so a joining node
//! guesses it, and the ring's other keys are tried as well.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use snow::{Builder, HandshakeState, StatelessTransportState};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use weft_api::ClusterId;
use weft_networkdb::{Fingerprint, Key, KeyRing};

/// The version of the wire format that this module's documentation describes.
pub const VERSION: u8 = 1;
/// The longest frame either side accepts, in bytes.
pub const FRAME_BYTES_MAX: usize = 1 << 20;
/// Timeout of a handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of a write to a peer that is not reading.
pub const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

const MAGIC: &[u8; 4] = b"WEFT";
const PATTERN: &str = "Noise_NNpsk0_25519_ChaChaPoly_BLAKE2s";
pub(crate) const PREAMBLE_BYTES: usize = 4 + 1 + 16 + 1;
pub(crate) const HANDSHAKE_BYTES: usize = 48;
pub(crate) const HELLO_BYTES: usize = PREAMBLE_BYTES + HANDSHAKE_BYTES;
const MESSAGE_BYTES_MAX: usize = 65_535;
pub(crate) const TAG_BYTES: usize = 16;

pub(crate) const OK: u8 = 0;
const FOREIGN_CLUSTER: u8 = 1;
const OTHER_VERSION: u8 = 2;
pub(crate) const UNKNOWN_KEY: u8 = 3;

/// What a stream carries. The value is the version in its hello.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Purpose {
    Gossip = VERSION,
    Introduction = 3,
}

impl Purpose {
    pub(crate) const fn of(hello: &[u8; HELLO_BYTES]) -> Self {
        if hello[4] == Self::Introduction as u8 { Self::Introduction } else { Self::Gossip }
    }
}

/// A handshake or stream error. Neither node's state was changed.
#[derive(Debug, thiserror::Error)]
pub enum NoiseError {
    /// TCP failed, or the peer closed.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The peer timed out.
    #[error("no answer within {} s", .0.as_secs())]
    Timeout(Duration),
    /// The peer does not use this protocol.
    #[error("the other side is not a Weft agent")]
    NotWeft,
    /// The peer belongs to another cluster.
    #[error("the other side belongs to another cluster")]
    ForeignCluster,
    /// The peer uses another protocol version.
    #[error("the other side speaks another protocol version")]
    OtherVersion,
    /// The nodes have no key in common.
    #[error("the other side does not accept our key")]
    WrongKey,
    /// A received or outgoing frame is longer than [`FRAME_BYTES_MAX`].
    #[error("frame of {0} bytes is over the limit")]
    FrameTooLong(usize),
    /// A message failed to decrypt.
    #[error("a message was damaged or forged")]
    Damaged,
}

/// The credentials that both ends must share.
#[derive(Clone)]
pub struct Secrets {
    /// The cluster's id.
    pub cluster: ClusterId,
    /// The cluster's keys. The first is used for outgoing connections.
    pub keys: KeyRing,
}

impl std::fmt::Debug for Secrets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Secrets({:?}, {} keys)", self.cluster, self.keys.iter().count())
    }
}

impl Secrets {
    fn preamble(&self, key_id: u8, purpose: Purpose) -> [u8; PREAMBLE_BYTES] {
        let mut bytes = [0; PREAMBLE_BYTES];
        bytes[..4].copy_from_slice(MAGIC);
        bytes[4] = purpose as u8;
        bytes[5..21].copy_from_slice(self.cluster.as_bytes());
        bytes[21] = key_id;
        bytes
    }

    /// Returns the cluster keys to try on an incoming handshake, starting with the key that has
    /// `key_id`.
    fn candidates(&self, key_id: u8) -> impl Iterator<Item = &Key> {
        let (named, others): (Vec<_>, Vec<_>) = self.keys.iter().partition(|(id, _)| *id == key_id);
        named.into_iter().chain(others).map(|(_, key)| key)
    }
}

/// Performs the handshake as initiator, with one of the cluster's keys.
///
/// # Errors
/// See [`NoiseError`]; the connection is closed.
pub async fn connect(
    tcp: TcpStream,
    secrets: &Secrets,
    key: (u8, &Key),
) -> Result<(Reader, Writer), NoiseError> {
    within(HANDSHAKE_TIMEOUT, initiate(tcp, secrets, key, Purpose::Gossip)).await
}

/// Performs the handshake as responder.
///
/// # Errors
/// See [`NoiseError`]. A rejected client receives at most one byte.
pub async fn accept(mut tcp: TcpStream, secrets: &Secrets) -> Result<(Reader, Writer), NoiseError> {
    within(HANDSHAKE_TIMEOUT, async {
        let hello = read_hello(&mut tcp).await?;
        respond(tcp, &hello, secrets, Purpose::Gossip, |_| {}).await
    })
    .await
}

pub(crate) async fn within<T>(
    limit: Duration,
    work: impl Future<Output = Result<T, NoiseError>>,
) -> Result<T, NoiseError> {
    tokio::time::timeout(limit, work).await.unwrap_or(Err(NoiseError::Timeout(limit)))
}

pub(super) async fn initiate(
    mut tcp: TcpStream,
    secrets: &Secrets,
    (key_id, key): (u8, &Key),
    purpose: Purpose,
) -> Result<(Reader, Writer), NoiseError> {
    tcp.set_nodelay(true)?;
    let preamble = secrets.preamble(key_id, purpose);
    let mut noise = handshake(&preamble, key, Builder::build_initiator)?;
    let mut hello = [0; HELLO_BYTES];
    hello[..PREAMBLE_BYTES].copy_from_slice(&preamble);
    noise.write_message(&[], &mut hello[PREAMBLE_BYTES..]).map_err(|_| NoiseError::Damaged)?;
    tcp.write_all(&hello).await?;
    let reply = read_reply(&mut tcp).await?;
    noise.read_message(&reply, &mut []).map_err(|_| NoiseError::WrongKey)?;
    channel(tcp, noise, key)
}

/// Reads the responder's handshake message, or its rejection.
pub(crate) async fn read_reply(tcp: &mut TcpStream) -> Result<[u8; HANDSHAKE_BYTES], NoiseError> {
    match tcp.read_u8().await? {
        OK => {}
        FOREIGN_CLUSTER => return Err(NoiseError::ForeignCluster),
        OTHER_VERSION => return Err(NoiseError::OtherVersion),
        UNKNOWN_KEY => return Err(NoiseError::WrongKey),
        4.. => return Err(NoiseError::NotWeft),
    }
    let mut reply = [0; HANDSHAKE_BYTES];
    tcp.read_exact(&mut reply).await?;
    Ok(reply)
}

pub(super) async fn read_hello(tcp: &mut TcpStream) -> io::Result<[u8; HELLO_BYTES]> {
    tcp.set_nodelay(true)?;
    let mut hello = [0; HELLO_BYTES];
    tcp.read_exact(&mut hello).await?;
    Ok(hello)
}

/// Answers a hello, and passes the caller's cluster id to `on_foreign` if it is not ours.
pub(super) async fn respond(
    mut tcp: TcpStream,
    hello: &[u8; HELLO_BYTES],
    secrets: &Secrets,
    purpose: Purpose,
    on_foreign: impl FnOnce(ClusterId),
) -> Result<(Reader, Writer), NoiseError> {
    let (preamble, message) = hello.split_at(PREAMBLE_BYTES);
    let (refusal, error) = if &preamble[..4] != MAGIC {
        return Err(NoiseError::NotWeft);
    } else if preamble[4] != purpose as u8 {
        (OTHER_VERSION, NoiseError::OtherVersion)
    } else if preamble[5..21] != *secrets.cluster.as_bytes() {
        on_foreign(ClusterId::from_bytes(std::array::from_fn(|at| preamble[5 + at])));
        (FOREIGN_CLUSTER, NoiseError::ForeignCluster)
    } else if let Some((mut noise, key)) = find_key(secrets, preamble, message) {
        let mut reply = [OK; 1 + HANDSHAKE_BYTES];
        noise.write_message(&[], &mut reply[1..]).map_err(|_| NoiseError::Damaged)?;
        tcp.write_all(&reply).await?;
        return channel(tcp, noise, key);
    } else {
        (UNKNOWN_KEY, NoiseError::WrongKey)
    };
    tcp.write_u8(refusal).await?;
    Err(error)
}

/// Finds the cluster key that authenticates a client's first handshake message.
fn find_key<'k>(
    secrets: &'k Secrets,
    preamble: &'k [u8],
    message: &[u8],
) -> Option<(HandshakeState, &'k Key)> {
    secrets.candidates(preamble[21]).find_map(|key| {
        let mut noise = handshake(preamble, key, Builder::build_responder).ok()?;
        noise.read_message(message, &mut []).ok()?;
        Some((noise, key))
    })
}

pub(super) fn handshake<'k>(
    preamble: &'k [u8],
    key: &'k Key,
    build: impl FnOnce(Builder<'k>) -> Result<HandshakeState, snow::Error>,
) -> Result<HandshakeState, NoiseError> {
    let pattern = PATTERN.parse().expect("snow supports the pattern");
    Builder::new(pattern)
        .prologue(preamble)
        .and_then(|builder| builder.psk(0, key.as_bytes()))
        .and_then(build)
        .map_err(|_| NoiseError::WrongKey)
}

fn channel(
    tcp: TcpStream,
    noise: HandshakeState,
    key: &Key,
) -> Result<(Reader, Writer), NoiseError> {
    let noise = Arc::new(noise.into_stateless_transport_mode().map_err(|_| NoiseError::Damaged)?);
    let (reader, writer) = tcp.into_split();
    Ok((
        Reader { tcp: reader, noise: noise.clone(), nonce: 0, plain: Vec::new() },
        Writer { tcp: writer, noise, nonce: 0, buffer: Vec::new(), key: key.fingerprint() },
    ))
}

/// The receiving half.
#[derive(Debug)]
pub struct Reader {
    tcp: OwnedReadHalf,
    noise: Arc<StatelessTransportState>,
    nonce: u64,
    /// Decrypted bytes that have not been returned in a frame yet.
    plain: Vec<u8>,
}

impl Reader {
    /// Returns the next frame, or `None` if the peer closed the stream between frames.
    ///
    /// Memory use grows with the received data, not with the declared length.
    ///
    /// # Errors
    /// See [`NoiseError`]. The stream is unusable afterwards.
    pub async fn read_frame(&mut self) -> Result<Option<Vec<u8>>, NoiseError> {
        loop {
            if let Some((length, rest)) = self.plain.split_first_chunk::<4>() {
                let length = u32::from_be_bytes(*length) as usize;
                if length > FRAME_BYTES_MAX {
                    return Err(NoiseError::FrameTooLong(length));
                }
                if rest.len() >= length {
                    let frame = rest[..length].to_vec();
                    self.plain.drain(..4 + length);
                    return Ok(Some(frame));
                }
            }
            if !self.read_message().await? {
                return if self.plain.is_empty() { Ok(None) } else { Err(NoiseError::Damaged) };
            }
        }
    }

    /// Reads one Noise message. Returns false at a clean end of stream.
    ///
    /// A hello can be replayed, so only the first message proves that the initiator has the key.
    pub(super) async fn read_message(&mut self) -> Result<bool, NoiseError> {
        let length = match self.tcp.read_u16().await {
            Ok(length) => usize::from(length),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(false),
            Err(error) => return Err(error.into()),
        };
        let mut sealed = vec![0; length];
        self.tcp.read_exact(&mut sealed).await?;
        let start = self.plain.len();
        self.plain.resize(start + length.saturating_sub(TAG_BYTES), 0);
        let written = self
            .noise
            .read_message(self.nonce, &sealed, &mut self.plain[start..])
            .map_err(|_| NoiseError::Damaged)?;
        self.nonce += 1;
        self.plain.truncate(start + written);
        Ok(true)
    }
}

/// The sending half.
#[derive(Debug)]
pub struct Writer {
    tcp: OwnedWriteHalf,
    noise: Arc<StatelessTransportState>,
    nonce: u64,
    buffer: Vec<u8>,
    key: Fingerprint,
}

impl Writer {
    /// Returns the fingerprint of the cluster key that authenticated this stream.
    pub const fn key(&self) -> Fingerprint {
        self.key
    }

    /// Sends one frame.
    ///
    /// # Errors
    /// See [`NoiseError`]. The stream is unusable afterwards, except after
    /// [`NoiseError::FrameTooLong`].
    pub async fn write_frame(&mut self, frame: &[u8]) -> Result<(), NoiseError> {
        if frame.len() > FRAME_BYTES_MAX {
            return Err(NoiseError::FrameTooLong(frame.len()));
        }
        let length = u32::try_from(frame.len()).expect("a frame is at most 1 MiB");
        let mut plain = Vec::with_capacity(4 + frame.len());
        plain.extend_from_slice(&length.to_be_bytes());
        plain.extend_from_slice(frame);
        self.buffer.clear();
        for chunk in plain.chunks(MESSAGE_BYTES_MAX - TAG_BYTES) {
            let sealed = chunk.len() + TAG_BYTES;
            let prefix = u16::try_from(sealed).expect("a message is at most 65,535 bytes");
            self.buffer.extend_from_slice(&prefix.to_be_bytes());
            let start = self.buffer.len();
            self.buffer.resize(start + sealed, 0);
            self.noise
                .write_message(self.nonce, chunk, &mut self.buffer[start..])
                .map_err(|_| NoiseError::Damaged)?;
            self.nonce += 1;
        }
        tokio::time::timeout(WRITE_TIMEOUT, self.tcp.write_all(&self.buffer))
            .await
            .map_err(|_| NoiseError::Timeout(WRITE_TIMEOUT))??;
        Ok(())
    }
}

#[cfg(test)]
mod tests;
