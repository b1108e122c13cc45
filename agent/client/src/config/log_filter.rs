//! The log filter: levels as people say them. `tracing` takes a word that is no level for the name
//! of a module, and then leaves out every line of all others, errors included.

use crate::config::ConfigError;
use crate::text::nearest;

const LEVELS: [&str; 6] = ["error", "warn", "info", "debug", "trace", "off"];
/// What other programs call a level that is here, too.
const SAME: [(&str, &str); 8] = [
    ("warning", "warn"),
    ("err", "error"),
    ("critical", "error"),
    ("fatal", "error"),
    ("information", "info"),
    ("informational", "info"),
    ("notice", "info"),
    ("none", "off"),
];
/// What other programs call something like a level.
const LIKE: [(&str, &str); 5] = [
    ("verbose", "debug"),
    ("all", "trace"),
    ("finest", "trace"),
    ("quiet", "error"),
    ("silent", "off"),
];

/// Returns the filter in the words of `tracing`.
pub(super) fn checked(filter: &str) -> Result<String, ConfigError> {
    let refused = |reason| ConfigError::Log { filter: filter.to_owned(), reason };
    // A level for all, where there is one, stays as it is.
    let has_level = filter.split(',').any(|word| !word.trim().is_empty() && level(word).is_ok());
    let directives = filter.split(',').map(str::trim).map(|directive| {
        if directive.contains('[') {
            return Ok(directive.to_owned());
        }
        match directive.split_once('=') {
            Some((module, word)) => Ok(format!("{module}={}", level(word).map_err(refused)?)),
            None if is_module(directive) => Ok(directive.to_owned()),
            None if is_no_level(directive) && has_level => Ok(directive.to_owned()),
            None if is_no_level(directive) => Ok(format!("error,{directive}")),
            None => level(directive).map_err(refused),
        }
    });
    Ok(directives.collect::<Result<Vec<_>, _>>()?.join(","))
}

/// Whether a word by itself is a module rather than a level.
fn is_module(word: &str) -> bool {
    word.starts_with("weft") || word.contains("::") || word.contains('_')
}

/// Whether a word is nothing like a level. It may be the name of a crate, and who meant something
/// else still sees errors.
fn is_no_level(word: &str) -> bool {
    let lower = word.to_ascii_lowercase();
    let is_crate = word.len() > 1 && word.bytes().all(|byte| byte.is_ascii_alphabetic());
    is_crate && level(word).is_err() && among(&LIKE, &lower).or(nearest(&lower, LEVELS)).is_none()
}

fn among(words: &[(&str, &'static str)], word: &str) -> Option<&'static str> {
    words.iter().find(|(other, _)| *other == word).map(|(_, level)| *level)
}

fn level(word: &str) -> Result<String, String> {
    let lower = word.trim().to_ascii_lowercase();
    let is_level = LEVELS.contains(&lower.as_str())
        || matches!(lower.as_str(), "" | "0" | "1" | "2" | "3" | "4" | "5");
    if is_level {
        return Ok(lower);
    }
    if let Some(level) = among(&SAME, &lower) {
        return Ok(level.to_owned());
    }
    Err(match among(&LIKE, &lower).or_else(|| nearest(&lower, LEVELS)) {
        Some(meant) => format!("`{word}` is no level; did you mean `{meant}`?"),
        None => format!("`{word}` is no level"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_are_read_as_people_say_them() {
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
    fn a_word_that_is_no_level_is_refused_and_not_taken_for_a_module() {
        let rows = [
            ("verbose", "did you mean `debug`?"),
            ("inof", "did you mean `info`?"),
            ("info,weft_agent=verbose", "did you mean `debug`?"),
            ("info,weft_agent=chatty", "`chatty` is no level"),
        ];
        for (filter, words) in rows {
            let error = checked(filter).unwrap_err().to_string();
            assert!(error.contains(words) && error.contains(filter), "{error}");
        }
    }
}
