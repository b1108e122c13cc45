//! Attachments: endpoints of CNI containers, found by configuration, container and interface.
//!
//! A runtime may repeat or abort a call, and may send DEL for an ADD whose response it never
//! received. Operations therefore lock their attachment key. Different keys do not block each
//! other. CNI STATUS uses only in-memory state, because runtimes poll every few seconds.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnetwork::IpNetwork;
use weft_agent_client::network_options::{self, EncryptionRequest};
use weft_agent_client::ports::PublishedAttachmentAdd;
use weft_agent_client::quorum::PAUSED;
use weft_agent_client::runtimes::is_allocation;
use weft_api::control::{
    AgentError, AttachmentAdd, AttachmentAddresses, AttachmentGc, AttachmentKey, AttachmentRef,
    AttachmentResource, AttachmentStatus, AttachmentsGone, Bandwidth, ClusterState, EndpointCreate,
    EndpointJoin, ErrorCode, NetworkCreate,
};
use weft_api::{Definition, EndpointId, Mac, NetworkId};
use weft_collections::{SharedSort, SortedSet};
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::error::NetlinkError;
use weft_datapath::kernel::namespace::Namespace;
use weft_datapath::kernel::{address, link, route};
use weft_ipam::{Holding, Space};
use weft_node::State;
use weft_node::endpoints::{Container, End, Endpoint, EndpointCommand, FamilyPolicy, Sandbox};

use super::default_routes::podman_routes;
use super::{EndpointSpec, Endpoints, checked_ifname, find, interfaces, open};
use crate::control::{Answer, ErrorKind};
use crate::core::CoreHandle;
use crate::core::cluster::is_isolated;
use crate::core::definitions::Definitions;
use crate::drivers::overlay_driver::options::{
    EGRESS_BURST, EGRESS_RATE, INGRESS_BURST, INGRESS_RATE,
};
use crate::host::WireGuard;
use crate::networks::{Networks, requests};
use crate::runtime::locks::{LockGuard, LockKey, ResourceLocks};
use crate::runtime::settings::Settings;

pub(crate) mod allocations;
mod directory_watch;
pub(crate) mod ports;
mod spooled_deletes;

/// Maximum length of a container id, in bytes.
const CONTAINER_BYTES_MAX: usize = 256;

/// An interface's state in the kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
struct InterfaceState {
    up: bool,
    mac: Option<Mac>,
    mtu: u32,
    addresses: BTreeSet<IpNetwork>,
    /// Next hops of the interface's default routes, in all routing tables.
    gateways: BTreeSet<IpAddr>,
}

/// Serves the calls of CNI runtimes.
#[derive(Debug)]
pub(crate) struct Attachments {
    pub(crate) core: CoreHandle,
    pub(crate) settings: Arc<Settings>,
    pub(crate) locks: ResourceLocks,
    pub(crate) definitions: Arc<Definitions>,
    pub(crate) wireguard: Arc<WireGuard>,
    pub(crate) networks: Arc<Networks>,
    pub(crate) endpoints: Arc<Endpoints>,
}

impl Attachments {
    /// Locks all attachments with this key, in any network.
    pub(super) async fn lock(&self, key: &AttachmentKey) -> LockGuard<LockKey> {
        self.locks.lock(LockKey::Attachment(key.clone())).await
    }

