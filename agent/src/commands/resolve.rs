//! `weft resolve`.

use weft_agent_client::client::{Called, Client};
use weft_agent_client::failure::Failure;
use weft_agent_client::names::LookupQuery;
use weft_agent_client::views::{ContainerView, Listing};
use weft_api::control::{ContainerQuery, ServiceQuery};
use weft_collections::SortedMap;

use crate::cli::ResolveArgs;
use crate::commands::{listing, output};

/// Prints the addresses that a name resolves to.
pub(crate) async fn exec(args: ResolveArgs) -> Result<(), Failure> {
    let (client, query) = (args.connection.client(), LookupQuery { project: args.project.clone() });
    if args.virtual_ip {
        return print_virtual_ips(&client, &args, &query).await;
    }
    let listing = listing::gather(client.lookup(&args.name, &query)).await?;
    let found = listing.items;
    if found.is_empty() {
        return Err(not_found(&client, &args.name, listing.unknown.is_empty()).await);
    }
    for one in found.iter().filter(|one| !one.reachable) {
        let (name, host) = (&one.name, &one.host);
        output::warn(format!("`{name}` is on `{host}`, which is unreachable"));
    }
    if args.output.json {
        return output::json(&found);
    }
    let in_projects = found.iter().filter(|one| one.membership.project.is_some());
    let rules = in_projects.filter_map(|one| Some((&one.network, one.rule?)));
    for (network, rule) in rules.collect::<SortedMap<_, _>>() {
        output::say(&format!("rule in `{network}`: {rule}"));
    }
    found.iter().flat_map(|one| &one.addresses).try_for_each(|one| output::line(&one.to_string()))
}

async fn print_virtual_ips(
    client: &Client,
    args: &ResolveArgs,
    query: &LookupQuery,
) -> Result<(), Failure> {
    let (name, network) = args.name.split_once('.').unzip();
    let (name, network) = (name.unwrap_or(&args.name), network.map(str::to_owned));
    let filter = ServiceQuery { network };
    let mut found = listing::gather(client.service(name, &filter)).await?.items;
    if query.project.is_some() {
        let has_own = found.iter().any(|it| it.project == query.project);
        found.retain(|it| it.project == query.project.clone().filter(|_| has_own));
    }
    let addresses = match &found[..] {
        [only] => &only.addresses,
        [] => {
            return Err(Failure::failed(format!("no service has the name `{name}`"))
                .with_hint("`weft service ls` lists the services"));
        }
        [first, ..] => {
            let hint = format!("add --project, or the network, as in `{name}.{}`", first.network);
            return Err(
                Failure::failed(format!("several services have the name `{name}`")).with_hint(hint)
            );
        }
    };
    if args.output.json {
        return output::json(addresses);
    }
    addresses.iter().try_for_each(|address| output::line(&address.to_string()))
}

async fn all_named(client: &Client, name: &str) -> Called<Listing<ContainerView>> {
    client.containers(&ContainerQuery { network: None, name: Some(name.to_owned()) }).await
}

async fn not_found(client: &Client, name: &str, is_complete: bool) -> Failure {
    if all_named(client, name).await.is_ok_and(|all| !all.items.is_empty()) {
        let error =
            format!("`{name}` belongs to a project whose container with that name does not run");
        return Failure::failed(error).with_hint(
            "start that container, or remove it and wait a minute; `weft doctor` names it",
        );
    }
    let known = if is_complete { "" } else { "known " };
    Failure::failed(format!("no {known}container has the name `{name}`"))
        .with_hint("`weft ps` lists the containers")
}
