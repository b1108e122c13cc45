//! `scripts/released` refuses the releases that the running tier must not use.

use std::path::Path;
use std::process::Command;

/// Requests a release's agent, expects a failure, and returns the error.
fn refusal(tier: &str, release: &str) -> String {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts/released");
    let mut command = Command::new(script);
    // No directory can be created in this cache, so a broken guard cannot start a build.
    command.env("WEFT_CACHE", "/dev/null").env("WEFT_TIER", tier).env_remove("WEFT_RELEASE");
    let output = command.args([release, "agent"]).output().expect("the script starts");
    assert!(!output.status.success() && output.stdout.is_empty(), "{output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn make_test_may_use_no_release() {
    for release in ["last", "0.2.0"] {
        let error = refusal("test", release);
        assert!(error.contains("hint: move the test into `mod tier_ci`"), "{error}");
    }
}

#[test]
fn make_ci_may_use_only_the_last_release() {
    let error = refusal("ci", "0.2.0");
    assert!(error.contains("hint: move the test into `mod tier_long`"), "{error}");
    let error = refusal("ci", "last");
    assert!(!error.contains("must not use"), "{error}");
}