    pub(crate) async fn add(&self, request: PublishedAttachmentAdd) -> Answer<AttachmentResource> {
        let PublishedAttachmentAdd { attachment: request, names, ports, no_default_route, .. } =
            request;
        check_key(&request.key)?;
        let _lock = self.lock(&request.key).await;
        let own = reference_for(&request);
        self.delete_if_spooled(&own).await?;
        let AttachmentAdd { network, key, configuration, netns, addresses, mac, bandwidth } =
            request;
        let namespace = open(&netns).map_err(as_invalid_request)?;
        self.remove_stale(&own, &namespace).await?;
        // Create no network if the container has gone meanwhile, or its interface name is taken.
        checked_ifname(&open(&netns).map_err(as_invalid_request)?, key.ifname.clone()).await?;
        let origin = allocations::origin(&key, &netns);
        let join = EndpointJoin { netns, ifname: Some(key.ifname.clone()) };
        let definition = self.network_for(network).await?;
        let (asked, ranges, unasked) = match addresses {
            AttachmentAddresses::Network { wanted, ranges } => {
                (wanted, ranges, FamilyPolicy::Given)
            }
            AttachmentAddresses::Given { addresses } => {
                let addresses = addresses.iter().map(IpNetwork::ip).collect();
                (addresses, Vec::new(), FamilyPolicy::LeftOut)
            }
        };
        self.remove_stale_at(definition.id, asked.clone()).await?;
        // A third-party IPAM plugin manages its addresses itself.
        let is_ours = definition.ipam == crate::drivers::ipam_driver::NAME;
        let named = if is_ours { asked.clone() } else { Vec::new() };
        let container = Container { key, configuration, named, names };
        let mut options = ports::options(&definition, &ports)?;
        options.extend(bandwidth.map(limits).unwrap_or_default());
        // Third-party drivers would receive these options.
        if Definition::is_built_in(&definition.driver) {
            options.extend(origin.into_iter().chain(spooled_deletes::boot_option()));
            options.extend(no_default_route.then(podman_routes::opt_out));
        }
        let request = EndpointCreate { name: None, addresses: asked, mac, options };
        let spec = EndpointSpec { request, ranges, unasked, container: Some(container) };
        let mut joined = self.endpoints.create_from_spec(&definition, spec, Some(join)).await?;
        if podman_routes::is_candidate(&definition, joined.container.as_ref()) {
            match self.endpoints.default_routes.admit(&joined).await {
                Ok(routed) => joined = routed,
                Err(error) => return self.delete_locked(&own).await.and(Err(error)),
            }
        }
        attachment_of(&joined)
            .ok_or_else(|| AgentError::internal("the new attachment has no CNI container id"))
    }

    /// Deletes stale attachments with this key. A live attachment is a conflict, because CNI
    /// forbids a second ADD without a DEL in between. An allocation's is replaced, because the
    /// agent may have just restored it in the namespace that Nomad has created for this ADD.
    async fn remove_stale(&self, own: &AttachmentRef, namespace: &Namespace) -> Answer<()> {
        for there in self.attached(own).await? {
            if !is_allocation(&own.key.container_id) && is_present_in(&there, namespace).await? {
                return Err(AgentError::conflict(format!(
                    "container `{}` is already attached to network `{}` as `{}`",
                    own.key.container_id, there.network_name, own.key.ifname
                ))
                .with_hint("delete that attachment first"));
            }
            tracing::info!(endpoint = %there.id, "deleting stale attachment");
            self.delete_endpoint(there.id).await?;
        }
        Ok(())
    }

    /// Finds the network, or creates it if it does not exist.
    pub(crate) async fn network_for(&self, mut request: NetworkCreate) -> Answer<Definition> {
        network_options::settle_encryption(&mut request)?;
        if let Some(known) = self.known_network(&request).await? {
            return Ok(known);
        }
        let _lock = self.locks.lock(LockKey::Network(request.name.clone())).await;
        // Look again: the previous holder of the lock may have created the network.
        if let Some(known) = self.known_network(&request).await? {
            return Ok(known);
        }
        self.networks.get_or_create(request).await
    }

    /// Returns the network with the requested name, if known. Fails if its settings differ.
    async fn known_network(&self, request: &NetworkCreate) -> Answer<Option<Definition>> {
        let Some(known) = self.definitions.named(&request.name).await? else { return Ok(None) };
        let mut request = request.clone();
        if known.is_encrypted() && self.definitions.requires_encryption(&known.name).await? {
            request.options.retain(|key, value| {
                network_options::encryption(key, value) != EncryptionRequest::Unwanted
            });
        }
        if let Err(what) = check_matches(&known, &request) {
            return Err(AgentError::conflict(format!(
                "network `{}` already exists with a different {what}",
                known.name
            ))
            .with_hint(format!(
                "choose another name, or match the settings shown by `weft network inspect {}`",
                known.name
            )));
        }
        Ok(Some(known))
    }

