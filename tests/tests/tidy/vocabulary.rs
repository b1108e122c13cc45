//! Checks that no identifier has an outdated name that a standard term has replaced.

use super::{none, texts};

const RETIRED: [&str; 7] = ["Word", "Told", "News", "Turn", "Patience", "whereabouts", "last_end"];
const CRATES: [&str; 4] = ["agent/", "node/", "names/", "overlay/"];

#[test]
fn retired_names_do_not_return() {
    let mut found = Vec::new();
    for (path, text) in texts(&[".rs"]) {
        if !CRATES.iter().any(|name| path.starts_with(name)) {
            continue;
        }
        for (index, line) in text.lines().enumerate() {
            let code = line.split("//").next().unwrap_or_default();
            let mut names = code.split(|c: char| !c.is_alphanumeric() && c != '_');
            if let Some(name) = names.find(|name| RETIRED.contains(name)) {
                found.push(format!("{path}:{}: {name}", index + 1));
            }
        }
    }
    none("names that have a standard term", &found);
}
