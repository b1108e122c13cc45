//! A read-only trace that the CLI runs itself when the agent is down. Local containers come from
//! the state file. Remote ones come from the kernel and the resolver, which both outlive the agent.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use weft_agent_client::runtime_info::RuntimeInfo;
use weft_agent_client::views::{ContainerView, PathReport};
use weft_agent_diagnostics::probe::resolver::{
    Files, FilesOrigin, LOCAL_TIMEOUT, QueryIds, resolve,
};
use weft_agent_diagnostics::trace::report::{HostResult, report, without_agent};
use weft_agent_diagnostics::trace::side::{Elsewhere, Kernel, PeerLocation, Underlay};
use weft_api::control::{AgentError, TraceEnd, TraceRequest};
use weft_api::{Definition, EndpointId, Mac, NetworkId, NodeId};
use weft_collections::SortedMap;
use weft_datapath::kernel::namespace::Namespace;
use weft_datapath::observe_network;
use weft_node::Node;
use weft_planner::names;
use weft_planner::observed::ObservedNamespace;

use super::ends::{End, Pair, Paired, Resolved, describe, matching, own, pair};
use super::walk::{self, Destination, EchoIds, HostContext, SLOW, Walk};
use crate::control::Answer;
use crate::core::Settings;
use crate::core::cluster::restore_node;
use crate::core::identity::Identity;
use crate::core::store::Store;

/// The hint for an unknown source or destination.
const NOT_FOUND_HINT: &str = "\
    the agent is not running: specify a local container and the other end's IP address, or run \
    the trace on another host";

/// The state that a stopped agent left on the host.
pub struct OfflineTracer {
    node: Node,
    run_dir: PathBuf,
    /// The kernel state of the networks that have local endpoints.
    networks: SortedMap<NetworkId, ObservedNamespace>,
}

impl OfflineTracer {
    /// Reads the state file and the kernel state.
    pub async fn read(places: RuntimeInfo) -> anyhow::Result<Self> {
        let RuntimeInfo { name, advertise, state, run_dir, namespace } = places;
        // In another namespace, the trace would evaluate the wrong routes and rules.
        let is_there = namespace == Some(Namespace::current()?.inode());
        ensure!(is_there, "the agent ran in a different network namespace than this command");
        // A containerised agent records paths that may not exist on the host.
        ensure!(run_dir.is_dir(), "`{}` does not exist", run_dir.display());
        let store = Store::copy_of(&state)?;
        let mut identity = Identity::load(&store)?.context("this node is not in a cluster")?;
        identity.next_boot().context("cannot get random bytes")?;
        let settings = Settings { name, advertise, rest: Duration::ZERO };
        let node = restore_node(&store, &identity, &settings, Instant::now())?;
        let mut networks = SortedMap::new();
        for Definition { id, driver, .. } in node.definitions() {
            if Definition::is_built_in(driver) && node.endpoints().of(*id).next().is_some() {
                let there = observe_network(&run_dir.join("netns"), &names::namespace(*id)).await?;
                networks.insert(*id, there);
            }
        }
        Ok(Self { node, run_dir, networks })
    }

    /// Traces the local part of a packet's path.
    pub async fn trace(&self, request: &TraceRequest) -> Answer<PathReport> {
        let (from, to) = (self.find_local(&request.from), self.find_local(&request.to));
        let (from, to) = match (from.is_empty(), to.is_empty()) {
            (false, false) => {
                let shares =
                    |one: &ContainerView| to.iter().any(|to| to.network_id == one.network_id);
                // If the local containers with the destination's name share no network with the
                // source, look for a remote container of that name that does.
                let remote = if from.iter().any(shares) {
                    None
                } else {
                    self.remote(&from, &request.to).await.ok()
                };
                let remote = remote.filter(|found| matches!(found, Resolved::Containers(_)));
                (Resolved::Containers(from), remote.unwrap_or(Resolved::Containers(to)))
            }
            (false, true) => {
                (Resolved::Containers(from.clone()), self.remote(&from, &request.to).await?)
            }
            (true, false) => (self.remote(&to, &request.from).await?, Resolved::Containers(to)),
            (true, true) => {
                let error = "neither source nor destination is a container on this host";
                return Err(AgentError::not_found(error).with_hint(NOT_FOUND_HINT));
            }
        };
        let Pair { from, to, from_addresses, to_addresses } = match pair(request, from, to)? {
            Paired::Connected(pair) => *pair,
            Paired::Isolated(report) => return Ok(*report),
        };
        let (near, far) = tokio::join!(
            self.part(&from, &to, &to_addresses),
            self.part(&to, &from, &from_addresses)
        );
        let trace_end = |end, addresses| {
            let end = describe(end, addresses);
            TraceEnd { endpoint: end.endpoint.filter(|id| *id != EndpointId::default()), ..end }
        };
        let (from, to) = (trace_end(&from, &from_addresses), trace_end(&to, &to_addresses));
        let mut report = report(from, to, near, far);
        report.link_causes();
        Ok(report)
    }

    /// Returns the local containers that `text` matches.
    fn find_local(&self, text: &str) -> Vec<ContainerView> {
        let endpoints = self.networks.keys().flat_map(|id| self.node.endpoints().of(*id));
        let all: Vec<_> = endpoints.map(|endpoint| own(&self.node, endpoint)).collect();
        matching(all.iter(), text)
    }

