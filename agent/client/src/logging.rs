//! Logging to standard error, as text or JSON.

use std::io::{self, IsTerminal, Write};

use tracing_subscriber::EnvFilter;

use crate::config::{Config, LogFormat};
use crate::failure::Failure;

/// Parses the log filter.
///
/// # Errors
/// The filter is invalid.
pub fn filter(config: &Config) -> Result<EnvFilter, Failure> {
    EnvFilter::builder().parse(with_internal_crates(&config.log)).map_err(|error| {
        Failure::usage(format!("the log filter `{}` is invalid: {error}", config.log))
            .with_hint("a filter is a level, or levels by module: info,weft_agent=debug")
    })
}

/// The daemon's modules that contain former top-level modules.
const DAEMON_TOPICS: [&str; 10] = [
    "app",
    "control",
    "core",
    "drivers",
    "endpoints",
    "host",
    "networks",
    "policies",
    "runtime",
    "services",
];

/// Makes `weft_agent::MODULE` log filters also match the agent's internal crates.
///
/// Each such directive is copied for every crate that may define the module, for example as
/// `weft_agent_daemon::MODULE`. A plain `weft_agent` directive needs no copies, because it is a
/// prefix of those crates' names.
fn with_internal_crates(filter: &str) -> String {
    let modules = filter.split(',').filter_map(|directive| directive.strip_prefix("weft_agent::"));
    let more = modules.flat_map(|module| {
        let topics = DAEMON_TOPICS.map(|topic| format!("daemon::{topic}"));
        let crates = ["client", "daemon", "diagnostics"].map(str::to_owned).into_iter();
        let copies = crates.chain(topics).map(move |name| format!(",weft_agent_{name}::{module}"));
        copies.chain(
            module.strip_prefix("docker=").map(|level| format!(",weft_agent_docker={level}")),
        )
    });
    let data_path = filter.split(',').flat_map(data_path_directives);
    filter.to_owned() + &more.chain(data_path).collect::<String>()
}

/// Copies a `weft_overlay` directive for the modules of the crate `weft_datapath`.
fn data_path_directives(directive: &str) -> Vec<String> {
    let Some(rest) = directive.strip_prefix("weft_overlay") else { return Vec::new() };
    let rest = rest.trim_start_matches("::netlink").replace("::nft", "::firewall");
    let folders = ["", "::kernel", "::routing", "::programs"];
    folders.map(|folder| format!(",weft_datapath{folder}{rest}")).into()
}

/// Escapes the line breaks within an event, so that a label's text cannot forge another event.
/// `tracing` writes each event with one call.
struct OneLine<W>(W);

impl<W: Write> Write for OneLine<W> {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(event.strip_suffix(b"\n").unwrap_or(event));
        let line = text.replace('\n', "\\n").replace('\r', "\\r") + "\n";
        self.0.write_all(line.as_bytes()).map(|()| event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Starts logging as configured.
///
/// # Errors
/// The filter is invalid.
pub fn start(config: &Config) -> Result<(), Failure> {
    let filter = filter(config)?;
    let lines =
        tracing_subscriber::fmt().with_env_filter(filter).with_writer(|| OneLine(io::stderr()));
    // Do not let `tracing` report failed log writes. It would print the report to the same full
    // disk or closed pipe, and a failed print panics.
    let lines = lines.log_internal_errors(false);
    let started = match config.log_format {
        LogFormat::Text => lines.with_ansi(io::stderr().is_terminal()).try_init(),
        LogFormat::Json => lines.json().flatten_event(true).try_init(),
    };
    started.map_err(|error| Failure::failed(format!("cannot start logging: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_break_in_an_event_starts_no_new_line() {
        let mut log = OneLine(Vec::new());
        log.write_all(b"WARN service `web\r\nERROR forged`\n").unwrap();
        assert_eq!(log.0, b"WARN service `web\\r\\nERROR forged`\n");
    }
}
