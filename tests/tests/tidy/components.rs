//! Components receive their dependencies instead of looking them up.

use std::collections::BTreeSet;

use super::texts;

const DAEMON: &str = "agent/daemon/src/";

/// Returns the files below `directory`, without comments and tests.
fn production_code(directory: &str) -> Vec<(String, String)> {
    let files = texts(&[".rs"]).into_iter().filter_map(|(path, source)| {
        let file = path.strip_prefix(directory)?;
        if file.split(['/', '.']).any(|part| part == "tests") {
            return None;
        }
        let production = source.split("#[cfg(test)]\nmod tests {").next()?;
        let lines = production.lines().filter(|line| !line.trim_start().starts_with("//"));
        Some((file.to_owned(), lines.collect::<Vec<_>>().join("\n")))
    });
    files.collect()
}

fn words(code: &str) -> impl Iterator<Item = &str> {
    code.split(|c: char| !c.is_alphanumeric() && c != '_')
}

#[test]
fn no_component_holds_the_controller() {
    let files = production_code(DAEMON);
    // `Space::Controller` is a section of the state file.
    let users = files.iter().filter(|(_, code)| {
        words(&code.replace("Space::Controller", "")).any(|word| word == "Controller")
    });
    let users: BTreeSet<&str> = users.map(|(file, _)| file.as_str()).collect();
    assert_eq!(
        users,
        BTreeSet::from(["app.rs", "app/controller.rs"]),
        "pass narrow handles instead"
    );
}

/// The state machines' crates deny all discarded results. The daemon also discards those of closed
/// channels, so only its access to the node is checked.
#[test]
fn the_daemon_discards_no_result_of_the_node() {
    for (file, code) in production_code(DAEMON) {
        for statement in code.split([';', '{', '}']).filter(|it| it.contains(".with_node(")) {
            let is_discarded = ["drop(", "_ = ", "let _ = "]
                .iter()
                .any(|it| statement.trim_start().starts_with(it));
            assert!(!is_discarded, "{file}: handle the result, or use `notify_node`:{statement}");
        }
    }
}
