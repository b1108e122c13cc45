//! `weft key`.

use weft_agent_client::failure::Failure;
use weft_agent_client::progress::with_progress;
use weft_api::control::{KeyQuery, KeyResource, KeyRole, RotateRequest};

use crate::cli::{KeyCommand, KeyLsArgs, KeyRmArgs, KeyRotateArgs};
use crate::commands::output::{self, or_dash};

/// Shows, rotates and removes keys.
pub(crate) async fn exec(command: KeyCommand) -> Result<(), Failure> {
    match command {
        KeyCommand::Ls(args) => list(args).await,
        KeyCommand::Rotate(args) => rotate(args).await,
        KeyCommand::Rm(args) => remove(args).await,
    }
}

async fn list(args: KeyLsArgs) -> Result<(), Failure> {
    let keys = args.connection.client().keys().await?;
    output::list(&args.output, &keys, &["KEY", "ROLE", "ROTATION", "BY", "WAITS FOR"], row)
}

async fn rotate(args: KeyRotateArgs) -> Result<(), Failure> {
    let client = args.connection.client();
    let request = RotateRequest { force: args.force };
    let keys = with_progress("waiting for the other members", client.rotate_key(&request)).await?;
    if args.output.json {
        return output::json(&keys);
    }
    let of = |role| keys.iter().find(|key| key.role == role);
    if let Some(key) = of(KeyRole::Primary) {
        output::say(&format!(
            "key {} is the primary; new tokens from `weft token` contain it",
            key.id
        ));
    }
    if let Some(key) = of(KeyRole::Accepted) {
        output::say(&format!("key {0} is still accepted: `weft key rm {0}` removes it", key.id));
    }
    Ok(())
}

async fn remove(args: KeyRmArgs) -> Result<(), Failure> {
    args.connection.client().retire_key(&args.key, &KeyQuery { force: args.force }).await?;
    output::say("removed the key; nodes no longer accept it or tokens that contain it");
    Ok(())
}

fn row(key: &KeyResource) -> Vec<String> {
    vec![
        key.id.clone(),
        output::variant_name(key.role),
        key.rotation.to_string(),
        or_dash(key.claimant.clone()),
        output::list_or_dash(&key.missing),
    ]
}
