//! The `weft` daemon and command line. Under the name `weft-cni`, it is the CNI plugin.

use std::process::ExitCode;

fn main() -> ExitCode {
    weft_agent::program()
}
