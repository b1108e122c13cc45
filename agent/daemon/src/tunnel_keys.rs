//! This node's key pair for encrypted tunnels. The private half is in the state file and in the
//! kernel, and nowhere else.

use anyhow::Context;
use weft_api::{Space, Write};
use weft_overlay::wireguard::{PublicKey, Secret};

use crate::store::Store;

const KEY: &[u8] = b"tunnel keys";
/// What both halves are made with; WireGuard's handshake is another pattern of the same kind.
const PATTERN: &str = "Noise_NN_25519_ChaChaPoly_BLAKE2s";

/// Both halves.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TunnelKeys {
    /// The private half.
    pub private: Secret,
    /// The public half.
    pub public: PublicKey,
}

impl TunnelKeys {
    /// Reads the pair; none where the node was made by a release that had no such keys.
    ///
    /// # Errors
    /// The store failed, or the record does not decode.
    pub fn load(store: &Store) -> anyhow::Result<Option<Self>> {
        let records = store.load(Space::Node)?;
        let Some((_, bytes)) = records.into_iter().find(|(key, _)| key == KEY) else {
            return Ok(None);
        };
        let both: [u8; 64] = bytes.try_into().ok().context("tunnel keys do not decode")?;
        let (private, public) = both.split_at(32);
        Self::of(private, public).map(Some)
    }

    /// Makes a pair, and the write that keeps it.
    ///
    /// # Errors
    /// The system gave no randomness.
    pub fn make() -> anyhow::Result<(Self, Write)> {
        let pair = snow::Builder::new(PATTERN.parse()?).generate_keypair()?;
        let mut private = pair.private;
        // As the kernel keeps it (RFC 7748): what is read back is what was set.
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
