//! Parses the configuration file. Each key may appear once, and sections are not allowed.

use std::path::{Path, PathBuf};

use toml::de::{DeTable, DeValue};
use weft_collections::{SharedSort, SortedMap};

use super::layer;
use super::raw_value::RawValue;
use crate::config::{ConfigError, Layer};
use crate::text::nearest;

/// The contents of a configuration file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Parsed {
    pub(super) layer: Layer,
    /// The file and line that set `name`. An invalid name is an error only if nothing overrides it.
    pub(super) name_line: Option<(PathBuf, usize)>,
}

impl Parsed {
    /// See [`Layer::over`].
    pub(super) fn over(self, lower: Self) -> Self {
        Self { layer: self.layer.over(lower.layer), name_line: self.name_line.or(lower.name_line) }
    }
}

/// A file's path and text, for errors with line numbers.
struct SourceFile<'a> {
    path: &'a Path,
    text: &'a str,
}

impl SourceFile<'_> {
    fn line(&self, at: usize) -> usize {
        self.text.get(..at).unwrap_or(self.text).matches('\n').count() + 1
    }

    fn refused(&self, at: usize, reason: impl Into<String>) -> ConfigError {
        ConfigError::File { path: self.path.to_owned(), line: self.line(at), reason: reason.into() }
    }
}

/// Parses a configuration file. Keys are case-insensitive and may use hyphens, as flags do.
pub(super) fn read(path: &Path, text: &str) -> Result<Parsed, ConfigError> {
    let place = SourceFile { path, text };
    let table = DeTable::parse(text).map_err(|error| {
        let at = error.span().map_or(0, |span| span.start);
        place.refused(at, syntax(text, at, error.message()))
    })?;
    let mut parsed = Parsed::default();
    let mut seen = SortedMap::new();
    let mut entries: Vec<_> = table.get_ref().iter().collect();
    entries.shared_sort_by_key(|(key, _)| key.span().start);
    for (key, value) in entries {
        let (at, written) = (key.span().start, key.get_ref().as_ref());
        let folded = written.to_lowercase().replace('-', "_");
        let Some((name, known)) = layer::names().find(|(name, _)| *name == folded) else {
            return Err(place.refused(at, unknown(written, value.get_ref())));
        };
        if let Some(earlier) = seen.insert(known, name) {
            let alias =
                if earlier == name { String::new() } else { format!(", also as `{earlier}`") };
            return Err(place.refused(at, format!("`{name}` is set twice{alias}")));
        }
        if known == "name" {
            parsed.name_line = Some((path.to_owned(), place.line(at)));
        }
        parsed.layer.set(known, &given(value.get_ref())).map_err(|(value, expected)| {
            place.refused(at, format!("`{name}` is `{value}`, and should be {expected}"))
        })?;
    }
    Ok(parsed)
}

fn given(value: &DeValue<'_>) -> RawValue {
    match value {
        DeValue::String(text) => RawValue::Text(text.clone().into_owned()),
        DeValue::Integer(number) => {
            let decimal = i64::from_str_radix(number.as_str(), number.radix());
            RawValue::Plain(
                decimal.map_or_else(|_| number.to_string(), |number| number.to_string()),
            )
        }
        DeValue::Float(number) => RawValue::Plain(number.to_string()),
        DeValue::Boolean(switch) => RawValue::Plain(switch.to_string()),
        DeValue::Datetime(time) => RawValue::Plain(time.to_string()),
        DeValue::Array(items) => {
            let items = items.iter().map(|item| match given(item.get_ref()) {
                RawValue::Text(text) => Some(text),
                RawValue::Plain(_) | RawValue::List(_) | RawValue::Other(_) => None,
            });
            items
                .collect::<Option<_>>()
                .map_or(RawValue::Other("a list with non-string items"), RawValue::List)
        }
        DeValue::Table(_) => RawValue::Other("a section"),
    }
}

/// Returns the error message for an unknown key.
fn unknown(key: &str, value: &DeValue<'_>) -> String {
    if value.is_table() {
        return format!("sections are not supported: remove the line `[{key}]`");
    }
    match nearest(key, layer::names().map(|(name, _)| name)) {
        Some(meant) => format!("there is no key `{key}`; did you mean `{meant}`?"),
        None => format!("there is no key `{key}`"),
    }
}

/// Returns the error message for invalid TOML, naming a common cause if one applies.
fn syntax(text: &str, at: usize, message: &str) -> String {
    let start = text.get(..at).and_then(|before| before.rfind('\n')).map_or(0, |end| end + 1);
    let line = text.get(start..).and_then(|rest| rest.lines().next()).unwrap_or_default();
    let odd = line.chars().find(|character| {
        character.is_whitespace() && !character.is_ascii()
            || "\u{2018}\u{2019}\u{201c}\u{201d}\u{201e}\u{ab}\u{bb}".contains(*character)
    });
    if let Some(odd) = odd {
        let right = if odd.is_whitespace() { "an ordinary space" } else { "\"" };
        return format!("`{odd}` (U+{:04X}) should be {right}", u32::from(odd));
    }
    let unquoted = line.split_once('=').map(|(key, value)| (key.trim(), value.trim())).filter(
        |(key, value)| {
            let is_word = |b: u8| b.is_ascii_alphanumeric() || b"._-/:".contains(&b);
            !key.is_empty() && !value.is_empty() && value.bytes().all(is_word)
        },
    );
    match unquoted {
        Some((key, value)) => format!("a string needs quotes: {key} = \"{value}\""),
        None => message.replace('\n', ", "),
    }
}
