//! This node's key pair for encrypted tunnels. The private key is stored only in the state file and
//! in the kernel.

use anyhow::Context;
use weft_api::{Space, Write};
use weft_planner::wireguard::{PublicKey, Secret};

use crate::core::store::Store;

const KEY: &[u8] = b"tunnel keys";
/// The Noise pattern used to generate the pair. WireGuard uses the same kind of keys.
const PATTERN: &str = "Noise_NN_25519_ChaChaPoly_BLAKE2s";

/// A Curve25519 key pair.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TunnelKeys {
    /// The private key.
    pub private: Secret,
    /// The public key.
    pub public: PublicKey,
}

impl TunnelKeys {
    /// Reads the pair. Returns `None` if the node was created by a release without tunnel keys.
    ///
    /// # Errors
    /// The store fails, or the record cannot be decoded.
    pub fn load(store: &Store) -> anyhow::Result<Option<Self>> {
        let records = store.load(Space::Node)?;
        let Some((_, bytes)) = records.into_iter().find(|(key, _)| key == KEY) else {
            return Ok(None);
        };
        let both: [u8; 64] = bytes.try_into().ok().context("cannot decode tunnel keys")?;
        let (private, public) = both.split_at(32);
        Self::of(private, public).map(Some)
    }

    /// Generates a pair, and returns it with the write that stores it.
    ///
    /// # Errors
    /// The system's random number generator fails.
    pub fn make() -> anyhow::Result<(Self, Write)> {
        let pair = snow::Builder::new(PATTERN.parse()?).generate_keypair()?;
        let mut private = pair.private;
        // Clamp the key as the kernel does (RFC 7748), so that it reads back unchanged.
        private[0] &= 0xf8;
        private[31] = private[31] & 0x7f | 0x40;
        let keys = Self::of(&private, &pair.public)?;
        let value = [&private[..], &pair.public].concat();
        Ok((keys, Write { space: Space::Node, key: KEY.to_vec(), value: Some(value) }))
    }

    fn of(private: &[u8], public: &[u8]) -> anyhow::Result<Self> {
        Ok(Self {
            private: Secret::from_bytes(private.try_into()?),
            public: PublicKey::from_bytes(public.try_into()?),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pair_survives_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(&dir.path().join("state.redb")).unwrap();
        assert_eq!(TunnelKeys::load(&store).unwrap(), None);
        let (made, write) = TunnelKeys::make().unwrap();
        store.commit(&[write]).unwrap();
        assert_eq!(TunnelKeys::load(&store).unwrap().as_ref(), Some(&made));
        let private = made.private.as_bytes();
        assert_eq!((private[0] & 7, private[31] & 0xc0), (0, 0x40));
        assert_ne!(private, made.public.as_bytes());
    }
}
