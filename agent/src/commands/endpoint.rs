//! `weft endpoint`.

use std::path::{Component, Path};

use weft_agent_client::client::Client;
use weft_agent_client::failure::Failure;
use weft_agent_client::host_ports::WithPorts;
use weft_agent_diagnostics::doctor;
use weft_api::control::{EndpointCreate, EndpointJoin, EndpointResource, ListFilter};

use crate::cli::{
    EndpointCommand, EndpointCreateArgs, EndpointInspectArgs, EndpointJoinArgs, EndpointLeaveArgs,
    EndpointLsArgs, EndpointRmArgs, Output, SandboxArgs,
};
use crate::commands::network;
use crate::commands::output::{self, list_or_dash, or_dash};

/// The table header for [`row`].
pub(crate) const HEADER: [&str; 8] =
    ["NAME", "ID", "NETWORK", "ADDRESS", "MAC", "STATE", "CONTAINER", "NAMESPACE"];
/// Length of a container id in a table, as container engines show it.
const CONTAINER_CHARS: usize = 12;

/// Runs a `weft endpoint` subcommand.
pub(crate) async fn exec(command: EndpointCommand) -> Result<(), Failure> {
    match command {
        EndpointCommand::Ls(args) => list(args).await,
        EndpointCommand::Inspect(args) => inspect(args).await,
        EndpointCommand::Create(args) => create(args).await,
        EndpointCommand::Join(args) => join(args).await,
        EndpointCommand::Leave(args) => leave(args).await,
        EndpointCommand::Rm(args) => remove(args).await,
    }
}

async fn list(args: EndpointLsArgs) -> Result<(), Failure> {
    let client = args.connection.client();
    let endpoints = client.endpoints(args.network.as_deref(), &ListFilter::default()).await?;
    output::list(&args.output, &endpoints, &HEADER, row)
}

async fn inspect(args: EndpointInspectArgs) -> Result<(), Failure> {
    let client = args.connection.client();
    let endpoint = client.endpoint(None, &args.endpoint).await?;
    let ports = client.host_ports().await?.remove(&endpoint.id).unwrap_or_default();
    if args.output.json {
        return output::json(&WithPorts { item: endpoint, ports });
    }
    let mut rows = summary(&endpoint);
    rows.extend(ports.iter().map(|port| ("port", port.to_string())));
    output::fields(&rows)
}

async fn create(args: EndpointCreateArgs) -> Result<(), Failure> {
    let request = EndpointCreate {
        name: args.address.name,
        addresses: args.address.addresses,
        mac: args.address.mac,
        options: network::options(args.address.options)?,
    };
    let made = args.connection.client().create_endpoint(&args.network, &request).await?;
    print_endpoint(&made, &args.output)
}

async fn join(args: EndpointJoinArgs) -> Result<(), Failure> {
    let request = EndpointJoin { netns: namespace(&args.sandbox)?, ifname: args.sandbox.ifname };
    let client = args.connection.client();
    let (network, endpoint) = locate(&client, &args.endpoint).await?;
    print_endpoint(&client.join_sandbox(&network, &endpoint, &request).await?, &args.output)
}

async fn leave(args: EndpointLeaveArgs) -> Result<(), Failure> {
    let client = args.connection.client();
    let (network, endpoint) = locate(&client, &args.endpoint).await?;
    client.leave_sandbox(&network, &endpoint, None).await?;
    output::say(&format!("`{}` has left its namespace and keeps its addresses", args.endpoint));
    Ok(())
}

async fn remove(args: EndpointRmArgs) -> Result<(), Failure> {
    let client = args.connection.client();
    let (network, endpoint) = locate(&client, &args.endpoint).await?;
    client.delete_endpoint(&network, &endpoint).await?;
    output::say(&format!("removed `{}`", args.endpoint));
    Ok(())
}

/// Returns the full ids of an endpoint's network and of the endpoint.
async fn locate(client: &Client, endpoint: &str) -> Result<(String, String), Failure> {
    let found = client.endpoint(None, endpoint).await?;
    Ok((found.network_id.to_string(), found.id.to_string()))
}

/// The directory of named namespaces that `ip netns` uses.
const NETNS_DIR: &str = "/run/netns";

/// Returns the path of the namespace that the arguments select.
pub(crate) fn namespace(args: &SandboxArgs) -> Result<String, Failure> {
    path_of(args.netns.as_deref(), args.pid)?
        .ok_or_else(|| Failure::usage("no namespace was specified: use --netns or --pid"))
}

