//! Parsers for flag values that need more than clap's built-in parsing.

use std::path::PathBuf;

use clap::builder::{OsStringValueParser, TypedValueParser};
use jiff::civil::{DateTime, Time};
use jiff::{Span, Timestamp, ZonedDateTime};
use weft_agent_client::text;
pub(crate) use weft_agent_client::text::{address, network as cidr};
use weft_agent_client::views::Destination;

/// An option in the form `KEY=VALUE`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeyValue {
    /// The text before the first `=`.
    pub(crate) key: String,
    /// The text after the first `=`.
    pub(crate) value: String,
}

/// Parses `KEY=VALUE`.
pub(crate) fn key_value(text: &str) -> Result<KeyValue, String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => {
            Ok(KeyValue { key: key.to_owned(), value: value.to_owned() })
        }
        Some(_) | None => Err("an option is KEY=VALUE".to_owned()),
    }
}

/// Parses a path, and strips surrounding quotes, which an environment file may leave in place.
pub(crate) fn path() -> impl TypedValueParser<Value = PathBuf> {
    OsStringValueParser::new().map(|path| match path.to_str().map(text::bare) {
        Some(bare) if !bare.is_empty() => bare.into(),
        Some(_) | None => path.into(),
    })
}

/// Parses a point in time into milliseconds since the Unix epoch. Accepts a duration (meaning that
/// long ago), a local time, or an RFC 3339 time.
pub(crate) fn moment(text: &str) -> Result<u64, String> {
    moment_before(&ZonedDateTime::now(), text)
        .and_then(|at| u64::try_from(at.timestamp().as_millisecond()).ok())
        .ok_or_else(|| {
            "a time is `90m`, `2d`, `9:00`, `2026-12-23 03:00` or `2026-12-23T03:00:00Z`".to_owned()
        })
}

/// Parses a point in time relative to `now`. A time of day without a date refers to its most recent
/// occurrence.
fn moment_before(now: &ZonedDateTime, text: &str) -> Option<ZonedDateTime> {
    // Text with a colon is not parsed as a duration, because `10:27:00` is a time of day.
    if let Some(ago) = text.parse::<Span>().ok().filter(|_| !text.contains(':')) {
        return now.checked_sub(ago.abs()).ok();
    }
    let text = with_two_digit_hour(text);
    let today_at = || format!("{}T{text}", now.date()).parse::<Timestamp>();
    if let Ok(at) = text.parse::<Timestamp>() {
        return Some(at.to_zoned_datetime(now.time_zone().clone()));
    }
    if let Ok(at) = today_at() {
        // The text is a time of day with a UTC offset, and the date at that offset may differ from
        // the local date. Try tomorrow, today and yesterday, and take the latest time that is not
        // in the future.
        let days = [24, 0, -24].map(|hours| at.checked_add(Span::new().hours(hours)).ok());
        let latest = days.into_iter().flatten().find(|at| *at <= now.timestamp())?;
        return Some(latest.to_zoned_datetime(now.time_zone().clone()));
    }
    // Try `DateTime` before `Time`, because text with a date also parses as `Time`, which would
    // drop the date.
    if let Ok(at) = text.parse::<DateTime>() {
        return at.to_zoned_datetime(now.time_zone().clone()).ok();
    }
    let today = now.with().time(text.parse::<Time>().ok()?).build().ok()?;
    if today > *now { today.yesterday().ok() } else { Some(today) }
}

fn with_two_digit_hour(text: &str) -> String {
    let Some((before, after)) = text.split_once(':').filter(|(before, _)| !before.is_empty())
    else {
        return text.to_owned();
    };
    let (date, hour) = before.split_at(before.rfind([' ', 'T']).map_or(0, |at| at + 1));
    format!("{date}{hour:0>2}:{after}")
}

/// Accepts any non-empty name.
pub(crate) fn name(text: &str) -> Result<String, String> {
    if text.is_empty() { Err("a name cannot be empty".to_owned()) } else { Ok(text.to_owned()) }
}

/// Accepts `NAME` or `NAME:PORT`, as `weft trace` does, and returns the name.
pub(crate) fn host(text: &str) -> Result<String, String> {
    Destination::parse(text).map(|it| it.host).map_err(|error| error.message)
}

/// Validates a Linux interface name.
pub(crate) fn ifname(text: &str) -> Result<String, String> {
    if text::is_interface_name(text) {
        Ok(text.to_owned())
    } else {
        Err("an interface name is 1 to 15 characters without slash, colon or space".to_owned())
    }
}

/// Validates a network name against the CNI specification.
pub(crate) fn cni_name(text: &str) -> Result<String, String> {
    cni::validate::network_name(text).map_err(|error| error.msg)?;
    Ok(text.to_owned())
}

#[cfg(test)]
mod tests {
    use jiff::tz::TimeZone;

    use super::*;

    #[test]
    fn time_is_a_duration_ago_or_the_latest_matching_clock_time() {
        let now: Timestamp = "2026-12-23T12:30:00Z".parse().unwrap();
        let now = now.to_zoned_datetime(TimeZone::UTC);
        let read = |text| moment_before(&now, text).map(|at| at.datetime().to_string());
        for (text, meant) in [
            ("90m", "2026-12-23T11:00:00"),
            ("2d", "2026-12-21T12:30:00"),
            ("1h 30m", "2026-12-23T11:00:00"),
            ("03:12", "2026-12-23T03:12:00"),
            ("9:00", "2026-12-23T09:00:00"),
            ("10:27:00", "2026-12-23T10:27:00"),
            ("2026-12-20 9:05", "2026-12-20T09:05:00"),
            ("2026-12-23T10:27:00Z", "2026-12-23T10:27:00"),
            ("2026-12-23T10:27:00.5+02:00", "2026-12-23T08:27:00.5"),
            ("14:00+02:00", "2026-12-23T12:00:00"),
            ("13:00Z", "2026-12-22T13:00:00"),
            ("23:05", "2026-12-22T23:05:00"),
            ("2026-12-20 03:00", "2026-12-20T03:00:00"),
        ] {
            assert_eq!(read(text).as_deref(), Some(meant), "{text}");
        }
        for wrong in ["", "yesterday", "90", "25:00", ":30"] {
            assert_eq!(read(wrong), None, "{wrong}");
        }
    }
}
