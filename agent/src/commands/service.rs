//! `weft service`.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;
use weft_agent_client::client::Client;
use weft_agent_client::failure::Failure;
use weft_api::control::{ContainerQuery, ServiceCreate, ServiceQuery, ServiceResource};

use crate::cli::{
    ServiceCommand, ServiceCreateArgs, ServiceInspectArgs, ServiceLsArgs, ServiceRmArgs,
};
use crate::commands::output::{self, or_dash};

/// How long to wait for the hosts to report their backends.
const BACKENDS_TIMEOUT: Duration = Duration::from_millis(1500);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Creates, lists and removes services.
pub(crate) async fn exec(command: ServiceCommand) -> Result<(), Failure> {
    match command {
        ServiceCommand::Create(args) => create(args).await,
        ServiceCommand::Ls(args) => list(args).await,
        ServiceCommand::Rm(args) => remove(args).await,
    }
}

async fn create(args: ServiceCreateArgs) -> Result<(), Failure> {
    let request = ServiceCreate { name: args.name, network: args.network, port: args.port };
    let client = Client::new(args.connection.socket);
    let made = client.create_service(&request).await?;
    let service = wait_for_backends(&client, made).await?;
    if service.containers.is_empty() && knows_containers(&client, &service).await {
        let at = service.port.map(|port| format!(" and accepts connections on port {port}"));
        let at = at.unwrap_or_default();
        output::say(&format!("no container is named `{}`{at} yet", service.name));
    }
    if args.output.json {
        return output::json(&service);
    }
    service.addresses.iter().try_for_each(|address| output::line(&address.to_string()))
}

/// Waits briefly for a healthy backend, so that the service's address works once it is printed.
async fn wait_for_backends(
    client: &Client,
    mut service: ServiceResource,
) -> Result<ServiceResource, Failure> {
    let (begun, id) = (Instant::now(), service.network_id);
    while service.containers.is_empty() && begun.elapsed() < BACKENDS_TIMEOUT {
        tokio::time::sleep(POLL_INTERVAL).await;
        let query = ServiceQuery { network: Some(id.to_string()) };
        let all = client.services(&query).await?;
        service = all.into_iter().find(|one| one.name == service.name).unwrap_or(service);
    }
    Ok(service)
}

/// Returns whether this node takes part in the service's network, and so knows its containers.
async fn knows_containers(client: &Client, service: &ServiceResource) -> bool {
    let network = Some(service.network_id.to_string());
    client.containers(&ContainerQuery { network, name: None }).await.is_ok()
}

async fn list(args: ServiceLsArgs) -> Result<(), Failure> {
    let query = ServiceQuery { network: args.network };
    let services = Client::new(args.connection.socket).services(&query).await?;
    if args.output.json {
        return output::json(&services);
    }
    let header = ["NAME", "NETWORK", "ADDRESS", "PORT", "CONTAINERS", "HOSTS"];
    output::table(&header, services.iter().map(row))
}

fn row(service: &ServiceResource) -> Vec<String> {
    let hosts: BTreeSet<&str> = service.containers.iter().map(|one| one.host.as_str()).collect();
    let hosts = hosts.into_iter().collect::<Vec<_>>().join(", ");
    vec![
        service.name.clone(),
        service.network.clone(),
        joined(&service.addresses),
        or_dash(service.port.map(|port| port.to_string())),
        service.containers.len().to_string(),
        or_dash(Some(hosts).filter(|hosts| !hosts.is_empty())),
    ]
}

/// Shows one service and its healthy backends.
pub(crate) async fn inspect(args: ServiceInspectArgs) -> Result<(), Failure> {
    let client = Client::new(args.connection.socket);
    let mut found = client.services(&ServiceQuery { network: args.network.clone() }).await?;
    found.retain(|service| service.name.eq_ignore_ascii_case(&args.name));
    let service = match &found[..] {
        [service] => service,
        [] => {
            let scope =
                args.network.map(|network| format!(" in network `{network}`")).unwrap_or_default();
            return Err(Failure::failed(format!("service `{}` does not exist{scope}", args.name))
                .with_hint("list the services with `weft service ls`"));
        }
        several => {
            let networks: Vec<&str> = several.iter().map(|one| one.network.as_str()).collect();
            let error =
                format!("service `{}` exists in networks `{}`", args.name, networks.join("`, `"));
            return Err(Failure::failed(error).with_hint("select one with --network"));
        }
    };
    if args.output.json {
        return output::json(service);
    }
    let health_check = service.port.map(|port| format!("TCP port {port}"));
    let is_known = !service.containers.is_empty() || knows_containers(&client, service).await;
    let backends = if is_known {
        service.containers.len().to_string()
    } else {
        "unknown, because this node has no container in the network".to_owned()
    };
    output::fields(&[
        ("name", service.name.clone()),
        ("network", service.network.clone()),
        ("address", joined(&service.addresses)),
        ("health check", or_dash(health_check)),
        ("healthy backends", backends),
    ])?;
    if service.containers.is_empty() {
        return Ok(());
    }
    output::line("")?;
    let backends = service.containers.iter();
    let rows = backends.map(|one| vec![one.name.clone(), one.host.clone(), joined(&one.addresses)]);
    output::table(&["BACKEND", "HOST", "ADDRESS"], rows)
}

fn joined(addresses: &[IpAddr]) -> String {
    addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

async fn remove(args: ServiceRmArgs) -> Result<(), Failure> {
    let client = Client::new(args.connection.socket);
    for name in &args.names {
        client.delete_service(&args.network, name).await?;
        output::say(&format!("removed `{name}`"));
    }
    Ok(())
}