    async fn attached(&self, of: &AttachmentRef) -> Answer<Vec<Endpoint>> {
        let of = of.clone();
        self.core
            .read_endpoints(move |all| {
                let named = all.of_containers().filter(|(endpoint, container)| {
                    of.names(&endpoint.network_name, &container.configuration, &container.key)
                });
                named.map(|(endpoint, _)| endpoint.clone()).collect()
            })
            .await
    }

    /// Deletes stale attachments that hold one of the requested addresses. Their containers are
    /// gone, for example after a reboot, but the runtime has not sent DEL yet.
    async fn remove_stale_at(&self, network: NetworkId, addresses: Vec<IpAddr>) -> Answer<()> {
        let gone = self.core.read_endpoints(move |all| {
            let gone = all.of(network).filter(|endpoint| {
                let is_there = addresses.iter().any(|address| endpoint.has(*address));
                endpoint.container.is_some() && endpoint.stale && is_there
            });
            gone.map(|endpoint| endpoint.id).collect::<Vec<_>>()
        });
        for id in gone.await? {
            tracing::info!(endpoint = %id, "deleting stale attachment to reuse its address");
            self.delete_endpoint(id).await?;
        }
        Ok(())
    }

    async fn delete_endpoint(&self, id: EndpointId) -> Answer<()> {
        requests::command(&self.core, id, EndpointCommand::End(End::Always)).await.map(drop)
    }

    /// Deletes an attachment. Succeeds if it does not exist.
    pub(crate) async fn delete(&self, of: &AttachmentRef) -> Answer<()> {
        let _lock = self.lock(&of.key).await;
        self.delete_locked(of).await
    }

    /// Deletes an attachment if it exists. The caller holds the attachment's lock.
    pub(crate) async fn delete_locked(&self, of: &AttachmentRef) -> Answer<()> {
        for there in self.attached(of).await? {
            let end = EndpointCommand::End(End::Always);
            self.endpoints.default_routes.disconnect(there.id, end).await?;
        }
        Ok(())
    }

    pub(crate) async fn list(&self, network: Option<String>) -> Answer<Vec<AttachmentResource>> {
        let found = self.core.read_endpoints(move |all| {
            let wanted = |name: &str| network.as_ref().is_none_or(|network| network == name);
            let all = all.of_containers().filter(|(e, _)| wanted(&e.network_name));
            all.filter_map(|(endpoint, _)| attachment_of(endpoint)).collect::<Vec<_>>()
        });
        let mut found = found.await?;
        found.shared_sort_by(|a, b| {
            (&a.endpoint.network, &a.key).cmp(&(&b.endpoint.network, &b.key))
        });
        Ok(found)
    }

    pub(crate) async fn inspect(&self, of: &AttachmentRef) -> Answer<AttachmentResource> {
        let AttachmentRef { network, key, .. } = of;
        let absent = || {
            AgentError::not_found(format!(
                "container `{}` is not attached to network `{network}` as `{}`",
                key.container_id, key.ifname
            ))
        };
        let endpoint = self.attached(of).await?.pop().ok_or_else(absent)?;
        let found = attachment_of(&endpoint).ok_or_else(absent)?;
        let faults = self.faults_of(&endpoint).await?;
        Ok(AttachmentResource { faults, ..found })
    }

