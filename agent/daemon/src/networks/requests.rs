//! Requests and proposals to this node's state machine, whose replies arrive later. Refusals become
//! API errors with hints.

use std::net::IpAddr;
use std::time::Instant;

use weft_agent_client::docker_networks::is_provisioned;
use weft_agent_client::quorum::{PAUSED, RECONNECT};
use weft_api::control::{AgentError, MemberState, Retry};
use weft_api::ipam::IpamError;
use weft_api::{Definition, EndpointId, NetworkId, NodeId, Subnet};
use weft_ipam::{BlockWant, Purpose, Shortage, Space};
use weft_networkdb::{Outcome, ProposalError, ProposalId};
use weft_node::Node;
use weft_node::State;
use weft_node::endpoints::{Call, Endpoint, EndpointCommand, Refusal, Reply};
use weft_node::release::{UNSUPPORTED, UPGRADE_PATH, unsupported_members};
use weft_node::services::ServiceName;

use crate::control::{Answer, ErrorKind};
use crate::core::CoreHandle;
use crate::core::failed_nodes::{self, Pools, allocation_hint};
use crate::runtime::errors::cluster_full;
use crate::runtime::errors::{
    Names, container_names, ipam_error, listed, no_cluster, stopping, table_error,
};

/// Proposes a cluster-wide change that peers must accept, and waits for its outcome. The inner
/// error is the cluster's refusal.
pub(crate) async fn propose(
    core: &CoreHandle,
    proposal: impl FnOnce(&mut Node, Instant) -> ProposalId + Send + 'static,
) -> Answer<Result<Outcome, ProposalError>> {
    let decided = core.call_later(move |core, answer, now| core.proposal(proposal, answer, now));
    let outcome = decided.await.map_err(|_| unanswered(core))?.outcome;
    Ok(if let Outcome::Refused(error) = outcome { Err(error) } else { Ok(outcome) })
}

/// Sends a request to this node's state machine and waits for the reply. Converts a refusal
/// into an API error.
pub(crate) async fn submit(
    core: &CoreHandle,
    request: impl FnOnce(&mut Node, Call, Instant) + Send + 'static,
) -> Answer<Reply> {
    let reply = core.call_later(move |core, answer, now| core.submit(request, answer, now));
    match reply.await.map_err(|_| unanswered(core))? {
        Ok(reply) => Ok(reply),
        Err(refusal) => Err(explain(core, refusal).await),
    }
}

/// Sends a command to an endpoint, and waits until it completes.
pub(crate) async fn command(
    core: &CoreHandle,
    id: EndpointId,
    command: EndpointCommand,
) -> Answer<Reply> {
    submit(core, move |node, call, now| node.order(id, command, Some(call), now)).await
}

/// Sends a request to this node's state machine, and returns the endpoint in the reply.
pub(crate) async fn submit_for_endpoint(
    core: &CoreHandle,
    request: impl FnOnce(&mut Node, Call, Instant) + Send + 'static,
) -> Answer<Endpoint> {
    let Reply::Endpoint(endpoint) = submit(core, request).await? else {
        return Err(AgentError::internal("unexpected reply to an endpoint request"));
    };
    Ok(*endpoint)
}

fn unanswered(core: &CoreHandle) -> AgentError {
    if core.has_ended() { stopping() } else { no_cluster() }
}

/// Summarises a network's settings for a name conflict error. Empty if the network was deleted.
async fn settings_summary(core: &CoreHandle, id: NetworkId) -> String {
    let definition = core.read(move |state| state.definition(id).cloned()).await;
    let Ok(Some(Definition { subnets, internal, mtu, options, .. })) = definition else {
        return String::new();
    };
    let subnets = subnets.iter().map(|subnet| subnet.pool.to_string());
    let internal = internal.then(|| "--internal".to_owned());
    let mtu = mtu.map(|mtu| format!("--mtu {mtu}"));
    let docker = is_provisioned(&options).then(|| "--docker".to_owned());
    format!(": {}", subnets.chain(internal).chain(mtu).chain(docker).collect::<Vec<_>>().join(", "))
}

