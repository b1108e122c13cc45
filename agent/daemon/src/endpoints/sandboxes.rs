//! Inspects and validates sandboxes, the network namespaces that endpoints join.

use std::os::unix::fs::MetadataExt;

use weft_api::control::{ControlError, EndpointJoin};
use weft_api::{EndpointId, Mac};
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::error::NetlinkError;
use weft_datapath::kernel::link::{self, Link};
use weft_datapath::kernel::namespace::Namespace;
use weft_datapath::kernel::route;
use weft_node::endpoints::{Endpoint, EndpointCommand, Leave, Place, PlacedBy, Sandbox};

use super::Endpoints;
use crate::control::Answer;
use crate::core::identity::random_endpoint_id;
use crate::networks::requests;
use crate::runtime::boot::host_boot;
use crate::runtime::errors::is_shortage;
use crate::runtime::locks::{LockGuard, LockKey};

/// Maximum number of automatically named interfaces in a sandbox.
const INTERFACES_MAX: usize = 256;

impl Endpoints {
    /// Locks and inspects the namespace that an endpoint is about to join. Other joins to the same
    /// namespace wait for the returned lock, so they see the interface and routes that this join
    /// adds.
    pub(super) async fn prepare_join(
        &self,
        request: EndpointJoin,
        is_containers: bool,
    ) -> Answer<(Box<Place>, LockGuard<LockKey>)> {
        let request = EndpointJoin { netns: resolve_parent(&request.netns), ..request };
        self.leave_vanished(&request).await?;
        let lock = self.locks.lock(LockKey::Namespace(request.netns.clone())).await;
        let namespace = open(&request.netns)?;
        let is_named = request.ifname.is_some();
        let ifname = match request.ifname {
            Some(name) => checked_ifname(&namespace, name).await?,
            None => free_ifname(&namespace).await?,
        };
        let there = links(&namespace).await?.into_iter().map(|link| (link.name, link.mac));
        // Keep another plugin's default route: a runtime may attach a container to several
        // networks.
        let is_routed = is_containers && is_routed(&namespace).await?;
        let place = Place {
            key: request.netns,
            ifname,
            is_named,
            default_route: !is_routed,
            there: there.collect::<Vec<(String, Option<Mac>)>>(),
            id: random_endpoint_id()?.to_string(),
            boot: host_boot(),
            placed_by: PlacedBy::Driver,
        };
        Ok((Box::new(place), lock))
    }

    /// Frees the requested interface name if an earlier endpoint has that name in the sandbox but
    /// its interface is gone. The earlier endpoint then leaves the sandbox.
    ///
    /// This happens if the namespace was recreated at the same path, or its owner deleted the
    /// interface.
    async fn leave_vanished(&self, request: &EndpointJoin) -> Answer<()> {
        let Some(ifname) = request.ifname.clone() else { return Ok(()) };
        let netns = request.netns.clone();
        let here = self.core.with_endpoints(move |all| {
            let here = all.in_sandbox(&netns).filter(|(_, sandbox)| {
                sandbox.ifname == ifname && sandbox.placed_by == PlacedBy::Driver
            });
            here.map(|(e, sandbox)| (e.clone(), sandbox.clone())).collect::<Vec<_>>()
        });
        for (endpoint, sandbox) in here.await? {
            if self.third_party.drives(endpoint.id)
                || is_among(&links(&open(&request.netns)?).await?, &endpoint, &sandbox)
            {
                continue;
            }
            let id: EndpointId = endpoint.id;
            tracing::info!(endpoint = %id, netns = request.netns, "endpoint's interface is gone");
            requests::command(&self.core, id, EndpointCommand::Leave(Leave::Lost)).await?;
        }
        Ok(())
    }
}

/// Whether a namespace has a default route.
async fn is_routed(namespace: &Namespace) -> Answer<bool> {
    let is_routed = async { route::has_default(&mut Connection::open(namespace).await?).await };
    is_routed.await.map_err(|error| {
        ControlError::internal(format!("cannot read the namespace's routes: {error}"))
    })
}

