//! The commands of the README and the guides, on hosts with systemd, apt and Docker Engine 28. Part
//! of `.ci/long`, through `scripts/guides`.

mod compose;
mod dns;
mod docker;
mod encryption;
mod firewalls;
mod getting_started;
mod maintenance;
mod nat;
mod page;
mod policy;
mod purge;
mod runtimes;
mod services;
mod shell;
mod ssh;
mod swarm;
mod upgrades;
mod vpn;
