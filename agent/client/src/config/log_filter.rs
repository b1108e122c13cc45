//! Validates the log filter and accepts common synonyms of levels. `tracing` treats an unknown
//! level as a module name, and then drops all messages of other modules, including errors.

use crate::config::ConfigError;
use crate::text::nearest;

const LEVELS: [&str; 6] = ["error", "warn", "info", "debug", "trace", "off"];
/// Level names of other programs that are accepted as synonyms.
const SYNONYMS: [(&str, &str); 8] = [
    ("warning", "warn"),
    ("err", "error"),
    ("critical", "error"),
    ("fatal", "error"),
    ("information", "info"),
    ("informational", "info"),
    ("notice", "info"),
    ("none", "off"),
];
/// Level names of other programs that are refused, each with the level to suggest.
const SUGGESTIONS: [(&str, &str); 5] = [
    ("verbose", "debug"),
    ("all", "trace"),
    ("finest", "trace"),
    ("quiet", "error"),
    ("silent", "off"),
];

/// Validates the filter and converts it to the syntax of `tracing`.
pub(super) fn checked(filter: &str) -> Result<String, ConfigError> {
    let refused = |reason| ConfigError::Log { filter: filter.to_owned(), reason };
    // A filter with only a crate name would hide the errors of all other crates. The code below
    // therefore adds the default level `error`, unless the filter already has a default level.
    let has_level = filter.split(',').any(|word| !word.trim().is_empty() && level(word).is_ok());
    let directives = filter.split(',').map(str::trim).map(|directive| {
        if directive.contains('[') {
            return Ok(directive.to_owned());
        }
        match directive.split_once('=') {
            Some((module, word)) => Ok(format!("{module}={}", level(word).map_err(refused)?)),
            None if is_module(directive) => Ok(directive.to_owned()),
            None if is_crate_name(directive) && has_level => Ok(directive.to_owned()),
            None if is_crate_name(directive) => Ok(format!("error,{directive}")),
            None => level(directive).map_err(refused),
        }
    });
    Ok(directives.collect::<Result<Vec<_>, _>>()?.join(","))
}

/// Returns whether a bare word is a module name rather than a level.
fn is_module(word: &str) -> bool {
    word.starts_with("weft") || word.contains("::") || word.contains('_')
}

/// Returns whether a word in the log filter is taken as a crate name: it is alphabetic and
/// resembles no log level. A filter with such a word still logs the errors of all other crates.
fn is_crate_name(word: &str) -> bool {
    let lower = word.to_ascii_lowercase();
    let is_crate = word.len() > 1 && word.bytes().all(|byte| byte.is_ascii_alphabetic());
    is_crate
        && level(word).is_err()
        && lookup(&SUGGESTIONS, &lower).or(nearest(&lower, LEVELS)).is_none()
}

fn lookup(words: &[(&str, &'static str)], word: &str) -> Option<&'static str> {
    words.iter().find(|(other, _)| *other == word).map(|(_, level)| *level)
}

fn level(word: &str) -> Result<String, String> {
    let lower = word.trim().to_ascii_lowercase();
    let is_level = LEVELS.contains(&lower.as_str())
        || matches!(lower.as_str(), "" | "0" | "1" | "2" | "3" | "4" | "5");
    if is_level {
        return Ok(lower);
    }
    if let Some(level) = lookup(&SYNONYMS, &lower) {
        return Ok(level.to_owned());
    }
    Err(match lookup(&SUGGESTIONS, &lower).or_else(|| nearest(&lower, LEVELS)) {
        Some(meant) => format!("`{word}` is not a log level; did you mean `{meant}`?"),
        None => format!("`{word}` is not a log level"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn level_synonyms_are_accepted() {
        let rows = [
            ("info", "info"),
            ("WARNING", "warn"),
            ("Err", "error"),
            ("info, weft_agent=Warning", "info,weft_agent=warn"),
            ("weft_agent", "weft_agent"),
            ("hyper::proto", "hyper::proto"),
            ("hyper", "error,hyper"),
            ("info,hyper", "info,hyper"),
            ("hyper, warning", "hyper,warn"),
            ("warn,[stream{peer=1}]=trace", "warn,[stream{peer=1}]=trace"),
            ("3", "3"),
            ("", ""),
        ];
        for (filter, meant) in rows {
            assert_eq!(checked(filter).unwrap(), meant);
        }
    }

    #[test]
    fn invalid_level_is_not_treated_as_a_module() {
        let rows = [
            ("verbose", "did you mean `debug`?"),
            ("inof", "did you mean `info`?"),
            ("info,weft_agent=verbose", "did you mean `debug`?"),
            ("info,weft_agent=chatty", "`chatty` is not a log level"),
        ];
        for (filter, words) in rows {
            let error = checked(filter).unwrap_err().to_string();
            assert!(error.contains(words) && error.contains(filter), "{error}");
        }
    }
}
