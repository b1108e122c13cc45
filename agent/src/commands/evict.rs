//! `weft evict`.

use weft_agent_client::failure::Failure;
use weft_agent_client::progress::with_progress;
use weft_api::control::{ForgetRequest, MemberState};

use crate::cli::EvictArgs;
use crate::commands::output;

pub(crate) async fn exec(args: EvictArgs) -> Result<(), Failure> {
    let client = args.connection.client();
    let request = ForgetRequest { nodes: args.nodes, force: args.force };
    let excluded = with_progress("waiting for the other nodes", client.evict(&request)).await?;
    if args.output.json {
        return output::json(&excluded);
    }
    for node in &excluded {
        let result = match node.state {
            MemberState::Left | MemberState::Forgotten => "evicted",
            MemberState::Alive | MemberState::Suspect | MemberState::Failed => {
                "locked out: run `weft join` on that node with a new invitation"
            }
        };
        output::say(&format!(
            "{} ({}) is {result}",
            output::printable(&node.name),
            node.id.short()
        ));
    }
    // Warn if a remaining node has an evicted node's address. With `--force`, the agent does not
    // check for this.
    for node in client.members().await?.iter().filter(|node| !node.state.is_gone()) {
        if excluded.iter().any(|old| old.state.is_gone() && old.address == node.address) {
            let (name, id) = (output::printable(&node.name), node.id.short());
            output::say(&format!(
                "{name} ({id}) has the address of an evicted node and is still in the cluster; if \
                 it is the same host, run `weft evict {id}`"
            ));
        }
    }
    output::say("existing invitations and join tokens no longer work; run `weft invite`");
    Ok(())
}
