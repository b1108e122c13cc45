//! The program `weft`: its command line, and the public API of the agent's internal crates.

pub mod cli;
pub mod commands;
pub mod ui;

/// Runs the program selected by the executable's name (`argv[0]`).
///
/// This function is in the library because the binary is built more than once. If it were in
/// `main.rs`, the static build would recompile the whole agent. Unit tests do not need the
/// function, so their build omits it.
#[cfg(not(test))]
pub fn program() -> std::process::ExitCode {
    weft_agent_daemon::runtime::panics::install_hook();
    if weft_agent_cni_plugin::is_called_by(std::env::args_os().next().as_deref()) {
        return weft_agent_cni_plugin::run();
    }
    if weft_agent_cni_plugin::netavark::is_called_by(std::env::args_os().next().as_deref()) {
        return weft_agent_cni_plugin::netavark::run();
    }
    if weft_agent_dns::is_called_by(std::env::args_os().next().as_deref()) {
        weft_agent_daemon::runtime::panics::exit_on_panic(|_| {});
        return weft_agent_dns::run();
    }
    if weft_agent_swarm::relay::is_called_by(std::env::args_os().next().as_deref()) {
        return weft_agent_swarm::relay::run();
    }
    // When running as the managed plugin `weft-agent`, bind the plugin's socket. An error is
    // ignored, because Docker then reports that it cannot connect to the plugin.
    let _socket = weft_agent_swarm::agent_plugin::listen(std::env::args_os().next().as_deref());
    commands::answer_shell();
    commands::run(std::env::args_os(), weft_agent_daemon::app::serve)
}
