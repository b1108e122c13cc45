//! Writes policies in the format of policy files.

use std::fmt::{self, Display};

use crate::policy::{Expected, Policy, Rule, Test};

/// Formats a text as a YAML scalar. A JSON string is also a YAML string.
fn scalar(value: &impl Display) -> String {
    let text = value.to_string();
    let is_plain = text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && !text.ends_with(':')
        && !text.eq_ignore_ascii_case("null")
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_./:=*".contains(c));
    if is_plain { text } else { serde_json::Value::from(text).to_string() }
}

fn list(items: &[impl Display]) -> String {
    match items {
        [only] => scalar(only),
        all => format!("[{}]", all.iter().map(scalar).collect::<Vec<_>>().join(", ")),
    }
}

impl Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{{from: {}", list(&self.from))?;
        if !self.except_from.is_empty() {
            write!(f, ", except_from: {}", list(&self.except_from))?;
        }
        write!(f, ", to: {}", list(&self.to))?;
        if !self.except_to.is_empty() {
            write!(f, ", except_to: {}", list(&self.except_to))?;
        }
        if !self.ports.is_empty() {
            write!(f, ", ports: {}", list(&self.ports))?;
        }
        if let Some(label) = self.same_selector() {
            write!(f, ", same: {}", scalar(label))?;
        }
        f.write_str("}")
    }
}

impl Display for Test {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (from, to, port) = (scalar(&self.from), scalar(&self.to), self.port);
        let is = if self.is == Expected::Allowed { "allowed" } else { "denied" };
        write!(f, "{{from: {from}, to: {to}, port: {port}, is: {is}}}")
    }
}

fn section(f: &mut fmt::Formatter<'_>, key: &str, items: &[impl Display]) -> fmt::Result {
    if !items.is_empty() {
        writeln!(f, "{key}:")?;
    }
    items.iter().try_for_each(|item| writeln!(f, "  - {item}"))
}

impl Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "name: {}\nnetwork: {}", scalar(&self.name), scalar(&self.network))?;
        writeln!(f, "mode: {}", self.mode.name())?;
        if self.covers_all() {
            writeln!(f, "interfaces: all")?;
        }
        let (ingress, egress) = (list(&self.isolate.ingress), list(&self.isolate.egress));
        writeln!(f, "isolate:\n  ingress: {ingress}\n  egress: {egress}")?;
        section(f, "allow", &self.allow)?;
        section(f, "deny", &self.deny)?;
        section(f, "tests", &self.tests)
    }
}
