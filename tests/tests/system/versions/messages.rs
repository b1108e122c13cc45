//! Checks that the reference encodings (golden files) of the first version's messages stay
//! unchanged.

use std::fs;
use std::path::Path;

/// The golden files. Their paths are the same as in the first version.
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
    for file in FILES {
        let name = file.replace("/tests/golden/", "-");
        let first = fs::read_to_string(tests.join("recorded/ce63d3c").join(name)).expect(file);
        let today = fs::read_to_string(tests.join("..").join(file)).expect(file);
        for (number, (then, now)) in first.lines().zip(today.lines()).enumerate() {
            assert_eq!(now, then, "line {} of {file}: members of ce63d3c send this", number + 1);
        }
        assert!(today.lines().count() >= first.lines().count(), "{file} lost lines");
    }
}
