//! The text of an invitation, which a new host exchanges for the cluster key.
//!
//! Format: `weft2-`, followed by base32 of the cluster id (16 bytes), the invitation's id (8), the
//! secret (32), the issuer's port (2) and address (4 or 16), and a checksum as in a join token.
//!
//! With endpoints, the prefix is `weft3-`, and a list in text takes the place of the port and the
//! address: the issuer's `ADDR:PORT` and each endpoint's, separated by spaces.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use weft_api::ClusterId;

use super::{Token, TokenError, checksum, decode, encode, normalise};
use crate::failure::Failure;
use crate::seed::Seed;

const PREFIX: &str = "weft2-";
const PREFIX_WITH_ENDPOINTS: &str = "weft3-";
pub(super) const PREFIXES: [&str; 2] = [PREFIX, PREFIX_WITH_ENDPOINTS];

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
    /// Further addresses and DNS names of that node, such as a public address of its NAT.
    pub endpoints: Vec<Seed>,
}

impl Invitation {
    /// Returns the secret text.
    pub fn to_text(&self) -> String {
        let mut bytes = [&self.cluster.as_bytes()[..], &self.id.0, &self.secret].concat();
        let prefix = if self.endpoints.is_empty() {
            bytes.extend(self.issuer.port().to_be_bytes());
            match self.issuer.ip() {
                IpAddr::V4(address) => bytes.extend(address.octets()),
                IpAddr::V6(address) => bytes.extend(address.octets()),
            }
            PREFIX
        } else {
            bytes.extend(self.issuer.to_string().bytes());
            self.endpoints.iter().for_each(|it| bytes.extend(format!(" {it}").bytes()));
            PREFIX_WITH_ENDPOINTS
        };
        bytes.extend(checksum(&bytes));
        format!("{prefix}{}", encode(&bytes))
    }

    fn from_digits(prefix: &str, digits: &str) -> Option<Self> {
        let bytes = decode(digits).ok()?;
        let (checked, sum) = bytes.split_last_chunk::<4>()?;
        let (cluster, rest) = checked.split_first_chunk()?;
        let (id, rest) = rest.split_first_chunk()?;
        let (secret, rest) = rest.split_first_chunk()?;
        let (issuer, endpoints) =
            if prefix == PREFIX { (read_address(rest)?, Vec::new()) } else { read_list(rest)? };
        (*sum == checksum(checked)).then_some(Self {
            cluster: ClusterId::from_bytes(*cluster),
            id: InvitationId(*id),
            secret: *secret,
            issuer,
            endpoints,
        })
    }
}

fn read_address(bytes: &[u8]) -> Option<SocketAddr> {
    let (port, address) = bytes.split_first_chunk()?;
    let address = match <[u8; 4]>::try_from(address) {
        Ok(octets) => IpAddr::from(octets),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(address).ok()?),
    };
    Some(SocketAddr::new(address, u16::from_be_bytes(*port)))
}

fn read_list(bytes: &[u8]) -> Option<(SocketAddr, Vec<Seed>)> {
    let (issuer, endpoints) = str::from_utf8(bytes).ok()?.split_once(' ')?;
    let endpoints: Option<_> = endpoints.split(' ').map(|text| text.parse().ok()).collect();
    Some((issuer.parse().ok()?, endpoints?))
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
        let bare = normalise(text);
        let split = |prefix| Some((prefix, bare.strip_prefix(prefix)?));
        if let Some((prefix, digits)) = PREFIXES.into_iter().find_map(split) {
            return Invitation::from_digits(prefix, digits).map(Self::Invitation).ok_or_else(
                || {
                    Failure::failed("the invitation is incomplete or damaged")
                        .with_hint("copy it again, or run `weft invite` on a member of the cluster")
                },
            );
        }
        text.parse().map(Self::Token).map_err(|error: TokenError| {
            let message = if let TokenError::Version(version) = &error {
                format!("the token has version `{version}`, but this Weft only supports 1 to 3")
            } else if error == TokenError::NotAToken {
                "this is not a join token or invitation: it does not begin with `weft1-`, \
                 `weft2-` or `weft3-`"
                    .to_owned()
            } else {
                error.to_string()
            };
            Failure::failed(message).with_hint(error.hint())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_invitation_with_endpoints_has_the_new_format() {
        let cases =
            [(&[][..], PREFIX), (&["a.example:7000", "2001:db8::1"], PREFIX_WITH_ENDPOINTS)];
        for (endpoints, prefix) in cases {
            let invitation = Invitation {
                cluster: ClusterId::from_bytes([1; 16]),
                id: InvitationId([2; 8]),
                secret: [3; 32],
                issuer: ([10, 0, 0, 1], 7950).into(),
                endpoints: endpoints.iter().map(|text| text.parse().unwrap()).collect(),
            };
            let text = invitation.to_text();
            assert!(text.starts_with(prefix) && crate::token::may_be_token(text.as_ref()));
            assert_eq!(text.parse().ok(), Some(Credential::Invitation(invitation)));
            assert!((0..text.len()).all(|end| text[..end].parse::<Credential>().is_err()));
        }
    }
}
