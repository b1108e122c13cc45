//! Removes secrets that users may have put into options or the configuration file.

use serde_json::Value;

const REDACTED: &str = "[redacted]";
/// The prefixes of Weft's and Swarm's join tokens, and of Swarm's unlock key.
const TOKEN_PREFIXES: [&str; 5] = ["weft1-", "weft2-", "weft3-", "SWMTKN-", "SWMKEY-"];
/// Minimum length of a token. A shorter word with a token prefix is a name, and is not redacted.
const TOKEN_BYTES_MIN: usize = 40;
const SECRET_WORDS: [&str; 6] = ["secret", "token", "passw", "passphrase", "credential", "key"];

fn is_secret_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    SECRET_WORDS.iter().any(|word| name.contains(word))
}

/// Replaces each token in a text.
pub(super) fn text(text: &str) -> String {
    let is_separator = |one: char| !(one.is_ascii_alphanumeric() || matches!(one, '-' | '_'));
    let mut result = String::with_capacity(text.len());
    for piece in text.split_inclusive(is_separator) {
        let word = piece.trim_end_matches(is_separator);
        let start = TOKEN_PREFIXES.iter().filter_map(|prefix| word.find(prefix)).min();
        match start.filter(|start| word.len() - start >= TOKEN_BYTES_MIN) {
            Some(start) => result.extend([&word[..start], REDACTED, &piece[word.len()..]]),
            None => result.push_str(piece),
        }
    }
    result
}

/// Redacts join tokens in a JSON value, and every string whose field name suggests a secret.
pub(super) fn json(value: &mut Value) {
    match value {
        Value::String(string) => *string = text(string),
        Value::Array(items) => items.iter_mut().for_each(json),
        Value::Object(fields) => {
            for (name, mut value) in std::mem::take(fields) {
                if value.is_string() && is_secret_name(&name) {
                    value = REDACTED.into();
                }
                json(&mut value);
                fields.insert(text(&name), value);
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// Removes the comments of a configuration file, and the values of secret settings. The file may be
/// invalid, so it is not parsed.
pub(super) fn config(file: &str) -> String {
    let lines = file.lines().map(|line| line.split('#').next().unwrap_or_default().trim_end());
    let redact = |line: &str| match line.split_once('=') {
        Some((name, _)) if is_secret_name(name) && !name.trim_end().ends_with("_file") => {
            format!("{}= \"{REDACTED}\"\n", text(name))
        }
        Some(_) | None => text(line) + "\n",
    };
    lines.filter(|line| !line.is_empty()).map(redact).collect()
}
