//! Checks the reference and the web UI against the table of `weft doctor`'s codes.

use std::collections::BTreeSet;

use serde::Serialize;
use weft_agent_client::views::{Code, SubjectKind, TUNNEL_FAULT};

use super::{none, read};

/// Returns a value's name in JSON.
fn name(value: impl Serialize) -> String {
    serde_json::to_value(value).unwrap().as_str().unwrap().to_owned()
}

/// Returns the ID of a code's check, with `...` in place of the subject's name.
pub(super) fn check_of(code: Code) -> String {
    let row = code.row();
    if row.check_has_name { format!("{} ...", row.check) } else { row.check.to_owned() }
}

/// Returns the first three cells that the reference must have for a code.
fn cells(code: Code) -> [String; 3] {
    let row = code.row();
    let is_reporter = row.subject == SubjectKind::Node && !row.is_named;
    let subject = if is_reporter { "reporter".to_owned() } else { name(row.subject) };
    let check = if code == Code::Passed { "any".to_owned() } else { check_of(code) };
    [format!("`{}`", name(code)), check, subject]
}

#[test]
fn the_reference_lists_every_code_of_the_doctor_and_no_other() {
    let page = read("docs/reference/doctor-codes.md");
    let mut listed = BTreeSet::new();
    for row in page.lines().filter(|line| line.starts_with("| `")) {
        let cells: Vec<&str> = row.trim_matches('|').split('|').map(str::trim).collect();
        assert!(cells.len() == 4 && !cells[3].is_empty(), "no meaning: {row}");
        listed.insert(cells[..3].join(" | "));
    }
    let codes: BTreeSet<String> = Code::ALL.iter().map(|code| cells(*code).join(" | ")).collect();
    none("codes that the page lacks", &Vec::from_iter(codes.difference(&listed).cloned()));
    none("codes that do not exist", &Vec::from_iter(listed.difference(&codes).cloned()));
}

#[test]
fn the_web_ui_knows_every_tunnel_fault_and_only_real_codes() {
    let script = read("agent/src/ui/findings.js");
    let strings = script.split('"').skip(1).step_by(2);
    let used: BTreeSet<&str> = strings.filter(|text| text.contains('_')).collect();
    let codes: BTreeSet<String> = Code::ALL.iter().map(name).collect();
    let unknown = used.iter().filter(|code| !codes.contains(**code)).map(ToString::to_string);
    none("codes that do not exist", &Vec::from_iter(unknown));
    let missing = TUNNEL_FAULT.iter().map(name).filter(|code| !used.contains(code.as_str()));
    none("tunnel faults that the page does not draw", &Vec::from_iter(missing));
}
