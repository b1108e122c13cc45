//! `weft lab`.

use std::path::PathBuf;

use weft_agent_client::failure::Failure;
use weft_agent_lab::{Inside, Name, Options, Progress, Size, Underlay};

use crate::cli::{LabCommand, LabRunArgs, LabShape, LabUpArgs, Output};
use crate::commands::output;

/// Creates, measures and removes test clusters.
pub(crate) async fn exec(command: LabCommand) -> Result<(), Failure> {
    match command {
        LabCommand::Run(args) => run(args).await,
        LabCommand::Up(args) => up(args).await,
        LabCommand::Down(args) => down(&args.name).await,
    }
}

async fn down(name: &str) -> Result<(), Failure> {
    weft_agent_lab::down(&Name::new(name)?).await?;
    output::say(&format!("removed lab `{name}`"));
    Ok(())
}

async fn run(args: LabRunArgs) -> Result<(), Failure> {
    let report = weft_agent_lab::run(&Name::new(&args.name)?, options(args.shape)?).await?;
    output::text_or_json(&Output { json: args.json }, &format!("{report}\n"), &report)?;
    if report.ok {
        return Ok(());
    }
    Err(Failure::failed("at least one lab check failed")
        .with_hint("run `weft lab up` to keep a lab running, and inspect its agents' logs"))
}

async fn up(args: LabUpArgs) -> Result<(), Failure> {
    let standing = weft_agent_lab::up(&Name::new(&args.name)?, options(args.shape)?).await?;
    output::bytes(standing.to_string().as_bytes())
}

fn options(shape: LabShape) -> Result<Options, Failure> {
    let size = Size {
        nodes: shape.nodes,
        networks: shape.networks,
        endpoints: shape.endpoints,
        inside: if shape.ipv6 { Inside::Dual } else { Inside::V4 },
        underlay: if shape.underlay_ipv6 { Underlay::V6 } else { Underlay::V4 },
    };
    let (encrypted, weft) = (shape.encrypted, program(shape.weft_bin)?);
    Ok(Options { size, encrypted, weft, progress: Progress::for_stderr() })
}

/// Returns the binary to run as the agents: `given`, or else the current executable.
fn program(given: Option<PathBuf>) -> Result<PathBuf, Failure> {
    match given {
        Some(path) => path.canonicalize().map_err(|error| {
            Failure::usage(format!("cannot run `{}`: {error}", path.display()))
                .with_hint("--weft-bin takes the path of a `weft` program")
        }),
        None => std::env::current_exe().map_err(|error| {
            Failure::failed(format!("cannot find the current executable: {error}"))
        }),
    }
}
