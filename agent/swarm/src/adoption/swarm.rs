//! The objects of a Swarm that a move reads, as typed values. Nothing here does I/O.

mod container;
mod document;
mod network;
mod record;
mod service;
mod task;

use std::net::Ipv4Addr;

use weft_agent_client::engine::swarm::SwarmNode;
use weft_agent_client::engine::tasks::TaskContainer;

pub(crate) use self::container::{Attachment, Container, ContainerState, Listed};
pub(crate) use self::document::Document;
pub use self::network::Driver;
pub(crate) use self::network::{Network, NetworkSpec, balancer_address};
pub(crate) use self::record::{Record, ServiceRecord};
pub(crate) use self::service::{
    Mode, MountKind, NO_NODE, Restart, Service, ServiceSpec, Update, excluding,
};
pub(crate) use self::task::{Task, TaskState};

/// Everything that the plan of a move depends on.
#[derive(Debug, Clone, Default)]
pub(crate) struct Swarm {
    /// The Swarm's id of the node on which the command runs.
    pub node_id: String,
    /// That node's host name.
    pub host: String,
    /// The time of the reading, in seconds since 1970.
    pub now: i64,
    pub nodes: Vec<SwarmNode>,
    /// The Swarm network with the requested name.
    pub network: Option<Network>,
    /// The record of an unfinished move.
    pub record: Option<Record>,
    pub services: Vec<Service>,
    pub tasks: Vec<Task>,
    /// This host's standalone containers that the network or the record has.
    pub containers: Vec<Container>,
    /// The containers of the running tasks, except on other nodes whose agent does not report them.
    pub task_containers: Vec<TaskContainer>,
    /// The address of the overlay's load balancer on this host.
    pub balancer: Option<Ipv4Addr>,
    /// Whether Weft encrypts a new network of this name. Not read for a move to Docker's overlay.
    pub encrypts_by_default: bool,
}

impl Swarm {
    pub(crate) fn node(&self, id: &str) -> Option<&SwarmNode> {
        self.nodes.iter().find(|node| node.id == id)
    }

    /// Returns a node's host name, or its id if the Swarm has removed the node.
    pub(crate) fn node_name<'a>(&'a self, id: &'a str) -> &'a str {
        self.node(id).map_or(id, |node| &node.name)
    }

    pub(crate) fn is_ready(&self, node_id: &str) -> bool {
        self.node(node_id).is_some_and(|node| node.is_ready)
    }

    /// Whether a node is removed or down. A new leader does not know the nodes' states at first, so
    /// a node that is not ready can still run its tasks.
    pub(crate) fn is_lost(&self, node_id: &str) -> bool {
        self.node(node_id).is_none_or(|node| node.is_down)
    }

    /// Whether a task may have a container on a node that is not lost.
    pub(crate) fn is_occupied_by(&self, task: &Task) -> bool {
        task.may_have_container() && !self.is_lost(&task.node_id)
    }

    /// Whether a node can get new tasks.
    pub(crate) fn accepts_tasks(&self, node_id: &str) -> bool {
        self.node(node_id).is_some_and(|node| node.is_active && !node.is_down)
    }

    pub(crate) fn tasks_of(&self, service: &Service) -> Vec<&Task> {
        self.tasks.iter().filter(|task| task.service_id == service.id).collect()
    }
}