    /// Deletes a configuration's attachments that the runtime does not list as valid (CNI GC).
    /// Endpoints created by Docker or by hand are not affected.
    pub(crate) async fn collect_garbage(&self, request: AttachmentGc) -> Answer<AttachmentsGone> {
        let unused = self.core.read_endpoints(move |all| {
            let valid: SortedSet<&AttachmentKey> = request.valid.iter().collect();
            // If the CNI configuration has a name, search all networks for its attachments, because
            // the configuration may have used another network earlier. Otherwise, search only the
            // requested network.
            let named = !request.configuration.is_empty();
            let own = all.of_containers().filter(|(endpoint, container)| {
                container.configuration == request.configuration
                    && (named || endpoint.network_name == request.network)
                    && !valid.contains(&container.key)
            });
            let own = own.map(|(endpoint, container)| (endpoint.id, container.key.clone()));
            own.collect::<Vec<(EndpointId, AttachmentKey)>>()
        });
        let mut gone = AttachmentsGone::default();
        for (id, key) in unused.await? {
            // The endpoint may be deleted while this task waits for the lock. That is harmless,
            // because endpoint ids are never reused.
            let _lock = self.lock(&key).await;
            match self.delete_endpoint(id).await {
                Ok(()) => gone.removed.push(key),
                Err(error) => gone.failed.push(format!(
                    "container `{}`, interface `{}`: {error}",
                    key.container_id, key.ifname
                )),
            }
        }
        Ok(gone)
    }

    pub(crate) async fn status(&self, network: Option<String>) -> Answer<AttachmentStatus> {
        let snapshot = self.core.snapshot().await?;
        let Some(state) = snapshot.state() else {
            return Ok(unready("this node is not in a cluster"));
        };
        let found = match snapshot.cluster_state() {
            _ if state.endpoints().is_closed() => Err(unready("this node is leaving its cluster")),
            ClusterState::None | ClusterState::Joining => {
                Err(unready("this node is joining its cluster"))
            }
            ClusterState::Leaving => Err(unready("this node is leaving its cluster")),
            ClusterState::Syncing => {
                let syncing = unready("this node is still syncing with its cluster");
                Err(AttachmentStatus { limited_connectivity: is_isolated(state), ..syncing })
            }
            ClusterState::Ready if crate::core::quorum::is_paused(state) => {
                Err(AttachmentStatus { limited_connectivity: true, ..unready(PAUSED) })
            }
            ClusterState::Ready => of_network(&self.core, state, network.as_deref()).await,
        };
        let lack = match found {
            Err(status) => return Ok(status),
            Ok(true) => self.wireguard.support_error().await.map(|error| error.text),
            Ok(false) => None,
        };
        let ready =
            AttachmentStatus { ready: true, limited_connectivity: false, reason: String::new() };
        Ok(lack.map_or(ready, unready))
    }

    async fn faults_of(&self, endpoint: &Endpoint) -> Answer<Vec<String>> {
        let Some(sandbox) = &endpoint.sandbox else {
            return Ok(vec!["its namespace no longer exists".to_owned()]);
        };
        let mut faults = match find(&sandbox.key)? {
            Ok(namespace) => {
                let seen = read_interface(&namespace, &sandbox.ifname).await.map_err(|error| {
                    AgentError::internal(format!("cannot inspect the namespace: {error}"))
                })?;
                match seen {
                    Some(seen) => differences(endpoint, sandbox, &seen),
                    None => vec![format!("interface `{}` is gone", sandbox.ifname)],
                }
            }
            Err(error) => vec![error.to_string()],
        };
        let own = self.core.node_id().await?;
        for (table, key) in &sandbox.entries {
            if self.core.entry(endpoint.network, table, key).await?.is_none_or(|it| it.owner != own)
            {
                faults.push("the endpoint is not announced to other nodes".to_owned());
                break;
            }
        }
        Ok(faults)
    }
}

fn attachment_of(endpoint: &Endpoint) -> Option<AttachmentResource> {
    let key = endpoint.container.as_ref()?.key.clone();
    Some(AttachmentResource { key, endpoint: endpoint.resource(), faults: Vec::new() })
}

/// Returns the reference by which a DEL will identify this attachment.
fn reference_for(request: &AttachmentAdd) -> AttachmentRef {
    AttachmentRef {
        network: request.network.name.clone(),
        configuration: request.configuration.clone(),
        key: request.key.clone(),
    }
}

