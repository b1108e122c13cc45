//! `weft init`.

use weft_agent_client::docker_networks::serves_docker;
use weft_agent_client::encryption::is_encrypted_cluster;
use weft_agent_client::failure::Failure;
use weft_api::control::InitRequest;

use crate::cli::InitArgs;
use crate::commands::{advertised, output};

/// Creates a cluster, and prints its id and instructions for joining.
pub(crate) async fn exec(args: InitArgs) -> Result<(), Failure> {
    let request = InitRequest {
        default4: args.default4,
        default4_prefix: args.default4_prefix,
        default6: args.default6,
        default6_prefix: args.default6_prefix,
        vni_first: args.vni_first,
        vni_last: args.vni_last,
        encrypted: args.encrypted,
    };
    let client = args.connection.client();
    client.require_this_release().await?;
    let cluster = client.init(&request).await?;
    if args.output.json {
        return output::json(&cluster);
    }
    output::line(&cluster.id.to_string())?;
    let kind = if is_encrypted_cluster(cluster.id) { "encrypted" } else { "unencrypted" };
    output::say(&format!(
        "`{}` is the first member of a new, {kind} cluster. To add a node:\n  \
         weft invite | ssh NEW-HOST weft join",
        cluster.name
    ));
    if serves_docker(&client).await {
        output::say(
            "To create a Docker network on all nodes:\n  weft network create NAME --docker",
        );
    }
    advertised::print_if_ambiguous(cluster.advertise.ip());
    Ok(())
}
