//! Checks the project's style rules and documentation, so that neither drifts from the code.

mod components;
mod doctor_codes;
mod documented;
mod installation;
mod layers;
mod pages;
mod release;
mod trace_codes;
mod vocabulary;
mod wording;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

/// The maximum number of lines in a source file, including its tests.
const LINES_MAX: usize = 600;
/// The maximum number of columns in a source line.
const COLUMNS_MAX: usize = 100;
/// Forbidden file names, which say nothing about a file's contents.
const DRAWERS: [&str; 4] = ["utils", "common", "helpers", "manager"];
/// Crates that must do no I/O, each with an optional directory that is exempt from this rule.
const PURE: [(&str, Option<&str>); 7] = [
    ("collections", None),
    ("api", None),
    ("networkdb", None),
    ("ipam", None),
    ("overlay/planner", None),
    ("node", None),
    ("names", None),
];
/// Identifiers that must not appear in the crates listed in `PURE`.
const IMPURE: [&str; 14] = [
    "std::fs",
    "std::process",
    "std::thread",
    "std::env",
    "Instant::now",
    "SystemTime",
    "tokio::",
    "nix::",
    "getrandom",
    "UdpSocket",
    "TcpStream",
    "TcpListener",
    "HashMap",
    "HashSet",
];

fn root() -> PathBuf {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    tests.parent().expect("the tests stand in the workspace").to_owned()
}

/// Returns the relative paths of the project's files: those that git tracks or does not ignore.
/// Without git, it returns all files.
fn files() -> Vec<String> {
    let git = Command::new("git")
        .args(["-c", "safe.directory=*", "ls-files", "-z", "--cached", "--others"])
        .arg("--exclude-standard")
        .current_dir(root())
        .output();
    let mut files = match git {
        Ok(output) if output.status.success() => String::from_utf8(output.stdout)
            .unwrap()
            .split_terminator('\0')
            .map(ToOwned::to_owned)
            .filter(|path| root().join(path).is_file())
            .collect(),
        Ok(_) | Err(_) => {
            let mut found = Vec::new();
            walk(&root(), &mut found);
            found
        }
    };
    files.sort();
    files.dedup();
    assert!(files.len() > 100, "the project has more than {} files", files.len());
    files
}

fn walk(folder: &Path, found: &mut Vec<String>) {
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_str().unwrap();
        if path.is_dir() && name != "target" && name != ".git" {
            walk(&path, found);
        } else if path.is_file() {
            found.push(path.strip_prefix(root()).unwrap().to_str().unwrap().to_owned());
        }
    }
}

fn read(path: &str) -> String {
    String::from_utf8_lossy(&std::fs::read(root().join(path)).unwrap()).into_owned()
}

/// Returns the path and text of each file whose name has one of these suffixes.
fn texts(endings: &[&str]) -> Vec<(String, String)> {
    files()
        .into_iter()
        .filter(|path| endings.iter().any(|ending| path.ends_with(ending)))
        .map(|path| {
            let text = read(&path);
            (path, text)
        })
        .collect()
}

fn none(what: &str, found: &[String]) {
    assert!(found.is_empty(), "{what}:\n  {}", found.join("\n  "));
}

#[test]
fn files_and_lines_stay_short() {
    let mut found = Vec::new();
    for (path, text) in texts(&[".rs"]) {
        let lines = text.lines().count();
        if lines > LINES_MAX {
            found.push(format!("{path}: {lines} lines"));
        }
        for (index, line) in text.lines().enumerate() {
            let is_data = line.contains("://") || line.trim_start().starts_with('"');
            if line.chars().count() > COLUMNS_MAX && !is_data {
                found.push(format!("{path}:{}: {} columns", index + 1, line.chars().count()));
            }
        }
    }
    none("too long", &found);
}