/// Converts bandwidth limits into driver options.
fn limits(bandwidth: Bandwidth) -> BTreeMap<String, String> {
    let Bandwidth { ingress_rate, ingress_burst, egress_rate, egress_burst } = bandwidth;
    let all = [
        (INGRESS_RATE, ingress_rate),
        (INGRESS_BURST, ingress_burst),
        (EGRESS_RATE, egress_rate),
        (EGRESS_BURST, egress_burst),
    ];
    let given = all.into_iter().filter(|(_, bits)| *bits > 0);
    given.map(|(label, bits)| (label.to_owned(), bits.to_string())).collect()
}

/// Returns whether the attachment's interface exists in this namespace. The MAC address is ignored,
/// because a chained plugin may have changed it.
async fn is_present_in(endpoint: &Endpoint, namespace: &Namespace) -> Answer<bool> {
    let Some(sandbox) = &endpoint.sandbox else { return Ok(false) };
    let same = find(&sandbox.key)?.is_ok_and(|own| own.inode() == namespace.inode());
    Ok(same && interfaces(namespace).await?.contains(&sandbox.ifname))
}

/// Changes the kind of a `NotFound` error to `InvalidParameter`. Used when a request refers to an
/// object that does not exist, such as a namespace.
fn as_invalid_request(error: AgentError) -> AgentError {
    if error.kind() == ErrorKind::NotFound {
        return AgentError { code: ErrorCode::General(ErrorKind::InvalidParameter), ..error };
    }
    error
}

/// Validates the container id. The interface name is validated by the join.
fn check_key(key: &AttachmentKey) -> Answer<()> {
    let id = &key.container_id;
    let fits = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
    let begins = id.starts_with(|c: char| c.is_ascii_alphanumeric());
    if begins && id.len() <= CONTAINER_BYTES_MAX && id.chars().all(fits) {
        return Ok(());
    }
    Err(AgentError::invalid(format!("`{id}` is not a valid container id")).with_hint(format!(
        "use 1 to {CONTAINER_BYTES_MAX} letters, digits, `_`, `.` and `-`, and begin with a letter \
         or digit"
    )))
}

/// Checks that a request matches the existing network. Omitted settings match any value.
///
/// # Errors
/// The name of the first setting that differs.
fn check_matches(known: &Definition, request: &NetworkCreate) -> Result<(), &'static str> {
    let left_out = NetworkCreate::named(request.name.clone());
    let holds = |holds: bool, what| if holds { Ok(()) } else { Err(what) };
    let same = |asked: &str, default: &str, is: &str| asked == default || asked == is;
    let encryption = network_options::encryption_of(&request.options).ok().flatten();
    holds(encryption != Some(false) || !known.is_encrypted(), "`encrypted` setting")?;
    holds(same(&request.driver, &left_out.driver, &known.driver), "driver")?;
    holds(same(&request.ipam, &left_out.ipam, &known.ipam), "IPAM driver")?;
    holds(!request.internal || known.internal, "`internal` setting")?;
    holds(request.mtu.is_none() || request.mtu == known.mtu, "MTU")?;
    let has_v6 = known.subnets.iter().any(|subnet| subnet.pool.is_ipv6());
    holds(!request.ipv6 || has_v6, "address family")?;
    for asked in &request.subnets {
        let subnet = known.subnets.iter().find(|subnet| subnet.pool == asked.pool);
        let subnet = subnet.ok_or("subnet")?;
        holds(asked.gateway.is_none() || asked.gateway == subnet.gateway, "gateway")?;
        holds(asked.range.is_none() || asked.range == subnet.range, "range")?;
        let aside = |(name, address)| subnet.auxiliary.get(name) == Some(address);
        holds(asked.auxiliary.iter().all(aside), "auxiliary address")?;
    }
    let has = |(key, value): (&String, &String)| {
        known.options.get(key) == Some(value)
            || network_options::encryption(key, value) == EncryptionRequest::Unwanted
    };
    holds(request.options.iter().all(has), "option")
}

fn unready(reason: impl Into<String>) -> AttachmentStatus {
    AttachmentStatus { ready: false, limited_connectivity: false, reason: reason.into() }
}

