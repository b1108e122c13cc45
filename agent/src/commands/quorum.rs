//! `weft quorum`.

use weft_agent_client::failure::Failure;
use weft_agent_client::progress::with_progress;
use weft_agent_client::quorum::{PAUSED, QuorumNode};

use crate::cli::QuorumCommand;
use crate::commands::output::{self, or_dash};

const HEADER: [&str; 6] = ["NAME", "ID", "STATE", "VOTER", "FORGET AFTER", "SWARM NODE"];

/// Shows or enables the quorum.
pub(crate) async fn exec(command: QuorumCommand) -> Result<(), Failure> {
    match command {
        QuorumCommand::Status(args) => {
            let status = args.connection.client().quorum_status().await?;
            if args.output.json {
                return output::json(&status);
            }
            output::table(&HEADER, status.nodes.iter().map(row))?;
            output::line(&format!("\nquorum: {}", status.summary()))?;
            if status.allocation_paused {
                output::say(&format!("warning: {PAUSED}"));
            }
        }
        QuorumCommand::Enable(args) => {
            let client = args.connection.client();
            let enabling = client.enable_quorum();
            let status = with_progress("waiting for the other members", enabling).await?;
            if args.output.json {
                return output::json(&status);
            }
            output::say(&format!("the quorum is enabled: {}", status.summary()));
        }
    }
    Ok(())
}

fn row(node: &QuorumNode) -> Vec<String> {
    let voter = if node.voter { "yes" } else { "no" };
    vec![
        node.name.clone(),
        node.id.short(),
        output::variant_name(node.state),
        format!("{voter}{}", if node.older_release { " (older release)" } else { "" }),
        or_dash(node.forget_after_seconds.map(|seconds| format!("{seconds} s"))),
        or_dash(node.swarm_node.as_ref()),
    ]
}
