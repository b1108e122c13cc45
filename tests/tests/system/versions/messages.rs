//! Checks that the reference encodings (golden files) of released messages stay unchanged.

use std::fs;
use std::path::Path;

/// The releases whose golden files are recorded.
const COMMITS: [&str; 5] = ["ce63d3c", "3f4cf8f", "ee04e01", "19ba538e", "2b9e6488"];
/// The golden files. Their paths are the same in all releases.
const FILES: [&str; 4] = [
    "networkdb/tests/golden/datagram-1.hex",
    "networkdb/tests/golden/membership-1.hex",
    "networkdb/tests/golden/messages-1.hex",
    "ipam/tests/golden/messages-1.hex",
];

/// Each crate tests its message encodings against reference (golden) files. This test prevents
/// those files from being regenerated, which would hide an incompatible change.
#[test]
fn golden_message_files_are_append_only() {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    for (commit, file) in COMMITS.into_iter().flat_map(|commit| FILES.map(|file| (commit, file))) {
        let name = file.replace("/tests/golden/", "-");
        let released =
            fs::read_to_string(tests.join("recorded").join(commit).join(name)).expect(file);
        let today = fs::read_to_string(tests.join("..").join(file)).expect(file);
        for (number, (then, now)) in released.lines().zip(today.lines()).enumerate() {
            assert_eq!(now, then, "line {} of {file}: members of {commit} send this", number + 1);
        }
        assert!(today.lines().count() >= released.lines().count(), "{file} lost lines");
    }
}
