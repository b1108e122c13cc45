//! `weft events`.

use jiff::Timestamp;
use jiff::tz::TimeZone;
use weft_agent_client::client::Client;
use weft_agent_client::failure::Failure;
use weft_api::control::{EventQuery, EventResource};

use crate::cli::EventsArgs;
use crate::commands::output::{self, or_dash, printable};
use crate::commands::progress::patiently;

/// Shows what happened, and goes on where it is asked to.
pub(crate) async fn exec(args: EventsArgs) -> Result<(), Failure> {
    // Times are shown in seconds, so all of the one that is named counts.
    let until_ms = args.until.map(|until| until.saturating_add(999));
    if until_ms.is_some_and(|until| until < args.since) {
        return Err(Failure::usage("`--until` is before `--since`")
            .with_hint("give an earlier `--since`: without one it is an hour ago"));
    }
    let query = EventQuery { since_ms: args.since, until_ms, network: args.network };
    let client = Client::new(args.connection.socket);
    // No failure: a network that was removed has events, and one that is yet to come will.
    if let Some(name) = &query.network
        && let Ok(all) = client.networks(&Default::default()).await
        && all.iter().all(|network| network.name != *name)
    {
        let name = printable(name);
        output::say(&format!("no network is called `{name}` now: `weft network ls` lists them"));
    }
    if !args.follow {
        let events = patiently("asking all hosts", client.events(&query)).await?;
        return output::list(&args.output, &events, &["TIME", "HOST", "NETWORK", "WHAT"], row);
    }
    let mut events = client.follow_events(&query).await?;
    while let Some(event) = events.next().await? {
        if args.output.json {
            output::json_line(&event)?;
        } else {
            output::line(&printable(&row(&event).join("  ")))?;
        }
    }
    Ok(())
}

fn row(event: &EventResource) -> Vec<String> {
    vec![
        time(event.at_ms),
        event.host.clone(),
        or_dash(event.network.clone()),
        format!("{} {}", event.subject, event.text),
    ]
}

/// The time on this host's clock on the wall.
fn time(at_ms: u64) -> String {
    let at = i64::try_from(at_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    at.map_or_else(
        || at_ms.to_string(),
        |at| at.to_zoned(TimeZone::system()).strftime("%Y-%m-%d %H:%M:%S").to_string(),
    )
}