    /// Resolves `text` as a local container would, to a remote container or an external address.
    async fn remote(&self, near: &[ContainerView], text: &str) -> Answer<Resolved> {
        let given = text.parse::<IpAddr>().ok();
        let addresses = match given {
            Some(ip) => vec![ip],
            None => self.look_up(near, text).await.unwrap_or_default(),
        };
        for one in near {
            let Some(network) = self.node.definition(one.network_id) else { continue };
            let is_inside = |ip: &IpAddr| {
                network.subnets.iter().any(|of| of.pool.contains(*ip) && of.gateway != Some(*ip))
            };
            let addresses: Vec<_> = addresses.iter().copied().filter(is_inside).collect();
            let Some(first) = addresses.first() else { continue };
            let v4 = addresses.iter().filter(|ip| ip.is_ipv4()).count();
            if v4 > 1 || addresses.len() - v4 > 1 {
                let error = format!(
                    "`{text}` is ambiguous: it resolves to several addresses, including {first}"
                );
                return Err(
                    AgentError::conflict(error).with_hint("specify the container by IP address")
                );
            }
            let vtep = self.entries(network.id, *first).and_then(|(_, vtep)| vtep);
            let mut members = self.node.members().filter(|member| !member.state.is_gone());
            let host = members.find(|member| Some(member.addr.ip()) == vtep);
            // The container is known only from kernel state, which has no endpoint or node ids, so
            // use default ids.
            return Ok(Resolved::Containers(vec![ContainerView {
                name: text.to_owned(),
                names: Vec::new(),
                endpoint: EndpointId::default(),
                host: host.map_or("?".to_owned(), |host| self.node.member_name(host.id)),
                node: NodeId::default(),
                addresses,
                ..one.clone()
            }]));
        }
        given.map(Resolved::Outside).ok_or_else(|| {
            AgentError::not_found(format!("cannot resolve `{text}`")).with_hint(NOT_FOUND_HINT)
        })
    }

    async fn look_up(&self, near: &[ContainerView], text: &str) -> Option<Vec<IpAddr>> {
        let namespace = walk::open(self.node.endpoints().get(near.first()?.endpoint)?).ok()?;
        let files = Files::assumed(FilesOrigin::Hidden);
        let found =
            resolve(&namespace, &files, (text, QueryIds::random()), LOCAL_TIMEOUT).await.addresses;
        let first = *found.first()?;
        if near.iter().any(|one| self.entries(one.network_id, first).is_some()) {
            return Some(found);
        }
        // A service's virtual address has no FDB entry, so resolve its backends instead.
        let tasks = format!("tasks.{text}");
        let behind = resolve(&namespace, &files, (&tasks, QueryIds::random()), LOCAL_TIMEOUT)
            .await
            .addresses;
        Some(if behind.is_empty() { found } else { behind })
    }

    /// Returns an address's MAC from the neighbour table, and that MAC's VTEP from the FDB.
    fn entries(&self, network: NetworkId, ip: IpAddr) -> Option<(Mac, Option<IpAddr>)> {
        self.networks.get(&network)?.vxlans.values().find_map(|device| {
            let mac = device.neighbours.iter().find(|entry| entry.ip == ip)?.mac;
            Some((mac, device.fdb.iter().find(|entry| entry.mac == mac).map(|entry| entry.vtep)))
        })
    }

    async fn part(&self, own: &End, other: &End, to: &[IpAddr]) -> HostResult {
        let End::Container(own) = own else { return HostResult::External };
        let (Some(endpoint), Some(definition)) =
            (self.node.endpoints().get(own.endpoint), self.node.definition(own.network_id))
        else {
            return HostResult::NoLocalAgent;
        };
        let peer = to.first().and_then(|ip| self.entries(own.network_id, *ip));
        let walk = Walk {
            host: own.host.clone(),
            endpoint: endpoint.clone(),
            definition: definition.clone(),
            to: to.to_vec(),
            ids: EchoIds::random(),
            destination: match other {
                End::Container(_) => Destination::Network(peer.and_then(|(_, vtep)| vtep)),
                End::Outside(_) => Destination::Outside,
            },
            owners: SortedMap::new(),
        };
        let far = async {
            let End::Container(other) = other else { return walk.outside().await };
            if let Some(beside) = self.node.endpoints().get(other.endpoint) {
                return PeerLocation::Here(beside.mac);
            }
            PeerLocation::Elsewhere(Box::new(Elsewhere {
                host: other.host.clone(),
                device: walk::device(definition, to.first(), names::vxlan),
                peer,
                underlay: Underlay::Untried("tunnel probes need a running agent".to_owned()),
            }))
        };
        let there = self.networks.get(&own.network_id).cloned().unwrap_or_default();
        let context = HostContext {
            run_dir: &self.run_dir,
            size: there.vxlans.values().map(|device| device.shape.mtu).min().unwrap_or(u32::MAX),
            has_path_mtu: false,
            kernel: Some(Kernel { there, amiss: Vec::new(), is_unattended: true }),
            pace: SLOW,
        };
        HostResult::Observed(without_agent(&own.host, walk.take(context, far).await))
    }
}
