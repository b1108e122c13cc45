//! `weft invite`.

use std::io::{self, IsTerminal};

use serde_json::json;
use weft_agent_client::failure::Failure;
use weft_agent_client::invitations::{InvitationResource, InvitationState, InviteRequest};
use weft_agent_client::token::write_token;

use crate::cli::{InviteArgs, InviteCommand};
use crate::commands::output;
use crate::commands::ps::age;

/// Creates, lists or revokes invitations.
pub(crate) async fn exec(args: InviteArgs) -> Result<(), Failure> {
    match &args.command {
        None => create(&args).await,
        Some(InviteCommand::Ls(args)) => {
            let mut all = args.connection.client().invitations().await?;
            all.retain(|invitation| args.all || invitation.state == InvitationState::Active);
            output::list(&args.output, &all, &["ID", "STATE", "USED", "EXPIRES IN"], row)
        }
        Some(InviteCommand::Rm(args)) => {
            args.connection.client().revoke_invitation(&args.id).await?;
            if args.output.json {
                return output::json(&json!({"revoked": args.id}));
            }
            output::say("revoked the invitation; hosts that have used it stay in the cluster");
            Ok(())
        }
    }
}

async fn create(args: &InviteArgs) -> Result<(), Failure> {
    let client = args.connection.client();
    let request = InviteRequest { ttl_seconds: args.ttl, uses: args.uses };
    let created = client.invite(request).await?;
    if args.output.json {
        return output::json(&created);
    }
    let (id, text) = (&created.invitation.id, created.token.reveal());
    let file = args.file.as_ref().filter(|file| file.as_os_str() != "-");
    if let Err(failure) = file.map_or_else(|| output::line(text), |file| write_token(file, text)) {
        // If the revocation also fails, the invitation still expires.
        drop(client.revoke_invitation(id).await);
        return Err(failure);
    }
    let next = match file {
        Some(file) => format!("weft join --token-file {}", file.display()),
        None if io::stdout().is_terminal() => "weft join (then paste the invitation)".to_owned(),
        None => return Ok(()),
    };
    let hosts = if args.uses == 1 { "host" } else { "hosts" };
    output::say(&format!(
        "invitation {id} admits {} {hosts} within {}\non the new host: {next}",
        args.uses,
        age(args.ttl)
    ));
    Ok(())
}

fn row(invitation: &InvitationResource) -> Vec<String> {
    let remaining = Some(invitation.expires_in_seconds).filter(|seconds| *seconds > 0);
    vec![
        invitation.id.clone(),
        output::variant_name(invitation.state),
        format!("{} of {}", invitation.used, invitation.uses),
        output::or_dash(remaining.map(age)),
    ]
}
