//! Checks the docs' links, the tests that they cite, and their tables against the code.

use std::collections::BTreeSet;

use weft_agent_client::views::Code;

use super::doctor_codes::check_of;
use super::{files, none, read, root, texts};

/// The maximum number of lines in the README, which should link to other pages for details.
const README_LINES_MAX: usize = 130;
/// The reference for users, and the design page with the details.
const DIAGNOSTICS: [&str; 2] = ["docs/reference/diagnostics.md", "docs/design/diagnostics.md"];

/// Returns each piece of text that is enclosed in single backticks.
fn quoted(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// Returns the names of all functions in the project.
fn functions() -> BTreeSet<String> {
    let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
    texts(&[".rs"])
        .iter()
        .flat_map(|(_, text)| text.split("fn ").skip(1))
        .filter_map(|rest| rest.split(|c| !is_name(c)).next())
        .map(ToOwned::to_owned)
        .collect()
}

/// Returns the names of all tests in the project.
fn tests() -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for (_, text) in texts(&[".rs"]) {
        let mut is_test = false;
        for line in text.lines().map(str::trim_start) {
            is_test |= line.starts_with("#[test]") || line.starts_with("#[tokio::test");
            if let Some((_, rest)) = line.split_once("fn ").filter(|_| is_test) {
                found.insert(rest.split('(').next().unwrap_or_default().to_owned());
                is_test = false;
            }
        }
    }
    found
}

#[test]
fn every_invariant_names_tests_that_exist() {
    let page = read("docs/contributing/invariants.md");
    let tests = tests();
    let mut found = Vec::new();
    let invariants: Vec<&str> = page.split("\n- ").skip(1).collect();
    for invariant in &invariants {
        let subject = invariant.lines().next().unwrap_or_default();
        let guards = invariant.split("\n\n").next().unwrap_or_default().split("Guard:").nth(1);
        let guards: Vec<&str> = guards.map(|guards| quoted(guards).collect()).unwrap_or_default();
        if guards.is_empty() {
            found.push(format!("no guard: {subject}"));
        }
        for guard in guards.iter().filter(|guard| !tests.contains(**guard)) {
            found.push(format!("`{guard}` is no test: {subject}"));
        }
    }
    assert!(invariants.len() > 20, "only {} invariants were read", invariants.len());
    none("invariants without guard", &found);
}

#[test]
fn every_test_that_a_document_names_exists() {
    let functions = functions();
    let is_claim = |name: &&str| {
        name.matches('_').count() >= 3
            && name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_')
    };
    let mut found = Vec::new();
    for (path, text) in texts(&[".md"]) {
        if path != "docs/design/protocol.md" && !path.starts_with("docs/adr/") {
            continue;
        }
        for name in quoted(&text).filter(is_claim).filter(|name| !functions.contains(*name)) {
            found.push(format!("{path}: {name}"));
        }
    }
    none("tests that do not exist", &found);
}

#[test]
fn every_file_that_the_architecture_names_exists() {
    let files = files();
    let is_there =
        |name: &str| files.iter().any(|path| path == name || path.ends_with(&format!("/{name}")));
    let page = read("ARCHITECTURE.md");
    let named = quoted(&page).filter(|name| name.ends_with(".rs") && !name.contains(['<', '*']));
    let gone: Vec<String> = named.filter(|name| !is_there(name)).map(ToOwned::to_owned).collect();
    none("files that do not exist", &gone);
}

/// Returns the anchor that a heading gets on a page.
fn anchor(heading: &str) -> String {
    heading
        .trim_start_matches('#')
        .trim()
        .to_lowercase()
        .chars()
        .filter(|c| c.is_alphanumeric() || " -_".contains(*c))
        .map(|c| if c == ' ' { '-' } else { c })
        .collect()
}

#[test]
fn every_relative_link_leads_somewhere() {
    let mut found = Vec::new();
    for (path, text) in texts(&[".md"]) {
        let folder = root().join(&path).parent().unwrap().to_owned();
        for link in text.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
            if link.contains("://") || link.starts_with("mailto:") {
                continue;
            }
            let (file, heading) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { root().join(&path) } else { folder.join(file) };
            let has_heading = || {
                let page = std::fs::read_to_string(&target).unwrap_or_default();
                page.lines().any(|line| line.starts_with('#') && anchor(line) == heading)
            };
            if !target.exists() || (!heading.is_empty() && !has_heading()) {
                found.push(format!("{path}: {link}"));
            }
        }
    }
    none("links that lead nowhere", &found);
}