#[test]
fn a_file_is_a_noun_and_no_drawer() {
    let found: Vec<String> = files()
        .into_iter()
        .filter(|path| {
            let stem = Path::new(path).file_stem().and_then(|stem| stem.to_str());
            path.ends_with("/mod.rs") || stem.is_some_and(|stem| DRAWERS.contains(&stem))
        })
        .collect();
    none("files whose name says nothing", &found);
}

#[test]
fn nothing_is_skipped_or_left_to_do() {
    // Each marker is split in two, so that the search does not match this file.
    let marks = [
        concat!("#[", "ignore"),
        concat!("to", "do!("),
        concat!("unimple", "mented!("),
        concat!("FIX", "ME"),
        concat!("XX", "X:"),
    ];
    let mut found = Vec::new();
    for (path, text) in texts(&[".rs"]) {
        for mark in marks.iter().filter(|mark| text.contains(**mark)) {
            found.push(format!("{path}: {mark}"));
        }
    }
    none("not finished", &found);
}

#[test]
fn every_long_test_is_in_a_suite_that_the_long_tier_runs() {
    let suites =
        ["agents/", "docker/", "system/", "scale.rs"].map(|it| format!("tests/tests/{it}"));
    let found: Vec<String> = texts(&[".rs"])
        .into_iter()
        .filter(|(_, text)| text.contains(concat!("mod tier", "_long")))
        .map(|(path, _)| path)
        .filter(|path| !suites.iter().any(|suite| path.starts_with(suite)))
        .collect();
    none("no part of .ci/long runs these tests", &found);
}

#[test]
fn no_path_of_a_workplace_is_in_a_file() {
    let place = concat!("/wo", "rk/");
    let found: Vec<String> =
        files().into_iter().filter(|path| read(path).contains(place)).collect();
    none("a path of somebody's machine", &found);
}

#[test]
fn pure_crates_have_no_io_and_no_clock() {
    let mut found = Vec::new();
    for (path, text) in texts(&[".rs"]) {
        let is_pure = PURE.iter().any(|(name, but)| {
            path.starts_with(&format!("{name}/src/"))
                && !but.is_some_and(|but| path.starts_with(but))
        });
        if !is_pure || path.contains("/tests") {
            continue;
        }
        let production = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        for (index, line) in production.lines().enumerate() {
            let is_comment = line.trim_start().starts_with("//");
            for word in IMPURE.iter().filter(|word| !is_comment && line.contains(**word)) {
                found.push(format!("{path}:{}: {word}", index + 1));
            }
        }
    }
    none("impure", &found);
}

#[test]
fn bytes_are_made_in_one_file_of_a_crate() {
    let codecs = [
        "collections/src/tests.rs",
        "networkdb/src/wire/codec.rs",
        "ipam/src/codec.rs",
        "overlay/planner/src/record.rs",
        "node/src/codec.rs",
    ];
    let found: Vec<String> = texts(&[".rs"])
        .into_iter()
        .filter(|(path, text)| {
            let is_pure = PURE.iter().any(|(name, _)| path.starts_with(&format!("{name}/src/")));
            is_pure && text.contains(concat!("bincode", "::")) && !codecs.contains(&path.as_str())
        })
        .map(|(path, _)| path)
        .collect();
    none("a second codec", &found);
}

fn metadata() -> Value {
    // Query only one platform, because crates for other platforms may not have been downloaded.
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--format-version", "1", "--offline", "--locked"])
        .args(["--filter-platform", "x86_64-unknown-linux-gnu"])
        .current_dir(root())
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

fn text<'a>(value: &'a Value, key: &str) -> &'a str {
    value[key].as_str().unwrap_or_default()
}

#[test]
fn every_crate_takes_the_lints_of_the_workspace() {
    let workspace: toml::Table = read("Cargo.toml").parse().unwrap();
    assert_eq!(workspace["workspace"]["lints"]["rust"]["unsafe_code"].as_str(), Some("forbid"));
    for member in workspace["workspace"]["members"].as_array().unwrap() {
        let path = format!("{}/Cargo.toml", member.as_str().unwrap());
        let manifest: toml::Table = read(&path).parse().unwrap();
        assert_eq!(manifest["lints"]["workspace"].as_bool(), Some(true), "{path}");
    }
}

