//! Keyed locks for operations that span several calls.
//!
//! The node's state machine handles one request at a time and needs none. These locks protect what
//! it cannot see: files beside the control socket, namespaces, and third-party plugins.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use tokio::sync::OwnedMutexGuard;
use weft_api::control::AttachmentKey;

use super::foreign::Key;

/// What is locked. A task must take locks in the order of these variants; debug builds check it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LockKey {
    /// A CNI attachment. Runtimes repeat and abort calls, and a spooled DEL must run first.
    Attachment(AttachmentKey),
    /// A network that a CNI configuration names. Its first container creates it.
    Network(String),
    /// A namespace, from reading its interfaces until the endpoint has joined it.
    Namespace(String),
    /// One resource of a third-party plugin.
    Plugin(Key),
    /// An IPAM plugin whose earlier requests are being replayed.
    Replay(String),
}

/// Releases its lock when dropped.
#[derive(Debug)]
pub(super) struct LockGuard {
    key: LockKey,
    task: Option<tokio::task::Id>,
    locks: KeyedLocks,
    _lock: OwnedMutexGuard<()>,
}

/// One lock for each key that a task holds or waits for.
#[derive(Debug, Clone, Default)]
pub(super) struct KeyedLocks(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    locks: BTreeMap<LockKey, Weak<tokio::sync::Mutex<()>>>,
    /// The locks that each task holds, to check their order.
    taken: Vec<(tokio::task::Id, LockKey)>,
}

impl KeyedLocks {
    pub(super) async fn lock(&self, key: LockKey) -> LockGuard {
        let task = tokio::task::try_id();
        let lock = self.with(|state| {
            let its_own = state.taken.iter().filter(|(of, _)| Some(*of) == task);
            for (_, other) in its_own {
                debug_assert!(*other < key, "{key:?} is taken after {other:?}");
            }
            state.locks.retain(|_, lock| lock.strong_count() > 0);
            if let Some(lock) = state.locks.get(&key).and_then(Weak::upgrade) {
                return lock;
            }
            let lock = Arc::default();
            state.locks.insert(key.clone(), Arc::downgrade(&lock));
            lock
        });
        let _lock = lock.lock_owned().await;
        self.with(|state| state.taken.extend(task.map(|task| (task, key.clone()))));
        LockGuard { key, task, locks: self.clone(), _lock }
    }

    fn with<T>(&self, work: impl FnOnce(&mut State) -> T) -> T {
        work(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        let Self { key, task, locks, .. } = self;
        locks.with(|state| state.taken.retain(|(of, its)| (Some(*of), its) != (*task, key)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn namespace(path: &str) -> LockKey {
        LockKey::Namespace(path.to_owned())
    }

    #[tokio::test]
    async fn a_lock_blocks_only_its_own_key_until_it_is_dropped() {
        let locks = KeyedLocks::default();
        let first = locks.lock(namespace("a")).await;
        let (other, same) = (locks.clone(), locks.clone());
        tokio::spawn(async move { drop(other.lock(namespace("b")).await) }).await.unwrap();
        let waiting = tokio::spawn(async move { drop(same.lock(namespace("a")).await) });
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());
        drop(first);
        waiting.await.unwrap();
    }

    #[tokio::test]
    async fn locking_out_of_order_panics() {
        let locks = KeyedLocks::default();
        let wrong = async move {
            let _namespace = locks.lock(namespace("a")).await;
            drop(locks.lock(LockKey::Network("blue".to_owned())).await);
        };
        assert!(tokio::spawn(wrong).await.unwrap_err().is_panic());
    }
}
