//! Turns: what takes several calls of others and must not be done twice at once.
//!
//! The node needs none, since it does one thing after the other. What is left is what it cannot
//! see: files beside the control socket, the inside of namespaces, and plugins of others.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use tokio::sync::OwnedMutexGuard;
use weft_api::control::AttachmentKey;

use super::foreign::Key;

/// What is waited for. A task that has a turn waits only for those further down: this is the order
/// of all of them, and [`Turns::take`] holds whoever develops to it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Turn {
    /// A container's attachment: runtimes repeat and break off what they ask, and what was written
    /// down while no agent ran comes first.
    Attachment(AttachmentKey),
    /// A network that a CNI configuration names: its first container makes it.
    Network(String),
    /// A namespace: who joins it has looked what is there.
    Namespace(String),
    /// What a plugin of others has: it is told one thing at a time of each.
    Plugin(Key),
    /// An IPAM plugin that hears again what it was asked before.
    Replay(String),
}

/// A turn, until it is dropped.
#[derive(Debug)]
pub(super) struct Taken {
    turn: Turn,
    task: Option<tokio::task::Id>,
    turns: Turns,
    _lock: OwnedMutexGuard<()>,
}

/// One lock a turn, for as long as somebody has or awaits it.
#[derive(Debug, Clone, Default)]
pub(super) struct Turns(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    locks: BTreeMap<Turn, Weak<tokio::sync::Mutex<()>>>,
    /// Who has which, to find out who takes them out of order.
    taken: Vec<(tokio::task::Id, Turn)>,
}

impl Turns {
    /// Waits for a turn.
    pub(super) async fn take(&self, turn: Turn) -> Taken {
        let task = tokio::task::try_id();
        let lock = self.with(|state| {
            let its_own = state.taken.iter().filter(|(of, _)| Some(*of) == task);
            for (_, other) in its_own {
                debug_assert!(*other < turn, "{turn:?} is taken after {other:?}");
            }
            state.locks.retain(|_, lock| lock.strong_count() > 0);
            if let Some(lock) = state.locks.get(&turn).and_then(Weak::upgrade) {
                return lock;
            }
            let lock = Arc::default();
            state.locks.insert(turn.clone(), Arc::downgrade(&lock));
            lock
        });
        let _lock = lock.lock_owned().await;
        self.with(|state| state.taken.extend(task.map(|task| (task, turn.clone()))));
        Taken { turn, task, turns: self.clone(), _lock }
    }

    fn with<T>(&self, work: impl FnOnce(&mut State) -> T) -> T {
        work(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl Drop for Taken {
    fn drop(&mut self) {
        let Self { turn, task, turns, .. } = self;
        turns.with(|state| state.taken.retain(|(of, its)| (Some(*of), its) != (*task, turn)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn namespace(path: &str) -> Turn {
        Turn::Namespace(path.to_owned())
    }

    #[tokio::test]
    async fn a_turn_ends_when_it_is_dropped_and_others_do_not_wait_for_it() {
        let turns = Turns::default();
        let first = turns.take(namespace("a")).await;
        let (other, same) = (turns.clone(), turns.clone());
        tokio::spawn(async move { drop(other.take(namespace("b")).await) }).await.unwrap();
        let waiting = tokio::spawn(async move { drop(same.take(namespace("a")).await) });
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());
        drop(first);
        waiting.await.unwrap();
    }

    #[tokio::test]
    async fn turns_out_of_their_order_are_a_mistake() {
        let turns = Turns::default();
        let wrong = async move {
            let _namespace = turns.take(namespace("a")).await;
            drop(turns.take(Turn::Network("blue".to_owned())).await);
        };
        assert!(tokio::spawn(wrong).await.unwrap_err().is_panic());
    }
}
