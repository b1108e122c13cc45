//! `weft service`.

use std::time::Duration;

use serde::Serialize;
use tokio::time::Instant;
use weft_agent_client::access::Locality;
use weft_agent_client::client::Client;
use weft_agent_client::failure::Failure;
use weft_agent_client::progress::with_progress;
use weft_agent_client::single::{MoveRequest, Moved, OwnerState};
use weft_agent_client::text::listed;
use weft_agent_client::views::{ContainerView, ServiceView};
use weft_api::access::{PortRange, Publication};
use weft_api::control::{ServiceCreate, ServiceQuery};
use weft_api::ranking::BackendState;
use weft_collections::{SortedMap, SortedSet};

use crate::cli::{
    LocalScope, ServiceCommand, ServiceCreateArgs, ServiceInspectArgs, ServiceLsArgs,
    ServiceMoveArgs, ServiceRemoval,
};
use crate::commands::listing;
use crate::commands::output::{self, list_or_dash, or_dash};

/// How long to wait for the hosts to report their backends.
const BACKENDS_TIMEOUT: Duration = Duration::from_millis(1500);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The JSON output of `weft service inspect`.
#[derive(Serialize)]
struct Inspection<'a> {
    #[serde(flatten)]
    view: &'a ServiceView,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    prefer_local: bool,
}

/// Creates, lists, inspects, moves and removes services.
pub(crate) async fn exec(command: ServiceCommand) -> Result<(), Failure> {
    match command {
        ServiceCommand::Create(args) => create(args).await,
        ServiceCommand::Ls(args) => list(args).await,
        ServiceCommand::Rm(args) => remove(args).await,
        ServiceCommand::Inspect(args) => inspect(args).await,
        ServiceCommand::Move(args) => move_service(args).await,
    }
}

async fn create(args: ServiceCreateArgs) -> Result<(), Failure> {
    let client = args.connection.client();
    let mut publication = Publication::default();
    (publication.ports, publication.from) = (PortRange::expand(&args.publish), args.from);
    let implied = if publication.ports.is_empty() { LocalScope::Vip } else { LocalScope::Ports };
    let scope = args.prefer_local.map(|scope| scope.unwrap_or(implied));
    publication.sticky = args.sticky;
    publication.prefer_local = matches!(scope, Some(LocalScope::Ports | LocalScope::All));
    let published = Some(publication).filter(|publication| !publication.ports.is_empty());
    let request = ServiceCreate {
        name: args.name,
        network: args.network,
        port: args.port,
        addresses: args.ip,
        published,
        single: args.single,
    };
    let made = with_progress("creating the service", client.create_service(&request)).await?;
    // Without a value, `--prefer-local` for published ports leaves the virtual IP unchanged.
    if scope == Some(LocalScope::Vip) || args.prefer_local.flatten().is_some() {
        let prefer_local = matches!(scope, Some(LocalScope::Vip | LocalScope::All));
        client.set_locality(&made, Locality { prefer_local }).await?;
    }
    let view = wait_for_backends(&client, made).await?;
    if !view.is_served() && view.unhealthy.is_some() {
        let at = view.port.map(|port| format!(" and accepts connections on port {port}"));
        let at = at.unwrap_or_default();
        output::say(&format!("no container is named `{}`{at} yet", view.name));
    }
    if args.output.json {
        return output::json(&view);
    }
    view.addresses.iter().try_for_each(|address| output::line(&address.to_string()))
}

