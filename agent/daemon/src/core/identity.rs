//! The node's stored identity: its id, a counter of agent starts, the cluster id and the cluster
//! key.

use bincode::config::standard;
use serde::{Deserialize, Serialize};
use weft_agent_client::encryption::{encrypted_cluster_id, is_encrypted_cluster};
use weft_api::control::AgentError;
use weft_api::{Boot, ClusterId, EndpointId, NodeId, Space, Write};
use weft_node::boot::{boot_nonce, mark_encrypting};

use crate::core::store::{Store, StoreError};

const KEY: &[u8] = b"identity";

/// A node's identity in a cluster. It exists from `init` or `join` until `leave`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The node's id. It is random, generated with this record, and never reused.
    pub node: NodeId,
    /// The cluster's id.
    pub cluster: ClusterId,
    /// The id of [`Identity::key`] among the cluster's keys.
    pub key_id: u8,
    /// The cluster's key.
    pub key: [u8; 32],
    /// Identifies the current start of the agent.
    pub boot: Boot,
    /// Whether the cluster has admitted this node. If the agent stops before the admission, the
    /// join must start over.
    pub joined: bool,
}

fn new_nonce(cluster: ClusterId) -> Result<u64, getrandom::Error> {
    let nonce = boot_nonce(getrandom::u64()?, crate::runtime::boot::host_boot().as_deref());
    Ok(if is_encrypted_cluster(cluster) { mark_encrypting(nonce) } else { nonce })
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "Identity({:?} of {:?}, {:?}, joined {})",
            self.node, self.cluster, self.boot, self.joined
        )
    }
}

impl Identity {
    /// Creates the identity of a new node, with the counter of agent starts at 1.
    ///
    /// # Errors
    /// The system's random number generator fails.
    pub fn new(cluster: ClusterId, key_id: u8, key: [u8; 32]) -> Result<Self, getrandom::Error> {
        let boot = Boot { counter: 1, nonce: new_nonce(cluster)? };
        Ok(Self { node: NodeId::from_bytes(random()?), cluster, key_id, key, boot, joined: false })
    }

    /// Creates a new cluster id and key, and the identity of the first member.
    ///
    /// # Errors
    /// The system's random number generator fails.
    pub fn found() -> Result<Self, getrandom::Error> {
        Self::found_with(false)
    }

    /// Like [`Self::found`], with `is_encrypted` as the default of the cluster's networks.
    pub(crate) fn found_with(is_encrypted: bool) -> Result<Self, getrandom::Error> {
        let cluster = ClusterId::from_bytes(random()?);
        let cluster = if is_encrypted { encrypted_cluster_id(cluster) } else { cluster };
        let mut identity = Self::new(cluster, 1, random()?)?;
        identity.joined = true;
        Ok(identity)
    }

    /// Reads the record, if there is one.
    ///
    /// # Errors
    /// The store fails, or the record cannot be decoded.
    pub fn load(store: &Store) -> Result<Option<Self>, StoreError> {
        let records = store.load(Space::Node)?;
        let Some((_, bytes)) = records.into_iter().find(|(key, _)| key == KEY) else {
            return Ok(None);
        };
        let (identity, _) = bincode::serde::decode_from_slice(&bytes, standard())
            .map_err(|error| StoreError::Commit(format!("cannot decode identity: {error}")))?;
        Ok(Some(identity))
    }

    /// Increments the counter of agent starts, and generates a new nonce. Persist the identity
    /// before sending any packet.
    ///
    /// # Errors
    /// The system's random number generator fails.
    pub fn next_boot(&mut self) -> Result<(), getrandom::Error> {
        self.boot = Boot { counter: self.boot.counter + 1, nonce: new_nonce(self.cluster)? };
        Ok(())
    }

    /// Returns the write that stores the identity.
    pub fn to_write(&self) -> Write {
        let value = bincode::serde::encode_to_vec(self, standard())
            .expect("an identity can always be encoded");
        Write { space: Space::Node, key: KEY.to_vec(), value: Some(value) }
    }

    /// Returns the write that removes the identity.
    pub fn removal() -> Write {
        Write { space: Space::Node, key: KEY.to_vec(), value: None }
    }
}

/// Returns random bytes from the operating system.
///
/// # Errors
/// The system's random number generator fails.
pub fn random<const N: usize>() -> Result<[u8; N], getrandom::Error> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes)?;
    Ok(bytes)
}

/// Like [`random`], but returns a failure as a `AgentError`.
pub(crate) fn random_id<const N: usize>() -> Result<[u8; N], AgentError> {
    random().map_err(|error| AgentError::internal(error.to_string()))
}

/// Generates a random endpoint id.
pub(crate) fn random_endpoint_id() -> Result<EndpointId, AgentError> {
    random_id().map(EndpointId::from_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_identity_survives_a_restart_and_its_boots_differ() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(&dir.path().join("state.redb")).unwrap();
        assert_eq!(Identity::load(&store).unwrap(), None);
        let mut identity = Identity::found().unwrap();
        store.commit(&[identity.to_write()]).unwrap();
        assert_eq!(Identity::load(&store).unwrap().as_ref(), Some(&identity));
        let first = identity.boot;
        identity.next_boot().unwrap();
        assert!(identity.boot.counter == first.counter + 1 && identity.boot.nonce != first.nonce);
        store.commit(&[Identity::removal()]).unwrap();
        assert_eq!(Identity::load(&store).unwrap(), None);
    }

    #[test]
    fn the_key_does_not_print() {
        // The other fields are fixed too, because a random id could contain the searched text.
        let identity = Identity {
            node: NodeId::from_bytes([1; 16]),
            cluster: ClusterId::from_bytes([2; 16]),
            key_id: 3,
            key: [0xab; 32],
            boot: Boot { counter: 4, nonce: 5 },
            joined: true,
        };
        let shown = format!("{identity:?}").to_lowercase();
        assert!(!shown.contains("171") && !shown.contains("abab"), "{shown}");
    }
}
