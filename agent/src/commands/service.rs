//! `weft service`.

use std::time::Duration;

use serde::Serialize;
use tokio::time::Instant;
use weft_agent_client::access::{Access, Locality, ServiceSpec};
use weft_agent_client::client::Client;
use weft_agent_client::failure::Failure;
use weft_agent_client::progress::with_progress;
use weft_agent_client::single::{MoveRequest, Moved, OwnerState, Singles};
use weft_agent_client::text::listed;
use weft_agent_client::views::{ServiceView, Views};
use weft_api::access::{PortRange, Publication};
use weft_api::control::{ContainerResource, ServiceCreate, ServiceQuery, ServiceResource};
use weft_api::ranking::BackendState;
use weft_collections::{SortedMap, SortedSet};

use crate::cli::{
    Extended, LocalScope, ServiceCreateArgs, ServiceInspectArgs, ServiceInvocation, ServiceLsArgs,
    ServiceMoveArgs, ServiceOptions, ServiceRemoval,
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
pub(crate) async fn exec(command: ServiceInvocation) -> Result<(), Failure> {
    match command {
        ServiceInvocation::Create(Extended { args, flags }) => create(args, flags).await,
        ServiceInvocation::Ls(args) => list(args).await,
        ServiceInvocation::Rm(args) => remove(args).await,
        ServiceInvocation::Inspect(args) => inspect(args).await,
        ServiceInvocation::Move(args) => move_service(args).await,
    }
}

async fn create(args: ServiceCreateArgs, options: ServiceOptions) -> Result<(), Failure> {
    let service = ServiceCreate { name: args.name, network: args.network, port: args.port };
    let client = args.connection.client();
    let mut publication = Publication::default();
    (publication.ports, publication.from) = (PortRange::expand(&options.publish), options.from);
    let implied = if publication.ports.is_empty() { LocalScope::Vip } else { LocalScope::Ports };
    let scope = options.prefer_local.map(|scope| scope.unwrap_or(implied));
    publication.sticky = options.sticky;
    publication.prefer_local = matches!(scope, Some(LocalScope::Ports | LocalScope::All));
    let published = Some(publication).filter(|publication| !publication.ports.is_empty());
    // Use the basic API route unless a fixed address or published port is requested, because older
    // agents lack the route that supports those options.
    let made = if options.single {
        let spec = ServiceSpec { service, addresses: options.ip, published };
        with_progress("checking all nodes", Singles(&client).create(&spec)).await?
    } else if published.is_none() && options.ip.is_empty() {
        client.create_service(&service).await?
    } else {
        let spec = ServiceSpec { service, addresses: options.ip, published };
        with_progress("checking all nodes", Access(&client).create_service(&spec)).await?
    };
    // Without a value, `--prefer-local` for published ports leaves the virtual IP unchanged.
    if scope == Some(LocalScope::Vip) || options.prefer_local.flatten().is_some() {
        let prefer_local = matches!(scope, Some(LocalScope::Vip | LocalScope::All));
        Access(&client).set_locality(&made, Locality { prefer_local }).await?;
    }
    let view = wait_for_backends(&client, made).await?;
    let service = &view.service;
    if !view.is_served() && view.unhealthy.is_some() {
        let at = service.port.map(|port| format!(" and accepts connections on port {port}"));
        let at = at.unwrap_or_default();
        output::say(&format!("no container is named `{}`{at} yet", service.name));
    }
    if args.output.json {
        return output::json(service);
    }
    service.addresses.iter().try_for_each(|address| output::line(&address.to_string()))
}

/// Waits briefly for a healthy backend, so that the service's address works once it is printed.
async fn wait_for_backends(
    client: &Client,
    service: ServiceResource,
) -> Result<ServiceView, Failure> {
    let (begun, query) =
        (Instant::now(), ServiceQuery { network: Some(service.network_id.to_string()) });
    let mut view = ServiceView::new(service);
    while !view.is_served() && begun.elapsed() < BACKENDS_TIMEOUT {
        tokio::time::sleep(POLL_INTERVAL).await;
        view = Views(client).service(&view.service.name, &query).await?.items.pop().unwrap_or(view);
    }
    Ok(view)
}

async fn list(args: ServiceLsArgs) -> Result<(), Failure> {
    let (client, query) = (args.connection.client(), ServiceQuery { network: args.network });
    let services = listing::gather(Views(&client).services(&query)).await?.items;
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
    let service = &view.service;
    let hosts: SortedSet<&str> = service.containers.iter().map(|one| one.host.as_str()).collect();
    vec![
        service.name.clone(),
        service.network.clone(),
        listed(&service.addresses),
        or_dash(service.port.map(|port| port.to_string())),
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
    let found = listing::gather(Views(&client).service(&args.name, &query)).await?.items;
    let view = match &found[..] {
        [view] => view,
        [first, others @ ..]
            if others.iter().all(|it| it.service.network == first.service.network) =>
        {
            let is_exact = |it: &&ServiceView| it.service.name.eq_ignore_ascii_case(&args.name);
            found.iter().find(is_exact).ok_or_else(|| {
                Failure::failed(format!("several projects have a service `{}`", args.name))
                    .with_hint(format!("add the project's name, as in `{}`", first.service.name))
            })?
        }
        [] => return Err(missing(&args.name, args.network.as_deref())),
        several => return Err(ambiguous(&args.name, several)),
    };
    let service = &view.service;
    // An older agent lacks the route, and ignores the setting.
    let Locality { prefer_local } = Access(&client).locality(service).await.unwrap_or_default();
    if args.output.json {
        return output::json(&Inspection { view, prefer_local });
    }
    let preference = if prefer_local { "; prefers local backends" } else { "" };
    let mut fields = vec![
        ("name", service.name.clone()),
        ("network", service.network.clone()),
        ("address", listed(&service.addresses) + preference),
        ("health check", or_dash(service.port.map(|port| format!("TCP port {port}")))),
        ("backends", view.health()),
        ("published", or_dash(view.published.as_ref().map(describe))),
    ];
    fields.extend(view.single.as_ref().map(|owner| ("single on", owner.describe())));
    output::fields(&fields)?;
    let ranks: SortedMap<_, _> = view.backends.iter().map(|one| (one.endpoint, one)).collect();
    let row = |(one, state): (&ContainerResource, BackendState)| {
        let rank = ranks.get(&one.endpoint).and_then(|backend| {
            Some(format!("{}{}", backend.rank?, if backend.selected { ", in use" } else { "" }))
        });
        let (name, host) = (one.name.clone(), one.host.clone());
        vec![name, host, listed(&one.addresses), state.to_string(), or_dash(rank)]
    };
    let healthy = service.containers.iter().map(|one| (one, BackendState::Healthy));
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
    let networks = Vec::from_iter(found.iter().map(|one| one.service.network.as_str()));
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
    let moves = Singles(&args.connection.client()).move_service(&request).await?;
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
    let mut listing = listing::gather(Views(client).services(&ServiceQuery { network })).await?;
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
        let (service, name) = (&view.service, format!("{project}/{}", view.short_name()));
        client.delete_service(&service.network_id.to_string(), &name).await?;
        output::say(&format!("removed `{name}` from `{}`", service.network));
    }
    Ok(())
}

/// Returns the ID of the one network that has a service with this name.
async fn only_network(client: &Client, name: &str) -> Result<String, Failure> {
    let listing = listing::gather(Views(client).service(name, &ServiceQuery::default())).await?;
    if !listing.unknown.is_empty() {
        return Err(Failure::failed(format!("cannot find all services with the name `{name}`"))
            .with_hint("select the network with --network"));
    }
    let network = listing.items.first().ok_or_else(|| missing(name, None))?.service.network_id;
    if listing.items.iter().any(|one| one.service.network_id != network) {
        return Err(ambiguous(name, &listing.items));
    }
    Ok(network.to_string())
}
