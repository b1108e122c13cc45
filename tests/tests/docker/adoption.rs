//! Installing Weft in a running Swarm with `weft swarm`, and keeping it there.

mod image;
pub(super) mod package;
mod pools;
mod redeployment;
mod stack;
