//! Limits concurrent incoming handshakes, in total and per source address.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use weft_collections::SortedMap;

/// Total limit. A silent client holds its slot until the handshake times out.
const MAX: usize = 64;
/// Limit per address, so that an unauthenticated sender's idle connections cannot block members.
const PER_ADDRESS_MAX: usize = 8;

/// The handshake slots.
#[derive(Debug, Clone)]
pub(super) struct Handshakes {
    slots: Arc<Semaphore>,
    callers: Arc<Mutex<SortedMap<IpAddr, usize>>>,
}

impl Handshakes {
    pub(super) fn new() -> Self {
        Self { slots: Arc::new(Semaphore::new(MAX)), callers: Arc::default() }
    }

    /// Waits for a free slot, after which the next connection may be accepted.
    pub(super) async fn slot(&self) -> OwnedSemaphorePermit {
        self.slots.clone().acquire_owned().await.expect("the semaphore is never closed")
    }

    /// Admits a handshake; `None` if its source address has too many in progress.
    pub(super) fn admit(&self, slot: OwnedSemaphorePermit, caller: IpAddr) -> Option<Permit> {
        let mut callers = self.callers.lock().unwrap_or_else(PoisonError::into_inner);
        let count = callers.entry(caller).or_default();
        if *count >= PER_ADDRESS_MAX {
            return None;
        }
        *count += 1;
        Some(Permit { _slot: slot, caller, callers: self.callers.clone() })
    }
}

/// An admitted handshake. Dropping it frees the slot.
#[derive(Debug)]
pub(super) struct Permit {
    _slot: OwnedSemaphorePermit,
    caller: IpAddr,
    callers: Arc<Mutex<SortedMap<IpAddr, usize>>>,
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut callers = self.callers.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(count) = callers.get_mut(&self.caller) {
            *count -= 1;
            if *count == 0 {
                callers.remove(&self.caller);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn slots_are_limited_per_address_and_released() {
        let handshakes = Handshakes::new();
        let [attacker, member] = [[10, 0, 0, 9], [10, 0, 0, 1]].map(IpAddr::from);
        let mut permits = Vec::new();
        for _ in 0..PER_ADDRESS_MAX {
            permits.push(handshakes.admit(handshakes.slot().await, attacker).unwrap());
        }
        assert!(handshakes.admit(handshakes.slot().await, attacker).is_none());
        assert!(handshakes.admit(handshakes.slot().await, member).is_some());
        permits.pop();
        assert!(handshakes.admit(handshakes.slot().await, attacker).is_some());
        permits.clear();
        assert!(handshakes.callers.lock().unwrap().is_empty());
        assert_eq!(handshakes.slots.available_permits(), MAX);
    }
}
