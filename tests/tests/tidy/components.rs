//! Components stay small, and receive their dependencies instead of looking them up.

use std::collections::{BTreeMap, BTreeSet};

use super::texts;

const DAEMON: &str = "agent/daemon/src/";
/// The maximum number of functions in a type's inherent `impl` blocks, outside `compat`.
const METHODS_MAX: usize = 60;
/// A builder with one job, and one method for each kind of nftables expression.
const EXEMPT: &str = "Expressions";
/// The directories whose types are limited, each with one type that the count must find.
const LIMITED: [(&str, &str); 2] = [(DAEMON, "Controller"), ("overlay/datapath/src/", "Executor")];

/// Returns the files below `directory`, without comments, tests and `compat`.
fn production_code(directory: &str) -> Vec<(String, String)> {
    let files = texts(&[".rs"]).into_iter().filter_map(|(path, source)| {
        let file = path.strip_prefix(directory)?;
        if file.split(['/', '.']).any(|part| part == "tests" || part == "compat") {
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

/// Returns the type's name if `line` starts an inherent `impl` block.
fn implemented_type(line: &str) -> Option<&str> {
    let header = line.strip_prefix("impl").filter(|header| !header.contains(" for "))?;
    let path = header.strip_prefix(' ').or_else(|| Some(header.split_once("> ")?.1))?;
    path.split([' ', '<']).next()?.rsplit("::").next()
}

fn count_methods(code: &str) -> BTreeMap<&str, usize> {
    let mut counts = BTreeMap::new();
    let mut current = None;
    for line in code.lines().filter(|line| !line.is_empty() && *line != "where" && *line != "{") {
        match (line.strip_prefix("    "), current) {
            (None, _) => current = implemented_type(line),
            (Some(item), Some(name)) if !item.starts_with(' ') && item.contains("fn ") => {
                *counts.entry(name).or_default() += 1;
            }
            (Some(_), _) => {}
        }
    }
    counts
}

#[test]
fn methods_are_counted_across_inherent_blocks() {
    let code = "impl A {\n    fn a() {\n        fn nested() {}\n    }\n\n    pub fn b() {}\n}\n\
                impl<T> super::A<T> {\n    async fn c() {}\n}\n\
                impl Drop for A {\n    fn drop() {}\n}\n";
    assert_eq!(count_methods(code), BTreeMap::from([("A", 3)]));
}

#[test]
fn no_component_has_more_than_sixty_methods() {
    for (directory, expected) in LIMITED {
        let files: Vec<_> = production_code(directory).into_iter().map(|(_, code)| code).collect();
        let code = files.join("\n");
        let mut counts = count_methods(&code);
        assert!(counts.contains_key(expected), "`{expected}` is not in {directory}");
        counts.retain(|name, count| *count > METHODS_MAX && *name != EXEMPT);
        assert!(counts.is_empty(), "split these types in {directory}: {counts:?}");
    }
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
