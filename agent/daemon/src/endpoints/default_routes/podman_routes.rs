//! Chooses the default routes of a podman container (ADR 98).
//!
//! netavark sets up a container's networks in a random order, so the choice depends only on the set
//! of networks. In each address family, the first Weft network by name provides the default route,
//! which takes precedence over the routes of podman's own networks.

use weft_agent_client::runtimes::PODMAN_PREFIX;
use weft_api::Definition;
use weft_api::control::AgentError;
use weft_collections::SharedSort;
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::{link, route};
use weft_node::endpoints::{Container, Endpoint, Sandbox};

use super::{DefaultRoutes, Member, gateway_of, of, slot};
use crate::control::Answer;
use crate::endpoints::{is_among, links, open};
use crate::runtime::locks::LockKey;

/// The endpoint option of a network with `no_default_route`.
const OPT_OUT: &str = "weft.endpoint.no_default_route";
/// netavark's routes have the metric 100. Weft's have the kernel's default, which is 0 for IPv4 but
/// 1024 for IPv6.
const IPV6_METRIC: u32 = 1;

/// Whether this module chooses the default routes of an endpoint.
pub(crate) fn is_candidate(definition: &Definition, container: Option<&Container>) -> bool {
    Definition::is_built_in(&definition.driver)
        && container.is_some_and(|it| it.configuration.starts_with(PODMAN_PREFIX))
}

/// Returns the option that keeps an endpoint from providing default routes.
pub(crate) fn opt_out() -> (String, String) {
    (OPT_OUT.to_owned(), true.to_string())
}

impl DefaultRoutes {
    /// Chooses the routes again after an endpoint has joined, and returns its new state.
    pub(crate) async fn admit(&self, joined: &Endpoint) -> Answer<Endpoint> {
        let left = || AgentError::unavailable("the container was detached during its setup");
        let (id, key) = (joined.id, &joined.sandbox.as_ref().ok_or_else(left)?.key);
        let _lock = self.locks.lock(LockKey::Namespace(key.clone())).await;
        self.elect(key).await?;
        self.core.read_endpoints(move |all| all.get(id).cloned()).await?.ok_or_else(left)
    }

    /// Moves the default routes and the ports to the chosen endpoints. The caller holds the lock of
    /// the namespace.
    pub(super) async fn elect(&self, key: &str) -> Answer<()> {
        let mut members = self.members(key.to_owned()).await?;
        if !members.iter().any(|(network, it, _)| is_candidate(network, it.container.as_ref())) {
            return Ok(());
        }
        let links = links(&open(key)?).await?;
        members.retain(|(_, endpoint, sandbox)| is_among(&links, endpoint, sandbox));
        for (endpoint, sandbox) in changes(members) {
            self.apply(&endpoint, &sandbox).await?;
            prefer_ipv6_route(&sandbox).await?;
        }
        Ok(())
    }
}

/// Returns the new states of the endpoints whose gateways change. An endpoint releases its ports
/// before another one publishes them.
fn changes(mut members: Vec<Member>) -> Vec<(Endpoint, Sandbox)> {
    members.shared_sort_by(|(one, _, its), (other, _, others)| {
        (&one.name, &its.ifname).cmp(&(&other.name, &others.ifname))
    });
    // Routes stay with other kinds of endpoints, and with the first endpoint of release 0.5.0.
    let (candidates, fixed): (Vec<_>, Vec<_>) =
        members.into_iter().partition(|(network, it, its)| {
            is_candidate(network, it.container.as_ref()) && !its.default_route
        });
    let mut taken =
        Vec::from_iter(fixed.iter().flat_map(|(.., it)| of(it)).map(|it| it.to.is_ipv4()));
    let (mut releases, mut grants) = (Vec::new(), Vec::new());
    for (definition, endpoint, before) in candidates {
        let (mut after, mut kept) = (before.clone(), before.clone());
        let is_willing = !definition.internal && !endpoint.options.contains_key(OPT_OUT);
        for address in endpoint.addresses().map(|address| address.ip()) {
            let is_ipv4 = address.is_ipv4();
            let gateway = gateway_of(&definition, address);
            let gateway = gateway.filter(|_| is_willing && !taken.contains(&is_ipv4));
            *slot(&mut after, is_ipv4) = gateway;
            match gateway {
                Some(_) => taken.push(is_ipv4),
                None => *slot(&mut kept, is_ipv4) = None,
            }
        }
        if after != kept {
            grants.push((endpoint.clone(), after));
        }
        if kept != before {
            releases.push((endpoint, kept));
        }
    }
    releases.extend(grants);
    releases
}

async fn prefer_ipv6_route(sandbox: &Sandbox) -> Answer<()> {
    let Some(gateway) = sandbox.gateway_ipv6 else { return Ok(()) };
    let namespace = open(&sandbox.key)?;
    let set = async {
        let mut inside = Connection::open(&namespace).await?;
        let index = link::get(&mut inside, &sandbox.ifname).await?.index;
        route::replace_default(&mut inside, index, gateway, IPV6_METRIC).await
    };
    set.await.map_err(|error| {
        AgentError::internal(format!("cannot set the routes of `{}`: {error}", sandbox.key))
    })
}
