//! Checks the reference of the codes of traces and policy checks against their enums.

use serde::Serialize;
use weft_agent_client::views::TraceCode;
use weft_policy::ReasonCode;

use super::read;

/// Returns the first `columns` cells of each row of the table below a heading.
fn rows(heading: &str, columns: usize) -> Vec<Vec<String>> {
    let page = read("docs/reference/trace-codes.md");
    let section = page.split("\n## ").find(|section| section.starts_with(heading)).unwrap();
    let rows = section.lines().filter_map(|line| line.strip_prefix("| `"));
    let cell = |text: &str| text.trim_matches('`').to_owned();
    rows.map(|row| row.split(" | ").take(columns).map(cell).collect()).collect()
}

fn name(code: impl Serialize) -> String {
    serde_json::to_value(code).unwrap().as_str().unwrap().to_owned()
}

#[test]
fn the_reference_lists_every_trace_code_with_its_hop_and_no_other() {
    let codes = TraceCode::ALL.iter().map(|code| vec![name(code), code.hop().into()]);
    assert_eq!(rows("Trace", 2), codes.collect::<Vec<_>>());
}

#[test]
fn the_reference_lists_every_code_of_a_policy_check_and_no_other() {
    let codes = ReasonCode::ALL.iter().map(|code| vec![name(code)]);
    assert_eq!(rows("Policy check", 1), codes.collect::<Vec<_>>());
}
