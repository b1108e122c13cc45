//! Hosts and outside clients reach containers on other hosts: `weft expose`, and published
//! services.

mod expose;
mod failures;
mod fast_path;
pub(crate) mod fixture;
mod flows;
mod publish;
mod refusals;
mod trace;
mod upgrade;
