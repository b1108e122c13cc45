//! `weft evict`.

use weft_api::control::{ForgetRequest, MemberState};

use crate::cli::EvictArgs;
use crate::client::Client;
use crate::commands::output;
use crate::commands::progress::patiently;
use crate::failure::Failure;

pub(crate) async fn exec(args: EvictArgs) -> Result<(), Failure> {
    let client = Client::new(args.connection.socket);
    let request = ForgetRequest { nodes: args.nodes, force: args.force };
    let excluded = patiently("waiting for the other nodes", client.evict(&request)).await?;
    if args.output.json {
        return output::json(&excluded);
    }
    for node in &excluded {
        let result = match node.state {
            MemberState::Left | MemberState::Forgotten => "evicted",
            MemberState::Alive | MemberState::Suspect | MemberState::Failed => {
                "locked out: run `weft join` there with a new token"
            }
        };
        output::say(&format!(
            "{} ({}) is {result}",
            output::printable(&node.name),
            node.id.short()
        ));
    }
    output::say("existing join tokens no longer work; `weft token -o FILE` writes a new one");
    Ok(())
}
