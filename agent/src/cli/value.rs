//! Values of flags that are more than a number or a path.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::builder::{OsStringValueParser, TypedValueParser};
use ipnetwork::IpNetwork;
use jiff::civil::{DateTime, Time};
use jiff::{Span, Zoned};
use weft_agent_client::text;

/// `KEY=VALUE` of an option.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyValue {
    /// What stands before the first `=`.
    pub key: String,
    /// What stands after it.
    pub value: String,
}

/// Reads `KEY=VALUE`.
pub(crate) fn key_value(text: &str) -> Result<KeyValue, String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => {
            Ok(KeyValue { key: key.to_owned(), value: value.to_owned() })
        }
        Some(_) | None => Err("an option is KEY=VALUE".to_owned()),
    }
}

/// Reads an address; a prefix length behind it says nothing new.
pub(crate) fn address(text: &str) -> Result<IpAddr, String> {
    text::address(text)
}

/// Reads a network: an address, a slash and a prefix length, host bits zero.
pub(crate) fn cidr(text: &str) -> Result<IpNetwork, String> {
    text::network(text)
}

/// Reads a path; quotes around it are those of a file of variables.
pub(crate) fn path() -> impl TypedValueParser<Value = PathBuf> {
    OsStringValueParser::new().map(|path| match path.to_str().map(text::bare) {
        Some(bare) if !bare.is_empty() => bare.into(),
        Some(_) | None => path.into(),
    })
}

/// Reads how far back something was, or a time of this host's clock on the wall: milliseconds since
/// 1970, UTC.
pub(crate) fn moment(text: &str) -> Result<u64, String> {
    moment_before(&Zoned::now(), text)
        .and_then(|at| u64::try_from(at.timestamp().as_millisecond()).ok())
        .ok_or_else(|| "a time is `90m`, `2d`, `03:00` or `2026-12-23 03:00`".to_owned())
}

/// A time without a date is the last one that the clock had it.
fn moment_before(now: &Zoned, text: &str) -> Option<Zoned> {
    if let Ok(ago) = text.parse::<Span>() {
        return now.checked_sub(ago.abs()).ok();
    }
    // A text with a date would be read as a time, too.
    if let Ok(at) = text.parse::<DateTime>() {
        return at.to_zoned(now.time_zone().clone()).ok();
    }
    let today = now.with().time(text.parse::<Time>().ok()?).build().ok()?;
    if today > *now { today.yesterday().ok() } else { Some(today) }
}

/// Reads a name: anything but nothing.
pub(crate) fn name(text: &str) -> Result<String, String> {
    if text.is_empty() { Err("a name cannot be empty".to_owned()) } else { Ok(text.to_owned()) }
}

/// Reads an interface name as Linux takes it: 1 to 15 bytes, no slash, white space or colon, and
/// neither `.` nor `..`.
pub(crate) fn ifname(text: &str) -> Result<String, String> {
    let is_name = (1..=15).contains(&text.len())
        && !matches!(text, "." | "..")
        && text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'/' && byte != b':');
    if is_name {
        Ok(text.to_owned())
    } else {
        Err("an interface name is 1 to 15 characters without slash, colon or space".to_owned())
    }
}

/// Reads a name as CNI takes it.
pub(crate) fn cni_name(text: &str) -> Result<String, String> {
    cni::validate::network_name(text).map_err(|error| error.msg)?;
    Ok(text.to_owned())
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use jiff::tz::TimeZone;

    use super::*;

    #[test]
    fn a_moment_is_how_long_ago_or_what_the_clock_had_last() {
        let now: Timestamp = "2026-12-23T12:30:00Z".parse().unwrap();
        let now = now.to_zoned(TimeZone::UTC);
        let read = |text| moment_before(&now, text).map(|at| at.datetime().to_string());
        for (text, meant) in [
            ("90m", "2026-12-23T11:00:00"),
            ("2d", "2026-12-21T12:30:00"),
            ("1h 30m", "2026-12-23T11:00:00"),
            ("03:12", "2026-12-23T03:12:00"),
            ("23:05", "2026-12-22T23:05:00"),
            ("2026-12-20 03:00", "2026-12-20T03:00:00"),
        ] {
            assert_eq!(read(text).as_deref(), Some(meant), "{text}");
        }
        for wrong in ["", "yesterday", "90", "25:00"] {
            assert_eq!(read(wrong), None, "{wrong}");
        }
    }
}
