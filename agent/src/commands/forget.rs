//! `weft forget`.

use weft_agent_client::client::Client;
use weft_agent_client::failure::Failure;
use weft_api::control::{ForgetRequest, MemberResource};

use crate::cli::ForgetArgs;
use crate::commands::output;
use crate::commands::progress::patiently;

/// Lets the cluster forget members.
pub(crate) async fn exec(args: ForgetArgs) -> Result<(), Failure> {
    let client = Client::new(args.connection.socket);
    let request = ForgetRequest { nodes: args.nodes, force: args.force };
    let forgotten = patiently("waiting for the other members", client.forget(&request)).await?;
    if args.output.json {
        return output::json(&forgotten);
    }
    forgotten.iter().for_each(|member| output::say(&what_happened(member)));
    output::say(
        "a forgotten host still has the key and can join again; `weft evict` prevents that",
    );
    Ok(())
}

fn what_happened(member: &MemberResource) -> String {
    format!(
        "{} ({}) is forgotten; its addresses become available after the reuse delay",
        output::printable(&member.name),
        member.id.short()
    )
}
