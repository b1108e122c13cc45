//! Endpoint operations for the CLI, CNI runtimes (`attachments`) and Docker (`docker`). Each
//! becomes one request to the node, with the host state that the node cannot read (namespaces,
//! interfaces).

use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use ipnetwork::IpNetwork;
use weft_agent_client::network_options::has_resolver;
use weft_api::control::{
    AgentError, AttachRequest, DetachRequest, EndpointCreate, EndpointJoin, EndpointResource,
    ListFilter, SandboxId,
};
use weft_api::{Definition, EndpointId, Mac};
use weft_collections::SharedSort;
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::error::NetlinkError;
use weft_datapath::kernel::link::{self, Link};
use weft_datapath::kernel::namespace::Namespace;
use weft_datapath::kernel::route;
use weft_node::endpoints::{
    AddressPlan, Container, CreateEndpoint, End, Endpoint, EndpointCommand, FamilyPolicy, Leave,
    Place, PlacedBy, Sandbox,
};

use crate::control::{Answer, EndpointRef, ErrorKind, NetworkRef, resolve};
use crate::core::CoreHandle;
use crate::core::definitions::Definitions;
use crate::core::identity::random_endpoint_id;
use crate::drivers::third_party::ThirdParty;
use crate::networks::requests;
use crate::policies::enforcer::Enforcer;
use crate::runtime::boot::host_boot;
use crate::runtime::errors::is_shortage;
use crate::runtime::locks::{LockGuard, LockKey, ResourceLocks};
use default_routes::{DefaultRoutes, podman_routes};
use dns_state::DnsState;

pub(crate) mod attachments;
mod container_ids;
pub(crate) mod default_routes;
pub(crate) mod dns_state;
pub(crate) mod docker;

/// Maximum length of an endpoint name, in bytes.
const NAME_BYTES_MAX: usize = 128;
/// Maximum number of automatically named interfaces in a sandbox.
const INTERFACES_MAX: usize = 256;

/// The parameters of a new endpoint.
pub(crate) struct EndpointSpec {
    pub(crate) request: EndpointCreate,
    /// Ranges for automatically allocated addresses, at most one per family. The default is the
    /// network's range.
    pub(crate) ranges: Vec<IpNetwork>,
    /// How to handle an address family for which no address is requested.
    pub(crate) unasked: FamilyPolicy,
    /// The CNI container that the endpoint belongs to.
    pub(crate) container: Option<Container>,
}

impl EndpointSpec {
    const fn of(request: EndpointCreate) -> Self {
        Self { request, ranges: Vec::new(), unasked: FamilyPolicy::Given, container: None }
    }
}

/// Creates and deletes this node's endpoints, and joins them to sandboxes.
#[derive(Debug)]
pub(crate) struct Endpoints {
    pub(crate) core: CoreHandle,
    pub(crate) locks: ResourceLocks,
    pub(crate) dns: Arc<DnsState>,
    pub(crate) enforcer: Arc<Enforcer>,
    pub(crate) third_party: Arc<ThirdParty>,
    pub(crate) definitions: Arc<Definitions>,
    pub(crate) default_routes: Arc<DefaultRoutes>,
}

impl Endpoints {
    pub(crate) async fn list(
        &self,
        network: Option<NetworkRef>,
        filter: ListFilter,
    ) -> Answer<Vec<EndpointResource>> {
        let only = match network {
            Some(network) => Some(self.definitions.resolve(&network).await?.id),
            None => None,
        };
        let is_listed = move |endpoint: &&Endpoint| {
            only.is_none_or(|network| endpoint.network == network)
                && filter.matches(&endpoint.id.to_string(), &endpoint.name)
        };
        let listed = self.core.read_endpoints(move |all| {
            all.all().filter(is_listed).map(Endpoint::resource).collect::<Vec<_>>()
        });
        let mut endpoints = listed.await?;
        endpoints.shared_sort_by(|one, other| {
            (&one.network, &one.name).cmp(&(&other.network, &other.name))
        });
        Ok(endpoints)
    }

