//! Endpoint operations for the CLI and CNI runtimes. Each becomes one request to the node, together
//! with the host state that the node cannot read (namespaces, interfaces).

use std::net::IpAddr;
use std::sync::Arc;

use ipnetwork::IpNetwork;
use weft_agent_client::network_options::has_resolver;
use weft_api::control::{
    AttachRequest, ControlError, DetachRequest, EndpointCreate, EndpointJoin, EndpointResource,
    ListFilter, SandboxId,
};
use weft_api::{Definition, EndpointId};
use weft_collections::SharedSort;
use weft_node::endpoints::{
    AddressPlan, Container, CreateEndpoint, End, Endpoint, EndpointCommand, FamilyPolicy, Leave,
};

use crate::control::{Answer, EndpointRef, ErrorKind, NetworkRef, resolve};
use crate::core::CoreHandle;
use crate::core::definitions::Definitions;
use crate::core::identity::random_endpoint_id;
use crate::drivers::third_party::ThirdParty;
use crate::endpoints::dns_state::DnsState;
use crate::networks::requests;
use crate::policies::enforcer::Enforcer;
use crate::runtime::locks::ResourceLocks;

pub(crate) mod attachments;
mod container_ids;
pub(crate) mod dns_state;
pub(crate) mod docker;
pub(crate) mod sandboxes;

/// Maximum length of an endpoint name, in bytes.
const NAME_BYTES_MAX: usize = 128;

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
        let listed = self.core.with_endpoints(move |all| {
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
            .with_endpoints(move |all| {
                let here = || all.all().filter(|e| only.is_none_or(|network| e.network == network));
                let named =
                    resolve("endpoint", &name, here(), |e| (e.id.to_string(), e.name.clone()));
                // Endpoint names and ids take precedence over container names.
                let called = here().filter(|e| e.hostnames().contains(&name));
                let found = match named {
                    Err(error) if error.kind == ErrorKind::NotFound => {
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
                    Err(error) if error.kind == ErrorKind::NotFound => {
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
            return Err(ControlError::invalid(what));
        }
        request.name.as_deref().map_or(Ok(()), check_name)?;
        // Validate the sandbox before an address is allocated.
        let entrance = match join {
            Some(join) => Some(self.prepare_join(join, container.is_some()).await?),
            None => None,
        };
        let (place, lock) = entrance.unzip();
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
            return Err(ControlError::forbidden(format!(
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
        requests::command(&self.core, id, EndpointCommand::Leave(Leave::Its(sandbox)))
            .await
            .map(drop)
    }

    /// Deletes an endpoint that is not joined to a sandbox.
    pub(crate) async fn delete(&self, id: EndpointId) -> Answer<()> {
        requests::command(&self.core, id, EndpointCommand::End(End::Apart)).await.map(drop)
    }

    pub(crate) async fn detach(&self, request: DetachRequest) -> Answer<()> {
        let endpoint = self.find(None, &EndpointRef::new(request.endpoint)).await?;
        requests::command(&self.core, endpoint.id, EndpointCommand::End(End::Always))
            .await
            .map(drop)
    }

    /// Sets the services' virtual addresses for which the endpoint is a load balancing backend.
    pub(crate) async fn set_served(
        &self,
        endpoint: EndpointId,
        addresses: Vec<IpAddr>,
    ) -> Answer<()> {
        requests::command(&self.core, endpoint, EndpointCommand::Serve(addresses)).await.map(drop)
    }
}

fn check_name(name: &str) -> Answer<()> {
    let fits = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
    if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.chars().all(fits) {
        return Err(ControlError::invalid(format!("endpoint name `{name}` is not allowed"))
            .with_hint(format!("use 1 to {NAME_BYTES_MAX} letters, digits, `_`, `.` and `-`")));
    }
    Ok(())
}
