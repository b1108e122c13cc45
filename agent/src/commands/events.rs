//! `weft events`.

use jiff::Timestamp;
use jiff::tz::TimeZone;
use weft_agent_client::failure::Failure;
use weft_agent_client::progress::with_progress;
use weft_agent_client::views::Event;
use weft_api::control::EventQuery;

use crate::cli::EventsArgs;
use crate::commands::output::{self, or_dash, printable};

/// The length of an id in listings.
const SHORT_ID: usize = 8;

/// Prints past events and, with `--follow`, new ones.
pub(crate) async fn exec(args: EventsArgs) -> Result<(), Failure> {
    // Event times are shown in whole seconds, so make `--until` include all of its last second.
    let until_ms = args.until.map(|until| if until % 1000 == 0 { until + 999 } else { until });
    if until_ms.is_some_and(|until| until < args.since) {
        return Err(Failure::usage("`--until` is before `--since`")
            .with_hint("use an earlier `--since`; the default is one hour ago"));
    }
    let mut query = EventQuery { since_ms: args.since, until_ms, network: args.network };
    let client = args.connection.client();
    // An unknown network name is not an error: a removed network has past events, and a network
    // that is created later will have new events.
    if let Some(name) = &query.network
        && let Ok(all) = client.networks(&Default::default()).await
        && all.iter().all(|network| network.name != *name)
    {
        let mut by_id = all.iter().filter(|network| network.id.to_string().starts_with(name));
        if let (Some(network), None) =
            (by_id.next().filter(|_| name.len() >= SHORT_ID), by_id.next())
        {
            query.network = Some(network.name.clone());
        } else {
            let name = printable(name);
            output::say(&format!(
                "no network is named `{name}`; `weft network ls` lists the networks"
            ));
        }
    }
    if !args.follow {
        let events = with_progress("querying all hosts", client.events(&query)).await?;
        return output::list(
            &args.output,
            &events,
            &["TIME", "SEVERITY", "HOST", "NETWORK", "WHAT"],
            row,
        );
    }
    let mut events = client.follow_events(&query).await?;
    while let Some(event) = events.next().await? {
        output::stream_item(&args.output, &printable(&row(&event).join("  ")), &event)?;
    }
    Ok(())
}

fn row(event: &Event) -> Vec<String> {
    vec![
        time(event.at_ms),
        event.severity.name().to_owned(),
        event.host.clone(),
        or_dash(event.network.clone()),
        format!("{} {}", event.subject, event.text),
    ]
}

/// Formats a timestamp in this host's time zone.
pub(super) fn time(at_ms: u64) -> String {
    let at = i64::try_from(at_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    at.map_or_else(
        || at_ms.to_string(),
        |at| at.to_zoned_datetime(TimeZone::system()).strftime("%Y-%m-%d %H:%M:%S").to_string(),
    )
}
