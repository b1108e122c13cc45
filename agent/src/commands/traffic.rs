//! `weft traffic`.

use weft_agent_client::failed_nodes::abridged_to;
use weft_agent_client::failure::Failure;
use weft_api::control::TrafficFlow;

use crate::cli::TrafficArgs;
use crate::commands::output;

/// Maximum number of host names in the message about hosts that did not report their traffic.
const NAMED_MAX: usize = 12;

/// Shows the rate of container traffic between each pair of hosts.
pub(crate) async fn exec(args: TrafficArgs) -> Result<(), Failure> {
    let report = args.connection.client().traffic().await?;
    if args.output.json {
        return output::json(&report);
    }
    if report.flows.is_empty() {
        output::say("no host received container traffic from another host");
    } else {
        output::table(&["FROM", "TO", "RATE"], report.flows.iter().map(row))?;
    }
    if !report.untold.is_empty() {
        let names = abridged_to(&report.untold, NAMED_MAX);
        output::say(&format!("no traffic counters from: {}", output::printable(&names)));
    }
    Ok(())
}

fn row(flow: &TrafficFlow) -> Vec<String> {
    vec![flow.from.clone(), flow.to.clone(), rate(flow.bytes_per_second)]
}

/// Formats a rate in bits per second.
fn rate(bytes_per_second: u64) -> String {
    let bits = bytes_per_second.saturating_mul(8);
    let units = [(1_000_000_000, "Gbit/s"), (1_000_000, "Mbit/s"), (1_000, "kbit/s")];
    let unit = units.into_iter().find(|(size, _)| bits >= *size);
    unit.map_or_else(
        || format!("{bits} bit/s"),
        |(size, unit)| format!("{}.{} {unit}", bits / size, bits % size * 10 / size),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_is_in_bits() {
        let rates = [0, 999, 125_000, 1_187_500_000].map(rate);
        assert_eq!(rates, ["0 bit/s", "7.9 kbit/s", "1.0 Mbit/s", "9.5 Gbit/s"]);
    }
}
