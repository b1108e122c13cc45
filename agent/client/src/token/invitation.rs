//! The text of an invitation, which a new host exchanges for the cluster key.
//!
//! Format: `weft2-`, followed by base32 of the cluster id (16 bytes), the invitation's id (8), the
//! secret (32), the issuer's port (2) and address (4 or 16), and a checksum as in a join token.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use weft_api::ClusterId;

use super::{Token, TokenError, checksum, decode, encode, normalise};
use crate::failure::Failure;

pub(super) const PREFIX: &str = "weft2-";

/// Identifies an invitation on its issuer. It is not a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct InvitationId(pub [u8; 8]);

impl fmt::Display for InvitationId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", u64::from_be_bytes(self.0))
    }
}

/// All that a new host needs to join. Only [`Invitation::to_text`] reveals the secret.
#[derive(Clone, PartialEq, Eq)]
pub struct Invitation {
    /// The cluster's id.
    pub cluster: ClusterId,
    /// The invitation's id.
    pub id: InvitationId,
    /// The pre-shared key of the handshake with the issuer.
    pub secret: [u8; 32],
    /// The gossip address of the node that stores the invitation.
    pub issuer: SocketAddr,
}

impl Invitation {
    /// Returns the secret text.
    pub fn to_text(&self) -> String {
        let port = self.issuer.port().to_be_bytes();
        let mut bytes = [&self.cluster.as_bytes()[..], &self.id.0, &self.secret, &port].concat();
        match self.issuer.ip() {
            IpAddr::V4(address) => bytes.extend(address.octets()),
            IpAddr::V6(address) => bytes.extend(address.octets()),
        }
        bytes.extend(checksum(&bytes));
        format!("{PREFIX}{}", encode(&bytes))
    }

    fn from_digits(digits: &str) -> Option<Self> {
        let bytes = decode(digits).ok()?;
        let (checked, sum) = bytes.split_last_chunk::<4>()?;
        let (cluster, rest) = checked.split_first_chunk()?;
        let (id, rest) = rest.split_first_chunk()?;
        let (secret, rest) = rest.split_first_chunk()?;
        let (port, address) = rest.split_first_chunk()?;
        let address = match <[u8; 4]>::try_from(address) {
            Ok(octets) => IpAddr::from(octets),
            Err(_) => IpAddr::from(<[u8; 16]>::try_from(address).ok()?),
        };
        (*sum == checksum(checked)).then_some(Self {
            cluster: ClusterId::from_bytes(*cluster),
            id: InvitationId(*id),
            secret: *secret,
            issuer: SocketAddr::new(address, u16::from_be_bytes(*port)),
        })
    }
}

impl fmt::Debug for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Invitation({})", self.id)
    }
}

/// Either secret with which a host can join.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Credential {
    /// The output of `weft token`.
    Token(Token),
    /// The output of `weft invite`.
    Invitation(Invitation),
}

impl Credential {
    /// Returns the id of the cluster to join.
    pub const fn cluster(&self) -> ClusterId {
        match self {
            Self::Token(token) => token.cluster,
            Self::Invitation(invitation) => invitation.cluster,
        }
    }

    /// Returns whether a member's address must be given separately.
    pub const fn needs_seed(&self) -> bool {
        matches!(self, Self::Token(_))
    }

    /// Returns the secret text.
    pub fn to_text(&self) -> String {
        match self {
            Self::Token(token) => token.to_text(),
            Self::Invitation(invitation) => invitation.to_text(),
        }
    }
}

impl FromStr for Credential {
    type Err = Failure;

    /// Parses either kind. The error never includes the text.
    fn from_str(text: &str) -> Result<Self, Failure> {
        if let Some(digits) = normalise(text).strip_prefix(PREFIX) {
            return Invitation::from_digits(digits).map(Self::Invitation).ok_or_else(|| {
                Failure::failed("the invitation is incomplete or damaged")
                    .with_hint("copy it again, or run `weft invite` on a member of the cluster")
            });
        }
        text.parse().map(Self::Token).map_err(|error: TokenError| {
            let message = if let TokenError::Version(version) = &error {
                format!("the token has version `{version}`, but this Weft only supports 1 and 2")
            } else if error == TokenError::NotAToken {
                "this is not a join token or invitation: it does not begin with `weft1-` or \
                 `weft2-`"
                    .to_owned()
            } else {
                error.to_string()
            };
            Failure::failed(message).with_hint(error.hint())
        })
    }
}
