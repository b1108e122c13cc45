//! `weft forget`.

use std::time::Duration;

use weft_agent_client::client::{Called, Client, ClientError};
use weft_agent_client::failed_nodes::{BATCH, FailedNode};
use weft_agent_client::failure::Failure;
use weft_agent_client::progress::with_progress;
use weft_api::control::{ErrorKind, ForgetRequest, MemberResource};

use crate::cli::ForgetArgs;
use crate::commands::output;

const KEY_NOTE: &str =
    "a removed host still has the key and can join again; `weft evict` prevents that";
const RETRIES: u32 = 10;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Removes permanently stopped nodes from the cluster.
pub(crate) async fn exec(args: ForgetArgs) -> Result<(), Failure> {
    let client = args.connection.client();
    let request = ForgetRequest { nodes: args.nodes, force: args.force };
    let forgotten = with_progress("waiting for the other members", client.forget(&request)).await?;
    if args.output.json {
        return output::json(&forgotten);
    }
    forgotten.iter().for_each(|member| output::say(&describe(member)));
    output::say(KEY_NOTE);
    Ok(())
}

/// Lists and removes all failed nodes. It names them by id, so a node that fails later stays.
pub(crate) async fn failed(args: ForgetArgs) -> Result<(), Failure> {
    let client = args.connection.client();
    let failed = client.failed_nodes().await?;
    let count = failed.nodes.len();
    if count > 0 && !args.output.json {
        output::table(&["NAME", "ID", "ADDRESS", "HOLDS"], failed.nodes.iter().map(row))?;
    }
    if !args.dry_run {
        if failed.needs_force && !args.force {
            let error = format!(
                "cannot forget {count} node(s) without --force: too few of the nodes that must \
                 agree are reachable"
            );
            return Err(Failure::failed(error).with_hint(failed.remedy()));
        }
        for batch in failed.nodes.chunks(BATCH) {
            let nodes = batch.iter().map(|node| node.id.to_string()).collect();
            let request = ForgetRequest { nodes, force: args.force };
            with_progress("waiting for the other members", retrying(&client, &request)).await?;
        }
    }
    if args.output.json {
        return output::json(&failed);
    }
    if count == 0 {
        output::say("no node has failed");
    } else if args.dry_run {
        output::say(&format!("hint: {}", failed.remedy()));
    } else {
        output::say(&format!("forgot {count} node(s) and recovered {}", failed.total));
        output::say("addresses and subnets become available after the reuse delay");
        output::say(KEY_NOTE);
    }
    Ok(())
}

/// Repeats a refused request, because a peer can detect a failure later than this node.
async fn retrying(client: &Client, request: &ForgetRequest) -> Called<Vec<MemberResource>> {
    for _ in 0..RETRIES {
        match client.forget(request).await {
            Err(ClientError::Refused(error)) if error.kind() == ErrorKind::Conflict => {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            result => return result,
        }
    }
    client.forget(request).await
}

fn row(node: &FailedNode) -> Vec<String> {
    vec![node.name.clone(), node.id.short(), node.address.to_string(), node.holds.to_string()]
}

fn describe(member: &MemberResource) -> String {
    format!(
        "forgot {} ({}); its addresses become available after the reuse delay",
        output::printable(&member.name),
        member.id.short()
    )
}
