//! `weft network encrypt`.

use weft_agent_client::docker_names::SWARM_PLUGIN;
use weft_agent_client::encryption::EncryptRequest;
use weft_agent_client::failure::Failure;
use weft_agent_client::progress::with_progress;

use super::output;
use crate::cli::NetworkEncryptArgs;

/// Encrypts running networks.
pub(super) async fn exec(args: NetworkEncryptArgs) -> Result<(), Failure> {
    let request = args.network.map_or(EncryptRequest::All, EncryptRequest::Network);
    let client = args.connection.client();
    let waiting = "waiting for all members to check and switch their tunnels";
    let done = with_progress(waiting, client.encrypt(&request)).await?;
    for name in &done.skipped {
        output::say(&format!("warning: `{name}` has a third-party driver, and was not encrypted"));
    }
    for name in &done.generated_names {
        output::say(&format!(
            "warning: `{name}` is a generated name, so its encryption does not apply to the next \
             deployment; run `{}`, or add `-o encrypted` to the network",
            EncryptRequest::All.command()
        ));
    }
    for name in &done.adopted {
        output::say(&format!(
            "warning: unless its stack's file gives `{name}` the driver `{SWARM_PLUGIN}`, a \
             deployment after `docker stack rm` creates Docker's overlay again"
        ));
    }
    for name in &done.docker_overlays {
        output::say(&format!(
            "warning: `{name}` uses Docker's overlay, and stays unencrypted; run `weft swarm adopt \
             {name}` on a manager"
        ));
    }
    if args.output.json {
        return output::json(&done);
    }
    for name in &done.encrypted {
        output::line(&format!("`{name}` is now encrypted"))?;
    }
    for name in &done.already_encrypted {
        output::line(&format!("`{name}` is encrypted on all members"))?;
    }
    if args.all {
        output::line("new networks are encrypted by default")?;
    }
    Ok(())
}