async fn silent_members(core: &CoreHandle, members: &[NodeId], names: &Names) -> AgentError {
    let message = format!("no answer from {}", listed(members, names));
    // A peer of release 0.6.0 still counts such a member as alive, so the proposal needs it.
    let unsupported =
        core.read(|state| unsupported_members(state).map(|one| one.id).collect::<Vec<_>>());
    let mut unsupported = unsupported.await.unwrap_or_default();
    unsupported.retain(|member| members.contains(member));
    if !unsupported.is_empty() {
        return AgentError::new(ErrorKind::Timeout, message).with_hint(format!(
            "{UNSUPPORTED} runs on {}, and this release refuses it; stop that agent, or upgrade it \
             {UPGRADE_PATH}",
            listed(&unsupported, names)
        ));
    }
    let first = members.first().copied();
    let port = core.read(move |state| Some(state.member(first?)?.addr.port())).await;
    let port = port.ok().flatten().unwrap_or(weft_agent_client::seed::DEFAULT_PORT);
    AgentError::new(ErrorKind::Timeout, message).with_hint(format!(
        "try again when those nodes respond, or when `weft members` lists them as failed; if \
             they stay alive, allow TCP and UDP port {port} between them and this host"
    ))
}

pub(crate) async fn proposal_error(core: &CoreHandle, error: ProposalError) -> AgentError {
    let names = core.node_names().await;
    match error {
        ProposalError::NameTaken { name, id } => AgentError::conflict(format!(
            "network `{name}` already exists with different settings{} (id {})",
            settings_summary(core, id).await,
            id.short()
        ))
        .with_hint(format!(
            "choose another name, or match the settings shown by `weft network inspect \
                 {name}`"
        )),
        ProposalError::PoolOverlap { pool, other_pool, other } => AgentError::forbidden(format!(
            "subnet `{pool}` overlaps `{other_pool}` of network `{other}`"
        ))
        .with_hint("`weft network ls` shows the pools in use; omit --subnet to get a free one"),
        error @ ProposalError::VniTaken { .. } => {
            AgentError::forbidden(error.to_string()).with_hint("choose another VNI, or omit it")
        }
        ProposalError::InUse { network, nodes } => {
            let refused = AgentError::forbidden(format!(
                "the network is in use on {}",
                listed(&nodes, &names)
            ));
            let is_held = core.read_endpoints(move |all| all.is_held(network));
            refused.with_hint(if is_held.await.unwrap_or_default() {
                "the Docker Engine on this host uses it: run `docker network rm`, or `weft \
                     network rm --force` if the engine no longer lists it"
            } else {
                "on those nodes, detach its endpoints (`weft endpoint ls`), and run `docker \
                     network rm` if Docker uses the network"
            })
        }
        ProposalError::Unanswered { members } => silent_members(core, &members, &names).await,
        ProposalError::NoSuchNetwork(id) => {
            AgentError::not_found(format!("network `{id}` no longer exists"))
        }
        error @ ProposalError::ClusterFull { .. } => cluster_full(error.to_string()),
        error @ ProposalError::Invalid { .. } => AgentError::invalid(error.to_string()),
        error @ (ProposalError::Contended { .. }
        | ProposalError::IdUsed(_)
        | ProposalError::Answers { .. }
        | ProposalError::Half { .. }
        | ProposalError::NoSuchMember(_)
        | ProposalError::AlreadyGone { .. }
        | ProposalError::Named { .. }
        | ProposalError::Rotated
        | ProposalError::Rotating
        | ProposalError::Full
        | ProposalError::Leaving) => AgentError::transient(error.to_string()),
    }
}

/// Converts a refusal into an API error.
pub(crate) async fn explain(core: &CoreHandle, refusal: Refusal) -> AgentError {
    match refusal {
        Refusal::Driver(error) => error,
        Refusal::Table(error) => table_error(error),
        Refusal::Proposal(error) => proposal_error(core, error).await,
        Refusal::Block(want, error) => {
            if crate::core::quorum::is_pause(core, &error).await {
                return AgentError::unavailable(PAUSED).with_hint(RECONNECT);
            }
            let hint = allocation_hint(core, &error, Pools::Blocks(want)).await;
            let refused = refused_block(want, &error);
            AgentError { hint: hint.or(refused.hint), ..refused }
        }
        Refusal::Address { network, asked, error } => {
            let hint = allocation_hint(core, &error, Pools::Network(network)).await;
            let hint = hint.or_else(|| exhaustion_hint(&error));
            let is_full = is_pool_full(&error);
            let error = crate::drivers::ipam_driver::refused(core, error).await;
            let refused = allocation_error(core, network, asked, error).await;
            let retry = if is_full { Retry::No } else { refused.retry };
            AgentError { retry, hint: hint.or(refused.hint), ..refused }
        }
        refusal @ (Refusal::Leaving
        | Refusal::NoNetwork(_)
        | Refusal::Frozen(_)
        | Refusal::NoSubnet(..)
        | Refusal::NoEndpoint(_)
        | Refusal::NameTaken(..)
        | Refusal::Borrowed { .. }
        | Refusal::Mac { .. }
        | Refusal::Joined(..)
        | Refusal::NotJoined(_)
        | Refusal::Elsewhere(..)
        | Refusal::Differs(_)
        | Refusal::InUse(..)) => {
            core.read(move |state| refusal_error(state, &refusal)).await.unwrap_or_else(|e| e)
        }
    }
}