/// Collects the commands that run without a subcommand.
fn leaves(command: &clap::Command, name: &str, found: &mut BTreeSet<String>) {
    let below: Vec<_> = command.get_subcommands().filter(|c| c.get_name() != "help").collect();
    if below.is_empty() || command.is_args_conflicts_with_subcommands_set() {
        found.insert(name.to_owned());
    }
    for command in below {
        leaves(command, &format!("{name} {}", command.get_name()), found);
    }
}

#[test]
fn the_commands_page_lists_every_command_and_no_other() {
    let mut commands = BTreeSet::new();
    leaves(&weft_agent::cli::definition(), "weft", &mut commands);
    let page = read("docs/reference/cli.md");
    let listed: BTreeSet<String> = page
        .lines()
        .filter(|line| line.starts_with("| `weft"))
        .filter_map(|line| quoted(line).next())
        .map(ToOwned::to_owned)
        .collect();
    assert_eq!(listed, commands);
}

#[test]
fn the_reference_lists_every_configuration_key_and_no_other() {
    let page = read("docs/reference/configuration.md");
    let listed: BTreeSet<&str> =
        cells(&page, "Configuration").into_iter().flat_map(quoted).collect();
    let keys: BTreeSet<&str> =
        weft_agent_client::config::Layer::KEYS.iter().copied().chain(["fast_path"]).collect();
    assert_eq!(listed, keys);
}

/// Returns the first cells of the table below a heading.
fn cells<'a>(page: &'a str, heading: &str) -> Vec<&'a str> {
    let section = page.split(&format!("\n## {heading}\n")).nth(1).unwrap();
    let section = section.split("\n## ").next().unwrap();
    let rows = section.lines().filter_map(|line| line.strip_prefix("| "));
    let cells: Vec<&str> = rows.filter_map(|row| row.split(" |").next()).skip(2).collect();
    assert!(cells.len() > 5, "only {} rows below {heading}", cells.len());
    cells
}

/// Returns the IDs of the `weft doctor` checks. A variable part of an ID is replaced by `...`.
fn checks() -> BTreeSet<String> {
    let codes = Code::ALL.iter().copied().filter(|code| *code != Code::Passed);
    codes.map(check_of).collect()
}

/// Returns the checks that a page lists. The page has the printed names, and the result has the
/// released IDs, as the code does.
fn listed_checks(path: &str) -> BTreeSet<String> {
    let page = read(path);
    let names = cells(&page, "Doctor").into_iter().flat_map(|cell| cell.split(", "));
    let ids = names.map(|name| match name {
        "fast path" => "shortcut",
        "dns" => "lookups",
        _ => name,
    });
    ids.map(ToOwned::to_owned).collect()
}

#[test]
fn the_reference_lists_every_check_of_the_doctor_and_no_other() {
    let [listed, detailed] = DIAGNOSTICS.map(listed_checks);
    assert_eq!(listed, detailed, "the reference and the design page list different checks");
    let checks = checks();
    let is_listed = |name: &String| {
        listed.contains(name.as_str()) || listed.contains(format!("{name} ...").as_str())
    };
    none(
        "checks that the page lacks",
        &checks.iter().filter(|n| !is_listed(n)).cloned().collect::<Vec<_>>(),
    );
    let gone: Vec<String> = listed.difference(&checks).cloned().collect();
    none("checks that the doctor does not have", &gone);
}

/// Returns the names of the counters of `weft status`. A variable part of a name is replaced by
/// `*`.
fn counters() -> BTreeSet<String> {
    let is_name = |name: &&str| {
        name.contains('_') && name.bytes().all(|b| b.is_ascii_lowercase() || b"_{}".contains(&b))
    };
    let mut found = BTreeSet::new();
    for (path, text) in texts(&[".rs"]).into_iter().filter(|(path, _)| !path.ends_with("/tests.rs"))
    {
        if path == "node/src/node/counters.rs" {
            for group in text.split("named!(").skip(1) {
                let prefix = group.split('"').nth(1).unwrap();
                let fields = group.split('{').nth(1).unwrap().split('}').next().unwrap();
                let fields = fields.split(',').map(str::trim).filter(|field| !field.is_empty());
                found.extend(fields.map(|field| format!("{prefix}{field}")));
            }
        } else if path.starts_with("agent/daemon/src/core")
            || path == "agent/daemon/src/cluster.rs"
            || path == "agent/daemon/src/runtime/supervisor.rs"
        {
            let names = text.split('"').skip(1).step_by(2).filter(is_name);
            found.extend(names.map(|name| match name.split_once('{') {
                Some((stem, _)) => format!("{stem}*"),
                None => name.to_owned(),
            }));
        }
    }
    found
}

