//! `weft resolve`.

use weft_agent_client::failure::Failure;
use weft_agent_client::views::Views;
use weft_api::control::ContainerQuery;

use crate::cli::ResolveArgs;
use crate::commands::{listing, output};

/// Prints the addresses that a name resolves to.
pub(crate) async fn exec(args: ResolveArgs) -> Result<(), Failure> {
    let query = ContainerQuery { network: None, name: Some(args.name.clone()) };
    let client = args.connection.client();
    let listing = listing::gather(Views(&client).containers(&query)).await?;
    let found = listing.items;
    if found.is_empty() {
        let known = if listing.unknown.is_empty() { "" } else { "known " };
        return Err(Failure::failed(format!("no {known}container has the name `{}`", args.name))
            .with_hint("`weft ps` lists the containers"));
    }
    for one in found.iter().filter(|one| !one.reachable) {
        let (name, host) = (&one.container.name, &one.container.host);
        output::warn(format!("`{name}` is on `{host}`, which is unreachable"));
    }
    if args.output.json {
        return output::json(&found);
    }
    found
        .iter()
        .flat_map(|one| &one.container.addresses)
        .try_for_each(|one| output::line(&one.to_string()))
}