/// Returns the absolute path of the given network namespace, if any. A relative path starts at the
/// working directory, and a bare name refers to a namespace created with `ip netns`.
pub(crate) fn path_of(netns: Option<&Path>, pid: Option<u32>) -> Result<Option<String>, Failure> {
    let path = match (netns, pid) {
        (Some(name), _) if is_bare(name) => Path::new(NETNS_DIR).join(name),
        (Some(path), _) => std::path::absolute(path).map_err(|error| {
            Failure::usage(format!("invalid path `{}`: {error}", path.display()))
        })?,
        (None, Some(pid)) => Path::new("/proc").join(pid.to_string()).join("ns/net"),
        (None, None) => return Ok(None),
    };
    path.into_os_string().into_string().map(Some).map_err(|path| {
        Failure::usage(format!("the path `{}` is not UTF-8", path.to_string_lossy()))
    })
}

fn is_bare(path: &Path) -> bool {
    let mut parts = path.components();
    matches!((parts.next(), parts.next()), (Some(Component::Normal(_)), None))
}

/// Prints a created or joined endpoint: its id to standard output, its addresses to standard error.
pub(crate) fn print_endpoint(endpoint: &EndpointResource, how: &Output) -> Result<(), Failure> {
    if how.json {
        return output::json(endpoint);
    }
    output::line(&endpoint.id.to_string())?;
    let place = endpoint
        .sandbox
        .as_ref()
        .map_or_else(String::new, |sandbox| format!(" as {} in {}", sandbox.ifname, sandbox.key));
    output::say(&format!(
        "`{}` has {} on `{}`{place}",
        endpoint.name,
        addresses(endpoint),
        endpoint.network
    ));
    Ok(())
}

fn addresses(endpoint: &EndpointResource) -> String {
    list_or_dash(endpoint.address.into_iter().chain(endpoint.address_ipv6))
}

/// Returns an endpoint's table row.
pub(crate) fn row(endpoint: &EndpointResource) -> Vec<String> {
    let container = endpoint.container.as_ref();
    let short = |id: &str| id.chars().take(CONTAINER_CHARS).collect::<String>();
    vec![
        // Prefer the container's name. Docker names an endpoint by an internal id that users never
        // see.
        endpoint.called().to_owned(),
        endpoint.id.short(),
        endpoint.network.clone(),
        addresses(endpoint),
        or_dash(endpoint.mac),
        output::variant_name(endpoint.state),
        or_dash(container.map(|key| short(&key.container_id))),
        or_dash(endpoint.sandbox.as_ref().map(|sandbox| &sandbox.key)),
    ]
}

fn summary(endpoint: &EndpointResource) -> Vec<(&'static str, String)> {
    let mut rows = vec![
        ("name", endpoint.name.clone()),
        ("hostnames", list_or_dash(&endpoint.hostnames)),
        ("id", endpoint.id.to_string()),
        ("network", format!("{} ({})", endpoint.network, endpoint.network_id)),
        ("state", output::variant_name(endpoint.state)),
        ("address", or_dash(endpoint.address)),
        ("ipv6 address", or_dash(endpoint.address_ipv6)),
        ("mac", or_dash(endpoint.mac)),
    ];
    rows.extend(endpoint.added.iter().map(|added| {
        ("added inside", format!("{}: {}", added.address, doctor::reached_by(added.reach)))
    }));
    if let Some(key) = &endpoint.container {
        rows.push(("container", key.container_id.clone()));
    }
    if let Some(sandbox) = &endpoint.sandbox {
        rows.push(("sandbox", sandbox.id.to_string()));
        rows.push(("namespace", sandbox.key.clone()));
        rows.push(("interface", sandbox.ifname.clone()));
        rows.push(("gateway", or_dash(sandbox.gateway)));
        rows.push(("ipv6 gateway", or_dash(sandbox.gateway_ipv6)));
        rows.push(("mtu", or_dash(sandbox.mtu)));
        rows.extend(sandbox.routes.iter().map(|route| {
            ("route", format!("{} via {}", route.destination, or_dash(route.next_hop)))
        }));
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespace_is_selected_by_path_name_or_pid() {
        let args = |netns: Option<&str>, pid| SandboxArgs {
            netns: netns.map(Into::into),
            pid,
            ifname: None,
        };
        assert_eq!(namespace(&args(Some("/run/netns/a"), None)).unwrap(), "/run/netns/a");
        assert_eq!(namespace(&args(None, Some(7))).unwrap(), "/proc/7/ns/net");
        // A bare name refers to `/run/netns` even if the working directory has a file of that name,
        // because any user may have created that file.
        assert_eq!(namespace(&args(Some("Cargo.toml"), None)).unwrap(), "/run/netns/Cargo.toml");
        let relative = namespace(&args(Some("./a"), None)).unwrap();
        assert!(relative.ends_with("/a") && !relative.starts_with(NETNS_DIR), "{relative}");
        assert_eq!(namespace(&args(None, None)).unwrap_err().code(), 2);
    }
}
