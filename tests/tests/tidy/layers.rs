//! Imports go one way: between crates, and between the top-level modules of a crate.

use std::collections::{BTreeMap, BTreeSet};

use super::{metadata, text, texts};

/// A crate may depend only on crates in earlier rows. The names omit the prefix `weft-`.
const LAYERS: [&[&str]; 9] = [
    &["collections", "api", "cni"],
    &["policy", "planner"],
    &["datapath"],
    &["networkdb", "ipam", "names"],
    &["node"],
    &["agent-client", "agent-prober"],
    &["agent-docker", "agent-dns", "agent-diagnostics", "agent-cni-plugin", "agent-swarm"],
    &["agent-daemon", "agent-lab"],
    &["agent"],
];

type Imports = BTreeMap<String, BTreeSet<String>>;

fn layer(package: &str) -> Option<usize> {
    // Treat the simulator as being in the same dependency layer as `agent-client`. It then cannot
    // depend on the agent crate, and can be compiled in parallel with that crate.
    let name = package.strip_prefix("weft-")?.replace("sim", "agent-client");
    LAYERS.iter().position(|layer| layer.contains(&name.as_str()))
}

#[test]
fn arrows_between_crates_go_one_way() {
    for package in metadata()["packages"].as_array().unwrap() {
        let name = text(package, "name");
        if !name.starts_with("weft-") || name == "weft-tests" {
            continue;
        }
        let own = layer(name).unwrap_or_else(|| panic!("{name} is in no layer"));
        let dependencies = package["dependencies"].as_array().unwrap().iter();
        for dependency in dependencies.map(|dependency| text(dependency, "name")) {
            let is_below = layer(dependency).is_some_and(|other| other < own);
            assert!(is_below || !dependency.starts_with("weft-"), "{name} depends on {dependency}");
        }
    }
}

#[test]
fn the_simulator_needs_no_netlink_code() {
    for package in metadata()["packages"].as_array().unwrap() {
        if ["weft-sim", "weft-node", "weft-planner"].contains(&text(package, "name")) {
            for dependency in package["dependencies"].as_array().unwrap() {
                let name = text(dependency, "name");
                assert!(!["overlay", "datapath", "netlink"].iter().any(|part| name.contains(part)));
            }
        }
    }
}

/// Returns the first segment of each path that follows `prefix`, also within braces.
fn first_segments(code: &str, prefix: &str) -> Vec<String> {
    let name = |path: &str| {
        path.trim_start().chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect()
    };
    let paths = code.split(prefix).skip(1).flat_map(|rest| match rest.strip_prefix('{') {
        Some(group) => group.split('}').next().unwrap_or_default().split(',').collect(),
        None => vec![rest],
    });
    paths.map(name).collect()
}

/// Returns a file's source without its tests and comments.
fn production_code(source: &str) -> String {
    let production = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let lines = production.lines().filter(|line| !line.trim_start().starts_with("//"));
    lines.collect::<Vec<_>>().join("\n")
}

/// Counts these patterns in each production file below a directory that has any.
fn occurrences(directory: &str, patterns: &[&str]) -> BTreeMap<String, usize> {
    let files = texts(&[".rs"]).into_iter();
    let files = files.filter(|(path, _)| path.starts_with(directory) && !path.contains("tests"));
    let counts = files.map(|(path, source)| {
        let code = production_code(&source);
        (path, patterns.iter().map(|it| code.matches(it).count()).sum())
    });
    counts.filter(|(_, count)| *count > 0).collect()
}

/// Returns the imports between top-level modules, without tests, for the data path, the node and
/// each crate below `agent`.
fn module_imports() -> BTreeMap<String, Imports> {
    let mut crates = BTreeMap::<String, Imports>::new();
    for (path, source) in texts(&[".rs"]) {
        let Some((directory, file)) = path.split_once("/src/") else { continue };
        let is_checked =
            ["overlay/datapath", "node"].contains(&directory) || directory.starts_with("agent");
        if !is_checked || file.contains("tests") || file == "lib.rs" {
            continue;
        }
        let code = production_code(&source);
        let module = file.split(['/', '.']).next().unwrap_or_default();
        let root = "super::".repeat(file.split('/').count());
        let imported = [first_segments(&code, "crate::"), first_segments(&code, &root)].concat();
        let imports = crates.entry(directory.to_owned()).or_default();
        let others = imported.into_iter().filter(|other| other != module);
        imports.entry(module.to_owned()).or_default().extend(others);
    }
    crates
}

/// Removes modules that cannot be on a cycle, until only cycles are left.
fn cycles(mut imports: Imports) -> Imports {
    loop {
        let before = imports.clone();
        imports.retain(|module, imported| {
            imported.retain(|other| before.contains_key(other));
            !imported.is_empty() && before.values().any(|of| of.contains(module))
        });
        if imports == before {
            return imports;
        }
    }
}

#[test]
fn top_level_modules_form_no_cycle() {
    let crates = module_imports();
    assert!(crates["agent/daemon"]["app"].contains("core"), "imports are found");
    assert!(crates["overlay/datapath"]["programs"].contains("kernel"), "imports are found");
    assert!(crates["node"]["state"].contains("records"), "imports are found");
    for (directory, imports) in &crates {
        assert_eq!(cycles(imports.clone()), Imports::new(), "import cycle in {directory}");
    }
    let mut planted = crates["agent/daemon"].clone();
    planted.get_mut("runtime").unwrap().insert("app".to_owned());
    assert!(cycles(planted).contains_key("runtime"));
}

#[test]
fn features_take_the_state_and_not_the_node() {
    let mut found =
        occurrences("node/src/", &["&Node,", "&Node)", "&mut Node", "impl Node ", ".db"]);
    assert!(found.remove("node/src/node.rs").is_some(), "uses are found");
    found.retain(|path, _| !path.starts_with("node/src/node/"));
    assert_eq!(found, BTreeMap::new());
    // These two apply the results of the Docker decisions.
    let appliers = ["agent/docker/src/coordinator.rs", "agent/docker/src/labels.rs"];
    let found = occurrences("agent/docker/", &["&Node,", "&Node)", "&mut Node"]);
    assert_eq!(Vec::from_iter(found.keys()), appliers);
    assert_eq!(occurrences("agent/diagnostics/", &["&Node,", "&Node)"]), BTreeMap::new());
}

#[test]
fn only_the_schema_and_networkdb_name_the_kind_of_a_record() {
    let patterns = ["RecordKind", "put_record(", "keep_record("];
    let mut found = occurrences("node/src/", &patterns);
    assert!(found.remove("node/src/records.rs").is_some(), "uses are found");
    found.retain(|path, _| !path.starts_with("node/src/records/"));
    found.extend(occurrences("agent/", &[&patterns[..], &[".db()"]].concat()));
    assert_eq!(found, BTreeMap::new());
}
