//! Installing Weft in a running Swarm with `weft swarm`, and keeping it there.

mod image;
mod package;
mod redeployment;
mod stack;
