//! The Docker Engine's state, and the state machines that read it.

mod container;
mod containers;
mod details;
mod exits;
mod follower;
mod gate;
mod image;
mod listing;
mod objects;
mod projects;
mod snapshot;

pub(crate) use container::SERVICE;
pub use container::{Container, Inspection};
pub use containers::{ContainerNetwork, Containers};
pub use details::Details;
pub(crate) use details::weft_labels;
pub use exits::Exits;
pub use follower::{Follower, Request, Response, Ticket};
pub use gate::{Gate, Listener};
pub(crate) use image::RESTRICTION;
pub use image::{Image, ImageLabels, ImageTrust};
pub use listing::SwarmListing;
pub use objects::{ContainerSummary, EVENT_FILTER, Event, Network, Plugin, Service};
pub use projects::{PROJECT_FILTER, ProjectContainer, ProjectContainers};
pub use snapshot::{Failure, FailureKind, Outage, Part, Reading, Snapshot, Status};
