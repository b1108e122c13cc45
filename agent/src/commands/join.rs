//! `weft join`.

use std::io::{self, IsTerminal};

use weft_agent_client::client::Client;
use weft_agent_client::failure::Failure;
use weft_agent_client::token::{TokenSource, read_token};
use weft_api::control::{ClusterResource, JoinRequest, MemberResource, Secret};

use crate::cli::JoinArgs;
use crate::commands::output;
use crate::commands::progress::with_progress;

/// Joins a cluster.
pub(crate) async fn exec(args: JoinArgs) -> Result<(), Failure> {
    let source = TokenSource::given(args.token_file);
    if source == TokenSource::Stdin && io::stdin().is_terminal() {
        output::say("paste the token, then press Enter and Ctrl-D:");
    }
    let (token, warning) = read_token(&source)?;
    if let Some(warning) = warning {
        output::say(&format!("warning: {warning}"));
    }
    let mut seeds = Vec::new();
    for seed in &args.seeds {
        seeds.extend(with_progress(&format!("resolving {seed}"), seed.resolve()).await?);
    }
    let request = JoinRequest { token: Secret::new(token.to_text()), seeds };
    let client = Client::new(args.connection.socket);
    let cluster = with_progress("joining the cluster", client.join(&request)).await?;
    if args.output.json {
        return output::json(&cluster);
    }
    output::line(&cluster.id.to_string())?;
    output::say(&format!("`{}` joined the cluster; `weft members` lists its nodes", cluster.name));
    // The join has succeeded even if the list cannot be read.
    let members = client.members().await.unwrap_or_default();
    for warning in members.iter().filter_map(|peer| name_warning(&cluster, peer)) {
        output::say(&format!("warning: {warning}"));
    }
    Ok(())
}

fn name_warning(own: &ClusterResource, peer: &MemberResource) -> Option<String> {
    if peer.this || peer.state.is_gone() || peer.name != own.name {
        return None;
    }
    let id = peer.id.short();
    let remedy = if peer.state.is_live() && peer.address != own.advertise {
        "give each host its own hostname or `name`".to_owned()
    } else {
        format!("if this host replaces it, run `weft forget {id}`")
    };
    Some(format!("node {id} at {} has the same name; {remedy}", peer.address))
}
