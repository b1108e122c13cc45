//! The messages that exchange an invitation for the cluster key. This module does no I/O.
//!
//! ```text
//! hello     "WEFT" | 2 | invitation id 8 | 9 zeros | Noise message 1 (48)
//! reply     0 | Noise message 2 (48)          or one byte that says why not
//! request   encrypted: retry nonce 16
//! response  encrypted: status u8 | cluster key 32, or zeros
//! ```
//! The hello is as long as a stream's, so an earlier release reads all of it and rejects the
//! version. A hello can be replayed, so only the request proves that the sender has the secret.

use snow::{Builder, HandshakeState, TransportState};
use weft_agent_client::token::{Invitation, InvitationId};
use weft_networkdb::Key;

use super::noise::{
    HANDSHAKE_BYTES, HELLO_BYTES, NoiseError, PREAMBLE_BYTES, TAG_BYTES, handshake,
};
use crate::core::invitations::{Nonce, Refusal};

const START: &[u8] = b"WEFT\x02";
const VERDICT_BYTES: usize = 1 + 32;

/// The new host's first message.
pub type Hello = [u8; HELLO_BYTES];
/// The issuer's handshake message.
pub type Reply = [u8; HANDSHAKE_BYTES];
/// The encrypted [`Nonce`].
pub type Request = [u8; size_of::<Nonce>() + TAG_BYTES];
/// The encrypted [`Verdict`].
pub type Response = [u8; VERDICT_BYTES + TAG_BYTES];
/// The cluster key, or the reason why the issuer withholds it.
pub type Verdict = Result<Key, Refusal>;

/// Returns the invitation that a hello names, or `None` for any other kind of hello.
pub fn invitation_id(hello: &Hello) -> Option<InvitationId> {
    hello.strip_prefix(START)?.first_chunk().copied().map(InvitationId)
}

fn damaged(_: snow::Error) -> NoiseError {
    NoiseError::Damaged
}

/// The new host, after its hello.
#[derive(Debug)]
pub struct AwaitingReply(HandshakeState);

impl AwaitingReply {
    /// Starts the exchange.
    pub fn start(invitation: &Invitation) -> Result<(Self, Hello), NoiseError> {
        let mut hello = [0; HELLO_BYTES];
        let (preamble, message) = hello.split_at_mut(PREAMBLE_BYTES);
        let fields = [START, &invitation.id.0].concat();
        preamble[..fields.len()].copy_from_slice(&fields);
        let secret = Key::from_bytes(invitation.secret);
        let mut noise = handshake(preamble, &secret, Builder::build_initiator)?;
        noise.write_message(&[], message).map_err(damaged)?;
        Ok((Self(noise), hello))
    }

    /// Authenticates the issuer, and requests the key.
    pub fn request(
        mut self,
        reply: &Reply,
        nonce: &Nonce,
    ) -> Result<(AwaitingResponse, Request), NoiseError> {
        self.0.read_message(reply, &mut []).map_err(damaged)?;
        let mut noise = self.0.into_transport_mode().map_err(damaged)?;
        let mut request = [0; size_of::<Request>()];
        noise.write_message(nonce, &mut request).map_err(damaged)?;
        Ok((AwaitingResponse(noise), request))
    }
}

/// The new host, after its request.
#[derive(Debug)]
pub struct AwaitingResponse(TransportState);

impl AwaitingResponse {
    /// Decrypts the issuer's verdict.
    pub fn finish(mut self, response: &Response) -> Result<Verdict, NoiseError> {
        let mut plain = [0; VERDICT_BYTES];
        self.0.read_message(response, &mut plain).map_err(damaged)?;
        match plain {
            [0, key @ ..] => Ok(Ok(Key::from_bytes(key))),
            [code, ..] => Refusal::from_code(code).map(Err).ok_or(NoiseError::OtherVersion),
        }
    }
}

/// The issuer's side of the exchange.
#[derive(Debug)]
pub struct Responder(TransportState);

impl Responder {
    /// Answers a hello that was made with `secret`.
    pub fn accept(hello: &Hello, secret: &Key) -> Result<(Self, Reply), NoiseError> {
        let (preamble, message) = hello.split_at(PREAMBLE_BYTES);
        let mut noise = handshake(preamble, secret, Builder::build_responder)?;
        noise.read_message(message, &mut []).map_err(damaged)?;
        let mut reply = [0; HANDSHAKE_BYTES];
        noise.write_message(&[], &mut reply).map_err(damaged)?;
        Ok((Self(noise.into_transport_mode().map_err(damaged)?), reply))
    }

    /// Authenticates the new host, and returns its nonce.
    pub fn nonce(&mut self, request: &Request) -> Result<Nonce, NoiseError> {
        let mut nonce = Nonce::default();
        self.0.read_message(request, &mut nonce).map_err(damaged)?;
        Ok(nonce)
    }

    /// Encrypts the verdict.
    pub fn respond(mut self, verdict: &Verdict) -> Result<Response, NoiseError> {
        let mut plain = [0; VERDICT_BYTES];
        match verdict {
            Ok(key) => plain[1..].copy_from_slice(key.as_bytes()),
            Err(refusal) => plain[0] = *refusal as u8,
        }
        let mut response = [0; size_of::<Response>()];
        self.0.write_message(&plain, &mut response).map_err(damaged)?;
        Ok(response)
    }
}