/// Explains why an IPAM driver, built-in or third-party, did not allocate an address.
pub(crate) async fn allocation_error(
    core: &CoreHandle,
    network: NetworkId,
    asked: Option<IpAddr>,
    error: IpamError,
) -> AgentError {
    if let Some(address) = asked {
        return address_refused(core, network, address, error).await;
    }
    let is_transient =
        error.kind() == weft_api::Kind::Unavailable && error != IpamError::NoAvailableIps;
    let refused =
        if is_transient { AgentError::transient(error.to_string()) } else { ipam_error(error) };
    let name = core.read(move |state| state.network_name(network)).await.unwrap_or_default();
    refused.with_context(&format!("network `{name}`"))
}

/// Explains why a specific address was refused.
pub(crate) async fn address_refused(
    core: &CoreHandle,
    network: NetworkId,
    address: IpAddr,
    error: IpamError,
) -> AgentError {
    let is_taken = error == IpamError::IpAlreadyAllocated;
    let found = core.with_node(move |node, _| {
        let holder = is_taken.then(|| holder_of(node, network, address));
        (node.network_name(network), holder)
    });
    let (name, holder) = found.await.unwrap_or_default();
    let subject = format!("address `{address}` of network `{name}`");
    if let Some(Holder { what, hint }) = holder {
        return AgentError::forbidden(format!("{subject}: {error}{what}")).with_hint(hint);
    }
    let is_unavailable = error.kind() == weft_api::Kind::Unavailable;
    let refused = ipam_error(error).with_context(&subject);
    if is_unavailable && refused.hint.is_none() {
        return refused.with_hint(
            "`weft members` shows unreachable nodes; use another address until they return",
        );
    }
    refused
}

/// Returns whether every address of a pool is in use, so that a retry cannot help.
fn is_pool_full(error: &weft_ipam::Error) -> bool {
    matches!(error, weft_ipam::Error::NoAvailableIps(shortage) if *shortage == Shortage::default())
}

/// Returns the hint for an error that a pool has no free address.
fn exhaustion_hint(error: &weft_ipam::Error) -> Option<String> {
    let weft_ipam::Error::NoAvailableIps(shortage) = error else { return None };
    if !shortage.away.is_empty() {
        return Some("`weft ipam ls` shows which nodes own the addresses".to_owned());
    }
    let full = "all addresses are in use; remove containers, or use a network with a larger subnet";
    is_pool_full(error).then(|| full.to_owned())
}

/// Returns the remedy for a name that a local endpoint already has.
fn name_conflict_hint(state: &State, network: NetworkId, name: &str) -> String {
    if !state.endpoints().of(network).any(|endpoint| endpoint.name == name && endpoint.stale) {
        return "choose another --name; `weft endpoint ls` shows the existing endpoint".to_owned();
    }
    let endpoint = format!("{}/{name}", state.network_name(network));
    format!(
        "that endpoint is stale: its namespace no longer exists; `weft endpoint join {endpoint} \
         --netns PATH` reattaches it with the same addresses, and `weft detach {endpoint}` \
         deletes it"
    )
}

/// Returns the remedy for a name that an endpoint on a peer already has.
fn remote_name_conflict_hint(state: &State, owner: NodeId) -> String {
    if !state.members().any(|peer| peer.id == owner && peer.state == MemberState::Failed) {
        return "choose another --name".to_owned();
    }
    format!("that node has failed; {} to free the name", failed_nodes::remedy(state))
}

