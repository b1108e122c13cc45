//! `weft members`.

use std::net::IpAddr;

use serde::Serialize;
use weft_agent_client::failure::Failure;
use weft_agent_client::views::PathView;
use weft_api::control::MemberResource;
use weft_api::mesh::is_mesh_address;

use crate::cli::MembersArgs;
use crate::commands::output::{self, or_dash, printable};
use crate::commands::tunnel;

#[derive(Serialize)]
struct MemberWithPath<'a> {
    #[serde(flatten)]
    member: &'a MemberResource,
    #[serde(skip_serializing_if = "Option::is_none")]
    path: Option<&'a PathView>,
}

/// Lists the nodes. The table omits departed nodes unless `--all` is set; JSON includes them.
pub(crate) async fn exec(args: MembersArgs) -> Result<(), Failure> {
    let client = args.connection.client();
    let (members, paths) = (client.members().await?, client.paths().await?);
    let path_to = |member: &MemberResource| paths.iter().find(|path| path.node == member.id);
    if args.output.json {
        let all = members.iter().map(|member| MemberWithPath { member, path: path_to(member) });
        return output::json(&all.collect::<Vec<_>>());
    }
    let shown = members.iter().filter(|member| args.all || !member.state.is_gone());
    if args.addresses {
        return shown.filter_map(source).try_for_each(|address| output::line(&address.to_string()));
    }
    let mut header = vec!["NAME", "ID", "ADDRESS", "STATE", "STARTS"];
    header.extend((!paths.is_empty()).then_some("PATH"));
    let rows = shown.map(|member| {
        let mut cells = row(member);
        cells.extend((!paths.is_empty()).then(|| or_dash(path_to(member))));
        (cells, member.encrypted.as_ref())
    });
    tunnel::table(&header, rows)?;
    for member in &members {
        if let Some(detail) = path_to(member).and_then(|path| path.detail.as_ref()) {
            output::say(&printable(&format!("no direct path to `{}`: {detail}", member.name)));
        }
    }
    Ok(())
}

/// Returns the address from which a member sends. A mesh node has one while its tunnel works.
fn source(member: &MemberResource) -> Option<IpAddr> {
    if !is_mesh_address(member.address.ip()) {
        return Some(member.address.ip());
    }
    let tunnel = member.encrypted.as_ref().filter(|tunnel| tunnel.last_handshake_s.is_some())?;
    Some(tunnel.endpoint?.ip())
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
