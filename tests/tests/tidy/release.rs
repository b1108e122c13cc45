//! Checks that the workspace, the changelog and the packages agree on versions.

use super::read;

const WORKSPACE: &str = env!("CARGO_PKG_VERSION");

/// Returns the version and commit of the first heading `## VERSION (commit HASH)`, as
/// `scripts/released last` does.
fn last_release() -> (String, String) {
    let changelog = read("CHANGELOG.md");
    let mut headings = changelog.lines().filter_map(|line| line.strip_prefix("## "));
    let release = headings.find_map(|heading| heading.strip_suffix(')')?.split_once(" (commit "));
    release.map(|(version, commit)| (version.to_owned(), commit.to_owned())).unwrap()
}

fn numbers(version: &str) -> Vec<u32> {
    version.split('.').map(|number| number.parse().unwrap()).collect()
}

#[test]
fn the_workspace_is_newer_than_the_last_release() {
    let (released, _) = last_release();
    assert!(
        numbers(WORKSPACE) > numbers(&released),
        "{released} is released, but Cargo.toml has {WORKSPACE}: packages would not upgrade"
    );
}

#[test]
fn the_changelogs_and_the_readme_have_the_workspaces_version() {
    assert!(read("CHANGELOG.md").contains(&format!("\n## {WORKSPACE} (unreleased)\n")));
    assert!(read("dist/debian/changelog").starts_with(&format!("weft ({WORKSPACE}-1) ")));
    assert!(read("README.md").contains(&format!("weft_{WORKSPACE}-1_amd64.deb")));
}
