//! `weft leave`.

use weft_agent_client::failure::Failure;
use weft_agent_client::progress::with_progress;
use weft_api::control::LeaveRequest;

use crate::cli::LeaveArgs;
use crate::commands::output;

/// Leaves the cluster.
pub(crate) async fn exec(args: LeaveArgs) -> Result<(), Failure> {
    let client = args.connection.client();
    let request = LeaveRequest { force: args.force };
    with_progress("transferring address ranges", client.leave(&request)).await?;
    output::say("this node has left the cluster");
    Ok(())
}
