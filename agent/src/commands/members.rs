//! `weft members`.

use weft_agent_client::client::Client;
use weft_agent_client::failure::Failure;
use weft_api::control::{MemberResource, MemberState};

use crate::cli::MembersArgs;
use crate::commands::output::{self, or_dash};
use crate::commands::tunnel;

/// Lists the members: for people those who are there or may be back, for programs all.
pub(crate) async fn exec(args: MembersArgs) -> Result<(), Failure> {
    let members = Client::new(args.connection.socket).members().await?;
    if args.output.json {
        return output::json(&members);
    }
    let shown = members.iter().filter(|member| args.all || !member.state.is_gone());
    let rows = shown.map(|member| (row(member), member.encrypted.as_ref()));
    tunnel::table(&["NAME", "ID", "ADDRESS", "STATE", "STARTS"], rows)
}

fn row(member: &MemberResource) -> Vec<String> {
    let mark = if member.this { " (this)" } else { "" };
    // One that is long gone, or was before this node came, is known by its id alone.
    let name = Some(&member.name).filter(|name| !name.is_empty());
    let address = Some(member.address).filter(|address| !address.ip().is_unspecified());
    vec![
        format!("{}{mark}", or_dash(name)),
        member.id.short(),
        or_dash(address),
        state(member.state).to_owned(),
        member.boot.to_string(),
    ]
}

const fn state(state: MemberState) -> &'static str {
    match state {
        MemberState::Alive => "alive",
        MemberState::Suspect => "suspect",
        MemberState::Failed => "failed",
        MemberState::Left => "left",
        MemberState::Forgotten => "forgotten",
    }
}
