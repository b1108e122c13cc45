//! Parses durations that users type.

use std::time::Duration;

use jiff::{Span, SpanRelativeTo};

/// Parses a duration with units, such as `15m` or `1h 30m`. A day has 24 hours.
pub fn duration(text: &str) -> Option<Duration> {
    let span: Span = text.trim().parse().ok()?;
    Duration::try_from(span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?).ok()
}

/// Parses a duration into a whole number of units of `unit_ms`. A bare number has that unit.
pub fn duration_in(text: &str, unit_ms: u64) -> Option<u64> {
    text.parse().ok().or_else(|| {
        let (length, unit) = (duration(text)?.as_nanos(), u128::from(unit_ms) * 1_000_000);
        u64::try_from(length / unit).ok().filter(|_| length.is_multiple_of(unit))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_is_a_number_or_has_units_and_is_never_rounded() {
        for (text, seconds) in [("900", 900), ("15m", 900), ("1h 30m", 5400), ("2d", 172_800)] {
            assert_eq!(duration_in(text, 1000), Some(seconds), "{text}");
        }
        assert_eq!((duration_in("1.5s", 1), duration_in("1500", 1)), (Some(1500), Some(1500)));
        for text in ["", "m", "-5", "-5m", "1.5", "1500ms", "1 month", "soon"] {
            assert_eq!(duration_in(text, 1000), None, "{text}");
        }
    }
}