    /// Finds an endpoint of this node by id, prefix, name, or `NETWORK/NAME`.
    pub(crate) async fn find(
        &self,
        network: Option<&NetworkRef>,
        endpoint: &EndpointRef,
    ) -> Answer<Endpoint> {
        let (in_text, name) = endpoint.parts();
        let only = match network.or(in_text.as_ref()) {
            Some(network) => Some(self.definitions.resolve(network).await?.id),
            None => None,
        };
        let (name, network) = (name.to_owned(), network.cloned().or(in_text));
        self.core
            .read_endpoints(move |all| {
                let here = || all.all().filter(|e| only.is_none_or(|network| e.network == network));
                let named =
                    resolve("endpoint", &name, here(), |e| (e.id.to_string(), e.name.clone()));
                // Endpoint names and ids take precedence over container names.
                let called = here().filter(|e| e.hostnames().contains(&name));
                let found = match named {
                    Err(error) if error.kind() == ErrorKind::NotFound => {
                        resolve("endpoint", &name, called, |e| (e.id.to_string(), name.clone()))
                    }
                    named => named,
                };
                // An endpoint keeps its `NETWORK/NAME` when its network loses that name to another.
                let is_meant = |e: &&Endpoint| {
                    network.as_ref().is_some_and(|network| e.network_name == network.as_str())
                        && (e.name == name || e.id.to_string() == name)
                };
                match found {
                    Err(error) if error.kind() == ErrorKind::NotFound => {
                        all.all().find(is_meant).cloned().ok_or(error)
                    }
                    found => found.cloned(),
                }
            })
            .await?
    }

    pub(crate) async fn create(
        &self,
        network: &NetworkRef,
        request: EndpointCreate,
    ) -> Answer<Endpoint> {
        let definition = self.definitions.resolve(network).await?;
        self.create_from_spec(&definition, EndpointSpec::of(request), None).await
    }

    pub(crate) async fn attach(&self, request: AttachRequest) -> Answer<EndpointResource> {
        let definition =
            self.definitions.resolve(&NetworkRef::new(request.network.clone())).await?;
        let (create, join) = request.into_steps();
        let made = self.create_from_spec(&definition, EndpointSpec::of(create), Some(join)).await?;
        Ok(made.resource())
    }

    /// Creates an endpoint, and joins it to the sandbox if one is given. A failure undoes all
    /// steps.
    pub(crate) async fn create_from_spec(
        &self,
        definition: &Definition,
        spec: EndpointSpec,
        join: Option<EndpointJoin>,
    ) -> Answer<Endpoint> {
        let EndpointSpec { request, ranges, unasked, container } = spec;
        let addresses = AddressPlan::of(definition, &request.addresses, &ranges, unasked)?;
        if let Some(mac) = request.mac
            && !mac.is_unicast()
        {
            let what = format!("MAC address `{mac}` is not a unicast address");
            return Err(AgentError::invalid(what));
        }
        request.name.as_deref().map_or(Ok(()), check_name)?;
        // Validate the sandbox before an address is allocated.
        let entrance = match join {
            Some(join) => Some(self.prepare_join(join, container.is_some()).await?),
            None => None,
        };
        let (mut place, lock) = entrance.unzip();
        if let Some(place) = &mut place {
            place.default_route &= !podman_routes::is_candidate(definition, container.as_ref());
        }
        let make = CreateEndpoint {
            id: random_endpoint_id()?,
            network: definition.id,
            name: request.name,
            addresses,
            mac: request.mac,
            options: request.options,
            engine: None,
            container,
            place,
        };
        let made = requests::submit_for_endpoint(&self.core, |node, call, now| {
            node.make_endpoint(make, call, now)
        });
        let made = made.await?;
        drop(lock);
        self.wait_until_usable(&made).await;
        Ok(made)
    }

