//! The queue of driver operations, from the core to the task that runs them.

use tokio::sync::mpsc;
use weft_node::endpoints::{Operation, OperationId};

/// A command for the task that runs driver operations.
#[derive(Debug)]
pub enum Task {
    /// Runs an operation, and returns its result to the core.
    Work {
        /// Identifies the cluster membership during which the node requested the operation.
        membership: u64,
        /// Matches the result to the operation.
        id: OperationId,
        /// The operation.
        work: Box<Operation>,
    },
    /// Removes the data path of all endpoints, because the node's cluster membership has ended.
    Clear,
}

/// Limits the number of driver operations that are queued or running. A bounded channel would not
/// limit them, because the receiver takes and starts each operation at once.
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
    ///
    /// A teardown operation is always queued. The node would treat a refused teardown as done, and
    /// would reuse the address of an interface that still exists.
    #[must_use]
    pub(super) fn push(&mut self, membership: u64, id: OperationId, work: Box<Operation>) -> bool {
        let is_teardown = matches!(
            *work,
            Operation::Leave { .. }
                | Operation::Unpublish { .. }
                | Operation::EndEndpoint { .. }
                | Operation::EndNetwork(_)
                | Operation::LetGo(_)
        );
        if self.pending >= self.pending_max && !is_teardown {
            return false;
        }
        self.pending += 1;
        // The send fails only while the agent stops. The agent then repeats the operation after its
        // next start.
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
    use weft_api::{Definition, NetworkId, Stamp};

    use super::*;

    #[test]
    fn a_full_queue_accepts_only_teardown_until_an_operation_finishes() {
        let (mut queue, receiver) = OperationQueue::new(2);
        let definition = Definition {
            id: NetworkId::from_bytes([1; 16]),
            name: "blue".to_owned(),
            driver: "overlay".to_owned(),
            ipam: "weft".to_owned(),
            subnets: Vec::new(),
            options: Default::default(),
            mtu: None,
            internal: false,
            stamp: Stamp::default(),
        };
        let create = |queue: &mut OperationQueue| {
            let operation = Operation::MakeNetwork(Box::new(definition.clone()));
            queue.push(0, OperationId(1), Box::new(operation))
        };
        assert_eq!([(); 3].map(|()| create(&mut queue)), [true, true, false]);
        assert!(queue.push(0, OperationId(2), Box::new(Operation::EndNetwork(definition.id))));
        queue.clear();
        queue.finish();
        assert!(!create(&mut queue));
        queue.finish();
        assert_eq!([(); 2].map(|()| create(&mut queue)), [true, false]);
        assert_eq!(receiver.len(), 5);
    }
}
