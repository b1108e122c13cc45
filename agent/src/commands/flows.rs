//! `weft flows`.

use std::time::{Duration, Instant};

use weft_agent_client::failure::Failure;
use weft_agent_client::policy::{Flow, FlowQuery, MissingNode};
use weft_agent_client::progress::with_progress;
use weft_collections::{SharedSort, SortedMap};

use crate::cli::FlowsArgs;
use crate::commands::output::{self, printable};
use crate::commands::{events, ps};

const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);
/// How far each poll reaches back beyond the previous one, in seconds.
const OVERLAP_S: u64 = 2;

/// Lists the flows and, with `--follow`, prints new ones.
pub(crate) async fn exec(args: FlowsArgs) -> Result<(), Failure> {
    let client = args.connection.client();
    let mut query = FlowQuery { network: args.network, denied: args.denied, within_s: None };
    let mut polled = Instant::now();
    let mut flows = with_progress("querying all nodes", client.flows(&query)).await?;
    warn_of(&flows.missing, "reported no flows");
    if flows.items.is_empty() && !args.denied {
        output::say(
            "flows are recorded in networks that have a policy, which can be in audit mode",
        );
    }
    if !args.follow {
        return if args.output.json { output::json(&flows.items) } else { table(&flows.items) };
    }
    let mut printed = SortedMap::new();
    loop {
        flows.items.shared_sort_by_key(|flow| flow.last_ms);
        for flow in flows.items.iter().filter(|it| printed.get(&it.key) < Some(&it.last_ms)) {
            let text = format!("{}  {}", events::time(flow.last_ms), columns(flow).join("  "));
            output::stream_item(&args.output, &printable(&text), flow)?;
        }
        printed = flows.items.into_iter().map(|flow| (flow.key, flow.last_ms)).collect();
        tokio::time::sleep(FOLLOW_INTERVAL).await;
        query.within_s =
            Some(std::mem::replace(&mut polled, Instant::now()).elapsed().as_secs() + OVERLAP_S);
        flows = client.flows(&query).await?;
    }
}

fn columns(Flow { key, .. }: &Flow) -> Vec<String> {
    let (source, destination) = (key.source.to_string(), key.destination.to_string());
    vec![
        key.network.clone(),
        source,
        destination,
        key.port.to_string(),
        key.verdict.words().to_owned(),
    ]
}

fn table(flows: &[Flow]) -> Result<(), Failure> {
    let now_s = output::now_s();
    let row = |flow: &Flow| {
        let age = format!("{} ago", ps::age(now_s.saturating_sub(flow.last_ms / 1000)));
        [columns(flow), vec![flow.count.to_string(), age]].concat()
    };
    let header = ["NETWORK", "SOURCE", "DESTINATION", "PORT", "VERDICT", "COUNT", "LAST"];
    output::table(&header, flows.iter().map(row))
}

pub(super) fn warn_of(nodes: &[MissingNode], problem: &str) {
    for MissingNode { node, reason } in nodes {
        output::warn(format!("node `{node}` {problem}: {reason}"));
    }
}
