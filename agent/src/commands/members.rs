//! `weft members`.

use weft_agent_client::failure::Failure;
use weft_api::control::MemberResource;

use crate::cli::{MemberAddresses, MembersArgs};
use crate::commands::output::{self, or_dash};
use crate::commands::tunnel;

/// Lists the nodes. The table omits departed nodes unless `--all` is set; JSON includes them.
pub(crate) async fn exec(args: MembersArgs, flags: MemberAddresses) -> Result<(), Failure> {
    let members = args.connection.client().members().await?;
    if args.output.json {
        return output::json(&members);
    }
    let mut shown = members.iter().filter(|member| args.all || !member.state.is_gone());
    if flags.addresses {
        return shown.try_for_each(|member| output::line(&member.address.ip().to_string()));
    }
    let rows = shown.map(|member| (row(member), member.encrypted.as_ref()));
    tunnel::table(&["NAME", "ID", "ADDRESS", "STATE", "STARTS"], rows)
}

fn row(member: &MemberResource) -> Vec<String> {
    let mark = if member.this { " (this)" } else { "" };
    // For a node that departed long ago, or before this node joined, only the id is known.
    let name = Some(&member.name).filter(|name| !name.is_empty());
    let address = Some(member.address).filter(|address| !address.ip().is_unspecified());
    vec![
        format!("{}{mark}", or_dash(name)),
        member.id.short(),
        or_dash(address),
        output::variant_name(member.state),
        member.boot.to_string(),
    ]
}
