//! The commands of the README and the guides, on hosts with systemd, apt and Docker Engine 28. Part
//! of `.ci/long`, through `scripts/guides`.

mod compose;
mod dns;
mod docker;
mod getting_started;
mod nat;
mod page;
mod policy;
mod purge;
mod runtimes;
mod shell;
mod swarm;
mod upgrades;
mod vpn;