/// Waits briefly for a healthy backend, so that the service's address works once it is printed.
async fn wait_for_backends(client: &Client, mut view: ServiceView) -> Result<ServiceView, Failure> {
    let (begun, query) =
        (Instant::now(), ServiceQuery { network: Some(view.network_id.to_string()) });
    loop {
        // Only this view has the published ports and the owner.
        view = client.service(&view.name, &query).await?.items.pop().unwrap_or(view);
        if view.is_served() || begun.elapsed() >= BACKENDS_TIMEOUT {
            return Ok(view);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn list(args: ServiceLsArgs) -> Result<(), Failure> {
    let (client, query) = (args.connection.client(), ServiceQuery { network: args.network });
    let services = listing::gather(client.services(&query)).await?.items;
    let header = ["NAME", "NETWORK", "ADDRESS", "PORT", "CONTAINERS", "HOSTS", "DOWN", "PUBLISHED"];
    output::list(&args.output, &services, &header, row)?;
    if !args.output.json {
        services.iter().for_each(explain_health_check);
    }
    Ok(())
}

fn explain_health_check(view: &ServiceView) {
    if let Some(hint) = view.health_check_hint() {
        output::say(&format!("hint: {hint}"));
    }
}

fn row(view: &ServiceView) -> Vec<String> {
    let hosts: SortedSet<&str> = view.containers.iter().map(|one| one.host.as_str()).collect();
    vec![
        view.name.clone(),
        view.network.clone(),
        listed(&view.addresses),
        or_dash(view.port.map(|port| port.to_string())),
        view.health(),
        list_or_dash(hosts),
        list_or_dash(view.down()),
        or_dash(
            view.published.as_ref().map(|published| listed(PortRange::for_text(&published.ports))),
        ),
    ]
}

/// Shows one service and its backends.
async fn inspect(args: ServiceInspectArgs) -> Result<(), Failure> {
    let client = args.connection.client();
    let query = ServiceQuery { network: args.network.clone() };
    let found = listing::gather(client.service(&args.name, &query)).await?.items;
    let view = match &found[..] {
        [view] => view,
        [first, others @ ..] if others.iter().all(|it| it.network == first.network) => {
            let is_exact = |it: &&ServiceView| it.name.eq_ignore_ascii_case(&args.name);
            found.iter().find(is_exact).ok_or_else(|| {
                Failure::failed(format!("several projects have a service `{}`", args.name))
                    .with_hint(format!("add the project's name, as in `{}`", first.name))
            })?
        }
        [] => return Err(missing(&args.name, args.network.as_deref())),
        several => return Err(ambiguous(&args.name, several)),
    };
    let Locality { prefer_local } = client.locality(view).await?;
    if args.output.json {
        return output::json(&Inspection { view, prefer_local });
    }
    let preference = if prefer_local { "; prefers local backends" } else { "" };
    let mut fields = vec![
        ("name", view.name.clone()),
        ("network", view.network.clone()),
        ("address", listed(&view.addresses) + preference),
        ("health check", or_dash(view.port.map(|port| format!("TCP port {port}")))),
        ("backends", view.health()),
        ("published", or_dash(view.published.as_ref().map(describe))),
    ];
    fields.extend(view.single.as_ref().map(|owner| ("single on", owner.describe())));
    output::fields(&fields)?;
    let ranks: SortedMap<_, _> = view.backends.iter().map(|one| (one.endpoint, one)).collect();
    let row = |(one, state): (&ContainerView, BackendState)| {
        let rank = ranks.get(&one.endpoint).and_then(|backend| {
            Some(format!("{}{}", backend.rank?, if backend.selected { ", in use" } else { "" }))
        });
        let (name, host) = (one.name.clone(), one.host.clone());
        vec![name, host, listed(&one.addresses), state.to_string(), or_dash(rank)]
    };
    let healthy = view.containers.iter().map(|one| (one, BackendState::Healthy));
    let rows: Vec<_> = view.unhealthy_states().into_iter().chain(healthy).map(row).collect();
    if rows.is_empty() {
        return Ok(());
    }
    output::line("")?;
    output::table(&["BACKEND", "HOST", "ADDRESS", "STATE", "RANK"], rows)?;
    explain_health_check(view);
    Ok(())
}

fn missing(name: &str, network: Option<&str>) -> Failure {
    let scope = network.map(|network| format!(" in network `{network}`")).unwrap_or_default();
    Failure::failed(format!("service `{name}` does not exist{scope}"))
        .with_hint("list the services with `weft service ls`")
}

fn ambiguous(name: &str, found: &[ServiceView]) -> Failure {
    let networks = Vec::from_iter(found.iter().map(|one| one.network.as_str()));
    Failure::failed(format!("service `{name}` exists in networks `{}`", networks.join("`, `")))
        .with_hint("select one with --network")
}

fn describe(published: &Publication) -> String {
    let from = (!published.from.is_empty()).then(|| format!("from {}", listed(&published.from)));
    let parts = [
        Some(listed(PortRange::for_text(&published.ports))),
        from,
        published.sticky.then(|| "sticky".to_owned()),
        published.prefer_local.then(|| "prefers local backends".to_owned()),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join("; ")
}

async fn move_service(args: ServiceMoveArgs) -> Result<(), Failure> {
    let request = MoveRequest { name: args.name, network: args.network, to: args.to };
    let moves = args.connection.client().move_service(&request).await?;
    for Moved { name, network, from, to } in &moves {
        let verb = if from.is_some() { "now belongs" } else { "still belongs" };
        output::say(&format!("`{name}` in `{network}` {verb} to {}", to.describe()));
    }
    let previous = moves.iter().filter_map(|it| it.from.as_ref());
    let mut unreachable = previous.filter(|it| it.state == OwnerState::Unreachable);
    if let Some(host) = unreachable.find_map(|it| it.host.as_ref()) {
        output::say(&format!(
            "warning: `{host}` is unreachable; if it still runs, the clients that reach it keep \
             using its container until it reconnects"
        ));
    }
    if args.output.json { output::json(&moves) } else { Ok(()) }
}

async fn remove(args: ServiceRemoval) -> Result<(), Failure> {
    let client = args.connection.client();
    if let Some(project) = &args.project {
        return remove_project(&client, project, args.network).await;
    }
    for name in &args.names {
        let network = match &args.network {
            Some(network) => network.clone(),
            None => only_network(&client, name).await?,
        };
        client.delete_service(&network, name).await?;
        output::say(&format!("removed `{name}`"));
    }
    Ok(())
}

async fn remove_project(
    client: &Client,
    project: &str,
    network: Option<String>,
) -> Result<(), Failure> {
    let mut listing = listing::gather(client.services(&ServiceQuery { network })).await?;
    if !listing.unknown.is_empty() {
        return Err(Failure::failed(format!("cannot find all services of project `{project}`"))
            .with_hint("select a network with --network"));
    }
    let is_own = |it: &ServiceView| {
        it.project.as_ref().is_some_and(|own| own.as_str().eq_ignore_ascii_case(project))
    };
    listing.items.retain(is_own);
    if listing.items.is_empty() {
        return Err(Failure::failed(format!("project `{project}` has no services")).with_hint(
            "list the services with `weft service ls`; in a network with shared names, they \
             belong to no project",
        ));
    }
    for view in &listing.items {
        let name = format!("{project}/{}", view.short_name());
        client.delete_service(&view.network_id.to_string(), &name).await?;
        output::say(&format!("removed `{name}` from `{}`", view.network));
    }
    Ok(())
}

/// Returns the ID of the one network that has a service with this name.
async fn only_network(client: &Client, name: &str) -> Result<String, Failure> {
    let listing = listing::gather(client.service(name, &ServiceQuery::default())).await?;
    if !listing.unknown.is_empty() {
        return Err(Failure::failed(format!("cannot find all services with the name `{name}`"))
            .with_hint("select the network with --network"));
    }
    let network = listing.items.first().ok_or_else(|| missing(name, None))?.network_id;
    if listing.items.iter().any(|one| one.network_id != network) {
        return Err(ambiguous(name, &listing.items));
    }
    Ok(network.to_string())
}