    pub(crate) async fn join(&self, endpoint: Endpoint, request: EndpointJoin) -> Answer<Endpoint> {
        if let Some(sandbox) = &endpoint.sandbox {
            return Err(AgentError::forbidden(format!(
                "endpoint `{}` is already joined to sandbox `{}`",
                endpoint.name, sandbox.key
            ))
            .with_hint(format!("run `weft endpoint leave {}` first", endpoint.id)));
        }
        let (place, _lock) = self.prepare_join(request, endpoint.container.is_some()).await?;
        let (id, order) = (endpoint.id, EndpointCommand::Join(place));
        let joined = requests::submit_for_endpoint(&self.core, move |node, call, now| {
            node.order(id, order, Some(call), now)
        });
        let joined = joined.await?;
        self.wait_until_usable(&joined).await;
        Ok(joined)
    }

    /// Waits until DNS and policies work for an endpoint, whose container may connect at once.
    async fn wait_until_usable(&self, joined: &Endpoint) {
        self.enforcer.admit(joined.network).await;
        let network = self.definitions.get(joined.network).await.ok().flatten();
        if let Some(sandbox) = &joined.sandbox
            && network.as_ref().is_none_or(has_resolver)
        {
            self.dns.wait_until_served(&sandbox.key).await;
        }
    }

    pub(crate) async fn leave(&self, id: EndpointId, sandbox: Option<SandboxId>) -> Answer<()> {
        self.default_routes.disconnect(id, EndpointCommand::Leave(Leave::Its(sandbox))).await
    }

    /// Deletes an endpoint that is not joined to a sandbox.
    pub(crate) async fn delete(&self, id: EndpointId) -> Answer<()> {
        requests::command(&self.core, id, EndpointCommand::End(End::Apart)).await.map(drop)
    }

    pub(crate) async fn detach(&self, request: DetachRequest) -> Answer<()> {
        let endpoint = self.find(None, &EndpointRef::new(request.endpoint)).await?;
        self.default_routes.disconnect(endpoint.id, EndpointCommand::End(End::Always)).await
    }

    /// Locks and inspects the namespace that an endpoint is about to join. Other joins to the same
    /// namespace wait for the returned lock, so they see the interface and routes that this join
    /// adds.
    async fn prepare_join(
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
        let here = self.core.read_endpoints(move |all| {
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

fn check_name(name: &str) -> Answer<()> {
    let fits = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
    if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.chars().all(fits) {
        return Err(AgentError::invalid(format!("endpoint name `{name}` is not allowed"))
            .with_hint(format!("use 1 to {NAME_BYTES_MAX} letters, digits, `_`, `.` and `-`")));
    }
    Ok(())
}

/// Whether a namespace has a default route.
async fn is_routed(namespace: &Namespace) -> Answer<bool> {
    let is_routed = async { route::has_default(&mut Connection::open(namespace).await?).await };
    is_routed.await.map_err(|error| {
        AgentError::internal(format!("cannot read the namespace's routes: {error}"))
    })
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
        Err(error) if is_shortage(error.errno()) => Err(AgentError::internal(error.to_string())),
        opened => Ok(opened),
    }
}

pub(crate) fn open(path: &str) -> Answer<Namespace> {
    if !path.starts_with('/') {
        return Err(AgentError::invalid(format!("namespace path `{path}` is not absolute"))
            .with_hint("give a path such as /run/netns/web or /proc/42/ns/net"));
    }
    let namespace = find(path)?.map_err(|error| {
        AgentError::not_found(error.to_string()).with_hint(
            "`ip netns add NAME` creates one under /run/netns; --pid uses a process's namespace",
        )
    })?;
    if is_host(&namespace) {
        return Err(AgentError::forbidden(format!(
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
        AgentError::internal(format!("cannot list the namespace's interfaces: {error}"))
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
        return Err(AgentError::invalid(format!("`{name}` is not a valid interface name"))
            .with_hint("use 1 to 15 letters or digits, such as eth0"));
    }
    if interfaces(namespace).await?.contains(&name) {
        return Err(AgentError::conflict(format!(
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
        .ok_or_else(|| AgentError::unavailable("no interface name is left in that namespace"))
}
