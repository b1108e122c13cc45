//! Endpoints, as the command line and CNI runtimes ask for them: their words become one request to
//! the node, with what only this host can tell (namespaces, interfaces).

use ipnetwork::IpNetwork;
use weft_api::control::{
    AttachRequest, ControlError, DetachRequest, EndpointCreate, EndpointJoin, EndpointResource,
    ListFilter, SandboxId,
};
use weft_api::{Definition, EndpointId, NetworkId};
use weft_node::endpoints::{
    Call, Container, End, Endpoint, Endpoints, Leave, Make, Order, Reply, Unasked, Wanted,
};

use super::Controller;
use crate::control::{Answer, EndpointRef, ErrorKind, NetworkRef, resolve};

/// Longest name of an endpoint, in bytes.
const NAME_BYTES_MAX: usize = 128;

/// What is asked of an endpoint to be made.
pub(super) struct Making {
    pub(super) request: EndpointCreate,
    /// Where addresses that nobody asked for come from, at most one range of each family; without
    /// one, the network's.
    pub(super) ranges: Vec<IpNetwork>,
    /// What becomes of a family of which no address is asked for.
    pub(super) unasked: Unasked,
    /// Whose interface it is to be.
    pub(super) container: Option<Container>,
}

impl Making {
    const fn of(request: EndpointCreate) -> Self {
        Self { request, ranges: Vec::new(), unasked: Unasked::Given, container: None }
    }
}

impl Controller {
    /// Reads the endpoints of this node. One that is in no cluster has none.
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
            // What a container is called takes no other endpoint's name or id.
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
        self.make_endpoint(&definition, Making::of(request), None).await
    }

    pub(crate) async fn attach_endpoint(&self, request: AttachRequest) -> Answer<EndpointResource> {
        let definition = self.definition(&NetworkRef::new(request.network.clone())).await?;
        let (create, join) = request.into_steps();
        let made = self.make_endpoint(&definition, Making::of(create), Some(join)).await?;
        Ok(made.resource())
    }

    /// Makes an endpoint, and joins it where a sandbox is given. It is whole then, or nothing of it
    /// is there.
    pub(super) async fn make_endpoint(
        &self,
        definition: &Definition,
        making: Making,
        join: Option<EndpointJoin>,
    ) -> Answer<Endpoint> {
        let Making { request, ranges, unasked, container } = making;
        let addresses = Wanted::of(definition, &request.addresses, &ranges, unasked)?;
        if let Some(mac) = request.mac
            && !mac.is_unicast()
        {
            let what = format!("MAC address `{mac}` is not one interface's");
            return Err(ControlError::invalid(what));
        }
        request.name.as_deref().map_or(Ok(()), check_name)?;
        // What this host refuses is refused before an address is taken.
        let entrance = match join {
            Some(join) => Some(self.look_into(join, container.is_some()).await?),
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
        self.lookups_answered(&made).await;
        Ok(made)
    }

    /// Gives an order to an endpoint, and waits until it is carried out.
    pub(super) async fn order(&self, id: EndpointId, order: Order) -> Answer<Reply> {
        self.ask(move |node, call, now| node.order(id, order, Some(call), now)).await
    }

    /// Asks the node for an endpoint.
    pub(super) async fn ask_for_endpoint(
        &self,
        ask: impl FnOnce(&mut weft_node::Node, Call, std::time::Instant) + Send + 'static,
    ) -> Answer<Endpoint> {
        let Reply::Endpoint(endpoint) = self.ask(ask).await? else {
            return Err(ControlError::internal("an endpoint was asked for, and none was answered"));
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
                "endpoint `{}` is joined to sandbox `{}` already",
                endpoint.name, sandbox.key
            ))
            .with_hint("`weft endpoint leave` first"));
        }
        let (place, _lock) = self.look_into(request, endpoint.container.is_some()).await?;
        let (id, order) = (endpoint.id, Order::Join(place));
        let joined =
            self.ask_for_endpoint(move |node, call, now| node.order(id, order, Some(call), now));
        let joined = joined.await?;
        self.lookups_answered(&joined).await;
        Ok(joined)
    }

    /// Waits until an endpoint's sandbox can look names up: its user may do so at once.
    async fn lookups_answered(&self, joined: &Endpoint) {
        if let Some(sandbox) = &joined.sandbox {
            self.dns.serves(&sandbox.key).await;
        }
    }

    pub(crate) async fn leave_endpoint(
        &self,
        id: EndpointId,
        sandbox: Option<SandboxId>,
    ) -> Answer<()> {
        self.order(id, Order::Leave(Leave::Its(sandbox))).await.map(drop)
    }

    /// Deletes an endpoint that is in no sandbox.
    pub(crate) async fn remove_endpoint(&self, id: EndpointId) -> Answer<()> {
        self.order(id, Order::End(End::Apart)).await.map(drop)
    }

    pub(crate) async fn detach_endpoint(&self, request: DetachRequest) -> Answer<()> {
        let endpoint = self.find_endpoint(None, &EndpointRef::new(request.endpoint)).await?;
        self.order(endpoint.id, Order::End(End::Always)).await.map(drop)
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

/// The id of an endpoint to come.
pub(super) fn fresh_endpoint() -> Answer<EndpointId> {
    super::random().map(EndpointId::from_bytes)
}
