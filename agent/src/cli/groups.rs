//! Groups the commands in `weft --help`. clap itself can only print one list.

use std::fmt::Write;

use clap::Command;

/// The headings of `weft --help`, each with its commands. The most common commands come first.
pub(super) const GROUPS: [(&str, &[&str]); 7] = [
    ("Common commands", &["status", "ps", "network", "service", "doctor", "trace"]),
    ("Access control", &["policy", "flows", "expose", "unexpose"]),
    (
        "Cluster",
        &[
            "init", "invite", "join", "members", "leave", "forget", "evict", "quorum", "key",
            "token", "swarm",
        ],
    ),
    ("Diagnostics", &["events", "ping", "resolve", "traffic", "ui", "bugreport"]),
    ("Containers outside Docker", &["attach", "detach", "endpoint", "cni", "pod"]),
    ("Advanced", &["agent", "ipam", "table", "lab"]),
    ("Other", &["version", "completions", "man"]),
];

/// The column at which each command's summary starts in the help text.
const INDENT: usize = 15;
/// The terminal width at which the summaries are wrapped.
const COLUMNS: usize = 80;

pub(super) fn with_grouped_help(command: Command) -> Command {
    let (header, literal) = (command.get_styles().get_header(), command.get_styles().get_literal());
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS {
        let _ = write!(template, "\n{header}{heading}:{header:#}\n");
        for name in names {
            let about = command.find_subcommand(name).and_then(Command::get_about);
            let about = wrap(&about.map(ToString::to_string).unwrap_or_default());
            let _ = writeln!(template, "  {literal}{name:11}{literal:#}  {about}");
        }
    }
    let _ = write!(template, "\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    command.help_template(template)
}

/// Wraps a command's summary, because clap does not wrap text in a help template.
fn wrap(summary: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in summary.split(' ') {
        match lines.last_mut() {
            Some(line) if INDENT + line.len() + word.len() < COLUMNS => line.extend([" ", word]),
            Some(_) | None => lines.push(word.to_owned()),
        }
    }
    lines.join(&format!("\n{:INDENT$}", ""))
}
