//! `weft`, linked from the libraries of the test build. See `scripts/static`.

fn main() -> std::process::ExitCode {
    weft_agent::program()
}
