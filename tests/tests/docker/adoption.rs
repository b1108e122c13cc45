//! Installing Weft in a running Swarm with `weft swarm`, and keeping it there.

mod image;
mod interruptions;
pub(super) mod overlay;
pub(super) mod package;
mod platforms;
mod pools;
mod recorded;
mod redeployment;
mod removal;
mod safeguards;
pub(crate) mod stack;
mod untidy;
