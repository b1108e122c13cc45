//! Terminal colours. These functions always add colour codes, and the `output` module strips the
//! codes if the output is not a terminal.

use anstyle::{AnsiColor, Style};

const HEADER: Style = Style::new().bold();
const GOOD: Style = AnsiColor::Green.on_default();
const WARNING: Style = AnsiColor::Yellow.on_default();
const BAD: Style = AnsiColor::Red.on_default().bold();

/// The names of the columns whose values are coloured.
const COLOURED: [&str; 2] = ["STATE", "SEVERITY"];

fn with(style: Style, text: &str) -> String {
    format!("{style}{text}{style:#}")
}

/// Colours a state by its severity.
pub(super) fn state(word: &str) -> String {
    // A backend's state can have a reason after a colon.
    match word.trim_end().split(':').next().unwrap_or_default() {
        "ok" | "OK" | "alive" | "joined" | "healthy" => with(GOOD, word),
        "?" | "warn" | "warning" | "suspect" | "UNKNOWN" | "DEGRADED" | "unchecked" => {
            with(WARNING, word)
        }
        "FAIL" | "FAILED" | "FAULT" | "error" | "failed" | "stale" | "unhealthy"
        | "unreachable" => with(BAD, word),
        _ => word.to_owned(),
    }
}

/// Styles a table header.
pub(super) fn header(line: &str) -> String {
    with(HEADER, line)
}

/// Colours the state column of a rendered table line, given its header and cells.
pub(super) fn row(line: &str, header: &[&str], cells: &[String]) -> String {
    let mut rest = line;
    for (name, cell) in header.iter().zip(cells) {
        rest = rest.trim_start();
        // A cell that the table wrapped or changed is left uncoloured.
        let Some(behind) = rest.strip_prefix(cell.as_str()) else { break };
        if COLOURED.contains(name) {
            let before = &line[..line.len() - rest.len()];
            return format!("{before}{}{behind}", state(cell));
        }
        rest = behind;
    }
    line.to_owned()
}

/// Styles the `weft:` and `hint:` prefixes of a failure report.
pub(super) fn failure_report(report: &str) -> String {
    let named = report.strip_prefix("weft:").map(|rest| format!("{}{rest}", with(BAD, "weft:")));
    let text = named.unwrap_or_else(|| report.to_owned());
    text.replacen("\nhint:", &format!("\n{}", with(HEADER, "hint:")), 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_state_column_is_coloured() {
        let header = ["NAME", "STATE"];
        let cells = ["failed", "alive"].map(str::to_owned);
        let painted = row("failed  alive  x", &header, &cells);
        assert_eq!(painted, "failed  \u{1b}[32malive\u{1b}[0m  x");
        assert_eq!(row("other  alive", &header, &cells), "other  alive");
        let cells = [String::new(), "failed".to_owned()];
        assert!(row("        failed", &header, &cells).contains("\u{1b}[1m"));
    }
}