/// Returns whether a name in the documentation matches a counter in the code. Either may contain
/// the wildcard `*`.
fn stands_for(listed: &str, counter: &str) -> bool {
    match (counter.strip_suffix('*'), listed.split_once('*')) {
        (Some(stem), _) => listed.starts_with(stem),
        (None, Some((start, end))) => counter.starts_with(start) && counter.ends_with(end),
        (None, None) => listed == counter,
    }
}

#[test]
fn the_reference_lists_every_counter_and_no_other() {
    let pages = DIAGNOSTICS.map(|path| read(path).replace("`fast_path_", "`shortcut_"));
    let mut listed: Vec<String> = Vec::new();
    for name in pages.iter().flat_map(|page| cells(page, "Counters")).flat_map(quoted) {
        // Expand abbreviations: `_out` after `gossip_frames_in` means `gossip_frames_out`.
        let stem = listed.last().and_then(|last| last.rsplit_once('_')).map(|(stem, _)| stem);
        let stem = stem.filter(|_| name.starts_with('_')).unwrap_or_default();
        listed.push(format!("{stem}{name}"));
    }
    let counters = counters();
    let lacking = counters.iter().filter(|c| !listed.iter().any(|l| stands_for(l, c)));
    none("counters that the page lacks", &lacking.cloned().collect::<Vec<_>>());
    let gone = listed.iter().filter(|l| !counters.iter().any(|c| stands_for(l, c)));
    none("counters that there are not", &gone.cloned().collect::<Vec<_>>());
}

#[test]
fn the_readme_is_a_front_page() {
    let lines = read("README.md").lines().count();
    assert!(
        lines <= README_LINES_MAX,
        "README.md has {lines} lines: what is long has its own page"
    );
}

#[test]
fn blocks_of_commands_can_be_pasted() {
    let mut found = Vec::new();
    for (path, text) in texts(&[".md"]) {
        for block in text.split("\n```sh\n").skip(1).filter_map(|rest| rest.split("\n```").next()) {
            let prompted = block.lines().filter(|l| l.starts_with("$ ") || l.starts_with("# weft"));
            found.extend(prompted.map(|line| format!("{path}: {line}")));
        }
    }
    none("commands behind a prompt", &found);
}

#[test]
fn decisions_are_numbered_and_indexed() {
    let index = read("docs/adr/README.md");
    let pages: Vec<(String, String)> = texts(&[".md"])
        .into_iter()
        .filter(|(path, _)| path.starts_with("docs/adr/") && !path.ends_with("README.md"))
        .collect();
    let mut last = 0;
    for (path, text) in &pages {
        let name = path.trim_start_matches("docs/adr/");
        let number = name.split_once('-').and_then(|(number, _)| number.parse::<u32>().ok());
        let number = number.filter(|number| *number > last);
        let number = number.unwrap_or_else(|| panic!("{name} has no number, or another's"));
        last = number;
        assert!(text.starts_with(&format!("# {number}. ")), "{name}: its title has its number");
        assert!(index.contains(&format!("[{number}]({name})")), "{name} is not in the index");
    }
}

#[test]
fn the_readmes_figures_agree_with_the_performance_page() {
    let (readme, performance) = (read("README.md"), read("docs/design/performance.md"));
    let section = readme.split("\n## Headline figures\n").nth(1).unwrap().split("\n## ").next();
    let results = section.unwrap().lines().filter_map(|row| row.split('|').nth(2)).skip(2);
    let decimals = |text: &str| -> Vec<String> {
        let numbers = text.split(|c: char| !c.is_ascii_digit() && c != '.');
        numbers
            .filter(|one| one.contains('.') && one.parse::<f64>().is_ok())
            .map(Into::into)
            .collect()
    };
    // Each benchmark number in the README must also appear in a table row of the performance page.
    // These are the beginnings of those rows, in the order of the README's numbers.
    let rows = [
        "Attach on host A, until the first ping",
        "One write, until it is visible",
        "Power loss",
        "CPU time per UDP datagram",
        "CPU time per UDP datagram",
        "Throughput, four TCP streams",
        "Throughput, four TCP streams",
        "Host to host, with no container involved",
        "Host to host, with no container involved",
        "Host to host, with no container involved",
        "Resident memory",
        "CPU, as a share of one core",
    ];
    let figures: Vec<String> = results.flat_map(decimals).collect();
    assert_eq!(figures.len(), rows.len(), "{figures:?}");
    for (figure, label) in figures.iter().zip(rows) {
        let mut rows = performance.lines().filter(|row| row.starts_with(&format!("| {label}")));
        assert!(rows.any(|row| decimals(row).contains(figure)), "{figure} is not in row `{label}`");
    }
}