/// Converts a refused request into an API error, for the refusals that can be explained from the
/// node's state alone.
fn refusal_error(state: &State, refusal: &Refusal) -> AgentError {
    match refusal {
        Refusal::Leaving => AgentError::unavailable("this node is leaving its cluster")
            .with_hint("do this on another node"),
        Refusal::NoNetwork(network) => {
            let name = state.network_name(*network);
            AgentError::not_found(format!("network `{name}` no longer exists"))
        }
        Refusal::Frozen(network) => frozen(state, *network),
        Refusal::NoSubnet(network, pool) => {
            let name = state.network_name(*network);
            AgentError::not_found(format!("network `{name}` has no subnet `{pool}`"))
        }
        Refusal::NoEndpoint(id) => {
            AgentError::not_found(format!("endpoint `{id}` no longer exists"))
        }
        Refusal::NameTaken(network, name, None) => {
            AgentError::conflict(format!("endpoint `{name}` already exists in this network"))
                .with_hint(name_conflict_hint(state, *network, name))
        }
        Refusal::NameTaken(network, name, Some(owner)) => AgentError::conflict(format!(
            "endpoint `{name}` already exists in network `{}`, on node `{}`",
            state.network_name(*network),
            state.member_name(*owner)
        ))
        .with_hint(remote_name_conflict_hint(state, *owner)),
        Refusal::Borrowed { network, address, holder } => AgentError::forbidden(format!(
            "address `{address}` of network `{}`: Address already in use by an endpoint on \
             `{holder}`",
            state.network_name(*network)
        ))
        .with_hint("`weft ps` lists the containers and their addresses"),
        Refusal::Mac { network, mac, holder } => AgentError::forbidden(format!(
            "MAC address `{mac}` of network `{}` is in use by {holder}",
            state.network_name(*network)
        ))
        .with_hint("choose another MAC address, or omit it to generate one"),
        Refusal::Joined(name, sandbox) => {
            AgentError::forbidden(format!("endpoint `{name}` is joined to sandbox `{sandbox}`"))
                .with_hint(
                    "first run `weft endpoint leave ENDPOINT`, or use `weft detach ENDPOINT`",
                )
        }
        Refusal::NotJoined(name) => {
            AgentError::forbidden(format!("endpoint `{name}` is not joined to a sandbox"))
        }
        Refusal::Elsewhere(name, sandbox) => {
            AgentError::not_found(format!("endpoint `{name}` is not joined to sandbox `{sandbox}`"))
        }
        Refusal::Differs(id) => {
            AgentError::conflict(format!("endpoint `{id}` already exists with different addresses"))
                .with_hint("delete it first; `weft endpoint ls` shows it")
        }
        Refusal::InUse(network, endpoints) => AgentError::forbidden(format!(
            "network `{}` has {endpoints} endpoint(s) on this node: {}",
            state.network_name(*network),
            container_names(state.endpoints().of(*network))
        ))
        .with_hint("`weft endpoint ls` shows them; `weft detach` deletes one"),
        Refusal::Address { error, .. } | Refusal::Block(_, error) => {
            AgentError::unavailable(error.to_string())
        }
        Refusal::Proposal(error) => AgentError::conflict(error.to_string()),
        Refusal::Table(error) => table_error(error.clone()),
        Refusal::Driver(error) => error.clone(),
    }
}

fn refused_block(want: BlockWant, error: &weft_ipam::Error) -> AgentError {
    match (want, error) {
        (BlockWant::ExactVni(vni), weft_ipam::Error::IpOutOfRange) => AgentError::invalid(format!(
            "VNI {vni} is outside this cluster's VNI range"
        ))
        .with_hint(
            "`weft ipam ls` shows the range in the line `vni`; `vni_first` and `vni_last` set it",
        ),
        (BlockWant::ExactVni(vni), weft_ipam::Error::IpAlreadyAllocated) => {
            AgentError::forbidden(format!("VNI {vni} is or was used by another network")).with_hint(
                "choose another VNI; VNIs are never reused, even if creating their network \
                     failed",
            )
        }
        (BlockWant::Vni | BlockWant::ExactVni(_), error) => {
            AgentError::unavailable(error.to_string()).with_hint("see `weft ipam ls`")
        }
        (BlockWant::Default4 | BlockWant::Default6, error) => {
            AgentError::unavailable(error.to_string())
                .with_hint("name a pool with --subnet, or see `weft ipam ls`")
        }
    }
}

