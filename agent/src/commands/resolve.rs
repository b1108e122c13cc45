//! `weft resolve`.

use weft_agent_client::client::Client;
use weft_agent_client::failure::Failure;
use weft_api::control::ContainerQuery;

use crate::cli::ResolveArgs;
use crate::commands::output;

/// Prints the addresses that a name resolves to.
pub(crate) async fn exec(args: ResolveArgs) -> Result<(), Failure> {
    let query = ContainerQuery { network: None, name: Some(args.name.clone()) };
    let found = Client::new(args.connection.socket).containers(&query).await?;
    if found.is_empty() {
        return Err(Failure::failed(format!("no container has the name `{}`", args.name))
            .with_hint("`weft ps` lists the containers of the networks that this node knows"));
    }
    if args.output.json {
        return output::json(&found);
    }
    found.iter().flat_map(|one| &one.addresses).try_for_each(|one| output::line(&one.to_string()))
}
