//! The daemon and command line `weft`, as a library so that tests and benches reach its parts.

pub mod app;
pub mod cli;
pub mod client;
pub mod cni_plugin;
pub mod commands;
mod compat;
pub mod config;
pub mod control;
pub mod controller;
pub mod core;
pub mod docker;
pub mod doctor;
pub mod failure;
pub mod gossip;
pub mod host_routes;
pub mod identity;
pub mod ipam_driver;
pub mod journal;
pub mod lab;
pub mod last_end;
pub mod logging;
pub mod metrics;
mod name_servers;
mod names;
pub mod overlay_driver;
mod panics;
pub mod plugins;
pub mod pulse;
pub mod registry;
pub mod resolver;
pub mod seed;
pub mod store;
mod text;
pub mod token;
pub mod trace;
pub mod tunnel_keys;
pub mod tunnels;
pub mod ui;
mod whereabouts;
pub mod word;

pub use compat::told;
pub use weft_node as node;

/// Runs the program under the name it was called by.
///
/// It is compiled here and not in the binary, which is linked more than once: the static one would
/// compile the whole agent again. The crate's own tests do without it.
#[cfg(not(test))]
pub fn program() -> std::process::ExitCode {
    if cni_plugin::is_called_by(std::env::args_os().next().as_deref()) {
        return cni_plugin::run();
    }
    if resolver::is_called_by(std::env::args_os().next().as_deref()) {
        panics::exit_on_panic(|_| {});
        return resolver::run();
    }
    commands::answer_shell();
    commands::run(std::env::args_os(), async |config, stop| {
        Ok(app::App::bind(config).await?.run(stop).await?)
    })
}
