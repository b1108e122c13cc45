//! The output of `weft policy apply --dry-run` and `weft policy rm --dry-run`.

use weft_agent_client::failure::Failure;
use weft_agent_client::policy::{Applied, Flow, FlowKey, RecordedEffect};
use weft_collections::{SortedMap, SortedSet};

use crate::cli::Output;
use crate::commands::output::{self, printable};
use crate::commands::ps;

/// Prints a prediction. `edit` is the subject of the summary, such as "removing policy `a`".
pub(super) fn print(how: &Output, edit: &str, applied: Applied) -> Result<(), Failure> {
    if how.json {
        return output::json(&applied);
    }
    applied.warnings.iter().for_each(output::warn);
    let recorded = applied.recorded.unwrap_or_default();
    let rows = rows(&recorded, &applied.cut);
    output::say(&summary(&printable(edit), &recorded, !applied.cut.is_empty()));
    if rows.is_empty() {
        return Ok(());
    }
    let header = ["NETWORK", "SOURCE", "DESTINATION", "PORT", "VERDICT", "COUNT", "LAST", "LIVE"];
    output::table(&header, rows)
}

fn summary(edit: &str, recorded: &RecordedEffect, cuts_live_flows: bool) -> String {
    let RecordedEffect { examined, denied, uncertain, already_denied, gaps } = recorded;
    let is_certain = cuts_live_flows || !denied.is_empty();
    let verb = if is_certain { "would" } else { "may" };
    let harmless = match examined.saturating_sub(*already_denied) {
        0 => "would cut no live flow".to_owned(),
        passing => format!("would deny no live flow and no recorded flow ({passing} examined)"),
    };
    let mut text = match (is_certain || !uncertain.is_empty(), gaps.is_empty()) {
        (true, true) => format!("{edit} {verb} deny these flows"),
        (true, false) => format!("{edit} {verb} deny these flows, and possibly others"),
        (false, true) => format!("{edit} {harmless}"),
        (false, false) => {
            format!("the effect is not fully known: {edit} {harmless}, but may deny others")
        }
    };
    if *already_denied > 0 {
        text += &format!("\nrecorded flows that are already denied, and stay so: {already_denied}");
    }
    if !uncertain.is_empty() {
        text += "\n`may deny`: the verdict depends on the container or the path, or on the labels \
                 of a stopped container";
    }
    text
}

/// Merges the recorded and the live flows. A connection that is older than the first policy can be
/// live without a record.
fn rows(recorded: &RecordedEffect, cut: &[Flow]) -> Vec<Vec<String>> {
    let mut all = SortedMap::<&FlowKey, (&Flow, &str)>::new();
    for (flows, verdict) in
        [(cut, "would deny"), (&recorded.denied, "would deny"), (&recorded.uncertain, "may deny")]
    {
        all.extend(flows.iter().map(|flow| (&flow.key, (flow, verdict))));
    }
    let live = SortedSet::from_iter(cut.iter().map(|flow| &flow.key));
    let now_s = output::now_s();
    let row = |(Flow { key, count, last_ms }, verdict): (&Flow, &str)| {
        vec![
            key.network.clone(),
            key.source.to_string(),
            key.destination.to_string(),
            key.port.to_string(),
            verdict.to_owned(),
            count.to_string(),
            format!("{} ago", ps::age(now_s.saturating_sub(last_ms / 1000))),
            if live.contains(key) { "yes" } else { "no" }.to_owned(),
        ]
    };
    all.into_values().map(row).collect()
}