/// Checks that the namespace exists and that the interface name is free in it.
pub(crate) async fn check_join(request: &EndpointJoin) -> Answer<()> {
    let namespace = open(&request.netns)?;
    match &request.ifname {
        Some(name) => checked_ifname(&namespace, name.clone()).await.map(drop),
        None => Ok(()),
    }
}

/// Checks that a namespace path is absolute.
fn check_path(path: &str) -> Answer<()> {
    if !path.starts_with('/') {
        return Err(ControlError::invalid(format!("namespace path `{path}` is not absolute"))
            .with_hint("give a path such as /run/netns/web or /proc/42/ns/net"));
    }
    Ok(())
}

/// Resolves symlinks in the directory part, so that `/var/run` and `/run` name the same sandbox.
/// The last component is kept, because a namespace link in `/proc` does not resolve to a path.
fn resolve_parent(path: &str) -> String {
    let path = std::path::Path::new(path);
    if !path.is_absolute() {
        return path.to_string_lossy().into_owned();
    }
    let directory = path.parent().and_then(|above| above.canonicalize().ok());
    let whole = directory.zip(path.file_name()).map(|(directory, name)| directory.join(name));
    whole.as_deref().unwrap_or(path).to_string_lossy().into_owned()
}

/// Opens a namespace, or returns why the path has none.
///
/// # Errors
/// The agent lacks the resources to find out.
pub(crate) fn find(path: &str) -> Answer<Result<Namespace, NetlinkError>> {
    match Namespace::open(path) {
        Err(error) if is_shortage(error.errno()) => Err(ControlError::internal(error.to_string())),
        opened => Ok(opened),
    }
}

pub(crate) fn open(path: &str) -> Answer<Namespace> {
    check_path(path)?;
    let namespace = find(path)?.map_err(|error| {
        ControlError::not_found(error.to_string()).with_hint(
            "`ip netns add NAME` creates one under /run/netns; --pid uses a process's namespace",
        )
    })?;
    if is_host(&namespace) {
        return Err(ControlError::forbidden(format!(
            "namespace `{path}` is the host's own; attaching it would change the host's routes"
        ))
        .with_hint("use a container's namespace, or create one with `ip netns add NAME`"));
    }
    Ok(namespace)
}

/// Returns whether this is the agent's own namespace. The check needs no free descriptor.
pub(crate) fn is_host(namespace: &Namespace) -> bool {
    std::fs::metadata("/proc/thread-self/ns/net").is_ok_and(|host| host.ino() == namespace.inode())
}

pub(crate) async fn interfaces(namespace: &Namespace) -> Answer<Vec<String>> {
    Ok(links(namespace).await?.into_iter().map(|link| link.name).collect())
}

async fn links(namespace: &Namespace) -> Answer<Vec<Link>> {
    let read = async { link::list(&mut Connection::open(namespace).await?).await };
    read.await.map_err(|error| {
        ControlError::internal(format!("cannot list the namespace's interfaces: {error}"))
    })
}

/// Returns whether the endpoint's interface is among `links`, by name or, if renamed, by MAC
/// address.
pub(crate) fn is_among(links: &[Link], endpoint: &Endpoint, sandbox: &Sandbox) -> bool {
    links.iter().any(|link| link.name == sandbox.ifname || link.mac == endpoint.mac)
}

async fn checked_ifname(namespace: &Namespace, name: String) -> Answer<String> {
    let fits = |c: char| c.is_ascii_graphic() && c != '/' && c != ':';
    if name.is_empty() || name.len() > 15 || !name.chars().all(fits) || name == "." || name == ".."
    {
        return Err(ControlError::invalid(format!("`{name}` is not a valid interface name"))
            .with_hint("use 1 to 15 letters or digits, such as eth0"));
    }
    if interfaces(namespace).await?.contains(&name) {
        return Err(ControlError::conflict(format!(
            "interface `{name}` already exists in that namespace"
        ))
        .with_hint("choose another --ifname, or omit it to use the first free name"));
    }
    Ok(name)
}

async fn free_ifname(namespace: &Namespace) -> Answer<String> {
    let taken = interfaces(namespace).await?;
    (0..INTERFACES_MAX)
        .map(|number| format!("eth{number}"))
        .find(|name| !taken.contains(name))
        .ok_or_else(|| ControlError::unavailable("no interface name is left in that namespace"))
}
