//! `weft forget`.

use weft_agent_client::client::Client;
use weft_agent_client::failure::Failure;
use weft_api::control::{ForgetRequest, MemberResource};

use crate::cli::ForgetArgs;
use crate::commands::output;
use crate::commands::progress::with_progress;

/// Removes permanently stopped nodes from the cluster.
pub(crate) async fn exec(args: ForgetArgs) -> Result<(), Failure> {
    let client = Client::new(args.connection.socket);
    let request = ForgetRequest { nodes: args.nodes, force: args.force };
    let forgotten = with_progress("waiting for the other members", client.forget(&request)).await?;
    if args.output.json {
        return output::json(&forgotten);
    }
    forgotten.iter().for_each(|member| output::say(&describe(member)));
    output::say("a removed host still has the key and can join again; `weft evict` prevents that");
    Ok(())
}

fn describe(member: &MemberResource) -> String {
    format!(
        "forgot {} ({}); its addresses become available after the reuse delay",
        output::printable(&member.name),
        member.id.short()
    )
}
