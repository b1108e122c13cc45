//! `weft resolve`.

use weft_agent_client::client::{Called, Client, ClientError};
use weft_agent_client::failure::Failure;
use weft_agent_client::names::{LookupQuery, Names};
use weft_agent_client::views::{ContainerView, Listing, Views};
use weft_api::control::{ContainerQuery, ErrorKind, ServiceQuery};
use weft_collections::SortedMap;

use crate::cli::{ResolveArgs, ResolveClient};
use crate::commands::{listing, output};

/// Prints the addresses that a name resolves to.
pub(crate) async fn exec(args: ResolveArgs, flags: ResolveClient) -> Result<(), Failure> {
    let (client, query) = (args.connection.client(), LookupQuery { project: flags.project });
    if flags.virtual_ip {
        return print_virtual_ips(&client, &args, &query).await;
    }
    let listing = listing::gather(lookup(&client, &args.name, &query)).await?;
    let found = listing.items;
    if found.is_empty() {
        return Err(not_found(&client, &args.name, listing.unknown.is_empty()).await);
    }
    for one in found.iter().filter(|one| !one.reachable) {
        let (name, host) = (&one.container.name, &one.container.host);
        output::warn(format!("`{name}` is on `{host}`, which is unreachable"));
    }
    if args.output.json {
        return output::json(&found);
    }
    let in_projects = found.iter().filter(|one| one.membership.project.is_some());
    let rules = in_projects.filter_map(|one| Some((&one.container.network, one.rule?)));
    for (network, rule) in rules.collect::<SortedMap<_, _>>() {
        output::say(&format!("rule in `{network}`: {rule}"));
    }
    found
        .iter()
        .flat_map(|one| &one.container.addresses)
        .try_for_each(|one| output::line(&one.to_string()))
}

async fn print_virtual_ips(
    client: &Client,
    args: &ResolveArgs,
    query: &LookupQuery,
) -> Result<(), Failure> {
    let (name, network) = args.name.split_once('.').unzip();
    let (name, network) = (name.unwrap_or(&args.name), network.map(str::to_owned));
    let filter = ServiceQuery { network };
    let mut found = listing::gather(Views(client).service(name, &filter)).await?.items;
    if query.project.is_some() {
        let has_own = found.iter().any(|it| it.project == query.project);
        found.retain(|it| it.project == query.project.clone().filter(|_| has_own));
    }
    let addresses = match &found[..] {
        [only] => &only.service.addresses,
        [] => {
            return Err(Failure::failed(format!("no service has the name `{name}`"))
                .with_hint("`weft service ls` lists the services"));
        }
        [first, ..] => {
            let hint =
                format!("add --project, or the network, as in `{name}.{}`", first.service.network);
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

async fn lookup(
    client: &Client,
    name: &str,
    query: &LookupQuery,
) -> Called<Listing<ContainerView>> {
    match Names(client).lookup(name, query).await {
        // An agent of release 0.5.0 lacks the route, and knows no projects.
        Err(ClientError::Refused(error)) if error.kind == ErrorKind::NotFound => {
            all_named(client, name).await
        }
        response => response,
    }
}

async fn all_named(client: &Client, name: &str) -> Called<Listing<ContainerView>> {
    Views(client).containers(&ContainerQuery { network: None, name: Some(name.to_owned()) }).await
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
