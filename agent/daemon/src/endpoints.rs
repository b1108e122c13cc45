//! Endpoint operations for the CLI and CNI runtimes. Each becomes one request to the node, together
//! with the host state that the node cannot read (namespaces, interfaces).

use ipnetwork::IpNetwork;
use weft_agent_client::network_options::has_resolver;
use weft_api::control::{
    AttachRequest, ControlError, DetachRequest, EndpointCreate, EndpointJoin, EndpointResource,
    ListFilter, SandboxId,
};
use weft_api::{Definition, EndpointId, NetworkId};
use weft_node::endpoints::{
    AddressPlan, Call, Container, End, Endpoint, EndpointCommand, Endpoints, FamilyPolicy, Leave,
    Make, Reply,
};

use super::Controller;
use crate::control::{Answer, EndpointRef, ErrorKind, NetworkRef, resolve};

/// Maximum length of an endpoint name, in bytes.
const NAME_BYTES_MAX: usize = 128;

/// The parameters of a new endpoint.
pub(super) struct EndpointSpec {
    pub(super) request: EndpointCreate,
    /// Ranges for automatically allocated addresses, at most one per family. The default is the
    /// network's range.
    pub(super) ranges: Vec<IpNetwork>,
    /// How to handle an address family for which no address is requested.
    pub(super) unasked: FamilyPolicy,
    /// The CNI container that the endpoint belongs to.
    pub(super) container: Option<Container>,
}

impl EndpointSpec {
    const fn of(request: EndpointCreate) -> Self {
        Self { request, ranges: Vec::new(), unasked: FamilyPolicy::Given, container: None }
    }
}

