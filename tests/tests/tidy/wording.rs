//! Checks that production code does not search the text of Weft's own messages (ADR 86).

use super::{none, texts};

const CRATES: [&str; 8] =
    ["agent/", "api/", "ipam/", "names/", "networkdb/", "node/", "overlay/", "policy/"];
const FIELDS: [&str; 5] = ["detail", "error", "hint", "message", "reason"];
const SEARCHES: [&str; 9] = [
    "contains",
    "ends_with",
    "split_once",
    "starts_with",
    "strip_prefix",
    "strip_suffix",
    "endsWith",
    "includes",
    "startsWith",
];
const EXEMPT: [&str; 2] = [
    // It finds the operating system's error number in a quoted error.
    "agent/diagnostics/src/doctor/shortage.rs",
    // The refusal's first words are a constant of the gossip protocol.
    "networkdb/src/db/admission.rs",
];

fn searches_text(line: &str) -> bool {
    let is_called = |field, search| {
        let call = format!("{field}.{search}(");
        // A name such as `with_error` is usually a collection.
        line.match_indices(&call).any(|(at, _)| !line[..at].ends_with('_'))
    };
    FIELDS.iter().any(|field| SEARCHES.iter().any(|search| is_called(field, search)))
}

#[test]
fn no_production_code_searches_a_message() {
    assert!(searches_text(r#"if cause.detail.starts_with("between ") {"#));
    let mut found = Vec::new();
    for (path, text) in texts(&[".rs", ".js"]) {
        let is_production =
            CRATES.iter().any(|name| path.starts_with(name)) && !path.contains("/tests");
        if !is_production || EXEMPT.contains(&path.as_str()) {
            continue;
        }
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        for (index, line) in code.lines().enumerate() {
            if searches_text(line) {
                found.push(format!("{path}:{}: {}", index + 1, line.trim()));
            }
        }
    }
    none("searches in a message; use a code or a typed argument", &found);
}
