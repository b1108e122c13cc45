//! The queue of driver operations, from the core to the controller.

use tokio::sync::mpsc;
use weft_node::endpoints::{Operation, OperationId};

/// A command for the task that runs driver operations.
#[derive(Debug)]
pub enum Task {
    /// Runs an operation, and passes its result to [`Core::worked`](super::Core::worked).
    Work {
        /// The membership that requested the operation.
        membership: u64,
        /// Matches the result to the operation.
        id: OperationId,
        /// The operation.
        work: Box<Operation>,
    },
    /// The membership ended: removes the data path of all its endpoints.
    Clear,
}

/// Limits the operations that are queued or running. The channel has no capacity of its own,
/// because its receiver starts each operation at once.
#[derive(Debug)]
pub(super) struct OperationQueue {
    sender: mpsc::UnboundedSender<Task>,
    pending: usize,
    pending_max: usize,
}

impl OperationQueue {
    pub(super) fn new(pending_max: usize) -> (Self, mpsc::UnboundedReceiver<Task>) {
        #[expect(clippy::disallowed_methods, reason = "`pending_max` is the bound")]
        let (sender, receiver) = mpsc::unbounded_channel();
        (Self { sender, pending: 0, pending_max }, receiver)
    }

    /// Queues an operation. Returns `false` if the queue is full.
    #[must_use]
    pub(super) fn push(&mut self, membership: u64, id: OperationId, work: Box<Operation>) -> bool {
        if self.pending == self.pending_max {
            return false;
        }
        self.pending += 1;
        // The receiver is gone only while the agent stops. The next run repeats the operation.
        drop(self.sender.send(Task::Work { membership, id, work }));
        true
    }

    /// Frees the slot of an operation that has returned its result.
    pub(super) const fn finish(&mut self) {
        self.pending = self.pending.saturating_sub(1);
    }

    /// Queues [`Task::Clear`], which is never refused.
    pub(super) fn clear(&self) {
        drop(self.sender.send(Task::Clear));
    }
}

#[cfg(test)]
mod tests {
    use weft_api::NetworkId;

    use super::*;

    #[test]
    fn a_full_queue_refuses_operations_until_one_finishes() {
        let (mut queue, receiver) = OperationQueue::new(2);
        let push = |queue: &mut OperationQueue| {
            queue.push(
                0,
                OperationId(1),
                Box::new(Operation::EndNetwork(NetworkId::from_bytes([1; 16]))),
            )
        };
        assert_eq!([push(&mut queue), push(&mut queue), push(&mut queue)], [true, true, false]);
        queue.clear();
        queue.finish();
        assert_eq!([push(&mut queue), push(&mut queue)], [true, false]);
        assert_eq!(receiver.len(), 4);
    }
}
