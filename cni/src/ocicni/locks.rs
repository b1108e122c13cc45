//! Per-pod locks that serialise operations.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::OwnedMutexGuard;

use super::pod::PodNetwork;

/// A lock's key: the pod's Kubernetes namespace and name. The container id is left out, so a pod
/// that is recreated with a new container id uses the same lock.
type Key = (String, String);

/// A lock, and the number of tasks that hold it or wait for it.
#[derive(Debug, Default)]
struct Lock {
    users: usize,
    lock: Arc<tokio::sync::Mutex<()>>,
}

/// The locks of pods with an operation in progress. Unused locks are removed.
#[derive(Clone, Debug, Default)]
pub(super) struct PodLocks {
    locks: Arc<Mutex<BTreeMap<Key, Lock>>>,
}

/// Exclusive access to a pod, until dropped.
#[derive(Debug)]
pub(super) struct PodGuard {
    // Declared before `_lock_ref` and therefore dropped first, so the lock is never removed from
    // the map while it is held.
    _held: OwnedMutexGuard<()>,
    _lock_ref: LockRef,
}

/// A counted reference to a pod's lock. Dropping the reference decrements the count, even if the
/// task is cancelled while it waits for the lock.
#[derive(Debug)]
struct LockRef {
    key: Key,
    locks: PodLocks,
}

impl PodLocks {
    /// Waits for exclusive access to the pod.
    pub(super) async fn lock(&self, pod: &PodNetwork) -> PodGuard {
        let key = (pod.namespace.clone(), pod.name.clone());
        let lock = {
            let mut locks = self.map();
            let entry = locks.entry(key.clone()).or_default();
            entry.users += 1;
            entry.lock.clone()
        };
        let lock_ref = LockRef { key, locks: self.clone() };
        PodGuard { _held: lock.lock_owned().await, _lock_ref: lock_ref }
    }

    fn map(&self) -> MutexGuard<'_, BTreeMap<Key, Lock>> {
        self.locks.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for LockRef {
    fn drop(&mut self) {
        let mut locks = self.locks.map();
        if let Some(lock) = locks.get_mut(&self.key) {
            lock.users -= 1;
            if lock.users == 0 {
                locks.remove(&self.key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    fn pod(namespace: &str, name: &str) -> PodNetwork {
        PodNetwork::new("", namespace, name, "id")
    }

    #[test]
    fn lock_is_exclusive_per_pod() {
        let locks = PodLocks::default();
        let mut context = Context::from_waker(Waker::noop());
        let (one, other) = (pod("a_b", "c"), pod("a", "b_c"));
        let mut first = pin!(locks.lock(&one));
        let Poll::Ready(held) = first.as_mut().poll(&mut context) else { panic!("free") };
        let mut second = pin!(locks.lock(&one));
        assert!(second.as_mut().poll(&mut context).is_pending());
        assert!(pin!(locks.lock(&other)).poll(&mut context).is_ready());
        drop(held);
        assert!(second.as_mut().poll(&mut context).is_ready());
    }

    #[test]
    fn unused_locks_are_removed() {
        let locks = PodLocks::default();
        let mut context = Context::from_waker(Waker::noop());
        let one = pod("ns", "web");
        {
            let mut first = pin!(locks.lock(&one));
            let Poll::Ready(held) = first.as_mut().poll(&mut context) else { panic!("free") };
            {
                let mut given_up = pin!(locks.lock(&one));
                assert!(given_up.as_mut().poll(&mut context).is_pending());
            }
            assert_eq!(locks.map().len(), 1);
            drop(held);
        }
        assert!(locks.map().is_empty());
    }
}
