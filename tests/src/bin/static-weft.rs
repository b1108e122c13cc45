//! `weft`, linked from the libraries of the test build. See `scripts/static`.

// Cargo would report these as unused. They only enable features of other dependencies.
use {proptest as _, stateright as _};

fn main() -> std::process::ExitCode {
    weft_agent::program()
}