/// Returns whether the network is encrypted, or the reason why containers cannot attach to it. A
/// missing network is fine, because its first container creates it.
async fn of_network(
    core: &CoreHandle,
    state: &State,
    network: Option<&str>,
) -> Result<bool, AttachmentStatus> {
    let named = network.and_then(|network| weft_node::conflicts::named(state, network));
    let Some(definition) = named else { return Ok(false) };
    let name = &definition.name;
    if !weft_node::conflicts::accepts_endpoints(state, definition.id) {
        return Err(unready(format!(
            "network `{name}` is frozen on this host: it conflicts with another network"
        )));
    }
    crate::core::mesh::check_network(state, definition).map_err(|error| unready(error.message))?;
    let holdings = core.holdings().await.map_err(|error| unready(error.message))?;
    if is_full(definition, &holdings) {
        return Err(unready(format!("network `{name}` has no address left")));
    }
    Ok(definition.is_encrypted())
}

/// Returns whether all subnets of one address family are exhausted.
///
/// A subnet counts as exhausted only if this node owns all its address ranges, because a range that
/// a peer owns may have free addresses.
fn is_full(definition: &Definition, holdings: &[Holding]) -> bool {
    let is_exhausted = |pool| {
        let space = Space::Subnet { network: definition.id, pool };
        let mut owned = holdings.iter().filter(|holding| holding.space == space);
        match (owned.next(), owned.next()) {
            (Some(sole), None) => sole.local.is_some_and(|local| local.free == 0),
            (Some(_), Some(_)) | (None, _) => false,
        }
    };
    let families = [true, false].map(|v4| {
        definition.subnets.iter().map(|subnet| subnet.pool).filter(move |pool| pool.is_ipv4() == v4)
    });
    families.into_iter().any(|pools| {
        let mut pools = pools.peekable();
        pools.peek().is_some() && pools.all(is_exhausted)
    })
}

async fn read_interface(
    namespace: &Namespace,
    ifname: &str,
) -> Result<Option<InterfaceState>, NetlinkError> {
    let mut inside = Connection::open(namespace).await?;
    let Some(link) = link::find(&mut inside, ifname).await? else { return Ok(None) };
    let addresses = address::list(&mut inside).await?;
    let routes = route::list(&mut inside).await?;
    let defaults = routes.iter().filter(|e| e.link == link.index && e.route.to.prefix() == 0);
    Ok(Some(InterfaceState {
        up: link.up,
        mac: link.mac,
        mtu: link.mtu,
        gateways: defaults.filter_map(|entry| entry.route.via).collect(),
        addresses: addresses
            .into_iter()
            .filter(|(index, _)| *index == link.index)
            .map(|(_, address)| address)
            .collect(),
    }))
}

/// Lists the deviations from the expected state. A smaller MTU or an additional address is
/// accepted, because a chained plugin may have set it.
fn differences(endpoint: &Endpoint, sandbox: &Sandbox, seen: &InterfaceState) -> Vec<String> {
    let ifname = &sandbox.ifname;
    let mut faults = Vec::new();
    if !seen.up {
        faults.push(format!("interface `{ifname}` is down"));
    }
    for address in endpoint.address.iter().chain(&endpoint.address_ipv6) {
        if !seen.addresses.contains(address) {
            faults.push(format!("interface `{ifname}` has no address `{address}`"));
        }
    }
    if let Some(mac) = endpoint.mac
        && seen.mac != Some(mac)
    {
        let found = seen.mac.map_or_else(|| "none".to_owned(), |mac| mac.to_string());
        faults.push(format!("the MAC address of `{ifname}` is `{found}`, not `{mac}`"));
    }
    if let Some(mtu) = sandbox.mtu.filter(|mtu| seen.mtu > *mtu) {
        faults.push(format!("the MTU of `{ifname}` is {}, more than {mtu}", seen.mtu));
    }
    for gateway in sandbox.gateway.iter().chain(&sandbox.gateway_ipv6) {
        if !seen.gateways.contains(gateway) {
            faults.push(format!("there is no default route via `{gateway}`"));
        }
    }
    faults
}

#[cfg(test)]
mod tests;