impl Controller {
    /// Reads this node's endpoints. Outside a cluster there are none.
    pub(crate) async fn endpoints<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Endpoints) -> T + Send + 'static,
    ) -> Answer<T> {
        self.core.with_endpoints(read).await
    }

    pub(crate) async fn list_endpoints(
        &self,
        network: Option<NetworkRef>,
        filter: ListFilter,
    ) -> Answer<Vec<EndpointResource>> {
        let only = match network {
            Some(network) => Some(self.definition(&network).await?.id),
            None => None,
        };
        let is_listed = move |endpoint: &&Endpoint| {
            only.is_none_or(|network| endpoint.network == network)
                && filter.matches(&endpoint.id.to_string(), &endpoint.name)
        };
        let listed = self.endpoints(move |all| {
            all.all().filter(is_listed).map(Endpoint::resource).collect::<Vec<_>>()
        });
        let mut endpoints = listed.await?;
        endpoints
            .sort_by(|one, other| (&one.network, &one.name).cmp(&(&other.network, &other.name)));
        Ok(endpoints)
    }

    /// Finds an endpoint of this node by id, prefix, name, or `NETWORK/NAME`.
    pub(crate) async fn find_endpoint(
        &self,
        network: Option<&NetworkRef>,
        endpoint: &EndpointRef,
    ) -> Answer<Endpoint> {
        let (in_text, name) = endpoint.parts();
        let only = match network.or(in_text.as_ref()) {
            Some(network) => Some(self.definition(network).await?.id),
            None => None,
        };
        let name = name.to_owned();
        self.endpoints(move |all| {
            let here = || all.all().filter(|e| only.is_none_or(|network| e.network == network));
            let named = resolve("endpoint", &name, here(), |e| (e.id.to_string(), e.name.clone()));
            // Endpoint names and ids take precedence over container names.
            let called = here().filter(|e| e.hostnames().contains(&name));
            let found = match named {
                Err(error) if error.kind == ErrorKind::NotFound => {
                    resolve("endpoint", &name, called, |e| (e.id.to_string(), name.clone()))
                }
                named => named,
            };
            found.cloned()
        })
        .await?
    }

    pub(crate) async fn create_endpoint(
        &self,
        network: &NetworkRef,
        request: EndpointCreate,
    ) -> Answer<Endpoint> {
        let definition = self.definition(network).await?;
        self.make_endpoint(&definition, EndpointSpec::of(request), None).await
    }

    pub(crate) async fn attach_endpoint(&self, request: AttachRequest) -> Answer<EndpointResource> {
        let definition = self.definition(&NetworkRef::new(request.network.clone())).await?;
        let (create, join) = request.into_steps();
        let made = self.make_endpoint(&definition, EndpointSpec::of(create), Some(join)).await?;
        Ok(made.resource())
    }

    /// Creates an endpoint, and joins it to the sandbox if one is given. A failure undoes all
    /// steps.
    pub(super) async fn make_endpoint(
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
        let make = Make {
            id: fresh_endpoint()?,
            network: definition.id,
            name: request.name,
            addresses,
            mac: request.mac,
            options: request.options,
            engine: None,
            container,
            place,
        };
        let made = self.ask_for_endpoint(|node, call, now| node.make_endpoint(make, call, now));
        let made = made.await?;
        drop(lock);
        self.wait_until_usable(&made).await;
        Ok(made)
    }

    /// Sends a command to an endpoint, and waits until it completes.
    pub(super) async fn order(&self, id: EndpointId, order: EndpointCommand) -> Answer<Reply> {
        self.ask(move |node, call, now| node.order(id, order, Some(call), now)).await
    }

    /// Sends a request to this node's state machine, and returns the endpoint in the reply.
    pub(super) async fn ask_for_endpoint(
        &self,
        ask: impl FnOnce(&mut weft_node::Node, Call, std::time::Instant) + Send + 'static,
    ) -> Answer<Endpoint> {
        let Reply::Endpoint(endpoint) = self.ask(ask).await? else {
            return Err(ControlError::internal("unexpected reply to an endpoint request"));
        };
        Ok(*endpoint)
    }

    pub(crate) async fn join_endpoint(
        &self,
        endpoint: Endpoint,
        request: EndpointJoin,
    ) -> Answer<Endpoint> {
        if let Some(sandbox) = &endpoint.sandbox {
            return Err(ControlError::forbidden(format!(
                "endpoint `{}` is already joined to sandbox `{}`",
                endpoint.name, sandbox.key
            ))
            .with_hint(format!("run `weft endpoint leave {}` first", endpoint.id)));
        }
        let (place, _lock) = self.prepare_join(request, endpoint.container.is_some()).await?;
        let (id, order) = (endpoint.id, EndpointCommand::Join(place));
        let joined =
            self.ask_for_endpoint(move |node, call, now| node.order(id, order, Some(call), now));
        let joined = joined.await?;
        self.wait_until_usable(&joined).await;
        Ok(joined)
    }

    /// Waits until DNS and policies work for an endpoint, whose container may connect at once.
    async fn wait_until_usable(&self, joined: &Endpoint) {
        self.enforcer.admit(joined.network).await;
        let network = self.definition_of(joined.network).await.ok().flatten();
        if let Some(sandbox) = &joined.sandbox
            && network.as_ref().is_none_or(has_resolver)
        {
            self.dns.serves(&sandbox.key).await;
        }
    }

    pub(crate) async fn leave_endpoint(
        &self,
        id: EndpointId,
        sandbox: Option<SandboxId>,
    ) -> Answer<()> {
        self.order(id, EndpointCommand::Leave(Leave::Its(sandbox))).await.map(drop)
    }

    /// Deletes an endpoint that is not joined to a sandbox.
    pub(crate) async fn remove_endpoint(&self, id: EndpointId) -> Answer<()> {
        self.order(id, EndpointCommand::End(End::Apart)).await.map(drop)
    }

    pub(crate) async fn detach_endpoint(&self, request: DetachRequest) -> Answer<()> {
        let endpoint = self.find_endpoint(None, &EndpointRef::new(request.endpoint)).await?;
        self.order(endpoint.id, EndpointCommand::End(End::Always)).await.map(drop)
    }

    /// Lists the endpoints of a network.
    pub(super) async fn endpoints_of(&self, network: NetworkId) -> Answer<Vec<Endpoint>> {
        self.endpoints(move |all| all.of(network).cloned().collect()).await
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

/// Generates a random endpoint id.
pub(super) fn fresh_endpoint() -> Answer<EndpointId> {
    super::random().map(EndpointId::from_bytes)
}
