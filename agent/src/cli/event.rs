//! `weft events`.

use clap::{ArgMatches, Args, FromArgMatches};

use crate::cli::value::{moment, name};
use crate::cli::{Connection, Output};

/// Shows past or live events: changes to nodes, networks, containers, tunnels and services.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  weft events                                 # the last hour
  weft events --since 03:00 --until 03:30     # why was db unreachable at 3:12?
  weft events --follow")]
pub(crate) struct EventsArgs {
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(flatten)]
    pub(crate) output: Output,
    /// Keep printing new events as they occur
    #[arg(long, short)]
    pub(crate) follow: bool,
    /// Show events since this long ago or this time: `90m`, `9:00`, `2026-12-23 03:00`, RFC 3339
    #[arg(long, default_value = "1h", value_name = "TIME", value_parser = moment)]
    pub(crate) since: u64,
    /// Show events until this time, in the same formats as `--since`
    #[arg(long, value_name = "TIME", value_parser = moment, conflicts_with = "follow")]
    pub(crate) until: Option<u64>,
    /// Show only this network's events; repair and conflict events are always shown
    #[arg(long, value_parser = name)]
    pub(crate) network: Option<String>,
}

/// Parses the arguments of `weft events`. If `--until` is a time of day that would lie before
/// `--since`, it refers to the next day, even if that time is in the future.
pub(super) fn parse(matches: &ArgMatches) -> Result<EventsArgs, clap::Error> {
    const DAY_MS: u64 = 24 * 3600 * 1000;
    let mut args = EventsArgs::from_arg_matches(matches)?;
    let text = matches.get_raw("until").into_iter().flatten().next().and_then(|text| text.to_str());
    let is_time_of_day = text.and_then(|text| text.find(':')).is_some_and(|colon| colon <= 2);
    let is_early = |until: u64| is_time_of_day && until < args.since;
    args.until = args.until.map(|until| if is_early(until) { until + DAY_MS } else { until });
    Ok(args)
}
