//! Addresses that are allocated without an endpoint, such as gateways. Each such allocation is
//! stored in a cluster-wide record of kind 6.
//!
//! The node that owns the address writes the record. While the owner is unreachable, a new Swarm
//! leader that repeats its predecessor's allocation may write the record too. Each allocation of
//! the address increments a counter, the generation. A release specifies the generation that it
//! ends, so a delayed release cannot end a later allocation.

use serde::{Deserialize, Serialize};

use crate::codec;
use crate::ranges::JoinError;
use crate::request::Purpose;

/// The maximum length of an auxiliary address's name, in bytes.
pub(crate) const NAME_BYTES_MAX: usize = 128;

/// The purpose of an allocation without an endpoint.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Kind {
    Gateway,
    Auxiliary(String),
    Swarm,
}

/// The allocation state of one address. A merge keeps the greater state by the derived order:
/// generation, then the released flag, then the kind. Two states never differ only in kind, as long
/// as each address has one owner and Swarm leaders repeat only allocations that really happened.
/// `Dropped` (the network was deleted) overrides all other states.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Allocation {
    Live { generation: u64, released: bool, kind: Kind },
    Dropped,
}

impl Kind {
    /// Returns `None` for an endpoint, whose address is recorded only on its own node.
    pub(crate) fn of(purpose: &Purpose) -> Option<Self> {
        match purpose {
            Purpose::Endpoint(_) => None,
            Purpose::Gateway => Some(Self::Gateway),
            Purpose::Auxiliary(name) => Some(Self::Auxiliary(name.clone())),
            Purpose::Swarm => Some(Self::Swarm),
        }
    }

    /// Whether the name of an auxiliary address is within the length limit. Other kinds are always
    /// valid.
    pub(crate) fn is_valid(&self) -> bool {
        match self {
            Self::Gateway | Self::Swarm => true,
            Self::Auxiliary(name) => name.len() <= NAME_BYTES_MAX,
        }
    }
}

impl Allocation {
    /// The purpose of the allocation, or `None` if the address was released or its network deleted.
    pub(crate) fn held(&self) -> Option<&Kind> {
        match self {
            Self::Live { released: false, kind, .. } => Some(kind),
            Self::Live { released: true, .. } | Self::Dropped => None,
        }
    }

    pub(crate) fn generation(&self) -> u64 {
        match self {
            Self::Live { generation, .. } => *generation,
            Self::Dropped => u64::MAX,
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        codec::encode(self)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, JoinError> {
        let malformed = JoinError("allocation");
        let allocation: Self = codec::decode(bytes).ok_or(malformed)?;
        match &allocation {
            Self::Live { kind, .. } if !kind.is_valid() => Err(malformed),
            Self::Live { .. } | Self::Dropped => Ok(allocation),
        }
    }
}

/// Returns whether an address's record only marks the address as released.
pub fn is_released(state: &[u8]) -> bool {
    Allocation::decode(state).is_ok_and(|allocation| allocation.held().is_none())
}

/// Merges two states of the record for an address without an endpoint, such as a gateway. The later
/// state wins. Returns `None` if `incoming` changes nothing.
///
/// # Errors
/// Either state cannot be decoded.
pub fn join_allocations(
    current: Option<&[u8]>,
    incoming: &[u8],
) -> Result<Option<Vec<u8>>, JoinError> {
    let incoming = Allocation::decode(incoming)?;
    let current = current.map(Allocation::decode).transpose()?;
    Ok(current.is_none_or(|current| incoming > current).then(|| incoming.encode()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn states() -> impl Strategy<Value = Allocation> {
        let kinds = prop_oneof![
            Just(Kind::Gateway),
            "[a-c]{0,3}".prop_map(Kind::Auxiliary),
            Just(Kind::Swarm)
        ];
        let live = (1u64..4, any::<bool>(), kinds).prop_map(|(generation, released, kind)| {
            Allocation::Live { generation, released, kind }
        });
        prop_oneof![8 => live, 1 => Just(Allocation::Dropped)]
    }

    fn joined(a: &[u8], b: &[u8]) -> Vec<u8> {
        join_allocations(Some(a), b).unwrap().unwrap_or_else(|| a.to_vec())
    }

    proptest! {
        #[test]
        fn merge_is_commutative_associative_and_idempotent(
            a in states(), b in states(), c in states(),
        ) {
            let (a, b, c) = (a.encode(), b.encode(), c.encode());
            prop_assert_eq!(joined(&a, &b), joined(&b, &a));
            prop_assert_eq!(joined(&joined(&a, &b), &c), joined(&a, &joined(&b, &c)));
            prop_assert_eq!(join_allocations(Some(&a), &a).unwrap(), None);
        }
    }

    #[test]
    fn a_late_release_ends_no_later_allocation() {
        let state = |generation, released| {
            Allocation::Live { generation, released, kind: Kind::Gateway }.encode()
        };
        let again = joined(&joined(&state(1, false), &state(1, true)), &state(2, false));
        assert_eq!(joined(&again, &state(1, true)), state(2, false));
    }

    #[test]
    fn overlong_auxiliary_name_is_rejected() {
        let kind = Kind::Auxiliary("x".repeat(NAME_BYTES_MAX + 1));
        let bytes = Allocation::Live { generation: 1, released: false, kind }.encode();
        assert_eq!(join_allocations(None, &bytes), Err(JoinError("allocation")));
    }

    #[test]
    fn golden_bytes_of_an_allocation() {
        let kind = Kind::Auxiliary("dns".into());
        let live = Allocation::Live { generation: 7, released: false, kind };
        assert_eq!(live.encode(), [0, 7, 0, 1, 3, b'd', b'n', b's']);
        assert_eq!(Allocation::Dropped.encode(), [1]);
    }
}
