//! The `weft` daemon and command line. Under the name `weft-cni`, it is the CNI plugin. In a
//! directory named `netavark`, it is podman's network plugin.

use std::process::ExitCode;

fn main() -> ExitCode {
    weft_agent::program()
}
