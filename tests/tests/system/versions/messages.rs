//! The golden bytes that the first version had.

use std::fs;
use std::path::Path;

/// Where each file was, and is.
const FILES: [&str; 4] = [
    "networkdb/tests/golden/datagram-1.hex",
    "networkdb/tests/golden/membership-1.hex",
    "networkdb/tests/golden/messages-1.hex",
    "ipam/tests/golden/messages-1.hex",
];

/// Each crate checks that it writes its golden bytes and reads them back. Here is what keeps these
/// files from being written anew.
#[test]
fn golden_bytes_of_messages_are_added_to_and_never_changed() {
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