/// Returns whether the allowed licences satisfy an SPDX expression.
fn is_met(expression: &str, allowed: &BTreeSet<String>) -> bool {
    let spaced = expression.replace('(', " ( ").replace(')', " ) ").replace('/', " OR ");
    let words: Vec<&str> = spaced.split_whitespace().collect();
    let (met, rest) = any_of(&words, allowed);
    assert!(rest.is_empty(), "`{expression}` is no licence expression");
    met
}

fn any_of<'a>(words: &'a [&'a str], allowed: &BTreeSet<String>) -> (bool, &'a [&'a str]) {
    let (mut met, mut rest) = all_of(words, allowed);
    while let ["OR", after @ ..] = rest {
        let (other, left) = all_of(after, allowed);
        (met, rest) = (met || other, left);
    }
    (met, rest)
}

fn all_of<'a>(words: &'a [&'a str], allowed: &BTreeSet<String>) -> (bool, &'a [&'a str]) {
    let (mut met, mut rest) = one(words, allowed);
    while let ["AND", after @ ..] = rest {
        let (other, left) = one(after, allowed);
        (met, rest) = (met && other, left);
    }
    (met, rest)
}

fn one<'a>(words: &'a [&'a str], allowed: &BTreeSet<String>) -> (bool, &'a [&'a str]) {
    match words {
        ["(", inner @ ..] => match any_of(inner, allowed) {
            (met, [")", rest @ ..]) => (met, rest),
            (_, rest) => (false, rest),
        },
        [licence, "WITH", exception, rest @ ..] => {
            (allowed.contains(&format!("{licence} WITH {exception}")), rest)
        }
        [licence, rest @ ..] => (allowed.contains(*licence), rest),
        [] => (false, words),
    }
}

#[test]
fn licence_expressions_are_understood() {
    let allowed = BTreeSet::from(["MIT".to_owned(), "ISC WITH X".to_owned()]);
    for met in ["MIT", "GPL-3.0 OR MIT", "GPL/MIT", "(MIT OR GPL) AND ISC WITH X", "((MIT))"] {
        assert!(is_met(met, &allowed), "{met}");
    }
    for unmet in ["GPL-3.0", "MIT AND GPL", "ISC", "MIT AND (GPL OR ISC)"] {
        assert!(!is_met(unmet, &allowed), "{unmet}");
    }
}

#[test]
fn every_licence_is_on_the_list() {
    let deny: toml::Table = read("deny.toml").parse().unwrap();
    let allowed = deny["licenses"]["allow"].as_array().unwrap();
    let allowed = allowed.iter().map(|name| name.as_str().unwrap().to_owned()).collect();
    let metadata = metadata();
    let resolved: BTreeSet<&str> =
        metadata["resolve"]["nodes"].as_array().unwrap().iter().map(|n| text(n, "id")).collect();
    let found: Vec<String> = metadata["packages"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|package| resolved.contains(text(package, "id")))
        .filter(|package| !is_met(text(package, "license"), &allowed))
        .map(|package| format!("{}: {}", text(package, "name"), text(package, "license")))
        .collect();
    none("licences that deny.toml does not allow", &found);
}

#[test]
fn log_lines_speak_of_names_and_not_of_rust() {
    let mut found = Vec::new();
    for (path, text) in texts(&[".rs"]) {
        if path.starts_with("tests/") || path.ends_with("tests.rs") {
            continue;
        }
        let production = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        for call in production.split("tracing::").skip(1) {
            let call = call.split(");").next().unwrap_or_default();
            let is_call = call.split('(').next().is_some_and(|level| level.ends_with('!'));
            if is_call && ["(?", " ?", ":?}"].iter().any(|debug| call.contains(debug)) {
                found.push(format!("{path}: {}", call.lines().next().unwrap_or_default()));
            }
        }
    }
    none("values logged as Rust writes them", &found);
}