/// A description of an address's current user, and a hint.
struct Holder {
    what: String,
    hint: &'static str,
}

fn holder_of(node: &Node, network: NetworkId, address: IpAddr) -> Holder {
    let other =
        |what: String| Holder { what, hint: "choose another address, or delete that endpoint" };
    let Some(definition) = node.definition(network) else { return other(String::new()) };
    let Definition { subnets, .. } = definition;
    let subnet = subnets.iter().find(|subnet| subnet.pool.contains(address));
    if let Some(holder) = subnet.and_then(|subnet| reserved_in_subnet(subnet, address)) {
        return holder;
    }
    if let Some(name) = local_endpoint(node, network, address) {
        let of = node.member_name(node.id());
        return other(format!(" by endpoint `{name}` on node `{of}`"));
    }
    let space = subnet.map(|subnet| Space::Subnet { network, pool: subnet.pool });
    let held = space.and_then(|space| node.ipam().allocation(space, address));
    if let Some(purpose) = held {
        return holder_by_purpose(&purpose);
    }
    let elsewhere = node.endpoint_elsewhere(network, address);
    let by = elsewhere.or_else(|| {
        let owner = node.member(node.ipam().owner(space?, address)?)?;
        Some(format!("an endpoint on node `{}`", owner.name))
    });
    other(by.map_or_else(String::new, |by| format!(" by {by}")))
}

/// Returns the name of the local endpoint that has or has reserved the address.
fn local_endpoint(state: &State, network: NetworkId, address: IpAddr) -> Option<String> {
    let endpoints = state.endpoints();
    let there = endpoints.of(network).find(|endpoint| endpoint.has(address));
    let coming = || endpoints.booking(network, address).map(|booking| booking.endpoint.short());
    there.map(Endpoint::called).or_else(coming)
}

/// Describes the address if the subnet reserves it, for example as its gateway.
fn reserved_in_subnet(subnet: &Subnet, address: IpAddr) -> Option<Holder> {
    let pool = subnet.pool;
    let is_point_to_point = pool.prefix() + 1 >= if pool.is_ipv4() { 32 } else { 128 };
    let hint = "choose another address in the subnet";
    let what = if subnet.gateway == Some(address) {
        let hint = "choose another address, or create the network with a different `--gateway`";
        return Some(Holder { what: ": it is the gateway of the network".to_owned(), hint });
    } else if let Some((name, _)) = subnet.auxiliary.iter().find(|(_, aside)| **aside == address) {
        format!(": it is reserved as auxiliary address `{name}`")
    } else if is_point_to_point {
        return None;
    } else if address == pool.network() {
        ": it is the network address of its subnet".to_owned()
    } else if address == pool.broadcast() && pool.is_ipv4() {
        ": it is the broadcast address of its subnet".to_owned()
    } else {
        return None;
    };
    Some(Holder { what, hint })
}

/// Describes an allocation by its purpose.
fn holder_by_purpose(purpose: &Purpose) -> Holder {
    let what = match purpose {
        Purpose::Gateway => ": it is the gateway of the network".to_owned(),
        Purpose::Auxiliary(name) => match ServiceName::of(purpose) {
            Some(service) => format!(": it is the address of service `{}`", service.name),
            None => format!(": it is reserved as auxiliary address `{name}`"),
        },
        Purpose::Swarm => ": a Swarm has allocated it".to_owned(),
        Purpose::Endpoint(endpoint) => format!(" by endpoint `{}`", endpoint.short()),
    };
    Holder { what, hint: "choose another address in the subnet" }
}

fn frozen(state: &State, network: weft_api::NetworkId) -> AgentError {
    let cause = match weft_node::conflicts::excluded_by(state, network) {
        Some((other, shared)) => format!(
            "cannot be set up on this host, where network `{}` ({}) uses {shared}",
            other.name,
            other.id.short()
        ),
        None => "is frozen: its name, subnet or VNI conflicts with a network from the other side \
                 of a partition"
            .to_owned(),
    };
    AgentError::forbidden(format!("network `{}` {cause}", state.network_name(network)))
        .with_hint("use the other network, or delete one of the two; `weft doctor` names them")
}
