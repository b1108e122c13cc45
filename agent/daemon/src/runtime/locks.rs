//! Keyed locks for operations that span several calls.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::{fmt::Debug, future::poll_fn, task::Poll};

use tokio::sync::OwnedMutexGuard;
use weft_api::control::AttachmentKey;
use weft_collections::SortedMap;

/// Locks a mutex. A panic ends the process, so no code ever sees poisoned data.
pub(crate) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The locks of resources outside the node's state machine, which itself needs none. Attachments
/// and endpoints share one set, so that the order of their locks is checked.
pub(crate) type ResourceLocks = KeyedLocks<LockKey>;

/// A lockable resource. A holder must take locks in the order of these variants.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LockKey {
    /// A CNI attachment. It is locked because runtimes repeat and abort calls, and because a DEL
    /// that was queued while the agent was down must run before a new ADD.
    Attachment(AttachmentKey),
    /// A network that a CNI configuration names. Locked while the network's first container creates
    /// the network.
    Network(String),
    /// A network namespace. Locked from when its interfaces are read until the endpoint has joined
    /// it.
    Namespace(String),
}

/// A task and a waker's address. Each future of a stream has a waker, but `join!` shares one.
type Holder = Option<(tokio::task::Id, usize)>;

/// Releases its lock when dropped.
#[derive(Debug)]
pub(crate) struct LockGuard<K: PartialEq> {
    entry: (Holder, K),
    locks: KeyedLocks<K>,
    _lock: OwnedMutexGuard<()>,
}

/// One lock for each key that a task holds or waits for.
#[derive(Debug, Clone)]
pub(crate) struct KeyedLocks<K>(Arc<Mutex<State<K>>>);

#[derive(Debug)]
struct State<K> {
    locks: SortedMap<K, Weak<tokio::sync::Mutex<()>>>,
    /// The locks that are held, to check their order.
    taken: Vec<(Holder, K)>,
}

impl<K> Default for KeyedLocks<K> {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(State { locks: SortedMap::new(), taken: Vec::new() })))
    }
}

impl<K: Ord + Clone + Debug> KeyedLocks<K> {
    /// A holder must take its locks in ascending order of their keys. Debug builds check this.
    pub(crate) async fn lock(&self, key: K) -> LockGuard<K> {
        let waker = poll_fn(|context| Poll::Ready(context.waker().data().addr())).await;
        let holder = tokio::task::try_id().map(|task| (task, waker));
        let lock = {
            let mut state = locked(&self.0);
            for (_, other) in state.taken.iter().filter(|(of, _)| of.is_some() && *of == holder) {
                debug_assert!(*other < key, "{key:?} is taken after {other:?}");
            }
            state.locks.retain(|_, lock| lock.strong_count() > 0);
            let lock = state.locks.get(&key).and_then(Weak::upgrade).unwrap_or_default();
            state.locks.insert(key.clone(), Arc::downgrade(&lock));
            lock
        };
        let _lock = lock.lock_owned().await;
        locked(&self.0).taken.push((holder, key.clone()));
        LockGuard { entry: (holder, key), locks: self.clone(), _lock }
    }
}

impl<K: PartialEq> Drop for LockGuard<K> {
    fn drop(&mut self) {
        locked(&self.locks.0).taken.retain(|entry| *entry != self.entry);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream::{self, StreamExt};

    use super::*;

    #[tokio::test]
    async fn a_lock_blocks_only_its_own_key_until_it_is_dropped() {
        let locks = KeyedLocks::default();
        let first = locks.lock("a").await;
        let (other, same) = (locks.clone(), locks.clone());
        tokio::spawn(async move { drop(other.lock("b").await) }).await.unwrap();
        let waiting = tokio::spawn(async move { drop(same.lock("a").await) });
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());
        drop(first);
        waiting.await.unwrap();
    }

    #[tokio::test]
    async fn concurrent_futures_of_one_task_lock_in_any_order() {
        let locks = KeyedLocks::default();
        let concurrent = async move {
            let each = [2, 1].map(|key| locks.lock(key));
            stream::iter(each).buffer_unordered(2).collect::<Vec<_>>().await.len()
        };
        assert_eq!(tokio::spawn(concurrent).await.unwrap(), 2);
    }

    #[tokio::test]
    async fn locking_out_of_order_panics() {
        let locks = KeyedLocks::default();
        let wrong = async move {
            let _later = locks.lock("b").await;
            drop(locks.lock("a").await);
        };
        assert!(tokio::spawn(wrong).await.unwrap_err().is_panic());
    }
}
