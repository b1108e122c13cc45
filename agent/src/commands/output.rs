//! Output helpers for commands.

use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;
use std::time::{SystemTime, UNIX_EPOCH};

use comfy_table::{ContentArrangement, ContentLineStyle, LineStyle, Table, TableStyle};
use serde::Serialize;
use weft_agent_client::failure::Failure;
use weft_agent_client::text::listed;

use crate::cli::Output;
use crate::commands::paint;

/// The table style: a header, a thin separator and rows, without side borders.
const STYLE: TableStyle = TableStyle::new()
    .header_lines(ContentLineStyle::none())
    .header_separator(LineStyle::none().fill('─'))
    .content_lines(ContentLineStyle::none());

/// Writes bytes to standard output as they are.
pub(crate) fn bytes(bytes: &[u8]) -> Result<(), Failure> {
    write_to(io::stdout().lock(), bytes)
}

/// Writes coloured text. Colours are stripped if the output is not a terminal or `NO_COLOR` is set.
pub(crate) fn painted(text: &str) -> Result<(), Failure> {
    write_to(anstream::stdout().lock(), text.as_bytes())
}

fn write_to(mut out: impl Write, bytes: &[u8]) -> Result<(), Failure> {
    out.write_all(bytes).and_then(|()| out.flush()).map_err(|error| {
        if error.kind() == io::ErrorKind::BrokenPipe {
            return Failure::reader_left();
        }
        Failure::failed(format!("cannot write to standard output: {error}"))
    })
}

/// Writes a value byte for byte. On a terminal, adds a final newline if it is missing.
pub(crate) fn value(value: &[u8]) -> Result<(), Failure> {
    bytes(value)?;
    if io::stdout().is_terminal() && !value.ends_with(b"\n") { bytes(b"\n") } else { Ok(()) }
}

/// Returns the current Unix time in seconds.
pub(crate) fn now_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

/// Writes one line of data.
pub(crate) fn line(text: &str) -> Result<(), Failure> {
    bytes(format!("{text}\n").as_bytes())
}

/// Writes indented JSON, with keys in order.
pub(crate) fn json(value: &impl Serialize) -> Result<(), Failure> {
    write_json(serde_json::to_string_pretty(value))
}

/// Writes `text` as it is, or `value` as indented JSON with `--json`.
pub(crate) fn text_or_json(
    how: &Output,
    text: &str,
    value: &impl Serialize,
) -> Result<(), Failure> {
    if how.json { json(value) } else { bytes(text.as_bytes()) }
}

/// Writes an item of a stream on one line: `text`, or the item as JSON with `--json`.
pub(crate) fn stream_item(how: &Output, text: &str, item: &impl Serialize) -> Result<(), Failure> {
    if how.json { write_json(serde_json::to_string(item)) } else { line(text) }
}

fn write_json(encoded: serde_json::Result<String>) -> Result<(), Failure> {
    let failed = |error| Failure::failed(format!("cannot encode the output as JSON: {error}"));
    line(&encoded.map_err(failed)?)
}

/// Writes a list as a table, or as JSON with `--json`.
pub(crate) fn list<T: Serialize>(
    how: &Output,
    all: &[T],
    header: &[&str],
    row: impl Fn(&T) -> Vec<String>,
) -> Result<(), Failure> {
    if how.json { json(&all) } else { table(header, all.iter().map(row)) }
}

/// Writes a table.
pub(crate) fn table(
    header: &[&str],
    rows: impl IntoIterator<Item = Vec<String>>,
) -> Result<(), Failure> {
    let escape = |cells: Vec<String>| cells.iter().map(|cell| printable(cell)).collect();
    let rows: Vec<Vec<String>> = rows.into_iter().map(escape).collect();
    let text = render_table(header, &rows);
    let mut lines = text.lines();
    let head = lines.next().map(paint::header);
    let line = lines.next().map(str::to_owned);
    let rows = lines.zip(&rows).map(|(line, cells)| paint::row(line, header, cells));
    let lines = head.into_iter().chain(line).chain(rows);
    painted(&lines.map(|line| line + "\n").collect::<String>())
}

/// Writes one name and value per line.
pub(crate) fn fields(rows: &[(&str, String)]) -> Result<(), Failure> {
    let width = rows.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    let text: String =
        rows.iter().map(|(name, value)| format!("{name:width$}  {}\n", printable(value))).collect();
    bytes(text.as_bytes())
}

fn render_table(header: &[&str], rows: &[Vec<String>]) -> String {
    let mut table = Table::new();
    table.load_style(STYLE).set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(header.iter().copied());
    table.add_rows(rows);
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table.lines().map(|line| format!("{}\n", line.trim_end())).collect()
}

/// Escapes control characters, so that text from other nodes cannot control this terminal.
pub(crate) fn printable(text: &str) -> String {
    text.chars().fold(String::new(), |mut out, character| {
        if character.is_control() {
            out.extend(character.escape_default());
        } else {
            out.push(character);
        }
        out
    })
}

/// Formats an optional value, with `-` for `None`.
pub(crate) fn or_dash<T: ToString>(value: Option<T>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// Returns the name that a unit variant has in JSON.
pub(crate) fn variant_name(variant: impl Serialize) -> String {
    or_dash(serde_json::to_value(variant).unwrap_or_default().as_str())
}

/// Formats a comma-separated list, or a dash if it is empty.
pub(crate) fn list_or_dash<T: ToString>(values: impl IntoIterator<Item = T>) -> String {
    or_dash(Some(listed(values)).filter(|text| !text.is_empty()))
}

/// Writes a message for the user to standard error.
pub(crate) fn say(text: &str) {
    // A failed write to standard error cannot be reported.
    let _ = writeln!(io::stderr(), "{text}");
}

/// Writes a warning to standard error, with control characters escaped.
pub(crate) fn warn(text: impl AsRef<str>) {
    say(&format!("warning: {}", printable(text.as_ref())));
}

/// Writes a failure to standard error, unless its exit code is 0, and returns that code.
pub(crate) fn report(failure: &Failure) -> ExitCode {
    if failure.code() != 0 {
        // A failed write to standard error cannot be reported.
        let _ = writeln!(anstream::stderr(), "{}", paint::failure_report(&failure.report()));
    }
    ExitCode::from(failure.code())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_has_a_header_separator_and_no_side_borders() {
        let rows = vec![
            vec!["blue".to_owned(), "10.128.0.0/20".to_owned()],
            vec!["a-longer-name".to_owned(), "-".to_owned()],
        ];
        let text = render_table(&["NAME", "SUBNET"], &rows);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[0], "NAME           SUBNET");
        assert!(lines[1].chars().all(|c| c == '─'), "{text}");
        assert_eq!(lines[2], "blue           10.128.0.0/20");
        assert_eq!(lines[3], "a-longer-name  -");
    }

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(printable("a\u{1b}[2Jb\n é"), "a\\u{1b}[2Jb\\n é");
    }
}
