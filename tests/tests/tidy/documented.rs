//! The commands, flags, configuration keys, codes and metrics that release 0.6.0 documents still
//! exist. `tests/recorded/README.md` describes the recorded lists.

use std::collections::BTreeSet;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use weft_agent_client::policy::RecordingGap;
use weft_agent_client::views::{Code, PathReason, TraceCode};
use weft_agent_daemon::control::metrics::families;
use weft_policy::ReasonCode;

use super::{none, read};

/// Codes that report only a node older than 0.6.0, which no cluster admits.
const IMPOSSIBLE_CODES: [&str; 6] = [
    "doctor policy_name_unsupported",
    "doctor policy_needs_upgrade",
    "doctor published_ports_unsupported",
    "doctor release_refused",
    "doctor single_service_unsupported",
    "gap agent_outdated",
];

/// Fails for each line of a recorded list that `exists` rejects.
fn assert_kept(list: &str, exists: impl Fn(&str) -> bool) {
    let recorded = read(&format!("tests/recorded/2b9e6488/{list}.txt"));
    assert!(!recorded.is_empty(), "the list of {list} is empty");
    let missing = Vec::from_iter(recorded.lines().filter(|line| !exists(line)).map(String::from));
    none(&format!("documented {list} that no longer exist"), &missing);
}

/// Collects each spelling of a command, and of its flags, variables and possible values.
fn spellings(command: &clap::Command, path: &str, found: &mut BTreeSet<String>) {
    found.insert(path.to_owned());
    for argument in command.get_arguments() {
        let longs = argument.get_long().into_iter();
        let longs = longs.chain(argument.get_all_aliases().unwrap_or_default());
        let mut names = Vec::from_iter(longs.map(|long| format!("--{long}")));
        names.extend(argument.get_short().map(|short| format!("-{short}")));
        names.extend(argument.get_env().map(|variable| format!("${}", variable.display())));
        found.extend(names.iter().map(|name| format!("{path} {name}")));
        if argument.get_action().takes_values() {
            let flag = names.first().map_or("ARGUMENT", String::as_str);
            let values = argument.get_possible_values();
            found.extend(values.iter().map(|value| format!("{path} {flag}={}", value.get_name())));
        }
    }
    for below in command.get_subcommands().filter(|it| !it.is_hide_set()) {
        found.extend(below.get_all_aliases().map(|alias| format!("{path} {alias}")));
        spellings(below, &format!("{path} {}", below.get_name()), found);
    }
}

#[test]
fn every_documented_command_and_flag_exists() {
    let mut definition = weft_agent::cli::definition().disable_help_subcommand(true);
    // Gives each subcommand the global flags.
    definition.build();
    let mut found = BTreeSet::new();
    spellings(&definition, "weft", &mut found);
    assert_kept("flags", |line| found.contains(line));
}

/// `pages.rs` checks that the reference lists exactly the keys that the agent accepts.
#[test]
fn every_documented_configuration_key_exists() {
    let page = read("docs/reference/configuration.md");
    let cells = page.lines().filter_map(|line| line.strip_prefix("| ")?.split(" | ").next());
    let keys = BTreeSet::from_iter(cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)));
    assert_kept("keys", |key| keys.contains(key));
}

/// Returns the JSON that the program writes for the value that it reads from `json`. An unknown
/// code either fails or changes.
fn round_trip<T: Serialize + DeserializeOwned>(json: Value) -> Value {
    serde_json::from_value::<T>(json).map_or(Value::Null, |value| json!(value))
}

#[test]
fn every_documented_code_exists() {
    assert_kept("codes", |line| {
        let (kind, code) = line.split_once(' ').expect("a kind and a code");
        let written = match kind {
            "doctor" => round_trip::<Code>(json!(code)),
            "trace" => round_trip::<TraceCode>(json!(code)),
            "policy" => round_trip::<ReasonCode>(json!(code)),
            "path" => round_trip::<PathReason>(json!(code)),
            "gap" => {
                let gap = json!({"code": code, "node": "h1", "reason": "", "age_s": 0});
                round_trip::<RecordingGap>(gap)["code"].take()
            }
            _ => panic!("unknown kind of code: {line}"),
        };
        written == code || IMPOSSIBLE_CODES.contains(&line)
    });
}

/// `system/metrics.rs` checks the reference's labels against a real scrape.
#[test]
fn every_documented_metric_exists_with_its_type_and_labels() {
    let page = read("docs/reference/metrics.md");
    let found = BTreeSet::from_iter(families::ALL.iter().flat_map(|family| {
        let metric = format!("{} {:?}", family.name, family.kind).to_lowercase();
        let start = format!("| `{}` |", family.name);
        let row = page.lines().find_map(|line| line.strip_prefix(&start)).unwrap_or_default();
        let labels = row.split('|').take(1).flat_map(|cell| cell.split('`').skip(1).step_by(2));
        let labels = Vec::from_iter(labels.map(|label| format!("{metric} {label}")));
        labels.into_iter().chain([metric])
    }));
    assert_kept("metrics", |line| found.contains(line));
}
