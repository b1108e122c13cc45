//! A task of a Swarm service, or the task that attaches a standalone container to a network.

use std::net::Ipv4Addr;

use super::document::Document;
use super::network::address;

/// The states of a task that a move distinguishes, in the order in which a task passes them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TaskState {
    /// The task has no addresses yet.
    New,
    /// The task waits for a node.
    Pending,
    /// The task has a node, and can have a container there.
    Starting,
    Running,
    /// The container has exited with status 0.
    Complete,
    /// The container has failed, or could not be created.
    Failed,
    /// The Swarm has stopped the task.
    Stopped,
}

#[derive(Debug, Clone)]
pub(crate) struct Task {
    pub id: String,
    pub service_id: String,
    /// The replica's number, from 1. A global service's tasks have 0.
    pub slot: u64,
    /// Empty until the task has a node.
    pub node_id: String,
    pub state: TaskState,
    /// Whether the Swarm wants the task to run, now or after its restart delay.
    pub is_desired: bool,
    /// Why the task has failed, or cannot start.
    pub error: String,
    /// The ids of the task's networks.
    pub networks: Vec<String>,
    pub addresses: Vec<Ipv4Addr>,
    /// The id of the standalone container that the task attaches.
    pub attached_container: Option<String>,
    /// The container's specification, which is only compared.
    pub container_spec: Document,
    /// The times of the task's creation and last change, by the leader's clock.
    pub created: i64,
    pub updated: i64,
}

impl Task {
    pub(crate) fn read(task: &Document) -> Self {
        let state = match task.text("Status/State").as_str() {
            "new" => TaskState::New,
            "allocated" | "pending" => TaskState::Pending,
            "assigned" | "accepted" | "preparing" | "ready" | "starting" => TaskState::Starting,
            "running" => TaskState::Running,
            "complete" => TaskState::Complete,
            "failed" | "rejected" => TaskState::Failed,
            _ => TaskState::Stopped,
        };
        let mut networks = task.texts("Spec/Networks", "Target");
        networks.extend(task.texts("NetworksAttachments", "Network/ID"));
        let mut addresses = Vec::new();
        for attachment in task.items("NetworksAttachments") {
            addresses.extend(attachment.texts("Addresses", "").iter().filter_map(|it| address(it)));
        }
        let container = task.text("Spec/NetworkAttachmentSpec/ContainerID");
        Self {
            id: task.text("ID"),
            service_id: task.text("ServiceID"),
            slot: task.number("Slot"),
            node_id: task.text("NodeID"),
            state,
            is_desired: matches!(task.text("DesiredState").as_str(), "ready" | "running"),
            error: task.text("Status/Err"),
            networks,
            addresses,
            attached_container: Some(container).filter(|id| !id.is_empty()),
            container_spec: task.part("Spec/ContainerSpec"),
            created: task.time("CreatedAt"),
            updated: task.time("UpdatedAt"),
        }
    }

    /// Whether the task runs or is going to.
    pub(crate) fn is_live(&self) -> bool {
        self.is_desired && self.state <= TaskState::Running
    }

    /// Whether the task runs, and is not being stopped.
    pub(crate) fn runs(&self) -> bool {
        self.is_desired && self.state == TaskState::Running
    }

    pub(crate) fn may_have_container(&self) -> bool {
        matches!(self.state, TaskState::Starting | TaskState::Running)
    }

    /// Whether the task has ended without being stopped.
    pub(crate) fn has_exited(&self) -> bool {
        matches!(self.state, TaskState::Complete | TaskState::Failed)
    }

    pub(crate) fn uses(&self, network_id: &str) -> bool {
        self.networks.iter().any(|id| id == network_id)
    }

    /// Whether two tasks of one service are the same replica.
    pub(crate) fn shares_slot(&self, other: &Self) -> bool {
        self.slot == other.slot && (self.slot != 0 || self.node_id == other.node_id)
    }
}
