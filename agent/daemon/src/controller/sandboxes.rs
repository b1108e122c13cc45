//! Sandboxes, as this host has them: the namespaces that endpoints are joined to, and what is in
//! them.

use weft_api::control::{ControlError, EndpointJoin};
use weft_api::{EndpointId, Mac};
use weft_node::endpoints::{Endpoint, Leave, Order, Place, PlacedBy, Sandbox};
use weft_overlay::netlink::link::{self, Link};
use weft_overlay::netlink::namespace::Namespace;
use weft_overlay::netlink::{connection::Connection, route};

use super::Controller;
use super::endpoints::fresh_endpoint;
use super::locks::{LockGuard, LockKey};
use crate::boot::host_boot;
use crate::control::Answer;

/// Interfaces a sandbox may have that were named by us.
const INTERFACES_MAX: usize = 256;

impl Controller {
    /// Looks into the namespace that an endpoint is to join. Whoever else joins it waits until the
    /// lock is dropped, and sees what is there then.
    pub(super) async fn look_into(
        &self,
        request: EndpointJoin,
        is_containers: bool,
    ) -> Answer<(Box<Place>, LockGuard)> {
        let request = EndpointJoin { netns: without_links(&request.netns), ..request };
        self.leave_vanished(&request).await?;
        let lock = self.locks.lock(LockKey::Namespace(request.netns.clone())).await;
        let namespace = open(&request.netns)?;
        let is_named = request.ifname.is_some();
        let ifname = match request.ifname {
            Some(name) => checked_ifname(&namespace, name).await?,
            None => free_ifname(&namespace).await?,
        };
        let there = links(&namespace).await?.into_iter().map(|link| (link.name, link.mac));
        // Another plugin's default route stays: a runtime attaches a container to several networks.
        let is_routed = is_containers && is_routed(&namespace).await?;
        let place = Place {
            key: request.netns,
            ifname,
            is_named,
            default_route: !is_routed,
            there: there.collect::<Vec<(String, Option<Mac>)>>(),
            id: fresh_endpoint()?.to_string(),
            boot: host_boot(),
            placed_by: PlacedBy::Driver,
        };
        Ok((Box::new(place), lock))
    }

    /// The namespace paths of the engine's containers.
    pub(crate) async fn engine_sandboxes(&self) -> Vec<String> {
        let paths = self.endpoints(|all| {
            let of_engine = all.all().filter(|endpoint| endpoint.engine.is_some());
            of_engine.filter_map(|one| Some(one.sandbox.as_ref()?.key.clone())).collect()
        });
        paths.await.unwrap_or_default()
    }

    /// The time to record for a new attachment. It increases strictly within a sandbox, whatever
    /// the clock does, because it is also the stored DNS search order.
    pub(super) async fn attachment_time(&self, sandbox: &str, now_s: u64) -> u64 {
        let key = sandbox.to_owned();
        let last = self.endpoints(move |all| {
            all.in_sandbox(&key).filter_map(|(_, sandbox)| sandbox.since_s).max()
        });
        last.await.ok().flatten().map_or(now_s, |last| now_s.max(last.saturating_add(1)))
    }

    /// Lets an endpoint leave whose interface is to be another's: its namespace was made anew at
    /// its path, or whoever has the namespace took the interface away and asks for it again.
    async fn leave_vanished(&self, request: &EndpointJoin) -> Answer<()> {
        let Some(ifname) = request.ifname.clone() else { return Ok(()) };
        let netns = request.netns.clone();
        let here = self.endpoints(move |all| {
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
            tracing::info!(endpoint = %id, netns = request.netns, "its interface is gone");
            self.order(id, Order::Leave(Leave::Lost)).await?;
        }
        Ok(())
    }
}

/// Whether a namespace has a default route.
async fn is_routed(namespace: &Namespace) -> Answer<bool> {
    let is_routed = async { route::has_default(&mut Connection::open(namespace).await?).await };
    is_routed.await.map_err(|error| {
        ControlError::internal(format!("the routes of the namespace were not read: {error}"))
    })
}

/// Checks that there is such a namespace and that the interface's name is free in it.
pub(super) async fn check_join(request: &EndpointJoin) -> Answer<()> {
    let namespace = open(&request.netns)?;
    match &request.ifname {
        Some(name) => checked_ifname(&namespace, name.clone()).await.map(drop),
        None => Ok(()),
    }
}

/// Checks the form of a namespace's path.
fn check_path(path: &str) -> Answer<()> {
    if !path.starts_with('/') {
        return Err(ControlError::invalid(format!("namespace path `{path}` is not absolute"))
            .with_hint("give a path such as /run/netns/web or /proc/42/ns/net"));
    }
    Ok(())
}

/// The path with its directories as they are: one namespace is one sandbox, also where /var/run
/// leads to /run. The last part stays, for what leads from /proc to a namespace is no path.
fn without_links(path: &str) -> String {
    let path = std::path::Path::new(path);
    if !path.is_absolute() {
        return path.to_string_lossy().into_owned();
    }
    let directory = path.parent().and_then(|above| above.canonicalize().ok());
    let whole = directory.zip(path.file_name()).map(|(directory, name)| directory.join(name));
    whole.as_deref().unwrap_or(path).to_string_lossy().into_owned()
}

pub(super) fn open(path: &str) -> Answer<Namespace> {
    check_path(path)?;
    let namespace = Namespace::open(path).map_err(|error| {
        ControlError::not_found(error.to_string()).with_hint(
            "`ip netns add NAME` makes one under /run/netns; --pid takes that of a process",
        )
    })?;
    if is_host(&namespace) {
        return Err(ControlError::forbidden(format!(
            "namespace `{path}` is that of this host, whose routes would change"
        ))
        .with_hint("give that of a container, or one that `ip netns add NAME` made"));
    }
    Ok(namespace)
}

/// Tells whether a namespace is the one the agent itself is in.
pub(super) fn is_host(namespace: &Namespace) -> bool {
    Namespace::current().is_ok_and(|host| host.inode() == namespace.inode())
}

pub(super) async fn interfaces(namespace: &Namespace) -> Answer<Vec<String>> {
    Ok(links(namespace).await?.into_iter().map(|link| link.name).collect())
}

async fn links(namespace: &Namespace) -> Answer<Vec<Link>> {
    let read = async { link::list(&mut Connection::open(namespace).await?).await };
    read.await.map_err(|error| {
        ControlError::internal(format!("interfaces of the namespace were not read: {error}"))
    })
}

/// Whether an endpoint's interface is there, under its name or, renamed, by its MAC address.
pub(super) fn is_among(links: &[Link], endpoint: &Endpoint, sandbox: &Sandbox) -> bool {
    links.iter().any(|link| link.name == sandbox.ifname || link.mac == endpoint.mac)
}

async fn checked_ifname(namespace: &Namespace, name: String) -> Answer<String> {
    let fits = |c: char| c.is_ascii_graphic() && c != '/' && c != ':';
    if name.is_empty() || name.len() > 15 || !name.chars().all(fits) || name == "." || name == ".."
    {
        return Err(ControlError::invalid(format!("`{name}` cannot name an interface"))
            .with_hint("use 1 to 15 letters or digits, such as eth0"));
    }
    if interfaces(namespace).await?.contains(&name) {
        return Err(ControlError::conflict(format!(
            "interface `{name}` exists already in that namespace"
        ))
        .with_hint("take another --ifname, or leave it out for the first free one"));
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
