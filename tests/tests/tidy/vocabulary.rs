//! Checks that outdated identifiers, which standard terms have replaced, appear only in the
//! backward-compatibility (`compat`) modules.

use super::{none, texts};

const RETIRED: [&str; 7] = ["Word", "Told", "News", "Turn", "Patience", "whereabouts", "last_end"];
const CRATES: [&str; 4] = ["agent/", "node/", "names/", "overlay/"];

#[test]
fn retired_names_occur_only_in_compat_modules() {
    let mut found = Vec::new();
    for (path, text) in texts(&[".rs"]) {
        if path.contains("/compat") || !CRATES.iter().any(|name| path.starts_with(name)) {
            continue;
        }
        let lines = text.lines().enumerate();
        for (index, line) in lines.filter(|(_, line)| !line.contains("compat::")) {
            let code = line.split("//").next().unwrap_or_default();
            let mut names = code.split(|c: char| !c.is_alphanumeric() && c != '_');
            if let Some(name) = names.find(|name| RETIRED.contains(name)) {
                found.push(format!("{path}:{}: {name}", index + 1));
            }
        }
    }
    none("names that have a standard term", &found);
}
